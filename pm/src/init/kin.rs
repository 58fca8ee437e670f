//! A placeholder: the local process that holds the pid of a task's remote parent, session leader or group leader.
//!
//! ```text
//!  ssi-init ==commands, with descriptors==> placeholder --forks--> task, or another placeholder
//!           <==replies; status of children==   '--tcsetpgrp-> the session's terminal
//! ```
//!
//! With placeholders the local kernel behaves as the home's would for getppid, getpgid, getsid, background reads and orphaned
//! groups. A placeholder is a fork of `ssi-init`. It exits when its socket is closed, which orphans its children.

use super::relatives::lead_group;
use crate::sys::task::{self as birth, Controlling, Plan, Recipe, Seat};
use crate::sys::wait::{self, Waited};
use crate::sys::{kin, signal};
use bytes::Bytes;
use prost::Message;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags,
};
use std::io::{self, IoSlice, IoSliceMut, Read, Seek, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// The largest message; a task's parameters are passed as a file.
const MESSAGE_BYTES_MAX: usize = 256;
/// Most descriptors per message: parameters, error pipe, `cgroup.procs` files, and the task's streams.
const DESCRIPTORS_MAX: usize = 16;

/// A command from `ssi-init` to a placeholder.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Order {
    #[prost(oneof = "Deed", tags = "1, 2, 3, 4")]
    pub deed: Option<Deed>,
}

/// What a placeholder can do.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Deed {
    /// Start a task. Descriptors: its parameters, error pipe, `cgroup.procs` files and streams.
    #[prost(message, tag = "1")]
    Task(Birth),
    /// Become that task. Descriptors: the same.
    #[prost(message, tag = "2")]
    Become(Birth),
    /// Start another placeholder. Descriptor: its end of the command socket.
    #[prost(message, tag = "3")]
    Relative(Birth),
    /// Put this group in the foreground of the terminal.
    #[prost(uint32, tag = "4")]
    Foreground(u32),
}

/// The parameters of a fork.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Birth {
    /// Its pid; 0: any.
    #[prost(uint32, tag = "1")]
    pub pid: u32,
    /// Its process group; 0: its own. A placeholder without one stays in its parent's.
    #[prost(uint32, optional, tag = "2")]
    pub group: Option<u32>,
    /// The group gets the terminal.
    #[prost(bool, tag = "3")]
    pub foreground: bool,
    /// How many of the descriptors are `cgroup.procs` files.
    #[prost(uint32, tag = "4")]
    pub doors: u32,
    /// It has the session's terminal.
    #[prost(bool, tag = "5")]
    pub pty: bool,
}

/// A placeholder's reply, or the status change of one of its children.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Said {
    /// Set in a reply: the errno, or 0.
    #[prost(uint32, optional, tag = "1")]
    pub errno: Option<u32>,
    /// A child: just started, or changed.
    #[prost(uint32, tag = "2")]
    pub pid: u32,
    /// This and the following fields are those of `WaitResult`.
    #[prost(uint32, tag = "3")]
    pub status: u32,
    #[prost(uint64, tag = "4")]
    pub user_us: u64,
    #[prost(uint64, tag = "5")]
    pub system_us: u64,
    #[prost(uint64, tag = "6")]
    pub rss_peak_kib: u64,
}

impl Said {
    /// The reported status change.
    pub fn waited(&self) -> Waited {
        let Said { pid, status, user_us, system_us, rss_peak_kib, .. } = *self;
        Waited { pid, status, user_us, system_us, rss_peak_kib }
    }
}

/// Sends one message with these descriptors.
///
/// # Errors
/// The other end is gone, or takes no more now.
pub fn send(socket: impl AsFd, message: &impl Message, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !descriptors.is_empty() && !control.push(SendAncillaryMessage::ScmRights(descriptors)) {
        return Err(io::Error::from_raw_os_error(libc::EMFILE));
    }
    let bytes = message.encode_to_vec();
    rustix::net::sendmsg(socket, &[IoSlice::new(&bytes)], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// Receives one message and its descriptors; `None` at end of file.
///
/// # Errors
/// EAGAIN: no message is waiting.
pub fn receive<M: Message + Default>(
    socket: impl AsFd,
    flags: RecvFlags,
) -> io::Result<Option<(M, Vec<OwnedFd>)>> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut bytes = [0; MESSAGE_BYTES_MAX];
    let flags = flags | RecvFlags::CMSG_CLOEXEC;
    let got = rustix::net::recvmsg(socket, &mut [IoSliceMut::new(&mut bytes)], &mut control, flags)?;
    if got.bytes == 0 {
        return Ok(None);
    }
    let rights = control.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(rights) => Some(rights),
        _ => None,
    });
    let descriptors = rights.flatten().collect();
    Ok(Some((M::decode(&bytes[..got.bytes]).map_err(io::Error::other)?, descriptors)))
}

/// Writes a task's parameters to a memfd, since they may exceed a message.
///
/// # Errors
/// No memory, or no descriptors.
pub fn describe(recipe: &Recipe) -> io::Result<OwnedFd> {
    let flags = rustix::fs::MemfdFlags::CLOEXEC;
    let mut file = std::fs::File::from(rustix::fs::memfd_create("task", flags)?);
    file.write_all(&recipe.encode_to_vec())?;
    file.rewind()?;
    Ok(file.into())
}

