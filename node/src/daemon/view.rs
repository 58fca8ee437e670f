//! What `ssid` keeps up to date in the node view (the node's namespaces).

pub(crate) mod environment;
pub(super) mod host_sync;
