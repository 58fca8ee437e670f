//! The table of this node's placeholders (`placeholder`), and the protocol with each.
//!
//! A placeholder (a local holder of a remote pid) is created on demand and lingers after its last user, so that the same shell's next
//! command finds it. If its pid is taken here, by the real process or its shadow, it gets another.
//!
//! Invariant: the control daemon learns of a placeholder's pid before any task can use it, and that it is free only after the
//! process has exited.

use super::placeholder::{
    self, ForkParams, Placeholder, PlaceholderAction, PlaceholderCommand, PlaceholderMessage,
};
use crate::init::poller::{EpollRegistration, PollKey, Readiness};
use crate::init::server::{EventSource, Server};
use crate::init::tasks::launch;
use crate::wire::placeholder::PlaceholderEvent;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{AddressFamily, RecvFlags, Shutdown, SocketFlags, SocketType};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

/// Most placeholders on one node.
const PLACEHOLDERS_MAX: usize = 4_096;
/// How long an unused placeholder lingers.
const IDLE: Duration = Duration::from_secs(2);
/// The timeout for a placeholder's reply; it has nothing else to do.
const REPLY_TIMEOUT: Duration = Duration::from_millis(500);
/// How long to wait for a released placeholder's pid to become free.
const PID_FREE_TIMEOUT: Duration = Duration::from_millis(100);
/// The pid of `ssi-init` on every node.
pub const INIT: u32 = 1;

/// The record of one placeholder (a local holder of a remote pid).
#[derive(Debug)]
struct PlaceholderEntry {
    /// The remote pid that the placeholder stands for.
    remote_pid: u32,
    /// The placeholder's actual pid.
    pid: u32,
    /// The remote pid and key of its parent placeholder.
    parent: (u32, Option<PollKey>),
    socket: OwnedFd,
    registration: EpollRegistration,
    /// The number of tasks and placeholders that use it.
    users: usize,
    /// When the placeholder's last user released it.
    idle: Instant,
    /// The placeholder has forked a child.
    has_children: bool,
}

/// This node's placeholders (local holders of remote pids).
#[derive(Debug, Default)]
pub struct Placeholders {
    members: BTreeMap<PollKey, PlaceholderEntry>,
    by_remote_pid: BTreeMap<u32, PollKey>,
    /// The pids of all placeholders, including exiting ones.
    pub(in crate::init) pids: BTreeSet<u32>,
}

impl Placeholders {
    /// True if this process is a placeholder, and so exempt from signals.
    pub fn contains(&self, pid: u32) -> bool {
        self.pids.contains(&pid)
    }

    /// The actual pid of the placeholder for a remote pid.
    pub fn pid_of(&self, number: u32) -> Option<u32> {
        self.members.get(self.by_remote_pid.get(&number)?).map(|member| member.pid)
    }

    /// True if the placeholder `pid` can become the real process: it holds that pid, is a child of `parent`, and has no child.
    pub fn can_become_task(&self, pid: u32, parent: u32) -> bool {
        let member = self.by_remote_pid.get(&pid).and_then(|key| self.members.get(key));
        member.is_some_and(|member| member.pid == pid && member.parent.0 == parent && !member.has_children)
    }

    /// Takes a reference to the placeholder for a remote pid, if there is one.
    pub fn acquire(&mut self, number: u32) -> Option<PollKey> {
        let key = *self.by_remote_pid.get(&number)?;
        self.members.get_mut(&key)?.users += 1;
        Some(key)
    }

    /// Drops a reference.
    pub fn release(&mut self, key: PollKey) {
        if let Some(member) = self.members.get_mut(&key) {
            member.users -= 1;
            member.idle = Instant::now();
        }
    }

    fn member(&mut self, number: u32) -> Option<&mut PlaceholderEntry> {
        self.members.get_mut(self.by_remote_pid.get(&number)?)
    }
}

pub fn errno(number: i32) -> io::Error {
    io::Error::from_raw_os_error(number)
}

impl Server {
    /// Finds the placeholder for a remote pid, or creates it below `parent`. 0 creates an anonymous one.
    pub(in crate::init) fn ensure_placeholder(
        &mut self,
        number: u32,
        parent: u32,
        leads_group: bool,
    ) -> io::Result<u32> {
        if number != 0 && self.placeholders.by_remote_pid.contains_key(&number) {
            return Ok(number);
        }
        if parent == INIT {
            return self.start_placeholder(number, false, None);
        }
        let (ours, theirs) = command_socket_pair()?;
        let params = |pid| ForkParams { pid, group: leads_group.then_some(0), ..ForkParams::default() };
        let order = |pid| PlaceholderCommand { action: Some(PlaceholderAction::Placeholder(params(pid))) };
        let pid = self.start_with_pid(number, |server, pid| {
            server.call_placeholder(parent, &order(pid), &[theirs.as_fd()])
        })?;
        self.enter(number, pid, parent, ours)
    }

