//! Our end of one of a task's descriptors: a pipe, a terminal's master, or a channel's socket.

use super::stream::{InputStream, OutputStream};
use crate::init::poller::{EpollRegistration, Poller, Readiness};
use crate::init::process::Procfs;
use crate::sys::pipe;
use crate::wire::migration::{StreamPipe, StreamState};
use crate::wire::{Chunk, FlowWindow, StreamOffset, TO_THE_END};
use base::rope::take_read;
use rustix::buffer::spare_capacity;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

/// The type of descriptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndpointKind {
    /// One end of a pipe.
    Pipe,
    /// The master of a pty that is the task's own.
    Terminal,
    /// The master of the pty of a session, which other tasks may have as well.
    Shared,
    /// One end of a stream socket pair.
    Channel,
}

/// What ends the input of a terminal in its usual mode (^D).
const END_OF_TRANSMISSION: u8 = 4;

/// After this many checks of a partly read batch of input, its reader counts as slow.
const QUICK_CHECKS_MAX: u32 = 20;

/// A descriptor and the streams that run through it.
#[derive(Debug)]
pub struct StreamEndpoint {
    kind: EndpointKind,
    fd: Option<OwnedFd>,
    registration: EpollRegistration,
    closing: bool,
    /// This endpoint does not read the shared terminal; only one of those sharing it does.
    silent: bool,
    /// The task has ended, and writes no more.
    last: bool,
    /// The task's output is discarded.
    discards_output: bool,
    /// The client's terminal is gone, and the task has not been sent SIGHUP yet.
    hung_up: bool,
    /// Once all input is written: the pipe's read end, to count the unread bytes.
    rest: Option<OwnedFd>,
    /// The first chunks are acknowledged when the task has read them, not when they are written.
    ack_on_read: bool,
    /// Like `ack_on_read`, but for all chunks: see [`TaskSpec::shares_input`](crate::wire::TaskSpec::shares_input).
    is_shared_input: bool,
    /// The offset up to which the task is known to have read.
    drained: u64,
    /// The last offset within a batch of shared input that was acknowledged as read.
    partly_read: u64,
    /// Output bytes since the last input. A short response is latency-sensitive; bulk is not.
    output_since_input: usize,
    /// The descriptor is not polled for a moment: to coalesce short writes, or until the task has read more input.
    gathers: bool,
    /// How often the current batch of shared input was found partly read.
    checks: u32,
    /// The task is migrating, so the descriptor is neither read nor written.
    paused: bool,
    /// Identifies the task's end of the pipe.
    inode: u64,
    /// The stream that is written to the task.
    pub input: Option<InputStream>,
    /// The stream that is read from the task.
    pub output: Option<OutputStream>,
}

impl StreamEndpoint {
    /// Takes over `fd`, makes it nonblocking and begins to watch it.
    ///
    /// # Errors
    /// fcntl(2) or epoll_ctl(2) failed.
    pub fn new(
        poller: &mut Poller,
        kind: EndpointKind,
        fd: OwnedFd,
        input: Option<InputStream>,
        output: Option<OutputStream>,
    ) -> io::Result<StreamEndpoint> {
        rustix::io::ioctl_fionbio(&fd, true)?;
        let mut endpoint = StreamEndpoint {
            kind,
            paused: false,
            inode: rustix::fs::fstat(&fd)?.st_ino,
            fd: Some(fd),
            registration: poller.register(),
            closing: false,
            silent: false,
            last: false,
            discards_output: false,
            hung_up: false,
            rest: None,
            ack_on_read: false,
            is_shared_input: false,
            drained: 0,
            partly_read: 0,
            output_since_input: 0,
            gathers: false,
            checks: 0,
            input,
            output,
        };
        endpoint.watch(poller)?;
        Ok(endpoint)
    }

