//! On the host: a FIFO or passed pipe that a program on another node has open.

use crate::blocking::on_thread;
use crate::inodes::path_of;
use crate::peer::{Answer, Call, Event, Handle, Resource};
use crate::relays::Relays;
use crate::sys;
use crate::wire::{FifoIo, OpenFifo, Operation, Reply};
use rustix::event::PollFlags;
use rustix::fs::{Mode, OFlags};
use rustix::io::{Errno, Result};
use std::os::fd::OwnedFd;
use std::sync::{Arc, OnceLock};
use tokio::io::Interest;

const READ_BYTES_MAX: u32 = 1 << 20;

#[derive(Default)]
pub struct Pipe {
    /// Empty while the open waits.
    fd: OnceLock<OwnedFd>,
    /// A program's own descriptor. Unlike ours, it reports that the writers had left before it was passed.
    passed: Option<OwnedFd>,
}

impl Pipe {
    /// Opens a program's pipe again, so that `O_NONBLOCK` is ours alone. Returns the program's flags. May block.
    pub fn passed(fd: &OwnedFd) -> Result<(Pipe, OFlags)> {
        let flags = rustix::fs::fcntl_getfl(fd)?;
        if flags.contains(OFlags::PATH) || rustix::fs::fstat(fd)?.st_mode & libc::S_IFMT != libc::S_IFIFO {
            return Err(Errno::BADF);
        }
        let own = rustix::fs::open(
            path_of(fd),
            flags & OFlags::RWMODE | OFlags::NONBLOCK | OFlags::CLOEXEC,
            Mode::empty(),
        )?;
        Ok((Pipe { fd: own.into(), passed: Some(fd.try_clone().map_err(sys::errno)?) }, flags))
    }
}

/// The caller closes the handle, whatever the result.
pub async fn open(relays: &Relays, handle: Handle, open: OpenFifo, cancelled: Event) -> Result<Reply> {
    let pipe = Arc::new(Pipe::default());
    handle.insert(pipe.clone())?;
    let inode = relays.inodes.pin(open.ino).await?;
    let host = relays.inodes.fifo_host(open.ino).await?;
    if host == relays.transport.node() {
        let flags =
            OFlags::from_bits_retain(open.flags) & (OFlags::RWMODE | OFlags::NONBLOCK) | OFlags::CLOEXEC;
        let as_caller = move || open.caller.apply(|| rustix::fs::open(path_of(&inode), flags, Mode::empty()));
        let fd = on_thread(&cancelled, as_caller).await?;
        rustix::io::ioctl_fionbio(pipe.fd.get_or_init(|| fd), true)?;
    }
    Ok(Reply::value(host.0.into()))
}

struct PipeCall<'a> {
    fd: &'a OwnedFd,
    io: FifoIo,
    cancelled: &'a Event,
}

impl PipeCall<'_> {
    async fn retry<T>(&self, interest: Interest, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
        loop {
            match attempt() {
                Err(Errno::AGAIN) if self.io.waits => {}
                result => return result,
            }
            self.cancelled.unless(sys::ready(self.fd, interest)).await.ok_or(Errno::INTR)??;
        }
    }

    async fn read(&self) -> Result<Reply> {
        let mut data = Vec::with_capacity(self.io.wanted.min(READ_BYTES_MAX) as usize);
        let read = || rustix::io::read(self.fd, rustix::buffer::spare_capacity(&mut data));
        self.retry(Interest::READABLE, read).await?;
        Ok(Reply::data(data))
    }

    async fn write(&self, data: &[u8]) -> Result<Reply> {
        let mut written = 0;
        while written < data.len() {
            match self.retry(Interest::WRITABLE, || rustix::io::write(self.fd, &data[written..])).await {
                Ok(more) => written += more,
                Err(errno) if written == 0 => return Err(errno),
                Err(_) => break,
            }
        }
        Ok(Reply::value(written as u64))
    }

    /// It can wait for one direction.
    async fn poll(&self) -> Result<Reply> {
        let events = PollFlags::from_bits_truncate(self.io.wanted as u16);
        let poll = || match sys::poll_now(self.fd, events).bits() {
            0 if self.io.waits => Err(Errno::AGAIN),
            ready => Ok(Reply::value(ready.into())),
        };
        self.retry(if events == PollFlags::OUT { Interest::WRITABLE } else { Interest::READABLE }, poll).await
    }
}

impl Resource for Pipe {
    fn answer(self: Arc<Self>, call: Call) -> Answer {
        Box::pin(async move {
            let (fd, cancelled) = (self.fd.get().ok_or(Errno::BADF)?, &call.cancelled);
            match call.operation {
                Operation::Read(io) => PipeCall { fd, io, cancelled }.read().await,
                Operation::Write(io) => PipeCall { fd, io, cancelled }.write(&call.data).await,
                Operation::Poll(io) => {
                    PipeCall { fd: self.passed.as_ref().unwrap_or(fd), io, cancelled }.poll().await
                }
                _ => Err(Errno::PROTO),
            }
        })
    }
}
