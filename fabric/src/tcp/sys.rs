//! Socket system calls on memory that is not a Rust slice: regions and uninitialised buffers.
#![allow(unsafe_code)]

use crate::region::Span;
use bytes::BytesMut;
use rustix::io::Errno;
use std::io;
use std::marker::PhantomData;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

/// The most parts that one call sends.
pub const GATHER_MAX: usize = 32;
/// Copying fewer bytes costs less than a further system call.
const LENT_BYTES_MIN: usize = 32 << 10;
const NOTHING: libc::iovec = libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 0 };

/// A contiguous piece of memory to send.
pub enum SendSlice<'a> {
    /// Ordinary memory.
    Bytes(&'a [u8]),
    /// A region's memory.
    Span(&'a Span),
}

impl SendSlice<'_> {
    fn iovec(&self) -> libc::iovec {
        let (start, length) = match self {
            SendSlice::Bytes(bytes) => (bytes.as_ptr().cast_mut(), bytes.len()),
            SendSlice::Span(span) => (span.address(), span.length()),
        };
        libc::iovec { iov_base: start.cast(), iov_len: length }
    }
}

/// An I/O vector for sending, which borrows the memory it points to.
pub struct IoVector<'a> {
    parts: [libc::iovec; GATHER_MAX],
    count: usize,
    bytes: usize,
    /// Follows the parts. The socket gets its pages, and no copy.
    lent: Option<&'a Span>,
    memory: PhantomData<&'a [u8]>,
}

impl<'a> IoVector<'a> {
    pub fn new() -> IoVector<'a> {
        IoVector { parts: [NOTHING; GATHER_MAX], count: 0, bytes: 0, lent: None, memory: PhantomData }
    }

    /// The total length.
    pub fn bytes(&self) -> usize {
        self.bytes + self.lent.map_or(0, Span::length)
    }

    /// Whether it ends with lent pages, so that nothing can be added.
    pub fn lends(&self) -> bool {
        self.lent.is_some()
    }

    /// Appends a slice; at most [`GATHER_MAX`] fit.
    pub fn add(&mut self, stretch: SendSlice<'a>) {
        if let SendSlice::Span(span) = stretch
            && span.length() >= LENT_BYTES_MIN
            && span.memory().0.is_pooled()
        {
            self.lent = Some(span);
            return;
        }
        let part = stretch.iovec();
        self.parts[self.count] = part;
        self.count += 1;
        self.bytes += part.iov_len;
    }
}

/// Sends as many of the bytes as the socket takes at once.
///
/// # Errors
/// send(2); `WouldBlock` if it takes none.
pub fn send(socket: BorrowedFd<'_>, gather: &IoVector<'_>) -> io::Result<usize> {
    let Some(span) = gather.lent else { return send_copies(socket, gather, 0) };
    let copied = if gather.count > 0 { send_copies(socket, gather, libc::MSG_MORE)? } else { 0 };
    if copied < gather.bytes {
        return Ok(copied);
    }
    let (memory, at) = span.memory();
    let mut offset = memory.file_offset().unwrap_or(0) + at as u64;
    let end = offset + span.length() as u64;
    // A signal can cut the call short, and the caller takes a short result for a full socket.
    while offset < end {
        let left = (end - offset) as usize;
        match rustix::fs::sendfile(socket, memory.file(), Some(&mut offset), left) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(_) | Err(Errno::INTR) => {}
            Err(Errno::AGAIN) => break,
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok(gather.bytes() - (end - offset) as usize)
}

/// Lets the kernel size the send buffer again. Before Linux 5.14 the size stays.
pub fn unlock_send_buffer(socket: BorrowedFd<'_>) {
    const SO_BUF_LOCK: i32 = 72;
    let (none, length) = (0i32, size_of::<i32>() as libc::socklen_t);
    // SAFETY: the kernel reads `length` bytes of `none`, which lives for the call.
    unsafe {
        libc::setsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, SO_BUF_LOCK, (&raw const none).cast(), length)
    };
}

fn send_copies(socket: BorrowedFd<'_>, gather: &IoVector<'_>, flags: i32) -> io::Result<usize> {
    let flags = flags | libc::MSG_NOSIGNAL | libc::MSG_DONTWAIT;
    retried(|| {
        if gather.count == 1 {
            let part = gather.parts[0];
            // SAFETY: the part is memory that `gather` borrows; the kernel only reads it, before the call returns.
            return unsafe { libc::send(socket.as_raw_fd(), part.iov_base, part.iov_len, flags) };
        }
        // SAFETY: a zeroed msghdr is valid: it has no address, I/O vector or control data.
        let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
        message.msg_iov = gather.parts.as_ptr().cast_mut();
        message.msg_iovlen = gather.count;
        // SAFETY: the header names `count` parts of memory that `gather` borrows; the kernel only reads, before the call returns.
        unsafe { libc::sendmsg(socket.as_raw_fd(), &raw const message, flags) }
    })
}

