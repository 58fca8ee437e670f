//! Passes descriptors over a Unix socket (`SCM_RIGHTS`).
//!
//! Both calls are repeated after a signal. Sending never raises SIGPIPE, and received descriptors are close-on-exec.

use rustix::io::{Errno, Result, retry_on_intr};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, UCred, recvmsg, sendmsg,
};
use std::io::{IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};

/// The kernel's limit for one message.
const DESCRIPTORS_MAX: usize = 253;
const CONTROL_BYTES: usize = rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX), ScmCredentials(1));

/// The result of one [`receive`].
#[derive(Debug, Default)]
pub struct Received {
    /// The number of bytes; 0 at end of file.
    pub bytes: usize,
    /// The descriptors that came with the first of them.
    pub descriptors: Vec<OwnedFd>,
    /// The sender's user and group, if the socket has `SO_PASSCRED`.
    pub sender: Option<(u32, u32)>,
    /// A part is lost: a packet was longer than the buffer, or this process has no room for more descriptors.
    pub is_truncated: bool,
}

/// Sends bytes and descriptors, and returns the number of bytes sent. If that is not 0, all descriptors were sent.
///
/// # Errors
/// As sendmsg(2); `TOOMANYREFS` for more than 253 descriptors.
pub fn send(
    socket: BorrowedFd<'_>,
    bytes: &[u8],
    descriptors: &[BorrowedFd<'_>],
    flags: SendFlags,
) -> Result<usize> {
    send_vectored(socket, &[IoSlice::new(bytes)], descriptors, None, flags)
}

/// As [`send`], from several buffers. The receiver is shown `sender` in place of this process, which needs privileges.
///
/// # Errors
/// As [`send`].
pub fn send_vectored(
    socket: BorrowedFd<'_>,
    buffers: &[IoSlice<'_>],
    descriptors: &[BorrowedFd<'_>],
    sender: Option<UCred>,
    flags: SendFlags,
) -> Result<usize> {
    let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let rights = (!descriptors.is_empty()).then_some(SendAncillaryMessage::ScmRights(descriptors));
    let mut messages = sender.map(SendAncillaryMessage::ScmCredentials).into_iter().chain(rights);
    if descriptors.len() > DESCRIPTORS_MAX || !messages.all(|message| control.push(message)) {
        return Err(Errno::TOOMANYREFS);
    }
    retry_on_intr(|| sendmsg(socket, buffers, &mut control, flags | SendFlags::NOSIGNAL))
}

/// Reads into `buffer` once, and takes the descriptors that come with those bytes.
///
/// # Errors
/// As recvmsg(2).
pub fn receive(socket: BorrowedFd<'_>, buffer: &mut [u8], flags: RecvFlags) -> Result<Received> {
    let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
    let (mut control, mut buffers) = (RecvAncillaryBuffer::new(&mut space), [IoSliceMut::new(buffer)]);
    let result =
        retry_on_intr(|| recvmsg(socket, &mut buffers, &mut control, flags | RecvFlags::CMSG_CLOEXEC))?;
    let is_truncated = result.flags.intersects(ReturnFlags::TRUNC | ReturnFlags::CTRUNC);
    let mut received = Received { bytes: result.bytes, is_truncated, ..Received::default() };
    for message in control.drain() {
        match message {
            RecvAncillaryMessage::ScmRights(descriptors) => received.descriptors.extend(descriptors),
            RecvAncillaryMessage::ScmCredentials(who) => {
                received.sender = Some((who.uid.as_raw(), who.gid.as_raw()))
            }
            _ => {}
        }
    }
    Ok(received)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::io::{FdFlags, fcntl_getfd};
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixDatagram;

    #[test]
    fn descriptors_arrive_with_their_message_and_a_lost_part_shows() {
        let ((ours, theirs), file) = (UnixDatagram::pair().unwrap(), tempfile::tempfile().unwrap());
        let inode = |fd: BorrowedFd<'_>| rustix::fs::fstat(fd).unwrap().st_ino;
        let pass = |count, room| {
            send(ours.as_fd(), b"four", &vec![file.as_fd(); count], SendFlags::empty())?;
            receive(theirs.as_fd(), &mut vec![0; room], RecvFlags::DONTWAIT)
        };
        for count in [0, 1, DESCRIPTORS_MAX] {
            let received = pass(count, 9).unwrap();
            assert_eq!(
                (received.bytes, received.descriptors.len(), received.is_truncated),
                (4, count, false)
            );
            for fd in &received.descriptors {
                assert_eq!((inode(fd.as_fd()), fcntl_getfd(fd)), (inode(file.as_fd()), Ok(FdFlags::CLOEXEC)));
            }
        }
        assert_eq!(pass(DESCRIPTORS_MAX + 1, 9).err(), Some(Errno::TOOMANYREFS));
        assert!(pass(0, 3).unwrap().is_truncated);
    }
}
