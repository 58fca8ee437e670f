//! The tasks' pipes, sockets and terminals.

pub(super) mod endpoint;
pub(super) mod flow;
pub(super) mod keys;
pub(super) mod stream;
pub(super) mod terminal;
pub(super) mod wide;
