//! The relatives of tasks on this node (`super::kin`): the table of them, and the conversation with each.
//!
//! A relative is made when a task needs it and stays a moment after the last one that did: the next command of the same shell
//! finds it. Its number may be taken here, where the process itself lives or its own shadow does: then it gets another.
//!
//! Invariant: the control daemon hears of a relative's pid before any task can ask for it, and that it is free only when the
//! process is gone.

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

/// Relatives on one node at the same time.
const RELATIVES_MAX: usize = 4_096;
/// How long one stays that nobody needs any more.
const IDLE: Duration = Duration::from_secs(2);
/// How long a relative may take to answer: it has nothing else to do.
const ANSWER_LONGEST: Duration = Duration::from_millis(500);
/// How long a number may take to become free that is still borne by one who has been let go.
const FREE_LONGEST: Duration = Duration::from_millis(100);
/// The number of `ssi-init` itself, on every node.
pub const INIT: u32 = 1;

/// One relative.
#[derive(Debug)]
struct Member {
    /// Whose number it was made to bear.
    number: u32,
    /// Its pid.
    pid: u32,
    /// Who has started it, by number; and which one that was.
    parent: (u32, Option<Key>),
    orders: OwnedFd,
    registration: Registration,
    /// Tasks and other relatives that need it.
    users: usize,
    /// Since when nobody does.
    idle: Instant,
    /// It has started somebody.
    has_children: bool,
}

/// All of them.
#[derive(Debug, Default)]
pub struct Relatives {
    members: BTreeMap<Key, Member>,
    numbers: BTreeMap<u32, Key>,
    /// Pids of relatives, those included that are on their way out.
    pub(super) borne: BTreeSet<u32>,
}

impl Relatives {
    /// True if this process is a relative: nobody's signals are for it.
    pub fn bears(&self, pid: u32) -> bool {
        self.borne.contains(&pid)
    }

    /// The pid of whoever stands for this number.
    pub fn pid_of(&self, number: u32) -> Option<u32> {
        self.members.get(self.numbers.get(&number)?).map(|member| member.pid)
    }

    /// True if `pid` leads a group here for the process itself, as a child of `parent`, and has no child: it can become it.
    pub fn stands_in(&self, pid: u32, parent: u32) -> bool {
        let member = self.numbers.get(&pid).and_then(|key| self.members.get(key));
        member.is_some_and(|member| member.pid == pid && member.parent.0 == parent && !member.has_children)
    }

    /// Somebody needs the relative with this number, if there is one: which it is.
    pub fn take_up(&mut self, number: u32) -> Option<Key> {
        let key = *self.numbers.get(&number)?;
        self.members.get_mut(&key)?.users += 1;
        Some(key)
    }

    /// Somebody needs this one no more.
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

/// The error of the kernel's with this number.
pub fn errno(number: i32) -> io::Error {
    io::Error::from_raw_os_error(number)
}

impl Server {
    /// The relative with this number, made below `parent` if need be. 0: one that bears no number of anybody's.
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

    /// One that `ssi-init` starts itself.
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

    /// Has somebody started with this number, or with any if it is taken by somebody else.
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

    /// Waits a moment for a number that one of ours bears who has been let go, or whose start has just failed.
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

    /// The process itself comes here: whoever bore its number has no more to do.
    pub(super) fn let_go_of(&mut self, number: u32) {
        if let Some(key) = self.relatives.numbers.get(&number).copied() {
            self.dismiss(key);
        }
    }

    /// Orders, and waits for the answer. What else it says meanwhile is heard as well.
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
            // Its answer would be taken for that to the next order.
            tracing::error!("placeholder process {number} does not respond: releasing it");
            self.let_go_of(number);
        }
        answered
    }

    /// A relative tells how its children do, or is gone.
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

    /// It ends, once it has said what it has to say; a new one may stand for the number.
    fn dismiss(&mut self, key: Key) {
        let Some(member) = self.relatives.members.get(&key) else { return };
        let number = member.number;
        if self.relatives.numbers.get(&number) == Some(&key) {
            self.relatives.numbers.remove(&number);
            let _ = rustix::net::shutdown(&member.orders, Shutdown::Write);
            self.terminals.remove(&number);
        }
    }

    /// True if it was a relative that changed.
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

    /// Dismisses those whom nobody has needed for a while.
    pub(super) fn dismiss_idle(&mut self, now: Instant) {
        let idle = |member: &&Member| member.users == 0 && now.duration_since(member.idle) > IDLE;
        let idle: Vec<Key> =
            self.relatives.members.values().filter(idle).map(|member| member.registration.key()).collect();
        idle.into_iter().for_each(|key| self.dismiss(key));
    }

    /// What a new daemon has to know.
    pub(super) fn tell_relatives(&mut self) {
        for pid in self.relatives.borne.clone() {
            self.tell_kin(News::Borne(pid));
        }
    }
}

/// Gives a process that was just started a group of its own. Not by itself: the next order may be for one who joins it.
pub fn lead_group(pid: u32) -> io::Result<()> {
    let born = rustix::process::Pid::from_raw(pid as i32);
    Ok(rustix::process::setpgid(born, born)?)
}

fn conversation() -> io::Result<(OwnedFd, OwnedFd)> {
    let flags = SocketFlags::CLOEXEC;
    Ok(rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?)
}
