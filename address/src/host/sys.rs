//! A packet socket, whose address has no safe wrapper.
#![allow(unsafe_code)]

use crate::network::Mac;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

const ADDRESS_BYTES: libc::socklen_t = size_of::<libc::sockaddr_ll>() as libc::socklen_t;

/// Sends and receives whole Ethernet frames on one interface.
pub struct PacketSocket(OwnedFd);

fn link_address(index: u32, ether_type: u16) -> libc::sockaddr_ll {
    libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: ether_type.to_be(),
        sll_ifindex: index.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    }
}

impl PacketSocket {
    /// It receives the frames of `ether_type`, or with 0 none.
    pub fn open(index: u32, ether_type: u16) -> io::Result<PacketSocket> {
        let socket =
            rustix::net::socket_with(AddressFamily::PACKET, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
        let address = link_address(index, ether_type);
        // SAFETY: the length is that of `address`.
        let failed = unsafe { libc::bind(socket.as_raw_fd(), (&raw const address).cast(), ADDRESS_BYTES) };
        if failed == 0 { Ok(PacketSocket(socket)) } else { Err(io::Error::last_os_error()) }
    }

    /// The interface's address; `None` if it is not Ethernet.
    pub fn mac(&self) -> io::Result<Option<Mac>> {
        let (mut address, mut length) = (link_address(0, 0), ADDRESS_BYTES);
        // SAFETY: the kernel writes at most `length` bytes, the size of `address`.
        if unsafe { libc::getsockname(self.0.as_raw_fd(), (&raw mut address).cast(), &mut length) } != 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(Mac::from_bytes(&address.sll_addr[..6]).filter(|_| address.sll_hatype == libc::ARPHRD_ETHER))
    }

    pub fn send(&self, frame: &[u8]) -> io::Result<()> {
        Ok(rustix::net::send(&self.0, frame, SendFlags::DONTWAIT).map(drop)?)
    }

    /// The start of the next frame, unless none comes in time.
    pub fn receive<'a>(&self, buffer: &'a mut [u8], limit: Duration) -> Option<&'a [u8]> {
        set_socket_timeout(&self.0, Timeout::Recv, Some(limit)).ok()?;
        let (length, _) = rustix::net::recv(&self.0, &mut *buffer, RecvFlags::empty()).ok()?;
        Some(&buffer[..length])
    }
}