    /// For an input pipe, acknowledges the first chunks when they are read instead of when written; all chunks if `is_shared`.
    /// True if enabled.
    pub fn enable_ack_on_read(&mut self, is_shared: bool) -> bool {
        let takes_input = self.kind == EndpointKind::Pipe && self.input.is_some();
        // The pipe of a migrated task may hold a batch of shared input, and then cannot shrink.
        self.ack_on_read = self.fd.as_ref().is_some_and(|fd| takes_input && (pipe::narrow(fd) || is_shared));
        self.is_shared_input = self.ack_on_read && is_shared;
        self.ack_on_read
    }

    /// Handles writability: the previous chunk was read, or its reader is gone.
    pub fn on_writable(&mut self) {
        let (Some(fd), Some(input)) = (&self.fd, &mut self.input) else { return };
        if !self.ack_on_read || input.written() == self.drained {
            return;
        }
        let is_read = rustix::io::ioctl_fionread(fd) == Ok(0);
        if self.is_shared_input && !is_read {
            // If the task has closed the pipe, the remaining input is left for the other readers on the home node.
            if pipe::has_no_reader(fd.as_fd()) {
                input.discard();
            } else if !pipe::narrow(fd) {
                // No event tells when a pipe becomes empty, unless it holds a single page. So check again later.
                (self.gathers, self.checks) = (true, self.checks.saturating_add(1));
            }
            return;
        }
        self.checks = 0;
        self.drained = input.written();
        // A task that has enlarged its pipe wants all input, and its client waits for the acknowledgement.
        let is_taken = is_read || !pipe::has_no_reader(fd.as_fd());
        if is_taken && (!self.is_shared_input || input.next_bytes().is_empty()) {
            input.request_ack();
        }
        if !is_read || self.drained >= pipe::PEEK_BYTES as u64 && !self.is_shared_input {
            self.ack_on_read = false;
            pipe::widen(fd);
        }
    }

    /// The input offset to acknowledge: the bytes accepted, or with `ack_on_read` the bytes read.
    pub fn accepted(&self) -> Option<StreamOffset> {
        let mark = self.input.as_ref()?.mark();
        Some(if self.ack_on_read { StreamOffset { offset: self.known_read(), ..mark } } else { mark })
    }

    fn known_read(&self) -> u64 {
        self.drained.max(self.partly_read)
    }

    /// True if the task may be reading shared input of which its client has not heard.
    pub fn has_unread_shared_input(&self) -> bool {
        let is_unread = |input: &InputStream| input.written() > self.known_read() && !input.is_broken();
        self.is_shared_input && self.input.as_ref().is_some_and(is_unread)
    }

    /// The offset to acknowledge, if the task has read further into a batch of shared input. No event reports that.
    pub fn take_partial_ack(&mut self) -> Option<StreamOffset> {
        let input = self.input.as_ref().filter(|_| self.has_unread_shared_input() && !self.paused)?;
        // `on_writable` acknowledges a whole batch, because the next one must not arrive before `drained` has advanced.
        let is_partial = |taken: &u64| *taken < input.received() || self.fd.is_none();
        self.partly_read = self.taken().filter(|taken| *taken > self.known_read() && is_partial(taken))?;
        self.accepted()
    }

    /// The input offset to acknowledge, if an acknowledgement is due.
    pub fn take_ack(&mut self) -> Option<StreamOffset> {
        let mark = self.input.as_mut()?.take_ack()?;
        if self.is_shared_input { self.accepted() } else { Some(mark) }
    }

    pub fn registration(&self) -> &EpollRegistration {
        &self.registration
    }

    /// The terminal's master, to set its size.
    pub fn terminal(&self) -> Option<&OwnedFd> {
        self.fd.as_ref().filter(|_| matches!(self.kind, EndpointKind::Terminal | EndpointKind::Shared))
    }

    /// Updates the poller's interest. Call it after every change to the streams.
    ///
    /// # Errors
    /// epoll_ctl(2) failed.
    pub fn watch(&mut self, poller: &Poller) -> io::Result<()> {
        let Some(fd) = &self.fd else { return Ok(()) };
        if self.closing {
            // Deregister before closing: a child that has not executed yet may hold a copy, and epoll would keep reporting it.
            poller.watch(&mut self.registration, fd, Readiness::default())?;
            self.fd = None;
            return Ok(());
        }
        let read =
            !self.silent && !self.gathers && self.output.as_ref().is_some_and(|output| output.room() > 0);
        let sips =
            |input: &InputStream| self.ack_on_read && input.written() > self.drained && !input.is_broken();
        let write = !self.gathers
            && self.input.as_ref().is_some_and(|input| !input.next_bytes().is_empty() || sips(input));
        poller.watch(
            &mut self.registration,
            fd,
            Readiness { read: read && !self.paused, write: write && !self.paused },
        )
    }

