//! Reads and rebuilds TCP connections with `TCP_REPAIR`, which consumes nothing.
//!
//! While both processes are stopped, the bytes under way are fixed, and only move from the sender's queue to the
//! receiver's. So every send queue is read before any receive queue: the two copies may then overlap, but leave no gap.
//! That needs no packet filter. A restored connection starts with new sequence numbers, and its sender writes what the
//! receiver lacks.

use crate::procfs::LOCAL_PROC;
use crate::sys::objects::{set_socket_option, socket_option, unacknowledged_bytes};
use rustix::io::{Errno, Result, ioctl_fionread};
use rustix::net::{self, RecvFlags, SendFlags, Shutdown, SocketType, sockopt};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::time::Duration;

const ESTABLISHED: u8 = 1;
const FIN_WAIT_1: u8 = 4;
const FIN_WAIT_2: u8 = 5;
pub const CLOSED: u8 = 7;
const CLOSE_WAIT: u8 = 8;
const LAST_ACK: u8 = 9;
pub const LISTENING: u8 = 10;
const CLOSING: u8 = 11;

const RECEIVE_QUEUE: u32 = 1;
const SEND_QUEUE: u32 = 2;
const REPAIR_OFF_WITHOUT_PROBE: u32 = u32::MAX;
/// The send queue's first buffer may still have bytes that are acknowledged.
const SEND_SLACK_BYTES: usize = 1 << 20;
/// The number of the next byte in both directions of a restored connection.
const FIRST_NUMBER: u32 = 1 << 30;
/// The window of a restored connection, until the peer has announced its own.
const FIRST_WINDOW: u32 = 32 << 10;
/// Pairs of a TCP option's kind and value: the largest segment, which the MTU cuts down; window scales of 8; selective
/// acknowledgements; and time stamps.
const NEGOTIATED: [u32; 8] = [2, 65_483, 3, 8 << 16 | 8, 4, 0, 8, 0];

fn set(socket: &OwnedFd, option: i32, words: &[u32]) -> Result<()> {
    let value: Vec<u8> = words.iter().flat_map(|word| word.to_ne_bytes()).collect();
    set_socket_option(socket, (libc::IPPROTO_TCP, option), &value)
}

/// A part of `struct tcp_info`.
pub struct Status {
    pub state: u8,
    /// Of a listener: the connections that wait for accept(2), and their limit.
    pub waiting: u32,
    pub backlog: u32,
}

impl Status {
    pub fn is_connected(&self) -> bool {
        self.state == ESTABLISHED || self.has_sent_end() || self.has_received_end()
    }

    /// True if the connection has queued its FIN, which takes a sequence number.
    pub fn has_sent_end(&self) -> bool {
        matches!(self.state, FIN_WAIT_1 | FIN_WAIT_2 | LAST_ACK | CLOSING)
    }

    /// True if the peer's FIN has arrived, and with it all of its bytes.
    pub fn has_received_end(&self) -> bool {
        matches!(self.state, CLOSE_WAIT | LAST_ACK | CLOSING)
    }
}

pub fn status(socket: &OwnedFd) -> Result<Status> {
    let info = socket_option(socket, (libc::IPPROTO_TCP, libc::TCP_INFO))?;
    let word = |index| crate::image::word(&info, index);
    Ok(Status { state: *info.first().ok_or(Errno::INVAL)?, waiting: word(6), backlog: word(7) })
}

/// Runs `work` with one queue selected, and leaves the socket as it was.
fn in_repair<T>(socket: &OwnedFd, queue: u32, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let reuses_address = sockopt::socket_reuseaddr(socket)?;
    set(socket, libc::TCP_REPAIR, &[1])?;
    let outcome = set(socket, libc::TCP_REPAIR_QUEUE, &[queue]).and_then(|()| work());
    set(socket, libc::TCP_REPAIR, &[REPAIR_OFF_WITHOUT_PROBE])?;
    sockopt::set_socket_reuseaddr(socket, reuses_address).and(outcome)
}

fn queue_end(socket: &OwnedFd) -> Result<u32> {
    socket_option(socket, (libc::IPPROTO_TCP, libc::TCP_QUEUE_SEQ)).map(|value| crate::image::word(&value, 0))
}

fn peek(socket: &OwnedFd, bytes_max: usize) -> Result<Vec<u8>> {
    if bytes_max == 0 {
        return Ok(Vec::new());
    }
    let mut buffer = vec![0; bytes_max];
    let (length, _) = net::recv(socket, &mut buffer[..], RecvFlags::PEEK | RecvFlags::DONTWAIT)?;
    buffer.truncate(length);
    Ok(buffer)
}

/// A copy of the send queue, and the sequence number that follows its last byte.
pub fn send_queue(socket: &OwnedFd) -> Result<(Vec<u8>, u32)> {
    let length = unacknowledged_bytes(socket)? as usize;
    let room = if length == 0 { 0 } else { length + SEND_SLACK_BYTES };
    let fin = status(socket)?.has_sent_end().into();
    in_repair(socket, SEND_QUEUE, || Ok((peek(socket, room)?, queue_end(socket)?.wrapping_sub(fin))))
}

