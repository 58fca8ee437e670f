//! Aliases for the names that release 0.1 exported. Nothing in this tree uses them.

pub mod root {
    pub use crate::CommandOutput as Ran;
    pub use crate::lock_client as program;
    pub use crate::sleep_for as let_pass;
}

pub mod faults {
    pub use crate::faults::CpuLoad as Load;
    pub use crate::faults::NetworkNamespace as Network;
    pub use crate::faults::PausedSupervisor as Unkept;
}

pub mod lock_client {
    pub use crate::lock_client::LockClient as Program;
}

pub mod views {
    pub use crate::views::ViewStream as Views;
    pub use crate::views::ViewWatcher as Watch;
    pub use crate::views::WaitError as Silence;
}
