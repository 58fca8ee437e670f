//! The sockets of a container that are no socket pairs: TCP sockets, and Unix sockets without a peer.

use super::manifest::{Connection, Datagram, Ending, Endpoint};
use super::queues::SentBytes;
use super::{ContainerError, tcp};
use crate::image::descriptors::sockets::{MESSAGE_BYTES_MAX, PEEK_OFFSET, has_event};
use crate::image::{Error, ErrorContext};
use crate::sys::objects::{set_socket_option, socket_option};
use libc::{IPPROTO_IPV6, IPPROTO_TCP, SOL_SOCKET};
use rustix::event::PollFlags;
use rustix::io::Errno;
use rustix::net::{
    self, AddressFamily, RecvFlags, SendFlags, Shutdown, SocketAddrAny, SocketAddrUnix, SocketFlags,
    SocketType, sockopt,
};
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;

/// Images store the values in this order.
const OPTIONS: [(i32, i32); 16] = [
    (IPPROTO_IPV6, libc::IPV6_V6ONLY),
    (SOL_SOCKET, libc::SO_REUSEADDR),
    (SOL_SOCKET, libc::SO_REUSEPORT),
    (SOL_SOCKET, libc::SO_RCVTIMEO),
    (SOL_SOCKET, libc::SO_SNDTIMEO),
    (SOL_SOCKET, libc::SO_RCVLOWAT),
    (SOL_SOCKET, libc::SO_LINGER),
    (SOL_SOCKET, libc::SO_PASSCRED),
    (SOL_SOCKET, libc::SO_KEEPALIVE),
    (IPPROTO_TCP, libc::TCP_KEEPIDLE),
    (IPPROTO_TCP, libc::TCP_KEEPINTVL),
    (IPPROTO_TCP, libc::TCP_KEEPCNT),
    (IPPROTO_TCP, libc::TCP_NODELAY),
    (IPPROTO_TCP, libc::TCP_CORK),
    (IPPROTO_TCP, libc::TCP_SYNCNT),
    (IPPROTO_TCP, libc::TCP_USER_TIMEOUT),
];

pub fn is_tcp(socket: &OwnedFd) -> bool {
    matches!(sockopt::socket_domain(socket), Ok(AddressFamily::INET | AddressFamily::INET6))
        && sockopt::socket_protocol(socket) == Ok(Some(net::ipproto::TCP))
}

fn internet(address: Option<SocketAddrAny>) -> io::Result<SocketAddr> {
    Ok(SocketAddr::try_from(address.ok_or(io::ErrorKind::NotConnected)?)?)
}

/// Both ends print an address alike, also if one of them is an IPv6 socket.
fn canonical(address: SocketAddr) -> String {
    SocketAddr::new(address.ip().to_canonical(), address.port()).to_string()
}

/// Leaves the socket as it was.
fn peek_datagrams(socket: &OwnedFd) -> io::Result<Vec<Datagram>> {
    let (offset, mut all, mut buffer) =
        (socket_option(socket, PEEK_OFFSET)?, Vec::new(), vec![0; MESSAGE_BYTES_MAX]);
    set_socket_option(socket, PEEK_OFFSET, &[0; 4])?;
    let end = loop {
        match net::recvfrom(socket, &mut buffer[..], RecvFlags::PEEK | RecvFlags::DONTWAIT) {
            Ok((length, _, sender)) => {
                let sender = sender.and_then(|sender| SocketAddrUnix::try_from(sender).ok());
                let sender = sender.as_ref().and_then(SocketAddrUnix::abstract_name).map(<[u8]>::to_vec);
                all.push(Datagram { sender, content: buffer[..length].to_vec() });
            }
            Err(errno) => break errno,
        }
    };
    set_socket_option(socket, PEEK_OFFSET, &offset)?;
    if end == Errno::AGAIN { Ok(all) } else { Err(end.into()) }
}

