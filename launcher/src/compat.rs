//! Aliases for the names that release 0.1 exported. Nothing in this tree uses them.

pub mod root {
    pub use crate::KillMode as Severity;
    pub use crate::LaunchSpec as Launch;
    pub use crate::PmiMode as Mpi;
    pub use crate::StdinTarget as Stdin;
    pub use crate::TopologyLevel as Level;
}

pub mod pmi {
    pub use crate::pmi::RankPhase as Phase;
}

pub mod rpc {
    pub use base::Client as Connection;
    pub use service::local::is_administrator;
}

pub mod allocation {
    pub use crate::allocation::BatchSystem as System;
}

pub mod arch {
    pub use crate::arch::ProgramBuilds as Builds;
}

pub mod placement {
    pub use crate::placement::PlacementOptions as Policy;
    pub use crate::placement::ProgramDemand as Part;
}

pub mod registry {
    pub use crate::registry::JobControl as Control;
    pub use crate::registry::JobListing as Listing;
    pub use crate::registry::NodeShare as Share;
}
