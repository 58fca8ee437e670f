//! The call socket and the notice socket of one connection to one run of the daemon.
//!
//! Invariant: calls are serialized. A call receives its reply before the next is sent.

use super::status;
use super::wire::{Call, Notice, Operation, Reply, SERVICE, VERSION};
use crate::error::Error;
use base::codec::ServiceHello;
use base::{FrameReader, encode_frame};
use parking_lot::Mutex;
use rustix::event::{Timespec, poll};
use rustix::net::{RecvFlags, SendFlags};
use std::io::{self, ErrorKind, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

/// The timeout for a call's reply. The server replies immediately, even if the requested lock is contended.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// The two sockets and their read buffers.
pub struct ClientSockets {
    pub calls: UnixStream,
    pub notices: UnixStream,
    replies: Mutex<FrameReader>,
    notice_frames: Mutex<FrameReader>,
}

/// The supervisor restarts an exited daemon within this time.
const RESTART_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 20_000_000 };
/// Errors from a socket whose server has just exited. A server that never ran gives a different error.
const TRANSIENT_ERRORS: [ErrorKind; 3] =
    [ErrorKind::ConnectionRefused, ErrorKind::ConnectionReset, ErrorKind::UnexpectedEof];

/// Connects to the lock manager at `socket`.
///
/// # Errors
/// [`Error::NoServer`], or [`Error::Broken`] on a protocol mismatch.
pub fn open(socket: &Path) -> Result<ClientSockets, Error> {
    let no_server = |source| Error::NoServer { path: socket.into(), source };
    let calls = UnixStream::connect(socket).map_err(no_server)?;
    calls.set_read_timeout(Some(REPLY_TIMEOUT)).map_err(no_server)?;
    let said = send(&calls, &encode_frame(&ServiceHello { service: SERVICE.into(), version: VERSION }));
    let mut replies = FrameReader::default();
    // A full server refuses and hangs up before reading the hello, so report its refusal before any send error.
    let notices = receive_welcome(&calls, &mut replies)?.into();
    said?;
    Ok(ClientSockets { calls, notices, replies: Mutex::new(replies), notice_frames: Mutex::default() })
}

/// As [`open`], but retries while the daemon is restarting. For a client's first connection.
///
/// # Errors
/// As [`open`].
pub fn open_with_retry(socket: &Path) -> Result<ClientSockets, Error> {
    let until = Instant::now() + RESTART_TIMEOUT;
    loop {
        match open(socket) {
            Err(Error::NoServer { source, .. } | Error::Broken(source))
                if TRANSIENT_ERRORS.contains(&source.kind()) && Instant::now() < until =>
            {
                let _ = poll(&mut [], Some(&RETRY_INTERVAL));
            }
            opened => return opened,
        }
    }
}

/// Reads the server's first reply and returns the notice socket that it carries.
fn receive_welcome(calls: &UnixStream, replies: &mut FrameReader) -> Result<OwnedFd, Error> {
    let broken = |source: rustix::io::Errno| Error::Broken(source.into());
    let mut second = None;
    loop {
        let mut buffer = [0; 512];
        let mut got =
            base::descriptors::receive(calls.as_fd(), &mut buffer, RecvFlags::empty()).map_err(broken)?;
        second = got.descriptors.pop().or(second);
        if got.bytes == 0 {
            return Err(Error::Broken(io::ErrorKind::UnexpectedEof.into()));
        }
        replies.push(&buffer[..got.bytes]);
        let Some(reply) = replies.next::<Reply>().map_err(malformed)? else { continue };
        check_status(&reply)?;
        return second.ok_or_else(|| Error::Broken(io::Error::other("the event socket was not received")));
    }
}

impl ClientSockets {
    /// Sends a call and waits for its reply. A multi-part reply is merged into one.
    ///
    /// # Errors
    /// [`Error::Refused`], or [`Error::Broken`] if the server is gone.
    pub fn call(&self, tag: u64, what: &Operation) -> Result<Reply, Error> {
        let mut replies = self.replies.lock();
        send(&self.calls, &encode_frame(&Call { tag, what: Some(what.clone()) }))?;
        let mut whole = Reply::default();
        loop {
            let part = self.next_reply(&mut replies)?;
            check_status(&part)?;
            if part.tag != tag {
                return Err(Error::Broken(io::Error::other("reply does not match the request")));
            }
            let more = part.more;
            whole = Reply {
                rows: [whole.rows, part.rows].concat(),
                waits: [whole.waits, part.waits].concat(),
                more: false,
                ..part
            };
            if !more {
                return Ok(whole);
            }
        }
    }

    fn next_reply(&self, replies: &mut FrameReader) -> Result<Reply, Error> {
        let mut buffer = [0; 4 << 10];
        loop {
            if let Some(reply) = replies.next().map_err(malformed)? {
                return Ok(reply);
            }
            match (&self.calls).read(&mut buffer) {
                Ok(0) => return Err(Error::Broken(io::ErrorKind::UnexpectedEof.into())),
                Ok(n) => replies.push(&buffer[..n]),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(Error::Broken(error)),
            }
        }
    }

    /// Returns the next notice without blocking.
    ///
    /// # Errors
    /// [`Error::Broken`], with `UnexpectedEof` if the server is gone.
    pub fn notice(&self) -> Result<Option<Notice>, Error> {
        let mut output = self.notice_frames.lock();
        let mut buffer = [0; 4 << 10];
        loop {
            if let Some(notice) = output.next().map_err(malformed)? {
                return Ok(Some(notice));
            }
            match rustix::net::recv(&self.notices, &mut buffer, RecvFlags::DONTWAIT) {
                Ok((0, _)) => return Err(Error::Broken(io::ErrorKind::UnexpectedEof.into())),
                Ok((n, _)) => output.push(&buffer[..n]),
                Err(rustix::io::Errno::INTR) => {}
                Err(rustix::io::Errno::WOULDBLOCK) => return Ok(None),
                Err(error) => return Err(Error::Broken(error.into())),
            }
        }
    }
}

fn malformed(source: base::FrameError) -> Error {
    Error::Broken(io::Error::other(source))
}

fn check_status(reply: &Reply) -> Result<(), Error> {
    match reply.status {
        status::OK => Ok(()),
        status => Err(Error::Refused { status }),
    }
}

/// Writes without SIGPIPE: a C program may not expect it.
fn send(stream: &UnixStream, mut frame: &[u8]) -> Result<(), Error> {
    while !frame.is_empty() {
        match rustix::net::send(stream, frame, SendFlags::NOSIGNAL) {
            Ok(sent) => frame = &frame[sent..],
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(Error::Broken(error.into())),
        }
    }
    Ok(())
}
