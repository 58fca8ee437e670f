//! The processes that `ssi-init` starts for a home node, from their launch to their exit.

pub(super) mod cgroup;
pub(super) mod children;
pub(super) mod job;
pub(super) mod launch;
pub(super) mod orphan;
pub(super) mod task;
