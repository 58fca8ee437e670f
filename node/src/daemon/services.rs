//! What `ssid` offers to the node's other processes, beside the `admin` service.

pub(super) mod data_watch;
pub(super) mod lease;
pub(super) mod locks;
pub(super) mod migration;
pub(super) mod pids;
pub(super) mod provision;
pub(super) mod shared_disks;
pub(crate) mod supervised;
pub(crate) mod timeouts;
pub(super) mod views;