/// A placeholder's own state.
#[derive(Debug)]
pub struct Relative {
    /// Its end of the command socket.
    pub orders: OwnedFd,
    /// The session's terminal.
    pub terminal: Option<OwnedFd>,
}

impl Relative {
    /// Forks the placeholder, with exactly `pid` if given. The child runs `prepare` first.
    ///
    /// # Errors
    /// As `sys::placeholder::start`.
    pub fn start(self, pid: Option<u32>, prepare: impl FnOnce(&Relative)) -> io::Result<u32> {
        let terminal = self.terminal.as_ref().map(AsFd::as_fd);
        let kept: Vec<BorrowedFd<'_>> = [Some(self.orders.as_fd()), terminal].into_iter().flatten().collect();
        kin::start(pid, &kept, || {
            prepare(&self);
            // Any socket error ends the placeholder.
            let _ = self.live();
        })
    }

    /// Serves commands until `ssi-init` closes the socket or dies.
    fn live(&self) -> io::Result<()> {
        // Run at high priority: `ssi-init` blocks on our replies.
        signal::run_first();
        let children = signal::listen()?;
        loop {
            while let Some(waited) = wait::child() {
                let Waited { pid, status, user_us, system_us, rss_peak_kib } = waited;
                self.say(&Said { errno: None, pid, status, user_us, system_us, rss_peak_kib })?;
            }
            let mut ready = [PollFd::new(&self.orders, PollFlags::IN), PollFd::new(&children, PollFlags::IN)];
            poll(&mut ready, None)?;
            let ordered = !ready[0].revents().is_empty();
            while signal::next(children.as_fd()).is_some() {}
            if ordered {
                let Some((Order { deed: Some(deed) }, descriptors)) =
                    receive(&self.orders, RecvFlags::empty())?
                else {
                    return Ok(());
                };
                self.obey(deed, descriptors)?;
            }
        }
    }

    fn say(&self, said: &Said) -> io::Result<()> {
        send(&self.orders, said, &[])
    }

    fn obey(&self, deed: Deed, descriptors: Vec<OwnedFd>) -> io::Result<()> {
        let done = match deed {
            Deed::Task(birth) => self.task(birth, descriptors, false),
            Deed::Become(birth) => self.task(birth, descriptors, true),
            Deed::Relative(birth) => self.relative(birth, descriptors),
            Deed::Foreground(group) => self.foreground(group),
        };
        let (errno, pid) = match done {
            Ok(pid) => (0, pid),
            Err(error) => (error.raw_os_error().unwrap_or(libc::EIO) as u32, 0),
        };
        self.say(&Said { errno: Some(errno), pid, ..Said::default() })
    }

    fn task(&self, order: Birth, descriptors: Vec<OwnedFd>, become_it: bool) -> io::Result<u32> {
        let mut descriptors = descriptors.into_iter();
        let (Some(description), Some(error_pipe)) = (descriptors.next(), descriptors.next()) else {
            return Err(io::Error::from_raw_os_error(libc::EINVAL));
        };
        let plan = || self.plan(order, description, descriptors);
        if become_it {
            self.say(&Said { errno: Some(0), pid: order.pid, ..Said::default() })?;
            signal::run_as_others();
            birth::become_task(&error_pipe, plan);
        }
        birth::start((order.pid != 0).then_some(order.pid), &error_pipe, plan)
    }

    fn plan(
        &self,
        order: Birth,
        description: OwnedFd,
        mut descriptors: impl Iterator<Item = OwnedFd>,
    ) -> io::Result<Plan> {
        let mut bytes = Vec::new();
        let mut description = std::fs::File::from(description);
        // An earlier attempt, which found the pid taken, may have read it.
        description.rewind()?;
        description.read_to_end(&mut bytes)?;
        let recipe = Recipe::decode(Bytes::from(bytes)).map_err(io::Error::other)?;
        let pty = order.pty;
        let terminal = self.terminal.as_ref().filter(|_| order.foreground || !pty).map(OwnedFd::try_clone);
        // A client without terminal support would not relay the task's I/O there, so the task gives the terminal up.
        let of_terminal = if pty { Controlling::Take } else { Controlling::Leave };
        let seat = match order.group {
            Some(group) => Seat::Member { group, terminal: terminal.transpose()?.map(of_terminal) },
            None => Seat::Leader { terminal: pty },
        };
        let doors = descriptors.by_ref().take(order.doors as usize).collect();
        Ok(Plan { recipe, streams: descriptors.collect(), seat, doors })
    }

    fn relative(&self, order: Birth, descriptors: Vec<OwnedFd>) -> io::Result<u32> {
        let orders = descriptors.into_iter().next().ok_or(io::Error::from_raw_os_error(libc::EINVAL))?;
        let terminal = self.terminal.as_ref().map(OwnedFd::try_clone).transpose()?;
        let relative = Relative { orders, terminal };
        let pid = relative.start((order.pid != 0).then_some(order.pid), |_| {})?;
        if order.group == Some(0) {
            lead_group(pid)?;
        }
        Ok(pid)
    }

    fn foreground(&self, group: u32) -> io::Result<u32> {
        let (Some(terminal), Some(group)) = (&self.terminal, rustix::process::Pid::from_raw(group as i32))
        else {
            return Err(io::Error::from_raw_os_error(libc::ENOTTY));
        };
        rustix::termios::tcsetpgrp(terminal, group)?;
        Ok(0)
    }
}