/// Sends the unread datagrams again, each from the socket that has its sender's name.
pub fn deliver_datagrams(endpoints: &[Endpoint], sockets: &[OwnedFd]) -> io::Result<()> {
    for receiver in endpoints {
        for Datagram { sender, content } in &receiver.datagrams {
            let wanted =
                Endpoint { name: sender.clone(), socket_type: receiver.socket_type, ..Endpoint::default() };
            let is_it = |other: &Endpoint| {
                sender.is_some() && (&other.name, other.socket_type) == (sender, wanted.socket_type)
            };
            let socket = match endpoints.iter().position(is_it) {
                Some(index) => sockets[index].try_clone()?,
                None => wanted.create(&[])?,
            };
            let address = SocketAddrUnix::new_abstract_name(receiver.name())?;
            net::sendto(&socket, content, SendFlags::DONTWAIT, &address)?;
        }
    }
    Ok(())
}

impl Endpoint {
    fn of(socket: &OwnedFd) -> Result<Endpoint, Error> {
        Ok(Endpoint {
            socket_type: sockopt::socket_type(socket).context("inspect a socket")?.as_raw(),
            options: OPTIONS.map(|option| socket_option(socket, option).unwrap_or_default()).into(),
            ..Endpoint::default()
        })
    }

    /// `sent` is its send queue at the freeze, if it was connected then.
    pub(super) fn of_tcp(
        socket: &OwnedFd,
        sent: Option<SentBytes>,
    ) -> Result<(Endpoint, Option<Connection>), ContainerError> {
        const READING: &str = "read a TCP socket";
        // This comes first, so that a FIN which arrives in between is not taken for a shutdown(2) of this end.
        let reads_no_more = has_event(socket, PollFlags::RDHUP);
        let status = tcp::status(socket).context(READING)?;
        let address = internet(Some(net::getsockname(socket).context(READING)?)).context(READING)?;
        let endpoint = Endpoint { address: address.to_string(), ..Endpoint::of(socket)? };
        let busy = |what| Err(ContainerError::Busy(format!("a connection at {address} is {what}")));
        match (status.state, sent) {
            (tcp::LISTENING, _) if status.waiting > 0 => busy("not accepted yet"),
            (tcp::LISTENING, _) => Ok((Endpoint { backlog: Some(status.backlog), ..endpoint }, None)),
            (tcp::CLOSED, _) if !has_event(socket, PollFlags::RDHUP) => Ok((endpoint, None)),
            _ if has_event(socket, PollFlags::PRI) => busy("holding urgent data"),
            (tcp::CLOSED, _) => {
                let ending = if has_event(socket, PollFlags::ERR) { Ending::Reset } else { Ending::Closed };
                let unread_bytes = rustix::io::ioctl_fionread(socket).context(READING)? as u32;
                Ok((Endpoint { ending: ending.into(), unread_bytes, ..endpoint }, None))
            }
            (_, Some(sent)) if status.is_connected() => {
                let (peer, queue) = (net::getpeername(socket), tcp::receive_queue(socket));
                if tcp::status(socket).context(READING)?.state != status.state {
                    return busy("being closed");
                }
                let peer = internet(peer.context(READING)?).context(READING)?;
                let ((unread_bytes, received), has_received_end) =
                    (queue.context(READING)?, status.has_received_end());
                let connection = Connection {
                    address: canonical(address),
                    peer: canonical(peer),
                    written: sent.end,
                    retained: sent.place.len() as u32,
                    received: received.wrapping_sub(has_received_end.into()),
                    has_received_end,
                };
                let endpoint = Endpoint {
                    peer: peer.to_string(),
                    unread_bytes,
                    ending: if status.has_sent_end() { Ending::ShutDown } else { Ending::Open }.into(),
                    has_stopped_reading: reads_no_more && !has_received_end,
                    ..endpoint
                };
                Ok((endpoint, Some(connection)))
            }
            _ => busy("being opened"),
        }
    }

    /// Stands in for the peer of `survivor`, which its process has closed. It is restored only to send its FIN again.
    pub(super) fn closed_peer_of(survivor: &Connection) -> Endpoint {
        Endpoint {
            address: survivor.peer.clone(),
            peer: survivor.address.clone(),
            ending: Ending::ShutDown.into(),
            ..Endpoint::default()
        }
    }

    pub(super) fn is_over(&self) -> bool {
        matches!(self.ending(), Ending::Closed | Ending::Reset)
    }

