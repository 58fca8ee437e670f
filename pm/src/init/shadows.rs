//! The processes that hold the pids of remote tasks on their home node.

pub mod shadow;
pub(super) mod signals;
pub(super) mod tracer;
