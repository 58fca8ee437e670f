//! The forwarder's end of a program's connection, which can notice a reset and cause one.
//!
//! Linux resets a Unix connection if one end is closed with unread data, and offers no other way to do so. So the *tail*
//! of what the program has written, its last byte or packet, is only peeked at. It stays in our socket until more data
//! follows, the remote program has read it, or the connection ends cleanly.

use super::flow::MESSAGE_BYTES_MAX;
use super::messages::{Received, Socket, with_buffer};
use crate::sys::{self, errno};
use crate::wire::Closing;
use bytes::Bytes;
use parking_lot::Mutex;
use rustix::event::PollFlags;
use rustix::io::{Errno, Result, ioctl_fionread};
use rustix::net::{self, RecvFlags, SocketType, sockopt};
use std::os::fd::OwnedFd;
use tokio::io::Interest;

/// A queued message counts as more than this. While it wakes us, the kernel still counts one byte for a freed one.
const EMPTY_QUEUE_BYTES_MAX: usize = 64;

/// The position of a message among those that the program has written, from 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MessageNumber(u64);

#[derive(Default)]
struct Reading {
    last: MessageNumber,
    bytes: u64,
    /// The length of the tail, if it is in the socket.
    tail: Option<usize>,
    /// The last message took all that the stream had, so the kernel will announce whatever follows.
    is_drained: bool,
    /// The tail stays when the socket is closed.
    resets: bool,
}

pub struct Endpoint {
    socket: Socket,
    is_stream: bool,
    reading: Mutex<Reading>,
    /// It is locked during each call that may change it, because the kernel reports a reset only once.
    closing: Mutex<Closing>,
}

impl Endpoint {
    pub fn new(fd: OwnedFd) -> Result<Endpoint> {
        let is_stream = sockopt::socket_type(&fd)? == SocketType::STREAM;
        if !is_stream {
            sys::enable_peek_offset(&fd)?;
        }
        let (reading, closing) = Default::default();
        Ok(Endpoint { socket: Socket::new(fd)?, is_stream, reading, closing })
    }

    pub fn fd(&self) -> &OwnedFd {
        self.socket.fd()
    }

    /// The program's next message; `None` if it will write no more.
    pub async fn receive(&self) -> Result<Option<(MessageNumber, Received)>> {
        let receive = |buffer: &mut [u8]| {
            let reading = &mut *self.reading.lock();
            let received = match self.is_stream {
                true => self.receive_bytes(reading, buffer)?,
                false => self.receive_packet(reading, buffer)?,
            };
            Ok(received.map(|received| {
                reading.last.0 += 1;
                reading.bytes += received.data.len() as u64;
                (reading.last, received)
            }))
        };
        loop {
            let mut readiness = self.socket.readable().await?;
            let result = with_buffer(receive);
            let is_empty = matches!(result, Err(Errno::AGAIN));
            if is_empty || self.reading.lock().is_drained {
                readiness.clear_ready();
            }
            if !is_empty {
                return result;
            }
        }
    }

    fn read(&self, buffer: &mut [u8], flags: RecvFlags) -> Result<(usize, Received)> {
        let mut closing = self.closing.lock();
        loop {
            match self.socket.receive_into(buffer, flags) {
                Err(Errno::CONNRESET) => closing.is_reset = true,
                result => return result,
            }
        }
    }

    fn new_bytes(&self, reading: &Reading) -> Result<usize> {
        Ok((ioctl_fionread(self.fd())? as usize).saturating_sub(reading.tail.unwrap_or(0)))
    }

    fn is_at_end(&self, reading: &Reading) -> Result<bool> {
        Ok(!sys::poll_now(self.fd(), PollFlags::RDHUP).is_empty() && self.new_bytes(reading)? == 0)
    }

    fn receive_bytes(&self, reading: &mut Reading, buffer: &mut [u8]) -> Result<Option<Received>> {
        let available = self.new_bytes(reading)?;
        let Some(before_tail) = available.min(MESSAGE_BYTES_MAX - 1).checked_sub(1) else {
            return if self.is_at_end(reading)? { Ok(None) } else { Err(Errno::AGAIN) };
        };
        // One read takes the old tail and the new bytes.
        let old = reading.tail.take().unwrap_or(0);
        let (read, mut received) = match old + before_tail {
            0 => Default::default(),
            wanted => self.read(&mut buffer[..wanted], RecvFlags::empty())?,
        };
        let (buffer, mut length) = (&mut buffer[old..], read.saturating_sub(old));
        // A read ends early behind a message with descriptors. The rest then stays for the next call.
        if length == before_tail || length == 0 {
            match self.read(&mut buffer[length..=length], RecvFlags::PEEK) {
                Ok((1, tail)) if tail.descriptors.is_empty() => {
                    (length, reading.tail) = (length + 1, Some(1))
                }
                // A peek also returns the descriptors of later messages, so only a read tells whose they are.
                Ok((1, _)) if length == 0 => {
                    (length, received) = self.read(&mut buffer[..1], RecvFlags::empty())?
                }
                Err(errno) if length == 0 => return Err(errno),
                _ => {}
            }
        }
        reading.is_drained = length == available;
        Ok((length > 0).then(|| Received { data: Bytes::copy_from_slice(&buffer[..length]), ..received }))
    }

