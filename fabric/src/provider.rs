//! The interface between the engine and the transports (providers).
//!
//! A *link* is one authenticated connection to one peer. It delivers frames whole, in order and once, or fails as a whole; it
//! never decides what to send. The engine pulls frames from the sessions while the link has room, so a link buffers only what is
//! about to be sent.
//!
//! ```text
//!   engine: while link.room() { link.push(session.next()) }  ->  link.flush()  ->  wire
//!   wire -> readiness of a descriptor (or a poll) -> link.receive(sink) -> sink.frame / sink.place + sink.placed -> session
//! ```
//!
//! Invariant: a link touches a region's memory only where `FrameSink::place` directed it, and only until [`Link::forsake`] of that
//! region returns.

use crate::frame::{Header, RegionAccessHeader, WireError};
use crate::reactor::Reactor;
use crate::region::Span;
use bytes::Bytes;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

#[doc(hidden)]
pub use crate::compat::provider::*;

/// The transport of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Provider {
    /// Memory shared by two processes of one host.
    Shm,
    /// An RDMA device, through ibverbs.
    Verbs,
    /// A TCP connection.
    Tcp,
    /// A simulated network, in virtual time.
    Sim,
}

impl fmt::Display for Provider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Provider::Shm => "shm",
            Provider::Verbs => "verbs",
            Provider::Tcp => "tcp",
            Provider::Sim => "sim",
        })
    }
}

/// Why a link failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LinkError {
    /// The connection broke, or the other end closed it.
    #[error("{0}")]
    Lost(Arc<io::Error>),
    /// The other end violated the protocol.
    #[error(transparent)]
    Wire(#[from] WireError),
}

impl From<io::Error> for LinkError {
    fn from(error: io::Error) -> LinkError {
        LinkError::Lost(Arc::new(error))
    }
}

/// A frame's payload: exactly `header.carried()` bytes.
#[derive(Clone, Debug)]
pub enum FrameBody {
    /// Parts of a message (head, bulk), either of them may be empty.
    Message(Bytes, Bytes),
    /// A piece of a one-sided transfer: its access header, and local memory that must stay unchanged until the transfer ends.
    Piece(RegionAccessHeader, Span),
    /// An access header alone, as in a read request.
    Access(RegionAccessHeader),
    /// No payload.
    Empty,
}

/// An outgoing frame.
#[derive(Clone, Debug)]
pub struct Frame {
    /// The frame's header.
    pub header: Header,
    /// The frame's payload.
    pub body: FrameBody,
}

/// Where the payload of an incoming one-sided frame is stored.
#[derive(Debug)]
pub enum PayloadDestination {
    /// Into this memory, which is as long as the piece.
    Span(Span),
    /// Discard the payload, because the transfer has ended or was refused. `FrameSink::placed` is not called.
    Skip,
}

/// The consumer of what a link receives.
pub trait FrameSink {
    /// Delivers a complete frame. Not called for `Write` and `ReadData` with bulk.
    ///
    /// # Errors
    /// The peer violated the protocol: the link closes.
    fn frame(&mut self, header: Header, body: Bytes) -> Result<(), WireError>;
    /// Returns where the payload of an incoming `Write` or `ReadData` frame goes.
    ///
    /// # Errors
    /// The peer violated the protocol: the link closes.
    fn place(
        &mut self,
        header: &Header,
        access: &RegionAccessHeader,
    ) -> Result<PayloadDestination, WireError>;
    /// Reports that the whole payload has been stored where `place` directed.
    ///
    /// # Errors
    /// The peer violated the protocol: the link closes.
    fn placed(&mut self, header: &Header, access: &RegionAccessHeader) -> Result<(), WireError>;
    /// Reports the completion of an operation that this end posted through [`OneSidedOps`].
    fn posted(&mut self, work: u64, outcome: Result<(), LinkError>);
    /// Reports that a notifying RDMA write of the peer has completed in this region.
    fn notified(&mut self, region: u64);
}

