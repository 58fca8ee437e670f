//! The events that the world schedules itself. Messages in flight on the fabric belong to its simulated network.

use membership::Heartbeat;

/// A scheduled simulation event.
pub enum SimEvent {
    /// A daemon's membership runtime is due to be called.
    Turn { node: u32, run: u64 },
    /// A daemon's lock manager is due to be called.
    Tick { node: u32, run: u64 },
    /// A daemon receives the heartbeats that have arrived.
    Listen { node: u32, run: u64 },
    /// A daemon's disk executes its queued operations.
    Disk { node: u32, run: u64 },
    /// `ssi-init` sends a heartbeat if one is due.
    HeartbeatDue { node: u32, life: u64 },
    /// A heartbeat arrives.
    Datagram { to: u32, beat: Heartbeat },
    /// A program takes its next step.
    ProgramStep { node: u32, life: u64, holder: u64 },
    /// A program cancels its request with this tag.
    Cancels { node: u32, life: u64, tag: u64 },
    /// A program declares its locks to a restarted daemon.
    Declares { node: u32, run: u64, holder: u64 },
    /// The grace period in which programs declare their locks to a restarted daemon ends.
    AllDeclared { node: u32, run: u64 },
    /// Fencing has powered off `node`, as the master `by` requested.
    Fenced { by: u32, run: u64, node: u32, life: u64 },
    /// A node's pause ends.
    Resume { node: u32 },
    /// `ssid` starts.
    StartDaemon { node: u32 },
    /// The whole node starts, as a new incarnation.
    StartNode { node: u32 },
}

impl SimEvent {
    /// The node whose pause defers this event, if any.
    pub fn node(&self) -> Option<u32> {
        match self {
            SimEvent::Turn { node, .. }
            | SimEvent::Tick { node, .. }
            | SimEvent::Listen { node, .. }
            | SimEvent::Disk { node, .. }
            | SimEvent::HeartbeatDue { node, .. }
            | SimEvent::ProgramStep { node, .. }
            | SimEvent::Cancels { node, .. }
            | SimEvent::Declares { node, .. }
            | SimEvent::AllDeclared { node, .. }
            | SimEvent::Fenced { by: node, .. } => Some(*node),
            SimEvent::Datagram { .. }
            | SimEvent::Resume { .. }
            | SimEvent::StartDaemon { .. }
            | SimEvent::StartNode { .. } => None,
        }
    }
}