    fn receive_packet(&self, reading: &mut Reading, buffer: &mut [u8]) -> Result<Option<Received>> {
        let (length, received) = self.read(buffer, RecvFlags::PEEK)?;
        // A packet may be empty.
        if length == 0 && received.descriptors.is_empty() && self.is_at_end(reading)? {
            return Ok(None);
        }
        self.discard_tail(reading);
        reading.tail = Some(length);
        Ok(Some(Received { data: Bytes::copy_from_slice(&buffer[..length]), ..received }))
    }

    fn discard_tail(&self, reading: &mut Reading) {
        if reading.tail.take().is_some() {
            // This fails with EMSGSIZE for a longer packet, which is gone all the same.
            let _ = self.read(&mut [0], RecvFlags::empty());
        }
    }

    pub fn has_tail_of(&self, message: MessageNumber) -> bool {
        let reading = self.reading.lock();
        reading.last == message && reading.tail.is_some()
    }

    /// Gives the program the room of its tail back, if that is still the one of this message.
    pub fn release(&self, message: MessageNumber) {
        let mut reading = self.reading.lock();
        if reading.last == message && !reading.resets {
            self.discard_tail(&mut reading);
        }
    }

    /// As [`Socket::send`].
    pub async fn send(&self, data: &[u8], sender: (u32, u32), fds: &[OwnedFd]) -> Result<usize> {
        let send = || {
            let mut closing = self.closing.lock();
            let sent = self.socket.send_now(data, sender, fds);
            closing.delivered += sent.unwrap_or(0) as u64;
            closing.is_reset |= sent == Err(Errno::CONNRESET);
            sent
        };
        self.socket.when_writable(send).await
    }

    /// Waits until the program has read all that was sent to it. Fails if it hangs up, which also empties its queue.
    pub async fn until_read(&self) -> Result<()> {
        let check = |fd: &OwnedFd| {
            let is_read = sys::queued_output(fd)? <= EMPTY_QUEUE_BYTES_MAX;
            match sys::poll_now(fd, PollFlags::empty()).is_empty() {
                true if is_read => Ok(()),
                true => Err(Errno::AGAIN),
                false => Err(Errno::PIPE),
            }
        };
        match check(self.fd()) {
            Err(Errno::AGAIN) => {}
            result => return result,
        }
        let copy = sys::register(self.fd().try_clone().map_err(errno)?, Interest::WRITABLE)?;
        copy.async_io(Interest::WRITABLE, |fd| Ok(check(fd)?)).await.map_err(errno)
    }

    /// How the program has left the connection.
    pub fn closing(&self) -> Closing {
        let mut closing = self.closing.lock();
        // The kernel sets the hang-up and then the error, under a lock that this call takes and poll(2) does not.
        let _ = net::getpeername(self.fd());
        closing.is_reset |= sockopt::socket_error(self.fd()) == Ok(Err(Errno::CONNRESET));
        *closing
    }

    /// True if the program has shut its stream down for writing. It then needs no room, and only the tail can reset it.
    pub fn needs_tail(&self) -> bool {
        self.is_stream && !sys::poll_now(self.fd(), PollFlags::RDHUP).is_empty()
    }

    /// Makes the end of this connection a reset, whatever the program has written.
    pub fn abort(&self) {
        let mut reading = self.reading.lock();
        reading.resets = true;
        if reading.tail.is_none() {
            self.fd().try_clone().into_iter().for_each(super::resets::close_with_reset);
        }
    }

    /// Makes the end of this connection a reset, if the remote program has not read all that ours has written.
    pub fn follow(&self, remote: Closing) {
        let mut reading = self.reading.lock();
        reading.resets = remote.is_reset || remote.delivered < reading.bytes;
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        let last = self.reading.get_mut().last;
        self.release(last);
    }
}
