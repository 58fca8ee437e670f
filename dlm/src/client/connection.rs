//! A client connection: synchronous calls and asynchronous notices.
//!
//! Invariant: the descriptors are close-on-exec unless the client makes them inheritable.

use super::reconnect::{ClientSession, FetchResult};
use super::sockets::{self, ClientSockets};
use super::wire::{Notice, Operation, Reply};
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
    pub calls: CallChannel,
    /// Receives completions and blocking callbacks.
    pub notices: NoticeChannel,
}

/// The call socket. One call is in flight at a time.
pub struct CallChannel {
    session: Arc<ClientSession>,
    sockets: Arc<ClientSockets>,
    last_tag: u64,
}

/// The notice socket. It is readable when a notice is pending.
pub struct NoticeChannel {
    session: Arc<ClientSession>,
    sockets: Arc<ClientSockets>,
}

impl Connection {
    /// Connects to the lock manager at `socket`. The connection ends when that daemon exits.
    ///
    /// # Errors
    /// [`Error::NoServer`], or [`Error::Broken`] on a protocol mismatch.
    pub fn connect(socket: &Path) -> Result<Connection, Error> {
        Ok(Connection::from_session(ClientSession::new(sockets::open_with_retry(socket)?, socket, false)))
    }

    /// Connects to the lock manager at `socket`. If the daemon restarts, a background thread reconnects and reclaims the client's
    /// locks; calls block meanwhile.
    ///
    /// # Errors
    /// As [`Connection::connect`]; [`Error::Thread`].
    pub fn keep(socket: &Path) -> Result<Connection, Error> {
        let link = ClientSession::new(sockets::open_with_retry(socket)?, socket, true);
        link.start_reconnect_thread()?;
        Ok(Connection::from_session(link))
    }

    fn from_session(session: Arc<ClientSession>) -> Connection {
        let sockets = session.sockets();
        let calls = CallChannel { session: Arc::clone(&session), sockets: Arc::clone(&sockets), last_tag: 0 };
        Connection { calls, notices: NoticeChannel { session, sockets } }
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
        self.calls.session.set_inheritable()
    }
}

impl CallChannel {
    /// Closes the connection, also for processes that inherited it, and waits until the server has released the locks.
    pub fn close(self) {
        let line = self.session.end();
        if line.calls.shutdown(std::net::Shutdown::Write).is_ok() {
            // Drain until EOF or an error.
            while let Ok(1..) = (&line.calls).read(&mut [0; 512]) {}
        }
    }

    /// Marks the session as ended, so that it does not reconnect.
    pub fn end(&self) {
        self.session.end();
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
    pub fn call(&mut self, tag: u64, mut what: Operation) -> Result<Reply, Error> {
        if let Operation::Open(open) = &mut what {
            open.keeps = self.session.is_resumable();
        }
        loop {
            self.sockets = self.session.begin(tag, &what)?;
            let outcome = self.sockets.call(tag, &what);
            if let Some(reply) = self.session.finish(&self.sockets, tag, &what, outcome) {
                return reply;
            }
        }
    }

    /// Registers `hook`, which is called with the new notice socket after each reconnect.
    pub fn on_renewal(&self, hook: impl Fn(BorrowedFd<'_>) + Send + 'static) {
        self.session.on_reconnect(Box::new(hook));
    }
}

impl Drop for CallChannel {
    fn drop(&mut self) {
        let line = self.session.end();
        // The socket may be closed already.
        let _ = line.calls.shutdown(std::net::Shutdown::Write);
    }
}

impl NoticeChannel {
    /// Blocks for the next notice. `None` means that the server is gone and all locks of this connection are lost.
    ///
    /// # Errors
    /// [`Error::Broken`].
    pub fn wait(&mut self) -> Result<Option<Notice>, Error> {
        loop {
            match self.session.fetch()? {
                FetchResult::One(notice) => return Ok(Some(notice)),
                FetchResult::End => return Ok(None),
                FetchResult::Nothing => {}
            }
            self.sockets = self.session.sockets();
            let mut readable = [PollFd::new(&self.sockets.notices, PollFlags::IN)];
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
        match self.session.fetch()? {
            FetchResult::One(notice) => Ok(Some(notice)),
            FetchResult::Nothing => {
                self.sockets = self.session.sockets();
                Ok(None)
            }
            FetchResult::End => Err(Error::Broken(io::ErrorKind::UnexpectedEof.into())),
        }
    }
}

impl AsFd for NoticeChannel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.sockets.notices.as_fd()
    }
}
