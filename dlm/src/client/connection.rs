//! A client connection: synchronous calls and asynchronous notices.
//!
//! Invariant: the descriptors are close-on-exec unless the client makes them inheritable.

use super::line::{self, Line};
use super::link::{Fetched, Link};
use super::wire::{Notice, Reply, What};
use crate::error::Error;
use rustix::event::{PollFd, PollFlags, poll};
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The environment variable that holds the path of the lock manager's socket.
pub const SOCKET_VARIABLE: &str = "SSI_DLM_SOCKET";
/// The socket's path inside the cluster's process view.
const VIEW_SOCKET: &str = "/run/ssi/admin/dlm.sock";

/// The default socket path: `SSI_DLM_SOCKET` if set, else the path inside the cluster's process view.
pub fn default_socket() -> PathBuf {
    let named = std::env::var_os(SOCKET_VARIABLE).filter(|name| !name.is_empty());
    named.map_or_else(|| VIEW_SOCKET.into(), PathBuf::from)
}

/// A client's connection to the lock manager of its node.
pub struct Connection {
    /// Sends calls and receives their replies.
    pub calls: Calls,
    /// Receives completions and blocking callbacks.
    pub notices: Notices,
}

/// The call socket. One call is in flight at a time.
pub struct Calls {
    link: Arc<Link>,
    line: Arc<Line>,
    last_tag: u64,
}

/// The notice socket. It is readable when a notice is pending.
pub struct Notices {
    link: Arc<Link>,
    line: Arc<Line>,
}

impl Connection {
    /// Connects to the lock manager at `socket`. The connection ends when that daemon exits.
    ///
    /// # Errors
    /// [`Error::NoServer`], or [`Error::Broken`] on a protocol mismatch.
    pub fn connect(socket: &Path) -> Result<Connection, Error> {
        Ok(Connection::of(Link::new(line::open_first(socket)?, socket, false)))
    }

    /// Connects to the lock manager at `socket`. If the daemon restarts, a background thread reconnects and reclaims the client's
    /// locks; calls block meanwhile.
    ///
    /// # Errors
    /// As [`Connection::connect`]; [`Error::Thread`].
    pub fn keep(socket: &Path) -> Result<Connection, Error> {
        let link = Link::new(line::open_first(socket)?, socket, true);
        link.start_keeper()?;
        Ok(Connection::of(link))
    }

    fn of(link: Arc<Link>) -> Connection {
        let line = link.line();
        let calls = Calls { link: Arc::clone(&link), line: Arc::clone(&line), last_tag: 0 };
        Connection { calls, notices: Notices { link, line } }
    }

    /// Closes the connection and waits until the server has released its locks.
    pub fn close(self) {
        self.calls.close();
    }

    /// Lets executed programs inherit the sockets, so that the locks last until the last of those processes exits.
    ///
    /// # Errors
    /// As fcntl(2).
    pub fn let_inherit(&self) -> io::Result<()> {
        self.calls.link.let_inherit()
    }
}

impl Calls {
    /// Closes the connection, also for processes that inherited it, and waits until the server has released the locks.
    pub fn close(self) {
        let line = self.link.end();
        if line.calls.shutdown(std::net::Shutdown::Write).is_ok() {
            // Drain until EOF or an error.
            while let Ok(1..) = (&line.calls).read(&mut [0; 512]) {}
        }
    }

    /// Marks the session as ended, so that it does not reconnect.
    pub fn end(&self) {
        self.link.end();
    }

    /// A tag that this connection has not used.
    pub fn next_tag(&mut self) -> u64 {
        self.last_tag += 1;
        self.last_tag
    }

    /// Sends a call and waits for its immediate reply. A multi-part reply is merged into one.
    ///
    /// # Errors
    /// [`Error::Refused`], or [`Error::Broken`] if the server is gone.
    pub fn call(&mut self, tag: u64, mut what: What) -> Result<Reply, Error> {
        if let What::Open(open) = &mut what {
            open.keeps = self.link.is_kept();
        }
        loop {
            self.line = self.link.begin(tag, &what)?;
            let outcome = self.line.call(tag, &what);
            if let Some(reply) = self.link.finish(&self.line, tag, &what, outcome) {
                return reply;
            }
        }
    }

    /// Registers `hook`, which is called with the new notice socket after each reconnect.
    pub fn on_renewal(&self, hook: impl Fn(BorrowedFd<'_>) + Send + 'static) {
        self.link.on_renewal(Box::new(hook));
    }
}

impl Drop for Calls {
    fn drop(&mut self) {
        let line = self.link.end();
        // The socket may be closed already.
        let _ = line.calls.shutdown(std::net::Shutdown::Write);
    }
}

impl Notices {
    /// Blocks for the next notice. `None` means that the server is gone and all locks of this connection are lost.
    ///
    /// # Errors
    /// [`Error::Broken`].
    pub fn wait(&mut self) -> Result<Option<Notice>, Error> {
        loop {
            match self.link.fetch()? {
                Fetched::One(notice) => return Ok(Some(notice)),
                Fetched::End => return Ok(None),
                Fetched::Nothing => {}
            }
            self.line = self.link.line();
            let mut readable = [PollFd::new(&self.line.notices, PollFlags::IN)];
            match poll(&mut readable, None) {
                Ok(_) | Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(Error::Broken(error.into())),
            }
        }
    }

    /// Returns the next notice without blocking.
    ///
    /// # Errors
    /// [`Error::Broken`], also if the server is gone.
    pub fn poll(&mut self) -> Result<Option<Notice>, Error> {
        match self.link.fetch()? {
            Fetched::One(notice) => Ok(Some(notice)),
            Fetched::Nothing => {
                self.line = self.link.line();
                Ok(None)
            }
            Fetched::End => Err(Error::Broken(io::ErrorKind::UnexpectedEof.into())),
        }
    }
}

impl AsFd for Notices {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.line.notices.as_fd()
    }
}
