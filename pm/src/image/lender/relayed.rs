//! Pipes and connections to other processes. The original stays on its node as a loan, and the process gets a local pipe or socket
//! that `ssi-forward` relays.

use super::Lender;
use super::forwarder::{ADMIN_SOCKET, Forwarder};
use crate::image::descriptors::sockets;
use crate::image::{Error, ErrorContext, wait_for, word};
use crate::sys::objects;
use crate::wire::Credentials;
use crate::wire::loans::{Action, LoanKind, ObjectId, Order};
use crate::wire::process_image::RelayedStream;
use rustix::fs::{FileType, OFlags};
use rustix::net::{self, AddressFamily, SocketAddrAny, SocketAddrUnix, SocketType, sockopt};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// How long a frozen process waits for its output to be read.
const DRAIN_WITHIN: Duration = Duration::from_secs(3);
/// Keeps the unread input within what the host remembers.
const TCP_BUFFER_BYTES: usize = 64 << 10;
const TCP_SEGMENT_BYTES: i32 = 16 << 10;
/// In packet mode each write takes a page.
const OUTPUT_PIPE_BYTES: usize = 256 << 10;

/// Why a socket cannot be relayed. The agent of `ssirun` names its end of a rank's PMI socket when the rank initialises MPI.
pub fn obstacle(socket: &OwnedFd, is_pmi: bool) -> Option<&'static str> {
    if sockopt::socket_acceptconn(socket) == Ok(true) {
        return Some("a listening socket");
    }
    let peer = net::getpeername(socket)
        .ok()
        .flatten()
        .filter(|_| sockopt::socket_type(socket) == Ok(SocketType::STREAM));
    let Some(peer) = peer else { return Some("a socket that is not a connected stream") };
    if peer.address_family() != AddressFamily::UNIX {
        return (sockopt::socket_protocol(socket) != Ok(Some(net::ipproto::TCP)))
            .then_some("a socket that is neither TCP nor Unix");
    }
    if is_pmi {
        let is_named = peer.addr_len() as usize > size_of::<libc::sa_family_t>();
        return (is_named || objects::has_unsent(socket))
            .then_some("the PMI socket of a rank that has initialised MPI");
    }
    let (peer, daemon) = (SocketAddrUnix::try_from(peer).ok()?, std::fs::read_link(ADMIN_SOCKET).ok()?);
    let name = crate::image::files::as_path(peer.path_bytes().unwrap_or_default()).file_stem();
    let pid = word(&objects::socket_option(socket, (libc::SOL_SOCKET, libc::SO_PEERCRED)).ok()?, 0);
    let is_daemon = pid == 0 && name == daemon.file_stem();
    (pid == 1 || is_daemon).then_some("a connection to this node's daemons")
}

impl RelayedStream {
    /// Finds only the host, unless the process is frozen.
    pub fn capture(
        lender: &Lender,
        end: &OwnedFd,
        kind: LoanKind,
        is_frozen: bool,
    ) -> Result<RelayedStream, Error> {
        let stat = rustix::fs::fstat(end).context("inspect a stream")?;
        let (object, mut stream) =
            (ObjectId { device: stat.st_dev, number: stat.st_ino }, RelayedStream::default());
        if FileType::from_raw_mode(stat.st_mode) == FileType::Socket {
            let text = |address: SocketAddrAny| {
                SocketAddr::try_from(address).ok().map(|address| address.to_string())
            };
            let addresses = [net::getsockname(end).ok(), net::getpeername(end).ok().flatten()];
            (stream.options, stream.addresses) =
                (sockets::options(end), addresses.into_iter().flatten().filter_map(text).collect());
        }
        let found = lender.forwarder.find(object)?;
        if !is_frozen {
            stream.loan.host = found.map_or(lender.forwarder.node, |loan| loan.host);
            return Ok(stream);
        }
        let Some(loan) = found else {
            stream.loan = lender.forwarder.lend(kind, end, &lender.user).context("relay a stream")?;
            return Ok(stream);
        };
        let offset = wait_for(DRAIN_WITHIN, || match read_offset(&lender.forwarder, object, end) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => None,
            result => Some(result),
        });
        let offset =
            offset.ok_or_else(|| Error::refused("a stream whose reader is not taking its output"))?;
        Ok(RelayedStream { loan, offset: offset.context("hand a stream over")?, ..stream })
    }

    /// The process's end. The relay starts with [`Action::Start`].
    pub fn open(&self, forwarder: &Forwarder, user: &Credentials) -> io::Result<OwnedFd> {
        let end = match forwarder.take_back(&self.loan, self.offset)? {
            Some(original) => original,
            None => {
                let (end, relay) = self.local_pair()?;
                crate::image::files::reopen::give_to_user(&end, user);
                forwarder.call(
                    &Order::about(&self.loan, Action::Relay, self.offset),
                    &[relay.as_fd(), end.as_fd()],
                )?;
                end
            }
        };
        sockets::set_options(&end, &self.options)?;
        Ok(end)
    }

    /// The process's end and the relay's.
    fn local_pair(&self) -> io::Result<(OwnedFd, OwnedFd)> {
        if let [own, peer] = &self.addresses[..] {
            let addresses = [own.parse().map_err(io::Error::other)?, peer.parse().map_err(io::Error::other)?];
            let made = std::thread::Builder::new().spawn(move || tcp_pair(addresses))?.join();
            return made.unwrap_or(Err(io::ErrorKind::Other.into()));
        }
        if !self.options.is_empty() {
            return UnixStream::pair().map(|(one, other)| (one.into(), other.into()));
        }
        let (reader, writer) = rustix::pipe::pipe()?;
        if self.loan.kind() == LoanKind::Input {
            return Ok((reader, writer));
        }
        let _ = rustix::pipe::fcntl_setpipe_size(&writer, OUTPUT_PIPE_BYTES);
        rustix::fs::fcntl_setfl(&writer, OFlags::DIRECT)?;
        Ok((writer, reader))
    }
}

