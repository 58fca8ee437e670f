//! The size limits and timeouts of process control.

use std::time::Duration;

#[doc(hidden)]
pub use crate::compat::control_limits::*;

/// Sessions of clients on one node, those in their grace time included.
pub const SESSIONS_MAX: usize = 16_384;
/// The number of those sessions (`SESSIONS_MAX`) that are reserved for root.
pub const ROOT_SESSIONS: usize = 256;
/// Tasks that run on one node for all clients of the cluster.
pub const HOSTED_MAX: usize = 16_384;
/// Encoded bytes of specifications in one message to a node; more travel in several.
pub const SPAWN_BYTES_MAX: usize = 1 << 20;
/// Bytes queued for a client; beyond this, output stays in `ssi-init` and is requested again.
pub const CLIENT_QUEUE_BYTES_MAX: usize = 16 << 20;
/// Output bytes queued in the channel to one node; beyond this, output stays in `ssi-init`.
pub const CHANNEL_QUEUE_BYTES_MAX: usize = 16 << 20;
/// Ordered requests in flight per channel.
pub const CHANNEL_WINDOW: usize = 64;
/// Tasks remembered whose shadows exited before a restarted daemon learned of the task.
pub const LOST_SHADOWS_MAX: usize = 1_024;
/// Concurrent remote kills on one node; each blocks one caller.
pub const KILLS_MAX: usize = 4_096;

/// The initial retry backoff; it doubles up to `RETRY_MAX`.
pub const RETRY_MIN: Duration = Duration::from_millis(5);
/// The longest retry backoff.
pub const RETRY_MAX: Duration = Duration::from_millis(200);
/// In a large cluster every node may be retrying with many others.
pub(super) const LARGE_CLUSTER_RETRY_MAX: Duration = Duration::from_secs(4);
/// The timeout for one attempt of an ordered request.
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often non-urgent messages are flushed to a node without other traffic.
pub const LAZY_SEND_INTERVAL: Duration = Duration::from_millis(32);
/// The timeout for a runner to report a task's start or failure.
pub const SPAWN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a starting daemon waits for the other nodes' location reports.
pub const REPORTS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a foreign kill may take, restarts of `ssid` on the way included.
pub const KILL_TIMEOUT: Duration = Duration::from_secs(3);
/// Bytes of file contents that a scan of /proc fetches up front, from all nodes together.
pub const SCAN_BYTES_MAX: usize = 16 << 20;
/// Concurrent table reads for other nodes; further requests wait.
pub const TABLE_READERS_MAX: usize = 4;
/// The timeout for a request for another node's process table or /proc file.
pub const TABLE_TIMEOUT: Duration = Duration::from_millis(1_000);
/// A node silent for less than this may only be restarting its daemon.
pub const DAEMON_RESTART_MAX: Duration = Duration::from_millis(1_500);
/// How long an unresponsive node's last rows are shown.
pub const TABLE_KEPT: Duration = Duration::from_secs(10);
/// How long after a timeout requests to that node use `SHORT_TIMEOUT`.
pub const SHORT_TIMEOUT_PERIOD: Duration = Duration::from_secs(5);
/// The timeout for a recently unresponsive node; `ps` sends several requests per process.
pub const SHORT_TIMEOUT: Duration = Duration::from_millis(20);
/// The timeout for a reply from `ssi-init`.
pub const INIT_TIMEOUT: Duration = Duration::from_secs(5);
