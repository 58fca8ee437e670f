//! Socket pairs that belong to one process, and the options of any socket that moves.

use crate::sys::objects::{set_socket_option, socket_option};
use crate::wire::loans::ObjectId;
use crate::wire::process_image::{SocketEnd, SocketPair};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, Result};
use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, Shutdown, SocketFlags, SocketType, sockopt};
use std::os::fd::OwnedFd;

const OPTIONS: [(i32, i32); 6] = [
    (libc::SOL_SOCKET, libc::SO_RCVTIMEO),
    (libc::SOL_SOCKET, libc::SO_SNDTIMEO),
    (libc::SOL_SOCKET, libc::SO_RCVLOWAT),
    (libc::SOL_SOCKET, libc::SO_PASSCRED),
    (libc::SOL_SOCKET, libc::SO_KEEPALIVE),
    (libc::IPPROTO_TCP, libc::TCP_NODELAY),
];
pub const PEEK_OFFSET: (i32, i32) = (libc::SOL_SOCKET, libc::SO_PEEK_OFF);
pub const MESSAGE_BYTES_MAX: usize = 2 << 20;

/// The values of `OPTIONS`; empty where one does not apply.
pub fn options(socket: &OwnedFd) -> Vec<Vec<u8>> {
    OPTIONS.map(|option| socket_option(socket, option).unwrap_or_default()).into()
}

pub fn set_options(socket: &OwnedFd, values: &[Vec<u8>]) -> Result<()> {
    let mut known = OPTIONS.into_iter().zip(values).filter(|(_, value)| !value.is_empty());
    known.try_for_each(|(option, value)| set_socket_option(socket, option, value))
}

pub fn has_event(fd: &OwnedFd, event: PollFlags) -> bool {
    let mut polled = [PollFd::new(fd, event)];
    poll(&mut polled, Some(&Timespec::default())).is_ok() && polled[0].revents().contains(event)
}

/// The inode of a Unix socket's peer.
pub fn peer_of(inode: u64) -> Option<u64> {
    const SHOW_PEER: u32 = 4;
    const PEER_ATTRIBUTE: u32 = 2 << 16 | 8;
    attribute_of(inode, SHOW_PEER, PEER_ATTRIBUTE).map(|[peer, _]| peer.into())
}

/// The file to which a Unix socket is bound.
pub fn file_of(inode: u64) -> Option<ObjectId> {
    const SHOW_FILE: u32 = 2;
    const FILE_ATTRIBUTE: u32 = 1 << 16 | 12;
    let [number, device] = attribute_of(inode, SHOW_FILE, FILE_ATTRIBUTE)?;
    Some(ObjectId { device: rustix::fs::makedev(device >> 20, device & 0xf_ffff), number: number.into() })
}

/// Asks sock_diag(7) to `show` one attribute of a Unix socket, which begins with `header`.
fn attribute_of(inode: u64, show: u32, header: u32) -> Option<[u32; 2]> {
    const REQUEST_BY_FAMILY: u32 = 1 << 16 | 20;
    let netlink = net::socket(AddressFamily::NETLINK, SocketType::RAW, Some(net::netlink::SOCK_DIAG)).ok()?;
    // struct nlmsghdr and struct unix_diag_req.
    let request = [40, REQUEST_BY_FAMILY, 0, 0, libc::AF_UNIX as u32, !0, inode as u32, show, !0, !0];
    net::send(&netlink, request.map(u32::to_ne_bytes).as_flattened(), SendFlags::empty()).ok()?;
    let mut reply = [0; 128];
    net::recv(&netlink, &mut reply, RecvFlags::DONTWAIT).ok()?;
    let word = |index| crate::image::word(&reply, index);
    (word(5) == inode as u32 && word(8) == header).then(|| [word(9), word(10)])
}

impl SocketPair {
    /// Leaves the sockets as they were.
    pub fn capture(sockets: &[OwnedFd]) -> Result<SocketPair> {
        let end = |socket: &OwnedFd| {
            let (offset, is_shut_down) =
                (socket_option(socket, PEEK_OFFSET)?, has_event(socket, PollFlags::RDHUP));
            set_socket_option(socket, PEEK_OFFSET, &[0; 4])?;
            let unread = peek_all(socket, is_shut_down);
            set_socket_option(socket, PEEK_OFFSET, &offset)?;
            let send_buffer = sockopt::socket_send_buffer_size(socket)? as u32;
            Ok(SocketEnd { unread: unread?, is_shut_down, options: options(socket), send_buffer })
        };
        Ok(SocketPair {
            kind: sockopt::socket_type(&sockets[0])?.as_raw(),
            ends: sockets.iter().map(end).collect::<Result<_>>()?,
        })
    }

    pub fn create(&self) -> Result<[OwnedFd; 2]> {
        let pair = net::socketpair(
            AddressFamily::UNIX,
            SocketType::from_raw(self.kind),
            SocketFlags::CLOEXEC,
            None,
        )?;
        for (end, (own, peer)) in self.ends.iter().zip([(&pair.0, &pair.1), (&pair.1, &pair.0)]) {
            sockopt::set_socket_send_buffer_size(peer, MESSAGE_BYTES_MAX)?;
            for message in &end.unread {
                if net::send(peer, message, SendFlags::DONTWAIT | SendFlags::NOSIGNAL)? < message.len() {
                    return Err(Errno::NOBUFS);
                }
            }
            if end.is_shut_down {
                net::shutdown(own, Shutdown::Read)?;
            }
        }
        for (end, own) in self.ends.iter().zip([&pair.0, &pair.1]) {
            // The kernel doubles the size.
            sockopt::set_socket_send_buffer_size(own, end.send_buffer as usize / 2)?;
            set_options(own, &end.options)?;
        }
        Ok(pair.into())
    }
}

fn peek_all(socket: &OwnedFd, is_shut_down: bool) -> Result<Vec<Vec<u8>>> {
    let (mut messages, mut buffer) = (Vec::new(), vec![0; MESSAGE_BYTES_MAX]);
    let mut left = rustix::io::ioctl_fionread(socket)? as usize;
    loop {
        match net::recv(socket, &mut buffer[..], RecvFlags::PEEK | RecvFlags::DONTWAIT) {
            Err(Errno::AGAIN) => return Ok(messages),
            Err(Errno::CONNRESET) => {}
            Ok((0, _)) if is_shut_down && left == 0 => return Ok(messages),
            result => {
                left = left.saturating_sub(result?.0);
                messages.push(buffer[..result?.0].to_vec());
            }
        }
    }
}
