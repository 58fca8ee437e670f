//! The table of this node's placeholders (`placeholder`), and the protocol with each.
//!
//! A placeholder is created on demand and lingers after its last user, so that the same shell's next command finds it. If its pid
//! is taken here, by the real process or its shadow, it gets another.
//!
//! Invariant: the control daemon learns of a placeholder's pid before any task can use it, and that it is free only after the
//! process has exited.

use super::kin::{self, Birth, Deed, Order, Relative, Said};
use super::launch;
use super::poller::{Key, Ready, Registration};
use super::server::{Server, Source};
use crate::wire::kin::News;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{AddressFamily, RecvFlags, Shutdown, SocketFlags, SocketType};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

/// Most placeholders on one node.
const RELATIVES_MAX: usize = 4_096;
/// How long an unused placeholder lingers.
const IDLE: Duration = Duration::from_secs(2);
/// The timeout for a placeholder's reply; it has nothing else to do.
const ANSWER_LONGEST: Duration = Duration::from_millis(500);
/// How long to wait for a released placeholder's pid to become free.
const FREE_LONGEST: Duration = Duration::from_millis(100);
/// The pid of `ssi-init` on every node.
pub const INIT: u32 = 1;

/// The record of one placeholder.
#[derive(Debug)]
struct Member {
    /// The remote pid that it stands for.
    number: u32,
    /// Its actual pid.
    pid: u32,
    /// The remote pid and key of its parent placeholder.
    parent: (u32, Option<Key>),
    orders: OwnedFd,
    registration: Registration,
    /// The number of tasks and placeholders that use it.
    users: usize,
    /// When it was last released.
    idle: Instant,
    /// It has forked a child.
    has_children: bool,
}

/// This node's placeholders.
#[derive(Debug, Default)]
pub struct Relatives {
    members: BTreeMap<Key, Member>,
    numbers: BTreeMap<u32, Key>,
    /// The pids of all placeholders, including exiting ones.
    pub(super) borne: BTreeSet<u32>,
}

impl Relatives {
    /// True if this process is a placeholder, and so exempt from signals.
    pub fn bears(&self, pid: u32) -> bool {
        self.borne.contains(&pid)
    }

    /// The actual pid of the placeholder for a remote pid.
    pub fn pid_of(&self, number: u32) -> Option<u32> {
        self.members.get(self.numbers.get(&number)?).map(|member| member.pid)
    }

    /// True if the placeholder `pid` can become the real process: it holds that pid, is a child of `parent`, and has no child.
    pub fn stands_in(&self, pid: u32, parent: u32) -> bool {
        let member = self.numbers.get(&pid).and_then(|key| self.members.get(key));
        member.is_some_and(|member| member.pid == pid && member.parent.0 == parent && !member.has_children)
    }

    /// Takes a reference to the placeholder for a remote pid, if there is one.
    pub fn take_up(&mut self, number: u32) -> Option<Key> {
        let key = *self.numbers.get(&number)?;
        self.members.get_mut(&key)?.users += 1;
        Some(key)
    }

    /// Drops a reference.
    pub fn let_off(&mut self, key: Key) {
        if let Some(member) = self.members.get_mut(&key) {
            member.users -= 1;
            member.idle = Instant::now();
        }
    }

    fn member(&mut self, number: u32) -> Option<&mut Member> {
        self.members.get_mut(self.numbers.get(&number)?)
    }
}

pub fn errno(number: i32) -> io::Error {
    io::Error::from_raw_os_error(number)
}

impl Server {
    /// Finds the placeholder for a remote pid, or creates it below `parent`. 0 creates an anonymous one.
    pub(super) fn relative(&mut self, number: u32, parent: u32, leads_group: bool) -> io::Result<u32> {
        if number != 0 && self.relatives.numbers.contains_key(&number) {
            return Ok(number);
        }
        if parent == INIT {
            return self.relative_of_ours(number, false, None);
        }
        let (ours, theirs) = conversation()?;
        let birth = |pid| Birth { pid, group: leads_group.then_some(0), ..Birth::default() };
        let order = |pid| Order { deed: Some(Deed::Relative(birth(pid))) };
        let pid =
            self.with_number(number, |server, pid| server.ask(parent, &order(pid), &[theirs.as_fd()]))?;
        self.enter(number, pid, parent, ours)
    }

