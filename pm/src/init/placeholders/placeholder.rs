//! A placeholder: the local process that holds the pid of a task's remote parent, session leader or group leader.
//!
//! ```text
//!  ssi-init ==commands, with descriptors==> placeholder --forks--> task, or another placeholder
//!           <==replies; status of children==   '--tcsetpgrp-> the session's terminal
//! ```
//!
//! With placeholders the local kernel behaves as the home's would for getppid, getpgid, getsid, background reads and orphaned
//! groups. A placeholder is a fork of `ssi-init`. It exits when its socket is closed, which orphans its children.

use super::table::lead_group;
use crate::pid_space::launch as birth;
use crate::pid_space::launch::{ExecParams, LaunchPlan, SessionRole, TerminalAction};
use crate::sys::wait::{self, WaitResult};
use crate::sys::{placeholder, signal};
use bytes::Bytes;
use prost::Message;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::{RecvFlags, SendFlags};
use std::io::{self, Read, Seek, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// The largest message; a task's parameters are passed as a file.
const MESSAGE_BYTES_MAX: usize = 256;

/// A command from `ssi-init` to a placeholder (a local holder of a remote pid).
#[derive(Clone, PartialEq, prost::Message)]
pub struct PlaceholderCommand {
    #[prost(oneof = "PlaceholderAction", tags = "1, 2, 3, 4")]
    pub action: Option<PlaceholderAction>,
}

/// An action of a placeholder (a local holder of a remote pid).
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum PlaceholderAction {
    /// Start a task. Descriptors: its parameters, error pipe, `cgroup.procs` files and streams.
    #[prost(message, tag = "1")]
    Task(ForkParams),
    /// Execute a task in place of the placeholder. Descriptors: as for `Task`.
    #[prost(message, tag = "2")]
    Become(ForkParams),
    /// Start another placeholder. Descriptor: its end of the command socket.
    #[prost(message, tag = "3")]
    Placeholder(ForkParams),
    /// Put this group in the foreground of the terminal.
    #[prost(uint32, tag = "4")]
    Foreground(u32),
}

/// The parameters of a fork.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct ForkParams {
    /// The child's pid; 0: any.
    #[prost(uint32, tag = "1")]
    pub pid: u32,
    /// The child's process group; 0: a new one. A placeholder without one stays in its parent's.
    #[prost(uint32, optional, tag = "2")]
    pub group: Option<u32>,
    /// The group gets the terminal.
    #[prost(bool, tag = "3")]
    pub foreground: bool,
    /// How many of the descriptors are `cgroup.procs` files.
    #[prost(uint32, tag = "4")]
    pub cgroup_files: u32,
    /// The child uses the session's terminal.
    #[prost(bool, tag = "5")]
    pub pty: bool,
}

/// A reply from a placeholder (a local holder of a remote pid), or the status change of one of its children.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PlaceholderMessage {
    /// Set in a reply: the errno, or 0.
    #[prost(uint32, optional, tag = "1")]
    pub errno: Option<u32>,
    /// The pid of the child that was started, or whose status changed.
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

impl PlaceholderMessage {
    /// The reported status change.
    pub fn waited(&self) -> WaitResult {
        let PlaceholderMessage { pid, status, user_us, system_us, rss_peak_kib, .. } = *self;
        WaitResult { pid, status, user_us, system_us, rss_peak_kib }
    }
}

/// Sends one message with these descriptors.
///
/// # Errors
/// The other end is gone, or the socket is full.
pub fn send(socket: impl AsFd, message: &impl Message, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    base::descriptors::send(socket.as_fd(), &message.encode_to_vec(), descriptors, SendFlags::empty())?;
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
    let mut bytes = [0; MESSAGE_BYTES_MAX];
    let got = base::descriptors::receive(socket.as_fd(), &mut bytes, flags)?;
    if got.bytes == 0 {
        return Ok(None);
    }
    Ok(Some((M::decode(&bytes[..got.bytes]).map_err(io::Error::other)?, got.descriptors)))
}

/// Writes a task's parameters to a memfd, since they may exceed a message.
///
/// # Errors
/// No memory, or no descriptors.
pub fn describe(params: &ExecParams) -> io::Result<OwnedFd> {
    let flags = rustix::fs::MemfdFlags::CLOEXEC;
    let mut file = std::fs::File::from(rustix::fs::memfd_create("task", flags)?);
    file.write_all(&params.encode_to_vec())?;
    file.rewind()?;
    Ok(file.into())
}

/// The state inside a placeholder process (a local holder of a remote pid).
#[derive(Debug)]
pub struct Placeholder {
    /// The placeholder's end of the command socket.
    pub socket: OwnedFd,
    /// The session's terminal.
    pub terminal: Option<OwnedFd>,
}