    /// `stored` is the path of its file, if the image holds that.
    pub(super) fn of_unix(socket: &OwnedFd, stored: Option<&[u8]>) -> Result<Endpoint, ContainerError> {
        let address =
            net::getsockname(socket).and_then(SocketAddrUnix::try_from).context("inspect a socket")?;
        let has_datagrams = sockopt::socket_type(socket) == Ok(SocketType::DGRAM);
        let path =
            stored.filter(|path| !has_datagrams && SocketAddrUnix::new(*path).is_ok()).map(<[u8]>::to_vec);
        if path.is_none()
            && address.abstract_name().is_none()
            && address.path_bytes().is_some_and(|path| !path.is_empty())
        {
            let what = "a socket that is bound to a file, other than a stream socket in /tmp or /dev/shm,";
            return Err(Error::refused(what).into());
        }
        if !has_datagrams && has_event(socket, PollFlags::IN) {
            return Err(ContainerError::Busy("a connection to a Unix socket is not accepted yet".into()));
        }
        Ok(Endpoint {
            datagrams: if has_datagrams {
                peek_datagrams(socket).context("read a socket")?
            } else {
                Vec::new()
            },
            path,
            name: address.abstract_name().map(<[u8]>::to_vec),
            backlog: (sockopt::socket_acceptconn(socket) == Ok(true)).then_some(libc::SOMAXCONN as u32),
            ..Endpoint::of(socket)?
        })
    }

    /// A connection is not usable before [`Endpoint::resume`], nor a socket with a file before [`Endpoint::bind_file`].
    pub(super) fn create(&self, unread: &[u8]) -> io::Result<OwnedFd> {
        let (address, peer) = (self.address.parse::<SocketAddr>().ok(), self.peer.parse().ok());
        let (family, socket_type) = match address {
            Some(SocketAddr::V4(_)) => (AddressFamily::INET, SocketType::STREAM),
            Some(SocketAddr::V6(_)) => (AddressFamily::INET6, SocketType::STREAM),
            None => (AddressFamily::UNIX, SocketType::from_raw(self.socket_type)),
        };
        let socket = net::socket_with(family, socket_type, SocketFlags::CLOEXEC, None)?;
        if let Some((address, peer)) = address.zip(peer) {
            tcp::rebuild(&socket, address, peer, unread)?;
            return Ok(socket);
        }
        if let Some(address) = address.filter(|_| self.is_over()) {
            tcp::rebuild_ended(&socket, address, unread, self.ending() == Ending::Reset)?;
            return self.set_options(&socket, 1).map(|()| socket);
        }
        self.set_options(&socket, 0)?;
        if let Some(address) = address.filter(|address| address.port() != 0) {
            net::bind(&socket, &address)?;
        } else if let Some(name) = &self.name {
            net::bind(&socket, &SocketAddrUnix::new_abstract_name(name)?)?;
        }
        if self.path.is_none() {
            self.listen(&socket)?;
        }
        Ok(socket)
    }

    fn listen(&self, socket: &OwnedFd) -> io::Result<()> {
        Ok(self.backlog.into_iter().try_for_each(|backlog| net::listen(socket, backlog.cast_signed()))?)
    }

    /// Replaces the restored file, because a socket can only be bound to a new one.
    pub(super) fn bind_file(&self, socket: &OwnedFd) -> io::Result<()> {
        let Some(path) = self.path.as_deref() else { return Ok(()) };
        rustix::fs::unlink(path)?;
        net::bind(socket, &SocketAddrUnix::new(path)?)?;
        self.listen(socket)
    }

    /// The options come last, because a keepalive probe must not reach a node that lacks the peer.
    pub(super) fn resume(&self, socket: &OwnedFd, undelivered: &[u8]) -> io::Result<()> {
        if self.peer.is_empty() {
            return Ok(());
        }
        tcp::resume(socket, undelivered)?;
        if self.has_stopped_reading {
            net::shutdown(socket, Shutdown::Read)?;
        }
        if self.ending() == Ending::ShutDown {
            net::shutdown(socket, Shutdown::Write)?;
        }
        // The first option cannot be set on a socket that is bound.
        self.set_options(socket, 1)
    }

    fn set_options(&self, socket: &OwnedFd, first: usize) -> io::Result<()> {
        for (option, value) in OPTIONS.into_iter().zip(&self.options).skip(first) {
            // Some kernels report options of a Unix socket that they refuse to set.
            if !value.is_empty() && socket_option(socket, option).ok().as_ref() != Some(value) {
                set_socket_option(socket, option, value)?;
            }
        }
        Ok(())
    }
}