/// The first destination of a read, before the shared buffer.
pub enum ReadTarget<'a> {
    /// All bytes go to the shared buffer.
    None,
    /// This part of a region.
    Span(&'a Span),
    /// The end of this buffer, for this many bytes.
    Buffer(&'a mut BytesMut, usize),
}

/// Reads into `area`, and then at most `more` bytes to the end of `buffer`, which must have room for them. Returns the bytes read
/// into each.
///
/// # Errors
/// recv(2); `WouldBlock` if there is nothing.
pub fn receive(
    socket: BorrowedFd<'_>,
    area: ReadTarget<'_>,
    buffer: &mut BytesMut,
    more: usize,
) -> io::Result<(usize, usize)> {
    let spare = buffer.spare_capacity_mut();
    let behind = libc::iovec { iov_base: spare.as_mut_ptr().cast(), iov_len: more.min(spare.len()) };
    let first = match &area {
        ReadTarget::None => NOTHING,
        ReadTarget::Span(span) => libc::iovec { iov_base: span.address().cast(), iov_len: span.length() },
        ReadTarget::Buffer(fresh, missing) => {
            assert!(*missing <= fresh.capacity() - fresh.len(), "a fresh buffer has room for its record");
            // SAFETY: one past the bytes that are there is still inside the allocation, which has room for `missing` more.
            let end = unsafe { fresh.as_ptr().add(fresh.len()) };
            libc::iovec { iov_base: end.cast_mut().cast(), iov_len: *missing }
        }
    };
    let got = retried(|| {
        if first.iov_len == 0 {
            // SAFETY: `behind` is spare room of `buffer`, borrowed for this call.
            return unsafe {
                libc::recv(socket.as_raw_fd(), behind.iov_base, behind.iov_len, libc::MSG_DONTWAIT)
            };
        }
        let mut parts = [first, behind];
        // SAFETY: a zeroed msghdr is valid: it has no address, I/O vector or control data.
        let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
        (message.msg_iov, message.msg_iovlen) = (parts.as_mut_ptr(), parts.len());
        // SAFETY: the first part is a region's memory (kept alive by the span, written only as raw memory) or spare room of a buffer
        // that is borrowed mutably for this call; the second is spare room of `buffer`, likewise.
        unsafe { libc::recvmsg(socket.as_raw_fd(), &raw mut message, libc::MSG_DONTWAIT) }
    })?;
    let there = got.min(first.iov_len);
    if let ReadTarget::Buffer(fresh, _) = area {
        // SAFETY: the kernel has written `there` bytes to the end of `fresh`.
        unsafe { fresh.set_len(fresh.len() + there) };
    }
    // SAFETY: the kernel has written the rest to the end of `buffer`.
    unsafe { buffer.set_len(buffer.len() + got - there) };
    Ok((there, got - there))
}

/// The kernel's round-trip estimate of a TCP connection; `None` for another stream, or before the first sample.
pub fn round_trip(socket: BorrowedFd<'_>) -> Option<Duration> {
    let info = tcp_info(socket).filter(|info| info.tcpi_rtt > 0)?;
    Some(Duration::from_micros(info.tcpi_rtt.into()))
}

/// True if the kernel is retransmitting or probing, and has received no acknowledgement for this long.
pub fn is_unresponsive(socket: BorrowedFd<'_>, timeout: Duration) -> bool {
    tcp_info(socket).is_some_and(|info| {
        let is_repeated = info.tcpi_retransmits > 0 || info.tcpi_probes > 0;
        is_repeated && Duration::from_millis(info.tcpi_last_ack_recv.into()) >= timeout
    })
}

/// A connection's TCP_INFO; `None` for another kind of stream.
fn tcp_info(socket: BorrowedFd<'_>) -> Option<libc::tcp_info> {
    // SAFETY: the struct holds only integers, for which zero is valid.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = size_of::<libc::tcp_info>() as libc::socklen_t;
    // SAFETY: the kernel writes at most `length` bytes into `info`, which lives for the call.
    let result = unsafe {
        let info = (&raw mut info).cast();
        libc::getsockopt(socket.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_INFO, info, &raw mut length)
    };
    (result == 0).then_some(info)
}

/// Retries a system call on EINTR.
fn retried(mut call: impl FnMut() -> isize) -> io::Result<usize> {
    loop {
        match usize::try_from(call()) {
            Ok(bytes) => return Ok(bytes),
            Err(_) => {
                let error = io::Error::last_os_error();
                if error.kind() != io::ErrorKind::Interrupted {
                    return Err(error);
                }
            }
        }
    }
}

/// Copies a part of a region to the end of `out`.
pub fn append(span: &Span, out: &mut Vec<u8>) {
    out.reserve(span.length());
    // SAFETY: `out` has reserved room for the span, and those bytes are written before `set_len`; a region and a Rust allocation
    // never overlap.
    unsafe {
        let end = out.as_mut_ptr().add(out.len());
        std::ptr::copy_nonoverlapping(span.address(), end, span.length());
        out.set_len(out.len() + span.length());
    }
}