impl Placeholder {
    /// Forks the placeholder, with exactly `pid` if given. The child runs `prepare` first.
    ///
    /// # Errors
    /// As `sys::placeholder::start`.
    pub fn start(self, pid: Option<u32>, prepare: impl FnOnce(&Placeholder)) -> io::Result<u32> {
        let terminal = self.terminal.as_ref().map(AsFd::as_fd);
        let kept: Vec<BorrowedFd<'_>> = [Some(self.socket.as_fd()), terminal].into_iter().flatten().collect();
        placeholder::start(pid, &kept, || {
            prepare(&self);
            // Any socket error ends the placeholder.
            let _ = self.serve();
        })
    }

    /// Serves commands until `ssi-init` closes the socket or dies.
    fn serve(&self) -> io::Result<()> {
        // Run at high priority: `ssi-init` blocks on our replies.
        signal::set_realtime_priority();
        let children = signal::listen()?;
        loop {
            while let Some(waited) = wait::child() {
                let WaitResult { pid, status, user_us, system_us, rss_peak_kib } = waited;
                self.report(&PlaceholderMessage {
                    errno: None,
                    pid,
                    status,
                    user_us,
                    system_us,
                    rss_peak_kib,
                })?;
            }
            let mut ready = [PollFd::new(&self.socket, PollFlags::IN), PollFd::new(&children, PollFlags::IN)];
            poll(&mut ready, None)?;
            let ordered = !ready[0].revents().is_empty();
            while signal::next(children.as_fd()).is_some() {}
            if ordered {
                let Some((PlaceholderCommand { action: Some(action) }, descriptors)) =
                    receive(&self.socket, RecvFlags::empty())?
                else {
                    return Ok(());
                };
                self.execute(action, descriptors)?;
            }
        }
    }

    fn report(&self, said: &PlaceholderMessage) -> io::Result<()> {
        send(&self.socket, said, &[])
    }

    fn execute(&self, action: PlaceholderAction, descriptors: Vec<OwnedFd>) -> io::Result<()> {
        let done = match action {
            PlaceholderAction::Task(params) => self.task(params, descriptors, false),
            PlaceholderAction::Become(params) => self.task(params, descriptors, true),
            PlaceholderAction::Placeholder(params) => self.start_child_placeholder(params, descriptors),
            PlaceholderAction::Foreground(group) => self.foreground(group),
        };
        let (errno, pid) = match done {
            Ok(pid) => (0, pid),
            Err(error) => (error.raw_os_error().unwrap_or(libc::EIO) as u32, 0),
        };
        self.report(&PlaceholderMessage { errno: Some(errno), pid, ..PlaceholderMessage::default() })
    }

    fn task(&self, order: ForkParams, descriptors: Vec<OwnedFd>, become_it: bool) -> io::Result<u32> {
        let mut descriptors = descriptors.into_iter();
        let (Some(description), Some(error_pipe)) = (descriptors.next(), descriptors.next()) else {
            return Err(io::Error::from_raw_os_error(libc::EINVAL));
        };
        let plan = || self.plan(order, description, descriptors);
        if become_it {
            self.report(&PlaceholderMessage {
                errno: Some(0),
                pid: order.pid,
                ..PlaceholderMessage::default()
            })?;
            signal::set_normal_priority();
            birth::become_task(&error_pipe, plan);
        }
        birth::start((order.pid != 0).then_some(order.pid), &error_pipe, plan)
    }

    fn plan(
        &self,
        order: ForkParams,
        description: OwnedFd,
        mut descriptors: impl Iterator<Item = OwnedFd>,
    ) -> io::Result<LaunchPlan> {
        let mut bytes = Vec::new();
        let mut description = std::fs::File::from(description);
        // Rewind, because an earlier attempt that found the pid taken may have read the file.
        description.rewind()?;
        description.read_to_end(&mut bytes)?;
        let params = ExecParams::decode(Bytes::from(bytes)).map_err(io::Error::other)?;
        let pty = order.pty;
        let terminal = self.terminal.as_ref().filter(|_| order.foreground || !pty).map(OwnedFd::try_clone);
        // If the client does not relay the session's terminal, I/O on it would be lost, so the task gives the terminal up.
        let of_terminal = if pty { TerminalAction::Take } else { TerminalAction::Leave };
        let role = match order.group {
            Some(group) => SessionRole::Member { group, terminal: terminal.transpose()?.map(of_terminal) },
            None => SessionRole::Leader { terminal: pty },
        };
        let cgroup_files = descriptors.by_ref().take(order.cgroup_files as usize).collect();
        Ok(LaunchPlan { recipe: params, streams: descriptors.collect(), seat: role, doors: cgroup_files })
    }

    fn start_child_placeholder(&self, order: ForkParams, descriptors: Vec<OwnedFd>) -> io::Result<u32> {
        let socket = descriptors.into_iter().next().ok_or(io::Error::from_raw_os_error(libc::EINVAL))?;
        let terminal = self.terminal.as_ref().map(OwnedFd::try_clone).transpose()?;
        let placeholder = Placeholder { socket, terminal };
        let pid = placeholder.start((order.pid != 0).then_some(order.pid), |_| {})?;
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
