//! `ssi lock`'s connection to its node's lock manager.
//!
//! Invariant: a waiter that cannot be granted anything, for lack of quorum or during an upgrade, gets one warning.

use super::failure::{ExitError, SYSTEM, UNAVAILABLE};
use admin::SocketPaths;
use dlm::client::wire::{Completion, NodeStatus, NoticeKind, Open, Operation, Reply};
use dlm::client::{Connection, status};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::Mode as FileMode;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

/// After waiting this long, check whether the lock manager can grant locks at all.
const WARN_AFTER: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };

/// A connection with an open lockspace.
pub struct LockSession {
    pub connection: Connection,
    /// The lock's name, for messages.
    lock_name: String,
    has_warned: bool,
}

/// The mode of a new file under our umask. Read and write permission allows the use of a lockspace.
fn mode_of_new_files() -> u32 {
    let mask = rustix::process::umask(FileMode::empty());
    rustix::process::umask(mask);
    0o666 & !mask.bits()
}

impl LockSession {
    /// Opens a lockspace, creating it if needed. `name` is the lock's name. With `keeps`, the connection survives a restart of
    /// the lock manager.
    pub fn open(
        sockets: &SocketPaths,
        space: &OsStr,
        name: &OsStr,
        keeps: bool,
    ) -> Result<LockSession, ExitError> {
        let connect = if keeps { Connection::keep } else { Connection::connect };
        let connected = connect(&sockets.lock_socket());
        let connection = connected.map_err(|error| ExitError::new(UNAVAILABLE, error))?;
        let mut session =
            LockSession { connection, lock_name: name.to_string_lossy().into_owned(), has_warned: false };
        let pid = std::process::id();
        let open = Open { name: space.as_bytes().to_vec(), pid, ..Open::default() };
        let mut opened = session.request(Operation::Open(open.clone()));
        let mut is_there = true;
        if matches!(opened, Err(dlm::Error::Refused { status: status::NOT_FOUND })) {
            is_there = false;
            opened =
                session.request(Operation::Open(Open { create: true, mode: mode_of_new_files(), ..open }));
        }
        let space = space.to_string_lossy();
        opened.map(|_| ()).map_err(|error| match error {
            dlm::Error::Refused { status: refused @ status::NOT_PERMITTED } if !is_there => {
                let words =
                    format!("there is no lockspace {space} on {}, and creating it failed", session.node());
                ExitError::of_status(&words, refused)
            }
            error => ExitError::of_call(&format!("lockspace {space} on {}", session.node()), error),
        })?;
        Ok(session)
    }

    fn request(&mut self, what: Operation) -> Result<Reply, dlm::Error> {
        let tag = self.connection.calls.next_tag();
        self.connection.calls.call(tag, what)
    }

    /// The lock manager's status; `None` if it is unavailable.
    fn about(&mut self) -> Option<NodeStatus> {
        self.request(Operation::About(())).ok()?.about
    }

    /// The node's name in messages.
    fn node(&mut self) -> String {
        self.about().map_or_else(|| "this node".to_owned(), |about| format!("node {}", about.node))
    }

    /// Sends a request and waits for its immediate reply.
    pub fn call(&mut self, what: Operation) -> Result<Reply, ExitError> {
        self.request(what).map_err(|error| ExitError::of_call(&self.lock_name, error))
    }

    /// Sends a request and waits for its asynchronous completion.
    pub fn complete(&mut self, what: Operation) -> Result<Completion, ExitError> {
        let tag = self.connection.calls.next_tag();
        let called = self.connection.calls.call(tag, what);
        called.map_err(|error| ExitError::of_call(&self.lock_name, error))?;
        loop {
            while let Some(notice) = self.connection.notices.poll().map_err(|_| self.is_gone())? {
                match notice.told {
                    Some(NoticeKind::Completion(end)) if end.tag == tag => return Ok(end),
                    _ => {}
                }
            }
            let mut ready = [PollFd::new(&self.connection.notices, PollFlags::IN)];
            match poll(&mut ready, Some(&WARN_AFTER)) {
                Ok(0) => self.warn_if_blocked("waits"),
                Ok(_) | Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(ExitError::new(SYSTEM, error)),
            }
        }
    }

    fn is_gone(&self) -> ExitError {
        ExitError::of_status(&self.lock_name, status::DISCONNECTED)
    }

    /// Warns, once, if the lock manager cannot grant locks. `how` describes the lock's state in the message.
    pub fn warn_if_blocked(&mut self, how: &str) {
        if self.has_warned {
            return;
        }
        let Some(NodeStatus { node, serves, unlike }) = self.about() else { return };
        let why = if !serves {
            format!("node {node} has no quorum, and grants nothing until it rejoins the majority")
        } else if !unlike.is_empty() {
            let others: Vec<String> = unlike.iter().map(u32::to_string).collect();
            format!(
                "node {node} runs another version of ssi than some nodes ({}), and cannot share locks with them until \
                    the upgrade is complete",
                others.join(", ")
            )
        } else {
            return;
        };
        self.has_warned = true;
        eprintln!("ssi lock: {} {how}: {why}", self.lock_name);
    }
}
