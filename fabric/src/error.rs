//! Errors of calls, transfers and endpoint creation.

use crate::{Peer, ServiceId};
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// The destination of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallTarget {
    /// A known peer.
    Peer(Peer),
    /// Whichever endpoint listens at this address.
    Address(SocketAddr),
}

impl fmt::Display for CallTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CallTarget::Peer(peer) => peer.fmt(f),
            CallTarget::Address(address) => address.fmt(f),
        }
    }
}

/// What a call was waiting for when it timed out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeoutStage {
    /// The call was waiting for a connection. The request has not been sent.
    Connecting,
    /// The call was waiting for the reply. The request may have been carried out.
    Reply,
}

impl fmt::Display for TimeoutStage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            TimeoutStage::Connecting => "no connection",
            TimeoutStage::Reply => "no reply",
        })
    }
}

/// Why a connection or a request was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Refusal {
    /// The first bytes are not of this protocol.
    Stranger,
    /// The other end does not hold this cluster's key.
    WrongKey,
    /// The other end belongs to a cluster of another name.
    WrongCluster,
    /// The ends have no protocol version in common.
    Version,
    /// The connection began with this protocol and then violated it.
    Garbage,
    /// Authentication timed out.
    TooSlow,
    /// Too many other connections were waiting to authenticate.
    Crowded,
    /// A different member of this cluster answers at the peer's address.
    WrongPeer,
    /// The peer does not offer the service (not yet, when it is starting).
    NoService,
    /// The peer's service panicked on this request, or its reply was too large.
    Crashed,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Refusal::Stranger => "the peer does not use the cluster's protocol",
            Refusal::WrongKey => "the cluster keys differ",
            Refusal::WrongCluster => "the cluster names differ",
            Refusal::Version => "no common protocol version",
            Refusal::Garbage => "protocol violation",
            Refusal::TooSlow => "authentication timed out",
            Refusal::Crowded => "too many pending connections",
            Refusal::WrongPeer => "a different node answers at that address",
            Refusal::NoService => "the peer does not offer that service",
            Refusal::Crashed => "its service failed on this request; see its log",
        })
    }
}

/// An error of a call, a transfer or endpoint creation.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The peer was declared down: do not try again until it is back.
    #[error("{0} is down")]
    NodeDown(Peer),
    /// There is no connection, or it broke during the call. The request may or may not have executed; retry it if it is
    /// idempotent.
    #[error("{target} cannot be reached: {source}")]
    Unreachable {
        /// The destination of the call.
        target: CallTarget,
        /// The underlying I/O error.
        source: Arc<io::Error>,
    },
    /// The caller's timeout expired.
    #[error("{stage} from {target} for service {} within {after:?}", service.0)]
    Deadline {
        /// The destination of the call.
        target: CallTarget,
        /// The service that was called.
        service: ServiceId,
        /// What the call was waiting for.
        stage: TimeoutStage,
        /// The caller's timeout.
        after: Duration,
    },
    /// One of the ends refused the connection, or the request was not carried out.
    #[error("connection or request to {target} refused: {why}")]
    Refused {
        /// The destination of the call.
        target: CallTarget,
        /// The reason.
        why: Refusal,
    },
    /// The request exceeds the size limit; it was not sent.
    #[error("a request has {part} of {bytes} bytes; the maximum is {max}")]
    TooLong {
        /// `head` or `bulk`.
        part: &'static str,
        /// The part's length in bytes.
        bytes: usize,
        /// The limit.
        max: usize,
    },
    /// No slot or credit for this peer became free before the deadline; the request was not sent.
    #[error("{0} is busy: the limit of calls in flight was reached until the deadline")]
    Busy(CallTarget),
    /// The region's keys were revoked, or the region was dropped.
    #[error("{target} has revoked the key of its region")]
    Revoked {
        /// The region's owner.
        target: CallTarget,
    },
    /// The key was not granted to this endpoint for that region, or lacks the right.
    #[error("{target} denied access to its region: the key belongs to another peer or lacks the right")]
    Denied {
        /// The region's owner.
        target: CallTarget,
    },
    /// The access extends beyond the end of the region.
    #[error("access beyond the end of the region of {target}")]
    OutOfBounds {
        /// The region's owner.
        target: CallTarget,
    },
    /// There is no memory for a region, or there are too many of them.
    #[error("cannot register memory: {0}")]
    NoMemory(Arc<io::Error>),
    /// This endpoint was closed.
    #[error("the endpoint is closed")]
    Closed,
    /// The endpoint cannot listen at its configured address.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The underlying I/O error.
        source: Arc<io::Error>,
    },
}