    /// Reads as much as is available and fits the window. True if the output grew or ended.
    pub fn read(&mut self) -> bool {
        let (Some(fd), Some(output)) = (&self.fd, &mut self.output) else { return false };
        let room = output.room().min(output.window().batch);
        if room == 0 || self.paused {
            return false;
        }
        let mut buffer = Vec::with_capacity(room);
        match rustix::io::read(fd, spare_capacity(&mut buffer)) {
            Ok(0) => output.finish(),
            Ok(length) => {
                self.output_since_input = self.output_since_input.saturating_add(length);
                let is_bulk =
                    output.window() == FlowWindow::WIDE && self.output_since_input >= FlowWindow::WIDE.batch;
                if self.kind == EndpointKind::Pipe && (is_bulk || length >= pipe::USUAL_BYTES) {
                    let is_large = pipe::enlarge(fd, output.window());
                    self.gathers = is_large && length < room.min(pipe::USUAL_BYTES);
                }
                output.push(take_read(&mut buffer));
            }
            // The kernel flushes pending terminal output before it returns EAGAIN.
            Err(Errno::AGAIN) if self.last => output.finish(),
            Err(Errno::AGAIN | Errno::INTR) => return false,
            // EIO: the pty's slave side is closed. Any other error ends the stream too.
            Err(_) => output.finish(),
        }
        if self.discards_output {
            output.acknowledge(u64::MAX);
        }
        !self.discards_output
    }

    /// True if the task has left a batch of shared input partly read for a while.
    pub fn has_slow_reader(&self) -> bool {
        self.checks > QUICK_CHECKS_MAX
    }

    /// True while the descriptor is not polled, until `stop_gathering`.
    pub fn gathers(&self) -> bool {
        self.gathers
    }

    /// Resumes polling.
    pub fn stop_gathering(&mut self, poller: &Poller) {
        if std::mem::take(&mut self.gathers) {
            let _ = self.watch(poller);
        }
    }

    /// Notes that the task got input, so its next output is latency-sensitive.
    pub fn note_input(&mut self) {
        self.output_since_input = 0;
    }

    /// Writes pending input, and closes the input after its last byte.
    pub fn write(&mut self, procfs: &Procfs) {
        let Some(input) = self.input.as_mut().filter(|_| !self.paused) else { return };
        if self.is_shared_input && input.received() > self.drained + pipe::SHARED_BYTES as u64 {
            // The client has begun to read ahead.
            (self.ack_on_read, self.is_shared_input) = (false, false);
            self.fd.iter().for_each(pipe::widen);
            input.request_ack();
        }
        // Shared input is written in batches that fill the pipe, so that the task's next read wakes us.
        let is_due = !self.is_shared_input || input.written() == self.drained;
        if self.is_shared_input && is_due && !input.next_bytes().is_empty() {
            self.fd.iter().for_each(|fd| pipe::fit(fd, (input.received() - input.written()) as usize));
        }
        while let Some(fd) = self.fd.as_ref().filter(|_| is_due)
            && !input.next_bytes().is_empty()
        {
            match write_quietly(self.kind, fd, input.next_bytes()) {
                Ok(n) => input.wrote(n),
                Err(Errno::AGAIN) => {
                    if self.kind == EndpointKind::Pipe && input.next_bytes().len() >= pipe::USUAL_BYTES {
                        pipe::enlarge(fd, input.window());
                    }
                    break;
                }
                Err(Errno::INTR) => {}
                Err(_) => input.discard(),
            }
        }
        if input.take_end() {
            self.close_input(procfs);
        }
    }

