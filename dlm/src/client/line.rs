//! The two sockets of one conversation with one run of the lock manager.
//!
//! Invariant: a call has its reply before the next one is made: whoever has the line for a call has it alone.

use super::status;
use super::wire::{Call, Notice, Reply, SERVICE, VERSION, What};
use crate::error::Error;
use base::codec::ServiceHello;
use base::{FrameReader, encode_frame};
use parking_lot::Mutex;
use rustix::event::{Timespec, poll};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendFlags, recvmsg};
use std::io::{self, ErrorKind, IoSliceMut, Read};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

/// How long the lock manager may take for a reply: it answers at once, whoever holds what.
const REPLY_WITHIN: Duration = Duration::from_secs(30);

/// A conversation.
pub struct Line {
    pub calls: UnixStream,
    pub notices: UnixStream,
    replies: Mutex<FrameReader>,
    told: Mutex<FrameReader>,
}

/// A lock manager that has ended is begun anew by its keeper within this.
const AGAIN_WITHIN: Duration = Duration::from_secs(5);
const LOOK_AGAIN: Timespec = Timespec { tv_sec: 0, tv_nsec: 20_000_000 };
/// What a socket says whose server has just ended. One that was never there says something else.
const MOMENTARY: [ErrorKind; 3] =
    [ErrorKind::ConnectionRefused, ErrorKind::ConnectionReset, ErrorKind::UnexpectedEof];

/// Connects to the lock manager at `socket`.
///
/// # Errors
/// [`Error::NoServer`], or [`Error::Broken`] if it speaks something else.
pub fn open(socket: &Path) -> Result<Line, Error> {
    let no_server = |source| Error::NoServer { path: socket.into(), source };
    let calls = UnixStream::connect(socket).map_err(no_server)?;
    calls.set_read_timeout(Some(REPLY_WITHIN)).map_err(no_server)?;
    let said = send(&calls, &encode_frame(&ServiceHello { service: SERVICE.into(), version: VERSION }));
    let mut replies = FrameReader::default();
    // Who has no place for us says so before it hears us, and hangs up.
    let notices = welcome(&calls, &mut replies)?.into();
    said?;
    Ok(Line { calls, notices, replies: Mutex::new(replies), told: Mutex::default() })
}

/// As [`open`], for a program that begins: a lock manager that has ended a moment ago is there again in another one.
///
/// # Errors
/// As [`open`].
pub fn open_first(socket: &Path) -> Result<Line, Error> {
    let until = Instant::now() + AGAIN_WITHIN;
    loop {
        match open(socket) {
            Err(Error::NoServer { source, .. } | Error::Broken(source))
                if MOMENTARY.contains(&source.kind()) && Instant::now() < until =>
            {
                let _ = poll(&mut [], Some(&LOOK_AGAIN));
            }
            opened => return opened,
        }
    }
}

/// The server's first word, and the descriptor that comes with it.
fn welcome(calls: &UnixStream, replies: &mut FrameReader) -> Result<OwnedFd, Error> {
    let broken = |source: rustix::io::Errno| Error::Broken(source.into());
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut second = None;
    loop {
        let mut buffer = [0; 512];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut parts = [IoSliceMut::new(&mut buffer)];
        let got = match recvmsg(calls, &mut parts, &mut control, RecvFlags::CMSG_CLOEXEC) {
            Err(rustix::io::Errno::INTR) => continue,
            got => got.map_err(broken)?,
        };
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(descriptors) = message {
                second = descriptors.last();
            }
        }
        if got.bytes == 0 {
            return Err(Error::Broken(io::ErrorKind::UnexpectedEof.into()));
        }
        replies.push(&buffer[..got.bytes]);
        let Some(reply) = replies.next::<Reply>().map_err(malformed)? else { continue };
        refused(&reply)?;
        return second.ok_or_else(|| Error::Broken(io::Error::other("the event socket was not received")));
    }
}

impl Line {
    /// Calls, and waits for the reply. If the answer has several replies, they come as one.
    ///
    /// # Errors
    /// [`Error::Refused`], or [`Error::Broken`] if the server is gone.
    pub fn call(&self, tag: u64, what: &What) -> Result<Reply, Error> {
        let mut replies = self.replies.lock();
        send(&self.calls, &encode_frame(&Call { tag, what: Some(what.clone()) }))?;
        let mut whole = Reply::default();
        loop {
            let part = self.next_reply(&mut replies)?;
            refused(&part)?;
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

    /// The next notice, if one is there.
    ///
    /// # Errors
    /// [`Error::Broken`]; if the server is gone: UnexpectedEof.
    pub fn notice(&self) -> Result<Option<Notice>, Error> {
        let mut told = self.told.lock();
        let mut buffer = [0; 4 << 10];
        loop {
            if let Some(notice) = told.next().map_err(malformed)? {
                return Ok(Some(notice));
            }
            match rustix::net::recv(&self.notices, &mut buffer, RecvFlags::DONTWAIT) {
                Ok((0, _)) => return Err(Error::Broken(io::ErrorKind::UnexpectedEof.into())),
                Ok((n, _)) => told.push(&buffer[..n]),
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

fn refused(reply: &Reply) -> Result<(), Error> {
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
