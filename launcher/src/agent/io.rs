//! Non-blocking I/O helpers of the agent's event loop.

use crate::protocol::frame;
use base::Rope;
use rustix::buffer::spare_capacity;
use rustix::event::{Timespec, epoll};
use rustix::io::{Errno, Result, ioctl_fionbio, writev};
use std::os::fd::{AsFd, OwnedFd};

/// A non-blocking descriptor and the frames that are queued for writing to it.
pub struct FrameWriter {
    pub fd: OwnedFd,
    pub queue: Rope,
    /// The frames that are held back while the job is being saved.
    held: Option<Rope>,
}

impl FrameWriter {
    pub fn new(fd: OwnedFd) -> Result<FrameWriter> {
        ioctl_fionbio(&fd, true)?;
        Ok(FrameWriter { fd, queue: Rope::default(), held: None })
    }

    pub fn send(&mut self, message: &impl prost::Message) {
        self.held.as_mut().unwrap_or(&mut self.queue).push(frame(message));
    }

    /// Holds back later frames until [`FrameWriter::release`].
    pub fn hold(&mut self) {
        self.held.get_or_insert_default();
    }

    pub fn is_holding(&self) -> bool {
        self.held.is_some()
    }

    pub fn release(&mut self) {
        self.queue.append(self.held.take().unwrap_or_default());
    }

    /// Writes as much as the descriptor takes.
    pub fn flush(&mut self) -> Result<()> {
        while !self.queue.is_empty() {
            match writev(&self.fd, &self.queue.slices()) {
                Ok(written) => self.queue.advance(written),
                Err(Errno::AGAIN) => break,
                Err(errno) => return Err(errno),
            }
        }
        Ok(())
    }
}

/// Descriptors to read from. It is readable itself when one of them is.
pub struct ReadSet(pub OwnedFd);

impl ReadSet {
    pub fn new() -> Result<ReadSet> {
        epoll::create(epoll::CreateFlags::CLOEXEC).map(ReadSet)
    }

    /// Makes `fd` non-blocking and watches it until it is closed.
    pub fn add(&self, fd: impl AsFd, key: usize) -> Result<()> {
        ioctl_fionbio(&fd, true)?;
        epoll::add(&self.0, fd, epoll::EventData::new_u64(key as u64), epoll::EventFlags::IN)
    }

    /// The keys of at most `most` readable descriptors.
    pub fn ready(&self, most: usize) -> Vec<usize> {
        let mut events = Vec::with_capacity(most);
        let _ = epoll::wait(&self.0, spare_capacity(&mut events), Some(&Timespec::default()));
        events.iter().map(|event| event.data.u64() as usize).collect()
    }
}