    fn close_input(&mut self, procfs: &Procfs) {
        let (Some(fd), Some(input)) = (&self.fd, &self.input) else { return };
        match self.kind {
            EndpointKind::Pipe => {
                if input.written() > 0 {
                    self.rest = procfs.read_end(fd.as_fd());
                }
                self.closing = true;
            }
            EndpointKind::Channel => {
                let _ = rustix::net::shutdown(fd, rustix::net::Shutdown::Write);
            }
            EndpointKind::Terminal | EndpointKind::Shared => self.hung_up = true,
        }
    }

    /// True once, when a terminal's input has ended and is fully written. ^D is an ordinary key, so that happens only when the
    /// client's terminal is gone.
    pub fn take_hang_up(&mut self) -> bool {
        std::mem::take(&mut self.hung_up)
    }

    /// Makes the terminal's reader see end of file.
    pub fn end_reading(&self) {
        if let Some(fd) = self.terminal() {
            let _ = rustix::io::write(fd, &[END_OF_TRANSMISSION]);
        }
    }

    /// Sets whether this endpoint stops reading the shared terminal, because another endpoint relays its output.
    pub fn set_silent(&mut self, silent: bool, poller: &Poller) {
        if self.kind == EndpointKind::Shared && !self.last {
            self.silent = silent;
            let _ = self.watch(poller);
        }
    }

    /// True if this endpoint relays a shared terminal's output.
    pub fn shows_shared(&self) -> bool {
        self.kind == EndpointKind::Shared && !self.silent && !self.last
    }

    /// After the task's exit, ends its terminal output behind the pending bytes, even if other processes hold the terminal. Call
    /// it again when the window has room.
    pub fn end_output(&mut self) {
        if !matches!(self.kind, EndpointKind::Terminal | EndpointKind::Shared) {
            return;
        }
        self.last = true;
        if self.silent {
            self.output.iter_mut().for_each(OutputStream::finish);
        }
        while self.read() {}
    }

    /// The output offset at the task's exit. Other processes may still hold a pipe; a terminal hangs up with its session.
    pub fn written(&mut self) -> Option<StreamOffset> {
        if self.shows_shared() {
            while self.read() {}
            return self
                .output
                .as_ref()
                .map(|output| StreamOffset { stream: output.number(), offset: output.length() });
        }
        let output = self.output.as_ref().filter(|_| self.kind != EndpointKind::Channel)?;
        let mut held = self.fd.iter().filter(|_| self.kind == EndpointKind::Pipe);
        let by_others = held.find_map(|fd| {
            let mut fds = [PollFd::new(fd, PollFlags::IN)];
            let ends = poll(&mut fds, Some(&Timespec::default())).is_err()
                || fds[0].revents().contains(PollFlags::HUP);
            (!ends).then(|| rustix::io::ioctl_fionread(fd).unwrap_or(0))
        });
        let offset = by_others.map_or(TO_THE_END, |unread| output.length() + unread);
        Some(StreamOffset { stream: output.number(), offset })
    }

    /// The input bytes that the task read from its pipe; `None` if it is not a pipe or the count is unknown.
    pub fn taken(&self) -> Option<u64> {
        let input = self.input.as_ref().filter(|_| self.kind == EndpointKind::Pipe)?;
        if input.written() == 0 {
            return Some(0);
        }
        let unread = rustix::io::ioctl_fionread(self.fd.as_ref().or(self.rest.as_ref())?).ok()?;
        input.written().checked_sub(unread)
    }

    /// Closes an output pipe whose remote reader is gone. A terminal's reader hangs up instead.
    pub fn refuse_output(&mut self) {
        if self.kind == EndpointKind::Pipe
            && let Some(output) = &mut self.output
        {
            output.finish();
            self.closing = true;
        }
    }

    /// True after `end_output`: the stream ends once the pending bytes are read.
    pub fn is_last(&self) -> bool {
        self.last
    }

    /// Deregisters and closes the descriptor.
    pub fn close(&mut self, poller: &Poller) {
        self.closing = true;
        let _ = self.watch(poller);
    }

