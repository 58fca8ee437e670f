//! The ranks' standard streams on their node.

use super::io::{FrameWriter, ReadSet};
use crate::protocol::OutputChunk;
use base::limits::shrinkable;
use bytes::Bytes;
use rustix::io::{Errno, Result, read};
use rustix::pipe::{PipeFlags, pipe_with};
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{OptionalActions, tcgetattr, tcsetattr};
use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

/// While this much output is queued for `ssirun`, the ranks' pipes are not read, so that their writes block.
const QUEUE_BYTES_MAX: usize = 256 << 10;
/// A partial line is shown after this much silence.
const PAUSE: Duration = Duration::from_millis(200);
/// The C library writes to a pipe in blocks of this size. A partial line at the end of such a block is not a prompt.
const STDIO_BLOCK: usize = 4_096;
const LOADER_ERROR: &str = "error while loading shared libraries";

/// Reads the ranks' output pipes and sends [`OutputChunk`]s.
pub struct OutputCollector {
    pub sender: FrameWriter,
    pub pipes: ReadSet,
    /// Each open pipe, and whether it has carried any data. The key is twice the rank, plus one for stderr.
    open: HashMap<usize, (OwnedFd, bool)>,
    /// When to announce the partial line of a pipe.
    partial: HashMap<usize, Instant>,
    loader_errors: HashMap<u32, String>,
    pub last_activity: Instant,
    buffer: Vec<u8>,
}

fn chunk(key: usize) -> OutputChunk {
    OutputChunk { rank: (key / 2) as u32, stderr: key % 2 == 1, ..OutputChunk::default() }
}

/// Both ends of a pseudo-terminal that passes every byte unchanged.
fn raw_terminal() -> Result<(OwnedFd, OwnedFd)> {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let ours = openpt(flags)?;
    unlockpt(&ours)?;
    let theirs = ioctl_tiocgptpeer(&ours, flags)?;
    let mut settings = tcgetattr(&theirs)?;
    settings.make_raw();
    tcsetattr(&theirs, OptionalActions::Now, &settings)?;
    Ok((ours, theirs))
}

impl OutputCollector {
    pub fn new(to_launcher: OwnedFd) -> Result<OutputCollector> {
        let (open, partial, loader_errors) = Default::default();
        Ok(OutputCollector {
            sender: FrameWriter::new(to_launcher)?,
            pipes: ReadSet::new()?,
            open,
            partial,
            loader_errors,
            last_activity: Instant::now(),
            buffer: vec![0; 64 << 10],
        })
    }

    /// Makes a pipe, or a terminal if that is wanted and the node has one left, and returns the rank's end.
    pub fn pipe(&mut self, rank: u32, stderr: bool, wants_terminal: bool) -> Result<OwnedFd> {
        let terminal = wants_terminal.then(raw_terminal).and_then(Result::ok);
        let (ours, theirs) = terminal.map_or_else(|| pipe_with(PipeFlags::CLOEXEC), Ok)?;
        let key = rank as usize * 2 + usize::from(stderr);
        self.pipes.add(&ours, key)?;
        self.open.insert(key, (ours, false));
        Ok(theirs)
    }

    pub fn has_room(&self) -> bool {
        self.sender.queue.len() < QUEUE_BYTES_MAX && !self.sender.is_holding()
    }

    pub fn has_open_pipes(&self) -> bool {
        !self.open.is_empty()
    }

    pub fn deadline(&self) -> Option<Instant> {
        self.partial.values().min().copied().filter(|_| self.has_room())
    }

    pub fn read_ready(&mut self) {
        for key in self.pipes.ready(64) {
            self.read(key);
        }
    }

    /// Announces partial lines whose writers have paused.
    pub fn tick(&mut self, now: Instant) {
        if !self.has_room() {
            return;
        }
        let due: Vec<usize> =
            self.partial.iter().filter(|(_, at)| **at <= now).map(|(key, _)| *key).collect();
        for key in due {
            self.read(key);
            if self.partial.get(&key).is_some_and(|at| *at <= now) {
                self.partial.remove(&key);
                self.sender.send(&chunk(key));
            }
        }
    }

    fn read(&mut self, key: usize) {
        let Some((fd, used)) = self.open.get_mut(&key) else { return };
        let data = match read(fd, &mut self.buffer[..]) {
            Err(Errno::AGAIN) => return,
            Ok(0) | Err(_) => return self.close(key),
            Ok(length) => &self.buffer[..length],
        };
        if !std::mem::replace(used, true)
            && let Some(line) = String::from_utf8_lossy(data).lines().find(|line| line.contains(LOADER_ERROR))
        {
            self.loader_errors.insert(chunk(key).rank, line.to_owned());
        }
        self.last_activity = Instant::now();
        let is_block = data.len().is_multiple_of(STDIO_BLOCK);
        if is_block || data.contains(&b'\n') {
            self.partial.remove(&key);
        }
        if !is_block && !data.ends_with(b"\n") {
            self.partial.entry(key).or_insert(self.last_activity + shrinkable(PAUSE, Duration::ZERO));
        }
        self.sender.send(&OutputChunk { data: Bytes::copy_from_slice(data), ..chunk(key) });
    }

    fn close(&mut self, key: usize) {
        self.partial.remove(&key);
        if let Some((_, true)) = self.open.remove(&key) {
            self.sender.send(&OutputChunk { end: true, ..chunk(key) });
        }
    }

    /// Stops waiting for the end of the pipes.
    pub fn close_all(&mut self, warning: &str) {
        for key in self.open.keys().copied().collect::<Vec<_>>() {
            self.read(key);
            self.sender.send(&OutputChunk { warning: Some(warning.into()), ..chunk(key) });
            self.close(key);
        }
    }

    /// The dynamic linker's message, if that is the first thing that an ended rank wrote.
    pub fn loader_error(&mut self, rank: u32) -> Option<String> {
        self.read(rank as usize * 2);
        self.read(rank as usize * 2 + 1);
        self.loader_errors.remove(&rank)
    }
}
