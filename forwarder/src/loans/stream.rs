//! A lent pipe or socket on its host.

use super::errno_of;
use super::stream_state::{CHUNK_BYTES, LentStreamState, ReadAnswer};
use super::wire::{Call, CallKind, HoldId};
use base::rope::take_read;
use bytes::Bytes;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{self, FileType, OFlags};
use rustix::io::{Errno, Result};
use rustix::net::{self, RecvFlags, SendFlags};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::Notify;

/// An end of a pipe or socket that never blocks. The flags of its open file stay, since others may use that.
pub struct StreamEnd {
    pub fd: AsyncFd<Arc<OwnedFd>>,
    pub is_socket: bool,
}

impl StreamEnd {
    pub fn new(fd: &OwnedFd) -> Result<StreamEnd> {
        let is_socket = FileType::from_raw_mode(fs::fstat(fd)?.st_mode) == FileType::Socket;
        let own = match is_socket {
            true => fd.try_clone().map_err(errno_of)?,
            false => crate::server::reopen(fd, fs::fcntl_getfl(fd)? & OFlags::ACCMODE | OFlags::NONBLOCK)?,
        };
        let fd = crate::sys::register_for(own, Interest::READABLE | Interest::WRITABLE).map_err(errno_of)?;
        Ok(StreamEnd { fd, is_socket })
    }

    /// Repeats `attempt` while it fails with EAGAIN.
    pub async fn when<T>(&self, interest: Interest, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
        self.fd.async_io(interest | Interest::ERROR, |_| Ok(attempt()?)).await.map_err(errno_of)
    }

    pub fn read(&self, buffer: &mut [u8]) -> Result<usize> {
        if !self.is_socket {
            return rustix::io::read(&self.fd, buffer);
        }
        let received = base::descriptors::receive(self.fd.as_fd(), buffer, RecvFlags::DONTWAIT)?;
        if !received.descriptors.is_empty() || received.is_truncated {
            tracing::warn!("ending the connection of a moved process: a descriptor cannot be passed on it");
            let _ = net::shutdown(&self.fd, net::Shutdown::Both);
            return Err(Errno::CONNRESET);
        }
        Ok(received.bytes)
    }

    pub fn write(&self, data: &[u8]) -> Result<usize> {
        match self.is_socket {
            true => net::send(&self.fd, data, SendFlags::DONTWAIT | SendFlags::NOSIGNAL),
            false => rustix::io::write(&self.fd, data),
        }
    }
}

pub struct LentStream {
    pub original: OwnedFd,
    end: StreamEnd,
    state: Mutex<LentStreamState>,
    changed: Notify,
}

/// Keeps a stream from being read, because its process is returning.
pub struct Pause(Option<Arc<LentStream>>);

impl Pause {
    pub fn make_permanent(mut self) {
        self.0 = None;
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        if let Some(stream) = &self.0 {
            stream.state.lock().resume();
            stream.changed.notify_waiters();
        }
    }
}

impl LentStream {
    /// Nothing is read before a holder asks.
    pub fn new(original: OwnedFd) -> Result<LentStream> {
        Ok(LentStream {
            end: StreamEnd::new(&original)?,
            original,
            state: Mutex::default(),
            changed: Notify::new(),
        })
    }

    pub fn attach(&self, hold: HoldId, offset: u64) -> Result<()> {
        self.state.lock().attach(hold, offset)
    }

    pub fn has_room(&self) -> bool {
        poll(&mut [PollFd::new(&self.end.fd, PollFlags::OUT)], Some(&Timespec::default())) != Ok(0)
    }

    pub fn detach(&self, hold: HoldId) {
        self.state.lock().detach(hold);
    }

    /// `None` if more than `offset` bytes, or an error, have been taken from the kernel.
    pub fn pause_at(self: &Arc<Self>, offset: u64) -> Option<Pause> {
        self.state.lock().pause_at(offset).then(|| Pause(Some(self.clone())))
    }

    /// Runs a relay's call, and returns what it has read.
    pub async fn answer(&self, hold: HoldId, call: &Call) -> Result<Bytes> {
        match call.kind() {
            CallKind::Read => return self.read(hold, call.number).await,
            CallKind::Write => self.write(hold, call).await?,
            CallKind::Shutdown => net::shutdown(&self.original, net::Shutdown::Write)?,
            _ => return Err(Errno::PROTO),
        }
        Ok(Bytes::new())
    }

    async fn read(&self, hold: HoldId, offset: u64) -> Result<Bytes> {
        loop {
            let changed = self.changed.notified();
            let is_paused = match self.state.lock().read(hold, offset)? {
                ReadAnswer::Data(data) => return Ok(data),
                answer => answer == ReadAnswer::Paused,
            };
            tokio::select! {
                biased;
                () = changed => {}
                result = self.end.when(Interest::READABLE, || self.read_more()), if !is_paused => result?,
            }
        }
    }

    fn read_more(&self) -> Result<()> {
        let (mut state, mut buffer) = (self.state.lock(), vec![0; CHUNK_BYTES]);
        if !state.is_paused() {
            match self.end.read(&mut buffer) {
                Err(Errno::AGAIN) => return Err(Errno::AGAIN),
                read => state.push(read.map(|length| {
                    buffer.truncate(length);
                    take_read(&mut buffer)
                })),
            }
            self.changed.notify_waiters();
        }
        Ok(())
    }

    async fn write(&self, hold: HoldId, call: &Call) -> Result<()> {
        let attempt = || self.state.lock().write(hold, call, |bytes| self.end.write(bytes));
        match attempt() {
            Err(Errno::AGAIN) => self.end.when(Interest::WRITABLE, attempt).await,
            result => result,
        }
    }
}
