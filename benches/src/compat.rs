//! Aliases for the names that release 0.1 exported. Nothing in this tree uses them.

pub use crate::blocks::{BlockMeasurements as Blocks, MedianAndRange as Spread};
pub use crate::result::{BenchmarkResult as Figure, PerformanceGoal as Target};

/// The former path of [`crate::result`].
pub mod figure {
    pub use super::{Figure, Target};
    pub use crate::result::Unit;
}
