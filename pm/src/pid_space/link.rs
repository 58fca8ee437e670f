//! A daemon's connection to its node's `ssi-init`: the handshake and the descriptors that come with it.
//!
//! Invariant: a `Link` exists only after `ssi-init` has sent `HelloReply` and all the descriptors that it announced.

use crate::wire::init::{FromInit, Hello, HelloReply, InitReport, Request, ToInit, VERSION, VERSION_OLDEST};
use base::{FrameError, FrameReader, encode_frame};
use rustix::net::RecvFlags;
use std::io::{Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The handshake timeout.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Why there is no link to `ssi-init`.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The connection attempt failed.
    #[error("ssi-init does not answer at {path}: {source}")]
    Connect {
        /// The socket.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The connection broke.
    #[error("the connection to ssi-init broke: {0}")]
    Broken(#[from] std::io::Error),
    /// A malformed frame arrived.
    #[error("ssi-init sent a malformed frame: {0}")]
    Frame(#[from] FrameError),
    /// `ssi-init` uses a protocol version that is too old.
    #[error(
        "ssi-init uses protocol version {theirs}, this daemon {VERSION_OLDEST} to {VERSION}: restart the node"
    )]
    Version {
        /// The protocol version of `ssi-init`.
        theirs: u32,
    },
    /// The first reply was not `HelloReply`, or its descriptors were missing.
    #[error("incomplete handshake from ssi-init: {0}")]
    Welcome(&'static str),
}

/// The connection after its handshake.
#[derive(Debug)]
pub struct Link {
    stream: UnixStream,
    reader: FrameReader,
}

impl Link {
    /// Connects to the `ssi-init` that listens at `path`, as `ssid --data` if `data`. Blocks for a few seconds at most.
    /// The descriptors come in the order that `wire::init` names.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn connect(path: &Path, data: bool) -> Result<(Link, HelloReply, Vec<OwnedFd>), Error> {
        let refused = |source| Error::Connect { path: path.to_owned(), source };
        Link::greet(UnixStream::connect(path).map_err(refused)?, data)
    }

    /// The handshake on a stream that is connected already.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn greet(mut stream: UnixStream, data: bool) -> Result<(Link, HelloReply, Vec<OwnedFd>), Error> {
        stream.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
        let hello = Request::Hello(Hello { version: VERSION, data });
        stream.write_all(&encode_frame(&ToInit { task: None, request_id: 0, request: Some(hello) }))?;
        let (mut reader, mut descriptors) = (FrameReader::default(), Vec::new());
        let first: FromInit = loop {
            if let Some(frame) = reader.next()? {
                break frame;
            }
            reader.push(&receive(&stream, &mut descriptors)?);
        };
        let Some(InitReport::Welcome(welcome)) = first.report else {
            return Err(Error::Welcome("unexpected first message"));
        };
        if welcome.version < VERSION_OLDEST {
            return Err(Error::Version { theirs: welcome.version });
        }
        if welcome.descriptors as usize != descriptors.len() {
            return Err(Error::Welcome("descriptors are missing"));
        }
        stream.set_read_timeout(None)?;
        Ok((Link { stream, reader }, welcome, descriptors))
    }

    /// Sends one request; blocks while the socket is full.
    ///
    /// # Errors
    /// [`Error::Broken`]: `ssi-init` is gone.
    pub fn send(&mut self, request: Request) -> Result<(), Error> {
        let frame = encode_frame(&ToInit { task: None, request_id: 0, request: Some(request) });
        Ok(self.stream.write_all(&frame)?)
    }

    /// Waits for the next report. `None`: `ssi-init` closed the connection, because it exited or accepted another daemon.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn receive(&mut self) -> Result<Option<FromInit>, Error> {
        let mut buffer = vec![0; 16 << 10];
        loop {
            if let Some(frame) = self.reader.next()? {
                return Ok(Some(frame));
            }
            match self.stream.read(&mut buffer)? {
                0 => return Ok(None),
                n => self.reader.push(&buffer[..n]),
            }
        }
    }

    /// The stream and the bytes read beyond the welcome, for use in an async runtime.
    pub fn into_parts(self) -> (UnixStream, FrameReader) {
        (self.stream, self.reader)
    }
}

/// One read, collecting any attached descriptors.
fn receive(stream: &UnixStream, descriptors: &mut Vec<OwnedFd>) -> Result<Vec<u8>, Error> {
    let mut bytes = vec![0; 16 << 10];
    let received = base::descriptors::receive(stream.as_fd(), &mut bytes, RecvFlags::empty())
        .map_err(std::io::Error::from)?;
    descriptors.extend(received.descriptors);
    if received.bytes == 0 {
        return Err(Error::Welcome("the connection was closed"));
    }
    bytes.truncate(received.bytes);
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::net::SendFlags;

    fn welcome(version: u32, descriptors: u32) -> Vec<u8> {
        let welcome = HelloReply { version, descriptors, incarnation: 5, fuse_state: vec![1, 2] };
        encode_frame(&FromInit { task: None, request_id: 0, report: Some(InitReport::Welcome(welcome)) })
    }

    fn send_with(stream: &UnixStream, bytes: &[u8], descriptors: &[std::os::fd::BorrowedFd<'_>]) {
        base::descriptors::send(stream.as_fd(), bytes, descriptors, SendFlags::empty()).unwrap();
    }

    #[test]
    fn a_welcome_brings_its_descriptors_and_loses_nothing_that_follows() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let null = std::fs::File::open("/dev/null").unwrap();
        let mut bytes = welcome(VERSION, 2);
        bytes.extend(encode_frame(&FromInit {
            task: None,
            request_id: 9,
            report: Some(InitReport::Errno(3)),
        }));
        let (head, tail) = bytes.split_at(7);
        send_with(&theirs, head, &[null.as_fd(), null.as_fd()]);
        theirs.write_all(tail).unwrap();
        let (mut link, welcome, descriptors) = Link::greet(ours, false).unwrap();
        assert_eq!((welcome.incarnation, welcome.fuse_state, descriptors.len()), (5, vec![1, 2], 2));
        assert_eq!(link.receive().unwrap().unwrap().request_id, 9);
    }

    #[test]
    fn a_wrong_welcome_is_refused_with_its_reason() {
        for (reply, why) in [
            (welcome(VERSION_OLDEST - 1, 0), "uses protocol version"),
            (welcome(VERSION, 3), "descriptors are missing"),
            (vec![0xff; 64], "malformed frame"),
            (vec![], "closed"),
        ] {
            let (ours, mut theirs) = UnixStream::pair().unwrap();
            theirs.write_all(&reply).unwrap();
            theirs.shutdown(std::net::Shutdown::Write).unwrap();
            let error = Link::greet(ours, true).unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
    }

    #[test]
    fn an_earlier_and_a_later_ssi_init_are_taken() {
        for version in [VERSION_OLDEST, VERSION + 1] {
            let (ours, mut theirs) = UnixStream::pair().unwrap();
            theirs.write_all(&welcome(version, 0)).unwrap();
            assert_eq!(Link::greet(ours, false).unwrap().1.version, version);
        }
    }

    #[test]
    fn a_missing_socket_is_named() {
        let error = Link::connect(Path::new("/nonexistent/init.sock"), false).unwrap_err().to_string();
        assert!(error.contains("/nonexistent/init.sock"), "{error}");
    }
}
