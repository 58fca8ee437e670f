//! The protocol on the lock manager's local socket, and its client side.
//!
//! ```text
//!  client                                              server (crate::server)
//!    | connect, ServiceHello "locks"                     |
//!    |-------------------------------------------------->|
//!    | welcome, carrying one end of the notice socket    |
//!    |<--------------------------------------------------|
//!    | Call ------------- call socket -----------------> |
//!    | <----------------- call socket ------------ Reply |   one per call, in order, immediately
//!    | <---------------- notice socket ---------- Notice |   completions and blocking callbacks, asynchronously
//! ```
//!
//! Invariant: each call gets one reply. A successful reply promises one completion with the call's tag, and nothing else does.
//! The notice socket can be polled: it is readable exactly when a notice is pending.
//!
//! A resumable connection ([`Connection::keep`]) survives a server restart: it sends `Resume`, reclaims each lock with `Declare`,
//! then sends `Resumed`.
//!
//! A connection is a lock owner: closing its last descriptor releases its locks.

mod connection;
mod lock_tracker;
mod reconnect;
mod sockets;
pub mod status;
pub mod wire;

pub use connection::{CallChannel, Connection, NoticeChannel, SOCKET_VARIABLE, default_socket};

#[doc(hidden)]
pub use crate::compat::client::*;
