//! Serves trapped system calls on remote processes, with the results that a local call would have.
//!
//! The thread `ssi-notify` (`handler`) receives notifications eagerly, because only a received call is protected from signals.
//! `call` decodes a call, and `memory` reads its pointer arguments. A call that needs another node is completed by an async task.
//!
//! Invariants: every received call stays in the table of pending calls until it is completed, so a restarted daemon completes it
//! under the same `CallId`, and it is executed once. Arguments are read once, so what was checked is what is sent. "Continue" is
//! used only where the kernel then checks the caller's own permissions.
//!
//! Errors follow kill(2)'s order: ESRCH, EINVAL, EPERM. `filter` decides which pids are trapped, and `core::routes` where they
//! go.

mod advice;
mod call;
mod descriptor;
mod handler;
mod memory;
mod parent_output;

pub use handler::TrappedCall;
pub(crate) use handler::serve;

/// Takes a trapped call over. It must not block.
pub type CallHandler = Box<dyn Fn(TrappedCall) + Send + Sync>;
