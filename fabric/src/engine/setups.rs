//! Connection setups: dialled or accepted connections that are not links yet.
//!
//! ```text
//!  dialled:   connecting -> handshake -> (shm: passing memory; verbs: path test) -> link
//!  accepted:                handshake -> sending the welcome -> (shm: passing memory) -> link
//! ```
//!
//! Invariant: an unauthenticated connection costs one socket for at most the handshake timeout.

use crate::reactor::Token;
use crate::setup::{AcceptHandshake, AcceptResult, DialHandshake, DialResult};
use crate::shm;
use crate::{Peer, Refusal};
use base::time::Time;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;

/// The phase of a setup.
pub enum SetupPhase {
    /// connect(2) is under way.
    Connecting,
    /// The dialling end's handshake.
    Dialling(Box<DialHandshake>),
    /// The accepting end's handshake.
    Accepting(Box<AcceptHandshake>),
    /// The peer is authenticated, and the `OpenReply` waits for this end's queue pair.
    Preparing(Box<AcceptResult>),
    /// The `OpenReply` message is being sent to the inbound peer with this index; then the link starts.
    Welcoming(Box<AcceptResult>, usize),
    /// The peer is authenticated, and the shard with this index is to go on.
    HandOver(Box<AcceptResult>, usize),
    /// The dialling end tests the RDMA path.
    PathTest(Box<HandshakeResult>),
    /// The connection is to be relayed to this peer.
    Relay(Peer),
    /// The ends exchange shared memory descriptors.
    ShmSetup(Box<shm::ShmSetup>, Box<HandshakeResult>),
}

/// The result of a successful handshake.
pub enum HandshakeResult {
    /// At the dialling end.
    Dialled(DialResult),
    /// At the accepting end, with the inbound peer's index.
    Accepted(AcceptResult, usize),
}

/// Which end dialled a connection.
#[derive(Clone, Debug)]
pub enum SetupOrigin {
    /// This endpoint dialled.
    Outbound {
        /// Index of the outbound peer.
        remote: usize,
    },
    /// The peer dialled.
    Inbound {
        /// The peer's address, for the log.
        from: String,
        /// The connection came over the Unix socket.
        local: bool,
    },
}

/// A connection that is not a link yet.
pub struct ConnectionSetup {
    /// A number that is never reused.
    pub number: u64,
    /// The connection's reactor token.
    pub token: Token,
    /// The socket; `None` once it is handed over.
    pub stream: Option<OwnedFd>,
    /// The deadline of the current phase.
    pub deadline: Time,
    /// The current phase.
    pub phase: SetupPhase,
    /// Which end dialled.
    pub origin: SetupOrigin,
    /// Received bytes that are not parsed yet.
    pub input: Vec<u8>,
    /// Bytes waiting to be sent.
    pub output: Vec<u8>,
    /// The other end has closed its side.
    pub ended: bool,
}

/// Why a setup failed.
#[derive(Debug)]
pub enum SetupError {
    /// The connection broke or cannot be made.
    Io(io::Error),
    /// One of the ends refuses the other.
    Refused(Refusal),
    /// The other end cannot carry a link on this path.
    Unsupported(String),
}

impl From<io::Error> for SetupError {
    fn from(error: io::Error) -> SetupError {
        SetupError::Io(error)
    }
}

impl From<Refusal> for SetupError {
    fn from(why: Refusal) -> SetupError {
        SetupError::Refused(why)
    }
}

/// The most bytes that a setup reads ahead: a link takes what follows the handshake.
const INPUT_BYTES_MAX: usize = 64 << 10;

impl ConnectionSetup {
    /// True once connect(2) has succeeded.
    ///
    /// # Errors
    /// It has failed.
    pub fn is_connected(&self) -> io::Result<bool> {
        let Some(stream) = &self.stream else { return Ok(false) };
        rustix::net::sockopt::socket_error(stream)??;
        Ok(rustix::net::getpeername(stream).is_ok())
    }

    /// Sends as much of `output` as the socket takes. True if all is sent.
    ///
    /// # Errors
    /// The connection is broken.
    pub fn send(&mut self) -> io::Result<bool> {
        let Some(stream) = &self.stream else { return Ok(true) };
        while !self.output.is_empty() {
            match rustix::net::send(stream, &self.output, rustix::net::SendFlags::NOSIGNAL) {
                Ok(sent) => drop(self.output.drain(..sent)),
                Err(rustix::io::Errno::AGAIN) => return Ok(false),
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(true)
    }

    /// Appends the available bytes to `input`, up to the read-ahead limit.
    ///
    /// # Errors
    /// The connection is broken.
    pub fn receive(&mut self) -> io::Result<()> {
        let Some(stream) = &self.stream else { return Ok(()) };
        let mut chunk = [0; 4096];
        while !self.ended && self.input.len() < INPUT_BYTES_MAX {
            match rustix::io::read(stream, &mut chunk[..]) {
                Ok(0) => self.ended = true,
                Ok(read) => self.input.extend_from_slice(&chunk[..read]),
                Err(rustix::io::Errno::AGAIN) => break,
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

/// All setups, the oldest first.
#[derive(Default)]
pub struct ConnectionSetups {
    setups: BTreeMap<u64, ConnectionSetup>,
    last: u64,
}

impl ConnectionSetups {
    /// No setups. Their numbers will follow this one.
    pub fn numbered_from(last: u64) -> ConnectionSetups {
        ConnectionSetups { last, ..ConnectionSetups::default() }
    }

    /// Allocates a setup number.
    pub fn number(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    pub fn insert(&mut self, setup: ConnectionSetup) {
        self.setups.insert(setup.number, setup);
    }

    pub fn phase(&self, number: u64) -> Option<&SetupPhase> {
        self.setups.get(&number).map(|setup| &setup.phase)
    }

    pub fn take(&mut self, number: u64) -> Option<ConnectionSetup> {
        self.setups.remove(&number)
    }

    /// The number of accepted connections that are not authenticated yet.
    pub fn half_open(&self) -> usize {
        self.setups.values().filter(|setup| matches!(setup.phase, SetupPhase::Accepting(_))).count()
    }

    /// The oldest accepted connection that is not authenticated yet.
    pub fn oldest_half_open(&self) -> Option<u64> {
        self.setups
            .values()
            .find(|setup| matches!(setup.phase, SetupPhase::Accepting(_)))
            .map(|setup| setup.number)
    }

    pub fn numbers(&self) -> Vec<u64> {
        self.setups.keys().copied().collect()
    }
}
