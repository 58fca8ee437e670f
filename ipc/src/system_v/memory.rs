//! Cluster-wide shared memory. A segment's contents are a file of the shared filesystem, which `shmat` maps. Its key, id, size and
//! permissions are those of its *anchor*: a segment in the host's kernel whose memory nobody touches.

mod attachments;
mod calls;
mod files;
mod holds;
mod host;
mod mapping;
mod status;

pub use attachments::Attachments;
pub use calls::{SegmentCalls, sweep_periodically};
pub use holds::Holds;
pub use host::Segments;
