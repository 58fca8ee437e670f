//! Aliases for the names that release 0.1 exported. Nothing in this tree uses them.

pub mod root {
    pub use crate::JobNumber as Number;
    pub use crate::JobPayload as Payload;
    pub use crate::NodeAllocation as Slot;
    pub use crate::ResourceChunk as Chunk;
}