    /// Total bytes transferred, in both directions.
    pub fn carried(&self) -> u64 {
        self.input.as_ref().map_or(0, InputStream::written)
            + self.output.as_ref().map_or(0, OutputStream::length)
    }

    /// Enables the wide window.
    pub fn widen(&mut self, poller: &Poller) {
        self.input.iter_mut().for_each(InputStream::widen);
        self.output.iter_mut().for_each(OutputStream::widen);
        let _ = self.watch(poller);
    }

    /// The pipe and its stream, if this is one.
    pub fn pipe(&self) -> Option<StreamPipe> {
        let stream = self
            .output
            .as_ref()
            .map(OutputStream::number)
            .or(self.input.as_ref().map(|input| input.mark().stream))?;
        (self.kind == EndpointKind::Pipe).then_some(StreamPipe { stream, inode: self.inode })
    }

    /// Stops or restarts reading and writing.
    pub fn pause(&mut self, paused: bool, poller: &Poller) {
        self.paused = paused;
        let _ = self.watch(poller);
    }

    /// Reads all output so far, even beyond the window or while paused.
    pub fn read_all(&mut self) {
        if let (Some(fd), Some(output), false) =
            (&self.fd, &mut self.output, self.silent || self.discards_output)
        {
            // The loop is bounded, because other processes may keep writing to a terminal.
            for _ in 0..64 {
                let mut buffer = Vec::with_capacity(FlowWindow::WIDE.batch);
                let Ok(1..) = rustix::io::read(fd, spare_capacity(&mut buffer)) else { break };
                output.push(take_read(&mut buffer));
            }
        }
    }

    /// For a migration: reads all output of the frozen task, and returns the streams' state and retained bytes.
    pub fn save(&mut self) -> (StreamState, Vec<Chunk>) {
        self.read_all();
        let mut state =
            StreamState { drained: self.ack_on_read.then_some(self.drained), ..StreamState::default() };
        self.input.iter().for_each(|input| input.save(&mut state));
        let chunks = self.output.as_ref().map(|output| output.save(&mut state));
        (state, chunks.unwrap_or_default())
    }

    /// Continues what [`StreamEndpoint::save`] described on another node.
    pub fn restore(&mut self, state: &StreamState, chunks: &[Chunk], procfs: &Procfs) {
        self.input = state.input.map(|_| InputStream::resumed(state));
        self.output = state.output.map(|_| OutputStream::resumed(state));
        (self.ack_on_read, self.drained) = (state.drained.is_some(), state.drained());
        self.is_shared_input &= self.ack_on_read;
        if let Some(output) = &mut self.output {
            chunks
                .iter()
                .filter(|chunk| chunk.stream == state.output())
                .for_each(|chunk| output.push(chunk.data.clone()));
        }
        if state.ended {
            self.refuse_output();
        }
        if state.closed && self.kind == EndpointKind::Pipe {
            self.close_input(procfs);
        }
    }

    /// True for the wire-up channel of a job's rank.
    pub fn is_channel(&self) -> bool {
        self.kind == EndpointKind::Channel
    }

    /// Detaches from a lost client: input ends, a terminal hangs up, and output is discarded.
    pub fn detach(&mut self) {
        self.abandon_input();
        self.closing |= self.kind == EndpointKind::Terminal;
        self.discards_output = true;
        if let Some(output) = &mut self.output {
            output.acknowledge(u64::MAX);
        }
    }

    /// Discards the remaining input, because the task has exited.
    pub fn abandon_input(&mut self) {
        if let Some(input) = &mut self.input {
            input.discard();
            self.closing |= self.output.is_none();
            self.rest = None;
        }
    }
}

/// Writes without SIGPIPE: we ignore it, and a socket also gets MSG_NOSIGNAL.
fn write_quietly(kind: EndpointKind, fd: &OwnedFd, bytes: &[u8]) -> Result<usize, Errno> {
    match kind {
        EndpointKind::Channel => rustix::net::send(fd.as_fd(), bytes, rustix::net::SendFlags::NOSIGNAL),
        EndpointKind::Pipe | EndpointKind::Terminal | EndpointKind::Shared => rustix::io::write(fd, bytes),
    }
}
