//! Aliases for the names that release 0.1 exported. Nothing in this tree uses them.

pub mod root {
    pub use crate::AckContext as Mark;
    pub use crate::ApplyResult as Outcome;
    pub use crate::ClientRequestId as Origin;
    pub use crate::CommittedEntry as Committed;
    pub use crate::DiskOp as Order;
    pub use crate::DiskOutcome as Done;
    pub use crate::DiskWrite as Write;
    pub use crate::LogId as Stamp;
    pub use crate::RecoveredState as Recovered;
    pub use crate::SessionLookup as Turn;
    pub use crate::StartOptions as Start;
    pub use crate::Transport as Exchange;
    pub use crate::WriteId as Ticket;
}

pub mod core {
    pub use crate::core::CanaryBug as Canary;
}

pub mod store {
    pub use crate::store::DiskOutcome as Done;
}
