//! Size limits shared between crates.

/// Nodes in one cluster.
pub const NODES_MAX: usize = 1_000;
/// Bytes of one control frame on a local socket: an argument list and environment of the kernel's largest size, and its framing.
pub const FRAME_BYTES_MAX: usize = 4 << 20;
/// Maximum bytes of the head of one fabric request or reply: its protobuf message, without the bulk data.
pub const HEAD_BYTES_MAX: usize = 4 << 20;
/// Bytes of bulk data in one fabric request or reply.
pub const BULK_BYTES_MAX: usize = 4 << 20;
/// Processes one client may start in one request.
pub const TASKS_PER_CLIENT_MAX: usize = 4_096;
