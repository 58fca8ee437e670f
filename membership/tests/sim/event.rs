//! The events of the membership simulation.

use crate::rpc::{Request, RpcReply};
use crate::{Heartbeat, LeaseReply};
use replog::{Envelope, WriteId};

/// A scheduled simulation event.
pub enum SimEvent {
    Tick {
        node: u32,
        run: u64,
    },
    /// A deadline that the core requested.
    Wake {
        node: u32,
        run: u64,
    },
    Listen {
        node: u32,
        run: u64,
    },
    HeartbeatDue {
        node: u32,
        life: u64,
    },
    /// `ssi-init` gets new heartbeat targets from its daemon.
    UpdateTargets {
        node: u32,
        run: u64,
    },
    /// The disk executes its queued operations.
    Disk {
        node: u32,
        run: u64,
    },
    /// A slow sync returns.
    Synced {
        node: u32,
        run: u64,
        ticket: WriteId,
    },
    Datagram {
        to: u32,
        beat: Heartbeat,
    },
    /// A lease reply reaches `ssi-init`.
    LeaseReply(LeaseReply),
    Request {
        from: u32,
        run: u64,
        to: u32,
        request: Request,
    },
    Reply {
        to: u32,
        run: u64,
        from: u32,
        answer: RpcReply,
    },
    Log {
        to: u32,
        envelope: Envelope,
    },
    /// The network closed a connection between two daemons.
    Closed {
        node: u32,
        run: u64,
        peer: u32,
    },
    Link {
        node: u32,
        run: u64,
        peer: u32,
        linked: bool,
    },
    Fenced {
        node: u32,
        run: u64,
        of: u32,
        life: u64,
    },
    StartDaemon {
        node: u32,
    },
    StartNode {
        node: u32,
    },
}