    /// Creates a placeholder as a direct child of `ssi-init`.
    pub(super) fn relative_of_ours(
        &mut self,
        number: u32,
        leads_session: bool,
        master: Option<&OwnedFd>,
    ) -> io::Result<u32> {
        let (ours, theirs) = conversation()?;
        let pid = self.with_number(number, |server, pid| {
            let terminal = master.map(|master| launch::other_side(master).map_err(|r| errno(r.errno)));
            let relative = Relative { orders: theirs.try_clone()?, terminal: terminal.transpose()? };
            let begin = |relative: &Relative| {
                if leads_session {
                    let _ = rustix::process::setsid();
                    if let Some(terminal) = &relative.terminal {
                        let _ = rustix::process::ioctl_tiocsctty(terminal);
                    }
                }
            };
            server.cursor.with_room_for(pid, || relative.start((pid != 0).then_some(pid), begin))
        })?;
        if !leads_session {
            lead_group(pid)?;
        }
        self.enter(number, pid, INIT, ours)
    }

    /// Starts a process with this pid, or with any pid if it is taken.
    fn with_number(
        &mut self,
        number: u32,
        mut start: impl FnMut(&mut Server, u32) -> io::Result<u32>,
    ) -> io::Result<u32> {
        if self.relatives.members.len() >= RELATIVES_MAX {
            return Err(errno(libc::EAGAIN));
        }
        self.give_way(number);
        match self.once_free(number, &mut start) {
            Err(error) if number != 0 && error.raw_os_error() == Some(libc::EEXIST) => start(self, 0),
            started => started,
        }
    }

    /// Retries `start` briefly while the pid is held by a released placeholder or a failed start.
    pub(super) fn once_free<T>(
        &mut self,
        number: u32,
        start: &mut dyn FnMut(&mut Server, u32) -> io::Result<T>,
    ) -> io::Result<T> {
        let until = Instant::now() + FREE_LONGEST;
        loop {
            let started = start(self, number);
            let taken = started.as_ref().is_err_and(|error| error.raw_os_error() == Some(libc::EEXIST));
            if !taken || self.pids.contains_key(&number) || Instant::now() > until {
                return started;
            }
            let _ = poll(&mut [], Some(&Timespec { tv_sec: 0, tv_nsec: 500_000 }));
            self.reap();
            self.relatives
                .members
                .keys()
                .copied()
                .collect::<Vec<_>>()
                .into_iter()
                .for_each(|key| self.hear_relative(key));
        }
    }

    fn enter(&mut self, number: u32, pid: u32, parent: u32, orders: OwnedFd) -> io::Result<u32> {
        let mut registration = self.poller.register();
        self.poller.watch(&mut registration, &orders, Ready::READ)?;
        let (key, number) = (registration.key(), if number == 0 { pid } else { number });
        self.sources.insert(key, Source::Relative);
        self.relatives.numbers.insert(number, key);
        self.relatives.borne.insert(pid);
        let parent = (parent, self.relatives.take_up(parent));
        let (users, idle) = (0, Instant::now());
        let member = Member { number, pid, parent, orders, registration, users, idle, has_children: false };
        self.relatives.members.insert(key, member);
        self.tell_kin(News::Borne(pid));
        Ok(number)
    }

    /// Releases the placeholder for a remote pid, as when the real process arrives.
    pub(super) fn let_go_of(&mut self, number: u32) {
        if let Some(key) = self.relatives.numbers.get(&number).copied() {
            self.dismiss(key);
        }
    }

