//! System calls on processes of other nodes.

pub mod caller;
pub(super) mod exit_watch;
pub(super) mod forward;
pub(super) mod groups;
pub(crate) mod notify;
