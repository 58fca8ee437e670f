//! What `ssid` keeps up to date in the node view.

pub(crate) mod environment;
pub(super) mod host_sync;
