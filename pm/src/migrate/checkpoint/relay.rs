//! The helper's pipes between a task's streams and the process, which tell how far the process is in each.

use super::input::ALWAYS_REPORTED_BYTES;
use crate::image::descriptors::StreamIdentity;
use crate::sys::pipe::{READ_CHECK_INTERVAL, narrow, widen};
use crate::wire::STDIN;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::OFlags;
use rustix::io::{Errno, ioctl_fionbio, ioctl_fionread};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;

const BUFFER_BYTES: usize = 64 << 10;

/// A pipe for one standard stream, before the helper and the process part.
#[derive(Debug)]
pub struct StreamPipe {
    stream: u32,
    ours: OwnedFd,
    pub theirs: OwnedFd,
}

/// A stream that a thread relays.
#[derive(Debug)]
pub struct CheckpointRelay {
    /// The bytes that have passed our end of the pipe. Locked during each transfer.
    count: Arc<Mutex<u64>>,
    reader: ReadEnd,
    thread: Option<JoinHandle<io::Result<()>>>,
}

#[derive(Debug)]
enum ReadEnd {
    Input(OwnedFd),
    /// Closed when the task's stream breaks, so that the process gets EPIPE.
    Output(Weak<OwnedFd>),
}

impl StreamPipe {
    pub fn new(stream: u32) -> io::Result<StreamPipe> {
        let (reader, writer) = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC)?;
        let (ours, theirs) = if stream == STDIN { (writer, reader) } else { (reader, writer) };
        ioctl_fionbio(&ours, true)?;
        Ok(StreamPipe { stream, ours, theirs })
    }

    pub fn identity(&self) -> Option<StreamIdentity> {
        let access = if self.stream == STDIN { OFlags::RDONLY } else { OFlags::WRONLY };
        rustix::fs::fstat(&self.theirs).ok().map(|stat| (stat.st_dev, stat.st_ino, access))
    }

    /// Starts to relay from or to the task's own stream, counting from `position`. `consumed` is told how far the process has
    /// read, up to [`ALWAYS_REPORTED_BYTES`], and beyond that while `is_shared` is set.
    pub fn start(
        self,
        outer: File,
        position: u64,
        is_shared: Arc<AtomicBool>,
        consumed: impl FnMut(u64) + Send + 'static,
    ) -> io::Result<CheckpointRelay> {
        let (count, pipe) = (Arc::new(Mutex::new(position)), Arc::new(self.ours));
        let (counter, is_input) = (count.clone(), self.stream == STDIN);
        let reader =
            if is_input { ReadEnd::Input(self.theirs) } else { ReadEnd::Output(Arc::downgrade(&pipe)) };
        let thread = std::thread::Builder::new().spawn(move || match is_input {
            true => copy_input(outer, &pipe, &counter, &is_shared, consumed),
            false => copy_output(outer, &pipe, &counter),
        })?;
        Ok(CheckpointRelay { count, reader, thread: Some(thread) })
    }
}

impl CheckpointRelay {
    /// Waits for the end of the stream, and returns its length.
    pub fn finish(mut self) -> u64 {
        let _ = self.thread.take().map(JoinHandle::join);
        self.position()
    }

    /// How much the process has read or written. It must not be running.
    pub fn position(&self) -> u64 {
        let count = self.count.lock();
        match &self.reader {
            ReadEnd::Input(pipe) => count.saturating_sub(ioctl_fionread(pipe).unwrap_or(0)),
            ReadEnd::Output(pipe) => {
                *count + pipe.upgrade().and_then(|pipe| ioctl_fionread(pipe).ok()).unwrap_or(0)
            }
        }
    }
}

/// Makes one counted transfer, when the pipe is ready for it.
fn transfer(
    pipe: &OwnedFd,
    readiness: PollFlags,
    count: &Mutex<u64>,
    mut call: impl FnMut() -> Result<usize, Errno>,
) -> io::Result<usize> {
    loop {
        let mut count = count.lock();
        match call().inspect(|length| *count += *length as u64) {
            Err(Errno::AGAIN | Errno::INTR) => drop(count),
            done => return Ok(done?),
        }
        let _ = poll(&mut [PollFd::new(pipe, readiness)], None);
    }
}

fn copy_input(
    mut outer: File,
    pipe: &OwnedFd,
    count: &Mutex<u64>,
    is_shared: &AtomicBool,
    mut consumed: impl FnMut(u64),
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    while let length @ 1.. = outer.read(&mut buffer)? {
        let mut rest = &buffer[..length];
        let is_watched = *count.lock() < ALWAYS_REPORTED_BYTES || is_shared.load(Relaxed);
        if is_watched {
            narrow(pipe);
        }
        while !rest.is_empty() {
            rest = &rest[transfer(pipe, PollFlags::OUT, count, || rustix::io::write(pipe, rest))?..];
            if is_watched {
                let written = *count.lock();
                await_reader(pipe, written, &mut consumed)?;
            }
        }
        if is_watched {
            widen(pipe);
            let position = *count.lock();
            consumed(position);
        }
    }
    Ok(())
}

/// Waits until the narrow pipe is empty. Meanwhile it reports how far the process has read, because a supervisor that is
/// killed cannot consume that afterwards.
fn await_reader(pipe: &OwnedFd, written: u64, consumed: &mut impl FnMut(u64)) -> io::Result<()> {
    let (interval, mut reported) = (Timespec::try_from(READ_CHECK_INTERVAL).ok(), None);
    let wait = || poll(&mut [PollFd::new(pipe, PollFlags::OUT)], interval.as_ref());
    while rustix::io::retry_on_intr(wait)? == 0 {
        let position = written.saturating_sub(ioctl_fionread(pipe)?);
        if reported.replace(position) != Some(position) {
            consumed(position);
        }
    }
    Ok(())
}

fn copy_output(mut outer: File, pipe: &OwnedFd, count: &Mutex<u64>) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    while let length @ 1.. = transfer(pipe, PollFlags::IN, count, || rustix::io::read(pipe, &mut buffer[..]))?
    {
        outer.write_all(&buffer[..length])?;
    }
    Ok(())
}