/// A link's traffic counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrafficCounters {
    /// Frames sent.
    pub frames_sent: u64,
    /// Frames received.
    pub frames_received: u64,
    /// Bytes sent, as they were on the wire.
    pub bytes_sent: u64,
    /// Bytes received, as they were on the wire.
    pub bytes_received: u64,
}

impl std::ops::AddAssign for TrafficCounters {
    fn add_assign(&mut self, more: TrafficCounters) {
        self.frames_sent += more.frames_sent;
        self.frames_received += more.frames_received;
        self.bytes_sent += more.bytes_sent;
        self.bytes_received += more.bytes_received;
    }
}

/// One authenticated connection to one peer. Never blocks.
pub trait Link: Send {
    /// The link's transport.
    fn provider(&self) -> Provider;

    /// Bytes (headers included) that [`Link::push`] may still take; 0 while the send buffer is full. A frame of any length may be
    /// pushed whenever this is not 0, and may overfill the buffer.
    fn room(&self) -> usize;

    /// Queues a frame. Small bodies are copied; large ones are referenced until they have been sent.
    fn push(&mut self, frame: Frame);

    /// Sends as much of the queued frames as the transport takes.
    ///
    /// # Errors
    /// The link has failed.
    fn flush(&mut self, reactor: &mut Reactor) -> Result<(), LinkError>;

    /// Delivers input to the sink: at most about `most` bytes, and no more than the link's own batch limit. True if more may be
    /// available.
    ///
    /// # Errors
    /// The link has failed. Earlier input has been delivered.
    fn receive(
        &mut self,
        reactor: &mut Reactor,
        sink: &mut dyn FrameSink,
        most: usize,
    ) -> Result<bool, LinkError>;

    /// True if a cheap check, without a system call, shows no new input and no unsent output.
    fn is_quiet(&self) -> bool {
        false
    }

    /// True if sent data has gone without a transport-level acknowledgement for this long, so that the path may be down.
    fn is_unheard(&self, _patience: Duration) -> bool {
        false
    }

    /// True if input makes the link's descriptor ready even when it is not armed.
    fn always_rings(&self) -> bool {
        false
    }

    /// Called before the engine sleeps: from now on any input must make a descriptor of the reactor ready. True if input is
    /// already there, so that the engine must not sleep.
    ///
    /// # Errors
    /// The link has failed.
    fn arm(&mut self, reactor: &mut Reactor) -> Result<bool, LinkError>;

    /// Stops writing into this region; data still in flight to it is discarded.
    fn forsake(&mut self, region: u64);

    /// The link's hardware one-sided operations, if it has them. Otherwise transfers are sent as frames.
    fn one_sided(&mut self) -> Option<&mut dyn OneSidedOps> {
        None
    }

    /// The link's traffic counters.
    fn traffic(&self) -> TrafficCounters;

    /// Removes the link's descriptors from the reactor. Dropping the link closes them.
    fn close(&mut self, reactor: &mut Reactor);
}

/// One-sided operations that an RDMA device executes.
pub trait OneSidedOps {
    /// Operations that may still be posted.
    fn room(&self) -> usize;

    /// True if operations are outstanding.
    fn is_busy(&self) -> bool;

    /// True if operations are outstanding and none has completed since the last call.
    fn is_stuck(&mut self) -> bool;

    /// The peer's rail number for this link, as used in its device keys.
    fn rail(&self) -> u8;

    /// Posts an RDMA write of `from` to the peer's memory; `FrameSink::posted(work)` reports its completion. `notify` names a region of the peer whose
    /// count of completed writes is then incremented.
    ///
    /// # Errors
    /// The link has failed.
    fn write(
        &mut self,
        work: u64,
        from: &Span,
        to: RemoteMemoryAddress,
        notify: Option<u32>,
    ) -> Result<(), LinkError>;

    /// Posts a read of the peer's memory into `into`.
    ///
    /// # Errors
    /// The link has failed.
    fn read(&mut self, work: u64, from: RemoteMemoryAddress, into: &Span) -> Result<(), LinkError>;
}

/// The RDMA address of a peer's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemoteMemoryAddress {
    /// The virtual address that the peer registered.
    pub address: u64,
    /// The remote key of that registration.
    pub rkey: u32,
}