    /// Creates a placeholder as a direct child of `ssi-init`.
    pub(in crate::init) fn start_placeholder(
        &mut self,
        number: u32,
        leads_session: bool,
        master: Option<&OwnedFd>,
    ) -> io::Result<u32> {
        let (ours, theirs) = command_socket_pair()?;
        let pid = self.start_with_pid(number, |server, pid| {
            let terminal = master.map(|master| launch::open_slave(master).map_err(|r| errno(r.errno)));
            let placeholder = Placeholder { socket: theirs.try_clone()?, terminal: terminal.transpose()? };
            let begin = |placeholder: &Placeholder| {
                if leads_session {
                    let _ = rustix::process::setsid();
                    if let Some(terminal) = &placeholder.terminal {
                        let _ = rustix::process::ioctl_tiocsctty(terminal);
                    }
                }
            };
            server.cursor.with_room_for(pid, || placeholder.start((pid != 0).then_some(pid), begin))
        })?;
        if !leads_session {
            lead_group(pid)?;
        }
        self.enter(number, pid, INIT, ours)
    }

    /// Starts a process with this pid, or with any pid if it is taken.
    fn start_with_pid(
        &mut self,
        number: u32,
        mut start: impl FnMut(&mut Server, u32) -> io::Result<u32>,
    ) -> io::Result<u32> {
        if self.placeholders.members.len() >= PLACEHOLDERS_MAX {
            return Err(errno(libc::EAGAIN));
        }
        self.evict_proxy(number);
        match self.once_free(number, &mut start) {
            Err(error) if number != 0 && error.raw_os_error() == Some(libc::EEXIST) => start(self, 0),
            started => started,
        }
    }

    /// Retries `start` briefly while the pid is held by a released placeholder or a failed start.
    pub(in crate::init) fn once_free<T>(
        &mut self,
        number: u32,
        start: &mut dyn FnMut(&mut Server, u32) -> io::Result<T>,
    ) -> io::Result<T> {
        let until = Instant::now() + PID_FREE_TIMEOUT;
        loop {
            let started = start(self, number);
            let taken = started.as_ref().is_err_and(|error| error.raw_os_error() == Some(libc::EEXIST));
            if !taken || self.pids.contains_key(&number) || Instant::now() > until {
                return started;
            }
            let _ = poll(&mut [], Some(&Timespec { tv_sec: 0, tv_nsec: 500_000 }));
            self.reap();
            self.placeholders
                .members
                .keys()
                .copied()
                .collect::<Vec<_>>()
                .into_iter()
                .for_each(|key| self.read_placeholder(key));
        }
    }

    fn enter(&mut self, remote_pid: u32, pid: u32, parent: u32, socket: OwnedFd) -> io::Result<u32> {
        let mut registration = self.poller.register();
        self.poller.watch(&mut registration, &socket, Readiness::READ)?;
        let (key, remote_pid) = (registration.key(), if remote_pid == 0 { pid } else { remote_pid });
        self.sources.insert(key, EventSource::Placeholder);
        self.placeholders.by_remote_pid.insert(remote_pid, key);
        self.placeholders.pids.insert(pid);
        let parent = (parent, self.placeholders.acquire(parent));
        let (users, idle) = (0, Instant::now());
        let member = PlaceholderEntry {
            remote_pid,
            pid,
            parent,
            socket,
            registration,
            users,
            idle,
            has_children: false,
        };
        self.placeholders.members.insert(key, member);
        self.report_placeholder_event(PlaceholderEvent::Borne(pid));
        Ok(remote_pid)
    }

    /// Releases the placeholder for a remote pid, as when the real process arrives.
    pub(in crate::init) fn release_placeholder(&mut self, number: u32) {
        if let Some(key) = self.placeholders.by_remote_pid.get(&number).copied() {
            self.dismiss(key);
        }
    }