/// How much the process has read from its relay. `WouldBlock` while bytes are on their way in either direction.
fn read_offset(forwarder: &Forwarder, object: ObjectId, end: &OwnedFd) -> io::Result<u64> {
    /// In `struct tcp_info`. It counts a FIN too.
    const BYTES_RECEIVED: usize = 128;
    let arrived = || -> io::Result<u64> {
        let (position, _) = forwarder.call(&Order::for_object(object, Action::Position), &[])?;
        let info = objects::socket_option(end, (libc::IPPROTO_TCP, libc::TCP_INFO)).unwrap_or_default();
        let received =
            info.get(BYTES_RECEIVED..).and_then(<[u8]>::first_chunk).copied().map(u64::from_ne_bytes);
        Ok(received.map_or(position.number, |received| position.number.min(position.start + received)))
    };
    let (is_sent, before, unread) = (!objects::has_unsent(end), arrived()?, rustix::io::ioctl_fionread(end)?);
    let is_steady = is_sent && arrived()? == before;
    before.checked_sub(unread).filter(|_| is_steady).ok_or(io::ErrorKind::WouldBlock.into())
}

/// A TCP connection between the original's addresses, in a network namespace that nothing else is in.
fn tcp_pair(addresses: [SocketAddr; 2]) -> io::Result<(OwnedFd, OwnedFd)> {
    objects::enter_private_network(addresses.map(|address| address.ip()))?;
    let [listener, relay] = addresses.map(|mut address| -> io::Result<OwnedFd> {
        let socket = net::socket(SocketAddrAny::from(address).address_family(), SocketType::STREAM, None)?;
        if let SocketAddr::V6(address) = &mut address {
            address.set_scope_id(address.scope_id().min(1));
        }
        sockopt::set_socket_recv_buffer_size(&socket, TCP_BUFFER_BYTES)?;
        sockopt::set_socket_send_buffer_size(&socket, TCP_BUFFER_BYTES)?;
        objects::set_socket_option(
            &socket,
            (libc::IPPROTO_TCP, libc::TCP_MAXSEG),
            &TCP_SEGMENT_BYTES.to_ne_bytes(),
        )?;
        // A new IPv6 address is tentative for a moment.
        wait_for(DRAIN_WITHIN, || net::bind(&socket, &address).ok())
            .ok_or(io::ErrorKind::AddrNotAvailable)?;
        Ok(socket)
    });
    let (listener, relay) = (listener?, relay?);
    net::listen(&listener, 1)?;
    sockopt::set_tcp_nodelay(&relay, true)?;
    net::connect(&relay, &net::getsockname(&listener)?)?;
    let end = net::accept(&listener)?;
    // Its close then sends a reset behind its data. The relay would not notice one that follows a shutdown.
    objects::set_socket_option(&end, (libc::IPPROTO_TCP, libc::TCP_LINGER2), &(-1i32).to_ne_bytes())?;
    Ok((end, relay))
}
