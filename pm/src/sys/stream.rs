//! An async Unix stream socket to a local process.
//!
//! Each read by the peer wakes any task registered for writability. tokio's sockets always register, which costs two context
//! switches per message. This one registers only after a write first finds the buffer full.
#![allow(unsafe_code)]

use base::FrameReader;
use rustix::buffer::spare_capacity;
use std::io::{self, IoSlice, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

#[doc(hidden)]
pub use crate::compat::sys_stream::*;

/// The retry delay when writability cannot be polled.
const RETRY_DELAY: Duration = Duration::from_millis(2);

/// A Unix stream that registers for writability lazily.
#[derive(Debug)]
pub struct LocalStream {
    stream: AsyncFd<UnixStream>,
    /// A duplicate of the socket, registered for writability.
    room: OnceLock<AsyncFd<OwnedFd>>,
}

impl LocalStream {
    /// Takes a stream over.
    ///
    /// # Errors
    /// The stream cannot be registered with the runtime.
    pub fn new(stream: UnixStream) -> io::Result<LocalStream> {
        stream.set_nonblocking(true)?;
        super::socket::enlarge_send_buffer(&stream);
        let stream = watch(stream, Interest::READABLE)?;
        Ok(LocalStream { stream, room: OnceLock::new() })
    }

    /// Waits for data and feeds it to `reader`. Returns the number of bytes; 0: the peer has closed.
    ///
    /// # Errors
    /// As read(2).
    pub async fn read(&self, reader: &mut FrameReader) -> io::Result<usize> {
        loop {
            let mut ready = self.stream.readable().await?;
            let read = ready.try_io(|stream| {
                reader.fill(|buffer| Ok(rustix::io::read(stream.get_ref(), spare_capacity(buffer))?))
            });
            let Ok(read) = read else { continue };
            if !reader.is_full() {
                // The socket is drained; new data will raise a new event.
                ready.clear_ready();
            }
            return read;
        }
    }

    /// One write, as much as there is room for.
    ///
    /// # Errors
    /// As writev(2); [`io::ErrorKind::WouldBlock`]: there is no room.
    pub fn try_write(&self, bytes: &[IoSlice<'_>]) -> io::Result<usize> {
        self.stream.get_ref().write_vectored(bytes)
    }

    /// Waits until there may be room.
    ///
    /// # Errors
    /// The runtime is shutting down.
    pub async fn writable(&self) -> io::Result<()> {
        if self.room.get().is_none() {
            let again = self.stream.get_ref().as_fd().try_clone_to_owned();
            match again.and_then(|again| watch(again, Interest::WRITABLE)) {
                // Another task may have registered a duplicate first; then ours is dropped.
                Ok(room) => drop(self.room.set(room)),
                // Out of descriptors: the writer retries after a delay.
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
        let Some(room) = self.room.get() else { return Ok(()) };
        // A writer that still finds the buffer full calls again, and needs a new event.
        room.writable().await?.clear_ready();
        Ok(())
    }
}

fn watch<Fd: AsRawFd>(fd: Fd, interest: Interest) -> io::Result<AsyncFd<Fd>> {
    // SAFETY: both kinds own their descriptor, which is open and the same as long as they live.
    Ok(unsafe { AsyncFd::register_with_interest(fd, interest) }?)
}

impl AsFd for LocalStream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.get_ref().as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn who_finds_no_room_is_told_when_there_is_some() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let (ours, theirs) = (LocalStream::new(ours).unwrap(), LocalStream::new(theirs).unwrap());
        let mut reader = FrameReader::default();
        for _ in 0..3 {
            let mut sent = 0;
            while let Ok(length) = ours.try_write(&[IoSlice::new(&[7; 5_000])]) {
                sent += length;
            }
            let mut read = 0;
            let reading = async {
                while read < sent {
                    read += theirs.read(&mut reader).await.unwrap();
                }
            };
            let writing = async { assert_eq!(one_byte(&ours).await, 1) };
            tokio::join!(reading, writing);
            theirs.read(&mut reader).await.unwrap();
        }
        drop(ours);
        assert_eq!(theirs.read(&mut reader).await.unwrap(), 0);
    }

    /// Writes one byte, when there is room for it.
    async fn one_byte(stream: &LocalStream) -> usize {
        loop {
            match stream.try_write(&[IoSlice::new(&[7])]) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => stream.writable().await.unwrap(),
                written => return written.unwrap(),
            }
        }
    }
}