    /// Sends a command to a placeholder and waits for the reply. Status reports that arrive meanwhile are handled too.
    pub(super) fn ask(
        &mut self,
        number: u32,
        order: &Order,
        descriptors: &[BorrowedFd<'_>],
    ) -> io::Result<u32> {
        let wanted = match &order.deed {
            Some(Deed::Task(birth) | Deed::Relative(birth)) => birth.pid,
            _ => 0,
        };
        let member = self.relatives.member(number).ok_or_else(|| errno(libc::ESRCH))?;
        member.has_children |= wanted != 0;
        let orders = member.orders.try_clone()?;
        let mut heard = Vec::new();
        let answered = self.cursor.with_room_for(wanted, || {
            kin::send(&orders, order, descriptors)?;
            let until = Instant::now() + ANSWER_LONGEST;
            loop {
                let left = until.saturating_duration_since(Instant::now());
                let left = Timespec { tv_sec: 0, tv_nsec: left.subsec_nanos().into() };
                if poll(&mut [PollFd::new(&orders, PollFlags::IN)], Some(&left))? == 0 {
                    return Err(errno(libc::ETIMEDOUT));
                }
                match kin::receive::<Said>(&orders, RecvFlags::DONTWAIT)? {
                    None => return Err(errno(libc::ESRCH)),
                    Some((said, _)) => match said.errno {
                        None => heard.push(said),
                        Some(0) => return Ok(said.pid),
                        Some(number) => return Err(errno(number as i32)),
                    },
                }
            }
        });
        heard.iter().for_each(|said| self.hear_of(&said.waited()));
        if answered.as_ref().is_err_and(|error| error.raw_os_error() == Some(libc::ETIMEDOUT)) {
            // A late reply would be mistaken for that of the next command.
            tracing::error!("placeholder process {number} does not respond: releasing it");
            self.let_go_of(number);
        }
        answered
    }

    /// Handles a placeholder's status reports or its exit.
    pub(super) fn hear_relative(&mut self, key: Key) {
        while let Some(member) = self.relatives.members.get(&key) {
            match kin::receive::<Said>(&member.orders, RecvFlags::DONTWAIT) {
                Ok(Some((said, _))) => self.hear_of(&said.waited()),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                Ok(None) | Err(_) => return self.drop_relative(key),
            }
        }
    }

    fn drop_relative(&mut self, key: Key) {
        self.dismiss(key);
        let Some(mut member) = self.relatives.members.remove(&key) else { return };
        self.sources.remove(&key);
        let _ = self.poller.watch(&mut member.registration, &member.orders, Ready::default());
        member.parent.1.into_iter().for_each(|parent| self.relatives.let_off(parent));
    }

    /// Makes a placeholder exit after its pending reports. A new one may then stand for its pid.
    fn dismiss(&mut self, key: Key) {
        let Some(member) = self.relatives.members.get(&key) else { return };
        let number = member.number;
        if self.relatives.numbers.get(&number) == Some(&key) {
            self.relatives.numbers.remove(&number);
            let _ = rustix::net::shutdown(&member.orders, Shutdown::Write);
            self.terminals.remove(&number);
        }
    }

    /// Handles a status change if it is a placeholder's, and returns whether it was.
    pub(super) fn relative_changed(&mut self, pid: u32, ended: bool) -> bool {
        if !self.relatives.bears(pid) {
            return false;
        }
        if ended {
            self.relatives.borne.remove(&pid);
            self.tell_kin(News::Free(pid));
        }
        true
    }

    /// Dismisses placeholders that have been unused for `IDLE`.
    pub(super) fn dismiss_idle(&mut self, now: Instant) {
        let idle = |member: &&Member| member.users == 0 && now.duration_since(member.idle) > IDLE;
        let idle: Vec<Key> =
            self.relatives.members.values().filter(idle).map(|member| member.registration.key()).collect();
        idle.into_iter().for_each(|key| self.dismiss(key));
    }

    /// Reports all placeholders to a new daemon.
    pub(super) fn tell_relatives(&mut self) {
        for pid in self.relatives.borne.clone() {
            self.tell_kin(News::Borne(pid));
        }
    }
}

/// Gives a new process its own group. The parent does it, because the next command may start a process that joins the group.
pub fn lead_group(pid: u32) -> io::Result<()> {
    let born = rustix::process::Pid::from_raw(pid as i32);
    Ok(rustix::process::setpgid(born, born)?)
}

fn conversation() -> io::Result<(OwnedFd, OwnedFd)> {
    let flags = SocketFlags::CLOEXEC;
    Ok(rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?)
}