    /// Sends a command to a placeholder and waits for the reply. Status reports that arrive meanwhile are handled too.
    pub(in crate::init) fn call_placeholder(
        &mut self,
        number: u32,
        order: &PlaceholderCommand,
        descriptors: &[BorrowedFd<'_>],
    ) -> io::Result<u32> {
        let wanted = match &order.action {
            Some(PlaceholderAction::Task(params) | PlaceholderAction::Placeholder(params)) => params.pid,
            _ => 0,
        };
        let member = self.placeholders.member(number).ok_or_else(|| errno(libc::ESRCH))?;
        member.has_children |= wanted != 0;
        let orders = member.socket.try_clone()?;
        let mut heard = Vec::new();
        let answered = self.cursor.with_room_for(wanted, || {
            placeholder::send(&orders, order, descriptors)?;
            let until = Instant::now() + REPLY_TIMEOUT;
            loop {
                let left = until.saturating_duration_since(Instant::now());
                let left = Timespec { tv_sec: 0, tv_nsec: left.subsec_nanos().into() };
                if poll(&mut [PollFd::new(&orders, PollFlags::IN)], Some(&left))? == 0 {
                    return Err(errno(libc::ETIMEDOUT));
                }
                match placeholder::receive::<PlaceholderMessage>(&orders, RecvFlags::DONTWAIT)? {
                    None => return Err(errno(libc::ESRCH)),
                    Some((said, _)) => match said.errno {
                        None => heard.push(said),
                        Some(0) => return Ok(said.pid),
                        Some(number) => return Err(errno(number as i32)),
                    },
                }
            }
        });
        heard.iter().for_each(|said| self.handle_wait_result(&said.waited()));
        if answered.as_ref().is_err_and(|error| error.raw_os_error() == Some(libc::ETIMEDOUT)) {
            // A late reply would be mistaken for that of the next command.
            tracing::error!("placeholder process {number} does not respond: releasing it");
            self.release_placeholder(number);
        }
        answered
    }

    /// Handles a placeholder's status reports or its exit.
    pub(in crate::init) fn read_placeholder(&mut self, key: PollKey) {
        while let Some(member) = self.placeholders.members.get(&key) {
            match placeholder::receive::<PlaceholderMessage>(&member.socket, RecvFlags::DONTWAIT) {
                Ok(Some((said, _))) => self.handle_wait_result(&said.waited()),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                Ok(None) | Err(_) => return self.drop_placeholder(key),
            }
        }
    }

    fn drop_placeholder(&mut self, key: PollKey) {
        self.dismiss(key);
        let Some(mut member) = self.placeholders.members.remove(&key) else { return };
        self.sources.remove(&key);
        let _ = self.poller.watch(&mut member.registration, &member.socket, Readiness::default());
        member.parent.1.into_iter().for_each(|parent| self.placeholders.release(parent));
    }

    /// Makes a placeholder exit after its pending reports. A new one may then stand for its pid.
    fn dismiss(&mut self, key: PollKey) {
        let Some(member) = self.placeholders.members.get(&key) else { return };
        let number = member.remote_pid;
        if self.placeholders.by_remote_pid.get(&number) == Some(&key) {
            self.placeholders.by_remote_pid.remove(&number);
            let _ = rustix::net::shutdown(&member.socket, Shutdown::Write);
            self.terminals.remove(&number);
        }
    }

    /// Handles a status change if it is a placeholder's, and returns whether it was.
    pub(in crate::init) fn placeholder_changed(&mut self, pid: u32, ended: bool) -> bool {
        if !self.placeholders.contains(pid) {
            return false;
        }
        if ended {
            self.placeholders.pids.remove(&pid);
            self.report_placeholder_event(PlaceholderEvent::Free(pid));
        }
        true
    }

    /// Dismisses placeholders that have been unused for `IDLE`.
    pub(in crate::init) fn dismiss_idle(&mut self, now: Instant) {
        let idle = |member: &&PlaceholderEntry| member.users == 0 && now.duration_since(member.idle) > IDLE;
        let idle: Vec<PollKey> =
            self.placeholders.members.values().filter(idle).map(|member| member.registration.key()).collect();
        idle.into_iter().for_each(|key| self.dismiss(key));
    }

    /// Reports all placeholders to a new daemon.
    pub(in crate::init) fn report_placeholders(&mut self) {
        for pid in self.placeholders.pids.clone() {
            self.report_placeholder_event(PlaceholderEvent::Borne(pid));
        }
    }
}

/// Gives a new process its own group. The parent does it, because the next command may start a process that joins the group.
pub fn lead_group(pid: u32) -> io::Result<()> {
    let born = rustix::process::Pid::from_raw(pid as i32);
    Ok(rustix::process::setpgid(born, born)?)
}

fn command_socket_pair() -> io::Result<(OwnedFd, OwnedFd)> {
    let flags = SocketFlags::CLOEXEC;
    Ok(rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?)
}