/// The length of the receive queue, and the sequence number that follows its last byte or its FIN.
pub fn receive_queue(socket: &OwnedFd) -> Result<(u32, u32)> {
    // This ends because the sender is stopped, so that only its queue can still arrive.
    in_repair(socket, RECEIVE_QUEUE, || {
        loop {
            let (end, length) = (queue_end(socket)?, ioctl_fionread(socket)? as u32);
            if queue_end(socket)? == end {
                return Ok((length, end));
            }
        }
    })
}

/// The first bytes of the receive queue.
pub fn unread(socket: &OwnedFd, length: usize) -> Result<Vec<u8>> {
    Some(peek(socket, length)?).filter(|bytes| bytes.len() == length).ok_or(Errno::IO)
}

/// Runs `work` while new sockets of this network namespace have buffers for queues of `bytes`. Unlike `SO_RCVBUF`, that
/// has no upper limit, and leaves the kernel's tuning on.
pub fn with_buffers<T>(bytes: usize, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let mut before = Vec::new();
    for name in ["tcp_rmem", "tcp_wmem"].into_iter().filter(|_| bytes > 0) {
        let path = format!("{LOCAL_PROC}/sys/net/ipv4/{name}");
        let limits = std::fs::read_to_string(&path)?;
        // The kernel counts its own overhead against a buffer.
        let size = 2 * bytes + 8 * FIRST_WINDOW as usize;
        let most = limits.split_ascii_whitespace().last().and_then(|most| most.parse().ok()).unwrap_or(0);
        std::fs::write(&path, format!("4096 {size} {}", size.max(most)))?;
        before.push((path, limits));
    }
    let outcome = work();
    before.into_iter().try_for_each(|(path, limits)| std::fs::write(path, limits)).and(outcome)
}

fn send_all(socket: &OwnedFd, mut bytes: &[u8]) -> Result<()> {
    while !bytes.is_empty() {
        bytes = &bytes[net::send(socket, bytes, SendFlags::DONTWAIT | SendFlags::NOSIGNAL)?..];
    }
    Ok(())
}

/// Connects a new socket without a packet. It stays silent until [`resume`].
pub fn rebuild(socket: &OwnedFd, address: SocketAddr, peer: SocketAddr, unread: &[u8]) -> Result<()> {
    set(socket, libc::TCP_REPAIR, &[1])?;
    let first_unread = FIRST_NUMBER.wrapping_sub(unread.len() as u32);
    for (queue, number) in [(SEND_QUEUE, FIRST_NUMBER), (RECEIVE_QUEUE, first_unread)] {
        set(socket, libc::TCP_REPAIR_QUEUE, &[queue])?;
        set(socket, libc::TCP_QUEUE_SEQ, &[number])?;
    }
    net::bind(socket, &address)?;
    net::connect(socket, &peer)?;
    set(socket, libc::TCP_REPAIR_OPTIONS, &NEGOTIATED)?;
    send_all(socket, unread)?;
    set(
        socket,
        libc::TCP_REPAIR_WINDOW,
        &[FIRST_NUMBER, FIRST_WINDOW, FIRST_WINDOW, FIRST_WINDOW, FIRST_NUMBER],
    )
}

/// The peer must have been rebuilt, or its kernel would reset the connection.
pub fn resume(socket: &OwnedFd, undelivered: &[u8]) -> Result<()> {
    set(socket, libc::TCP_REPAIR, &[0])?;
    send_all(socket, undelivered)
}

/// Makes a new socket one whose connection is over, by connecting it to a local peer that ends at once.
pub fn rebuild_ended(
    socket: &OwnedFd,
    mut address: SocketAddr,
    unread: &[u8],
    is_reset: bool,
) -> io::Result<()> {
    // A connect(2) that has failed may leave no address.
    if address.ip().to_canonical().is_unspecified() {
        let own = Ipv4Addr::LOCALHOST;
        address.set_ip(if address.is_ipv4() { own.into() } else { own.to_ipv6_mapped().into() });
    }
    let mut free = address;
    while free == address {
        free = TcpListener::bind((address.ip(), 0))?.local_addr()?;
    }
    let peer = net::socket(sockopt::socket_domain(socket)?, SocketType::STREAM, None)?;
    rebuild(socket, address, free, unread)?;
    rebuild(&peer, free, net::getsockname(socket)?.try_into()?, &[])?;
    [socket, &peer]
        .into_iter()
        .try_for_each(|end| set(end, libc::TCP_REPAIR, &[REPAIR_OFF_WITHOUT_PROBE]))?;
    match is_reset {
        true => Ok(sockopt::set_socket_linger(&peer, Some(Duration::ZERO))?),
        false => Ok(net::shutdown(socket, Shutdown::Write)?),
    }
}
