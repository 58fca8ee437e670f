//! Aliases for the names that release 0.1 exported. Nothing in this tree uses them.

pub mod root {
    pub use crate::LoadTable as Table;
    pub use crate::PlacementDemand as Demand;
    pub use crate::ProcessStat as Row;
    pub use crate::SampleBatch as Spread;
}
