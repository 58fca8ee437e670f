//! The client of the `admin` service: blocking, one request at a time, with no async runtime.
//!
//! Invariant: a connection is not reused after an error, and nothing here raises SIGPIPE.

use crate::error::Error;
use crate::restart::{Outlook, WaitNotice, does_process_wait};
use crate::wire::{ErrorKind, Request, RequestKind, Response, SERVICE, VERSION};
use rustix::time::Timespec;
use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The default timeout for a reply.
pub const REPLY_TIMEOUT: Duration = Duration::from_secs(15);

/// How long to retry a socket that refuses connections, unless this process waits for the supervisor.
const RESTART_TIMEOUT: Duration = Duration::from_secs(3);

/// A connection to a daemon's `admin` service.
pub struct Client {
    socket: PathBuf,
    connection: base::Client,
}

impl Client {
    /// Connects and sends the hello. Waits for a daemon that is restarting.
    ///
    /// # Errors
    /// [`Error::NoDaemon`]; [`Error::Interrupted`] if a signal arrives during the wait.
    pub fn connect(socket: &Path) -> Result<Client, Error> {
        let no_daemon = |source| Error::NoDaemon { path: socket.into(), source };
        let connection = base::Client::greet(dial(socket)?, SERVICE, VERSION).map_err(no_daemon)?;
        Ok(Client { socket: socket.into(), connection })
    }

    /// Sends a request and waits for the reply.
    ///
    /// # Errors
    /// The connection broke, the reply timed out, or the daemon returned an error.
    pub fn ask(&mut self, request_kind: RequestKind) -> Result<Response, Error> {
        self.ask_within(request_kind, REPLY_TIMEOUT)
    }

    /// As [`Client::ask`], with the timeout `limit`.
    ///
    /// # Errors
    /// As [`Client::ask`].
    pub fn ask_within(&mut self, request_kind: RequestKind, limit: Duration) -> Result<Response, Error> {
        self.send(request_kind)?;
        let until = Instant::now() + limit;
        loop {
            match self.receive(until.saturating_duration_since(Instant::now())) {
                Err(Error::Interrupted) => {}
                result => return result,
            }
        }
    }

    /// Sends a request; [`Client::receive`] reads the reply.
    ///
    /// # Errors
    /// The connection broke.
    pub fn send(&mut self, request_kind: RequestKind) -> Result<(), Error> {
        self.connection.send(&Request { ask: Some(request_kind) }).map_err(Error::Broken)
    }

    /// Waits for the reply to the request that was sent.
    ///
    /// # Errors
    /// [`Error::Interrupted`] if a signal came first, after which the call can be repeated. Otherwise as [`Client::ask`].
    pub fn receive(&mut self, limit: Duration) -> Result<Response, Error> {
        // A zero timeout would mean no timeout.
        let limit = limit.max(Duration::from_millis(1));
        self.connection.set_timeout(Some(limit)).map_err(Error::Broken)?;
        accepted(self.connection.receive_interruptibly().map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => Error::Closed,
            io::ErrorKind::Interrupted => Error::Interrupted,
            io::ErrorKind::WouldBlock => Error::Silent { path: self.socket.clone(), waited: limit },
            _ => error.downcast::<base::FrameError>().map_or_else(Error::Broken, Error::from),
        })?)
    }
}

pub(crate) fn dial(socket: &Path) -> Result<UnixStream, Error> {
    let (mut until, mut notice) = (Instant::now() + RESTART_TIMEOUT, WaitNotice::default());
    loop {
        let source = match UnixStream::connect(socket) {
            Ok(stream) => return Ok(stream),
            Err(source) => source,
        };
        // A node that has ended, with all its processes, leaves no socket.
        match (source.kind() == io::ErrorKind::ConnectionRefused).then(|| Outlook::of(socket)) {
            Some(Outlook::Restarting) if does_process_wait() => {
                until = Instant::now() + RESTART_TIMEOUT;
                notice.still_waiting(socket);
            }
            Some(Outlook::Restarting | Outlook::Unknown) if Instant::now() < until => {}
            _ => return Err(Error::NoDaemon { path: socket.into(), source }),
        }
        pause()?;
    }
}

/// Waits for a moment between two attempts to reach a daemon.
///
/// # Errors
/// [`Error::Interrupted`].
pub(crate) fn pause() -> Result<(), Error> {
    const LENGTH: Timespec = Timespec { tv_sec: 0, tv_nsec: 20_000_000 };
    match rustix::event::poll(&mut [], Some(&LENGTH)) {
        Err(rustix::io::Errno::INTR) => Err(Error::Interrupted),
        _ => Ok(()),
    }
}

fn accepted(reply: Response) -> Result<Response, Error> {
    match reply.error.is_empty() {
        true => Ok(reply),
        false => Err(Error::Refused {
            why: ErrorKind::try_from(reply.why).unwrap_or(ErrorKind::Failed),
            text: reply.error,
        }),
    }
}
