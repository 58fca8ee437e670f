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

/// The environment variable that makes a process use the smallest value of every [`shrinkable`] bound.
pub const MINIMUM_BOUNDS_VARIABLE: &str = "SSI_TEST_MINIMUM_BOUNDS";

/// Returns `normal`, or `minimum` in a process that was started with [`MINIMUM_BOUNDS_VARIABLE`] set.
///
/// Use it for a time window, or for the size of a table that forgets. Such a bound may decide how fast a request is
/// answered, or whether it is refused, but never its result. Tests check that by running with every minimum.
pub fn shrinkable<T>(normal: T, minimum: T) -> T {
    static SHRUNK: std::sync::LazyLock<bool> =
        std::sync::LazyLock::new(|| std::env::var_os(MINIMUM_BOUNDS_VARIABLE).is_some());
    if *SHRUNK { minimum } else { normal }
}
