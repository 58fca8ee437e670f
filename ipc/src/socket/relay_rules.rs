//! When a relay for another node's socket ends, and what its clients are told. Pure.

use crate::peer::LOST;
use rustix::io::{Errno, Result};
use rustix::net::SocketType;
use std::time::Duration;

/// The time without a new client after which [`ends_when_idle`] is asked.
pub const IDLE_TIME: Duration = Duration::from_secs(10);

/// A relay for datagrams stays, because programs may be connected to it.
pub fn ends_when_idle(kind: SocketType, is_connecting: bool) -> bool {
    kind != SocketType::DGRAM && !is_connecting
}

/// True if this failure to forward shows that the server is gone. Any other costs only one connection or datagram.
pub fn is_server_gone(errno: Errno) -> bool {
    matches!(errno, Errno::CONNREFUSED | Errno::PIPE | LOST)
}

/// The result for a program that is about to connect. Without a server it goes on, so that its own kernel refuses it.
pub fn result_for_client(checked: Result<()>) -> Result<()> {
    match checked {
        Err(Errno::CONNREFUSED | Errno::NOENT | LOST) => Ok(()),
        result => result,
    }
}
