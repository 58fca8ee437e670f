//! Unix socket options: the peer's groups, which rustix lacks, and the send buffer size.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsFd, AsRawFd};

#[doc(hidden)]
pub use crate::compat::sys_socket::*;

/// The supplementary groups that the peer of `socket` had when it connected (SO_PEERGROUPS).
///
/// # Errors
/// getsockopt(2) failed: no connected Unix socket.
pub fn peer_groups(socket: impl AsFd) -> io::Result<Vec<u32>> {
    let mut groups = vec![0_u32; 64];
    loop {
        let mut bytes = u32::try_from(groups.len() * 4).map_err(io::Error::other)?;
        // SAFETY: `groups` has `bytes` writable bytes, and both pointers live through the call.
        let result = unsafe {
            libc::getsockopt(
                socket.as_fd().as_raw_fd(),
                libc::SOL_SOCKET,
                libc::SO_PEERGROUPS,
                groups.as_mut_ptr().cast(),
                &raw mut bytes,
            )
        };
        let needed = bytes as usize / 4;
        if result == 0 {
            groups.truncate(needed);
            return Ok(groups);
        }
        let error = io::Error::last_os_error();
        if error.raw_os_error() != Some(libc::ERANGE) || needed <= groups.len() {
            return Err(error);
        }
        groups.resize(needed, 0);
    }
}

/// Enlarges the send buffer to one stream batch, up to `net.core.wmem_max`.
pub fn enlarge_send_buffer(socket: impl AsFd) {
    let _ = rustix::net::sockopt::set_socket_send_buffer_size(socket, crate::wire::FlowWindow::WIDE.batch);
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_groups_of_a_peer_are_those_of_this_process() {
        let (ours, _theirs) = std::os::unix::net::UnixStream::pair().unwrap();
        let mut expected =
            rustix::process::getgroups().unwrap().iter().map(|g| g.as_raw()).collect::<Vec<_>>();
        let mut groups = super::peer_groups(&ours).unwrap();
        expected.sort_unstable();
        groups.sort_unstable();
        assert_eq!(groups, expected);
    }
}
