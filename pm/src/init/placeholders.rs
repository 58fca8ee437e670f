//! The processes that hold the pids of remote parents, leaders and pidfd targets.

pub(super) mod ancestry;
pub(super) mod pidfd_proxies;
pub(super) mod placeholder;
pub(super) mod reserved_pids;
pub(super) mod table;
