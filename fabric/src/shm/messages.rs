//! The messages of fixed length, with descriptors, on a link's Unix socket.
//!
//! Invariant: a message arrives whole and with its descriptors, or is an error; unused descriptors are closed.

use base::descriptors::{self, Received};
use rustix::net::{RecvFlags, SendFlags};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// Sends a message of a few bytes and descriptors.
///
/// # Errors
/// sendmsg(2); `WouldBlock` if the other end has not read what was sent before.
pub fn send(socket: impl AsFd, bytes: &[u8], descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let sent = descriptors::send(socket.as_fd(), bytes, descriptors, SendFlags::DONTWAIT)?;
    // The kernel queues a message of one page whole or not at all.
    (sent == bytes.len()).then_some(()).ok_or_else(|| io::Error::other("a message was sent in part"))
}

/// The next message of `N` bytes and its descriptors; `None` if none has come yet.
///
/// # Errors
/// recvmsg(2); `UnexpectedEof` if the other end is gone; `InvalidData` if it sent something else.
pub fn receive<const N: usize>(socket: impl AsFd) -> io::Result<Option<([u8; N], Vec<OwnedFd>)>> {
    let mut bytes = [0; N];
    let Received { bytes: received, descriptors, .. } =
        match descriptors::receive(socket.as_fd(), &mut bytes, RecvFlags::DONTWAIT) {
            Err(rustix::io::Errno::AGAIN) => return Ok(None),
            received => received?,
        };
    match received {
        0 => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the other end closed the socket")),
        length if length == N => Ok(Some((bytes, descriptors))),
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "the peer sent a message of the wrong length")),
    }
}
