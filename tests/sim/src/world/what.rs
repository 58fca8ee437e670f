//! What the world itself has planned. (What is on its way in the fabric is the network's.)

use membership::Heartbeat;

/// What is going to happen.
pub enum What {
    /// A daemon's membership wants to be called.
    Turn { node: u32, run: u64 },
    /// Its lock manager wants to.
    Tick { node: u32, run: u64 },
    /// A daemon is told of the heartbeats that have come.
    Listen { node: u32, run: u64 },
    /// Its disk does what was ordered.
    Disk { node: u32, run: u64 },
    /// A supervisor looks whether it must beat.
    Beat { node: u32, life: u64 },
    /// A heartbeat arrives.
    Datagram { to: u32, beat: Heartbeat },
    /// A program does the next thing.
    Acts { node: u32, life: u64, holder: u64 },
    /// It has lost patience with this.
    Cancels { node: u32, life: u64, tag: u64 },
    /// It tells a daemon that is there again what it holds.
    Declares { node: u32, run: u64, holder: u64 },
    /// Nobody declares any more.
    AllDeclared { node: u32, run: u64 },
    /// The power of a node is off, as the master wanted.
    Fenced { by: u32, run: u64, node: u32, life: u64 },
    /// A pause of a node is over.
    GoesOn { node: u32 },
    /// `ssid` starts.
    StartDaemon { node: u32 },
    /// The whole node does, in a new life.
    StartNode { node: u32 },
}

impl What {
    /// Who does it, if a pause of the node puts it off.
    pub fn node(&self) -> Option<u32> {
        match self {
            What::Turn { node, .. }
            | What::Tick { node, .. }
            | What::Listen { node, .. }
            | What::Disk { node, .. }
            | What::Beat { node, .. }
            | What::Acts { node, .. }
            | What::Cancels { node, .. }
            | What::Declares { node, .. }
            | What::AllDeclared { node, .. }
            | What::Fenced { by: node, .. } => Some(*node),
            What::Datagram { .. }
            | What::GoesOn { .. }
            | What::StartDaemon { .. }
            | What::StartNode { .. } => None,
        }
    }
}
