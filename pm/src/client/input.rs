//! Where a task's input comes from: our stdin, and what is typed on our terminal.

use super::terminal::{has_foreground, of_session};
use super::{Tasks, Watch};
use crate::pipe;
use crate::wire::stream::has;
use crate::wire::{STDIN, Started, TERMINAL, Window};
use base::rope::take_read;
use bytes::Bytes;
use rustix::buffer::spare_capacity;
use rustix::event::PollFlags;
use rustix::fs::{FileType, SeekFrom, Stat, fstat};
use rustix::io::Errno;
use rustix::stdio::stdin;
use rustix::termios::isatty;
use std::cell::Cell;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::{Duration, Instant};

/// How long a task may take to act on the hang-up of its terminal before it finds the end of its input. A shell that reads that first leaves without
/// a word to its jobs; here the kernel sees to the order.
const HANG_UP_FIRST: Duration = Duration::from_millis(200);

/// How often we look whether a shell has moved us to the foreground of our terminal: `fg` of a running job is told by
/// SIGCONT, which the tracer of a shadow keeps for the task.
pub(super) const FOREGROUND_CHECK: Duration = Duration::from_millis(500);

/// How long bulk gathers in its pipe when that had less than a piece: each read costs four processes a turn.
const GATHER: Duration = Duration::from_micros(700);
/// Who writes less at once may be waiting for an answer.
const BULK_BYTES_MIN: usize = 16 << 10;

/// What has become of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The task has not begun, or has not asked for it, and others here may.
    Unwanted,
    Open,
    /// The terminal is gone; the task is told so at this time.
    Gone(Instant),
    Ended,
}

/// One descriptor that we read for a task.
#[derive(Debug)]
pub struct Input {
    fd: BorrowedFd<'static>,
    stream: u32,
    is_terminal: bool,
    /// We may read it, as a terminal: no other group had it when that was told last. When its shell has left it, it is nobody's, and not ours for that.
    has: Cell<bool>,
    /// It is the task's terminal, in raw mode: only a hang-up ends that.
    pty: bool,
    state: State,
    /// How much was read.
    read: u64,
    /// It is a pipe that we take nothing from before the task has read something.
    sips: bool,
    /// Others hold that pipe too: nothing is ever taken from it before the task has read it.
    is_shared: bool,
    /// What the task was given of it, and is still in the pipe.
    ahead: Vec<u8>,
    /// It is not read before this time.
    gathers: Option<Instant>,
    buffer: Vec<u8>,
    /// It could not be read to its end.
    failure: Option<String>,
}

impl Input {
    /// Our stdin, as this process was given it; `pty`: the task's terminal stands for it.
    pub fn here(pty: bool) -> Input {
        let is_pipe = |stat: Stat| FileType::from_raw_mode(stat.st_mode) == FileType::Fifo;
        let sips = fstat(stdin()).is_ok_and(is_pipe);
        Input { sips, ..Input::new(stdin(), STDIN, pty) }
    }

    fn new(fd: BorrowedFd<'static>, stream: u32, pty: bool) -> Input {
        let state = State::Unwanted;
        let (is_terminal, buffer) = (isatty(fd), Vec::new());
        let has = Cell::new(has_foreground(fd).unwrap_or(true));
        Input {
            fd,
            stream,
            is_terminal,
            has,
            pty,
            state,
            read: 0,
            sips: false,
            is_shared: false,
            ahead: Vec::new(),
            gathers: None,
            buffer,
            failure: None,
        }
    }

    /// See [`TaskSpec::sips`](crate::wire::TaskSpec::sips).
    pub fn sips(&self) -> bool {
        self.sips
    }

    /// The task has begun, and will say when it has read something, or not.
    pub fn begin(&mut self, started: &Started) {
        self.sips &= started.sips;
        self.is_shared = started.shares_input;
        if self.stream == STDIN && !has(started.on_null, STDIN) {
            self.want();
        }
    }

    /// The terminal of our session, if that has one, for a task that does not have it for all of its streams: less(1) may be reading it here.
    pub(super) fn of_session() -> Option<Input> {
        of_session().map(|terminal| Input::new(terminal, TERMINAL, true))
    }

    /// True once nothing more will be read.
    pub fn has_ended(&self) -> bool {
        self.state == State::Ended
    }

    /// The descriptor.
    pub(super) fn fd(&self) -> BorrowedFd<'static> {
        self.fd
    }

    /// True if it is the task's terminal.
    pub(super) fn is_pty(&self) -> bool {
        self.pty
    }

    /// True if the task waits for it.
    pub(super) fn is_wanted(&self) -> bool {
        self.state == State::Open
    }

    /// The task has asked for it.
    pub(super) fn want(&mut self) {
        if self.state == State::Unwanted {
            self.state = State::Open;
        }
    }

    /// To be watched while the task takes something of it, and we may read it without being stopped for that.
    pub fn watch(&self, tasks: &Tasks, index: u32) -> Option<Watch<'static>> {
        let is_open = self.state == State::Open
            && self.ahead.is_empty()
            && self.gathers.is_none()
            && !self.is_in_background();
        (is_open && tasks.input_room(index, self.stream) > 0).then(|| Watch::new(self.fd, PollFlags::IN))
    }

    /// How long to wait for news of it at most.
    pub fn timeout(&self) -> Option<Duration> {
        let gathers = self.gathers.map(|until| until.saturating_duration_since(Instant::now()));
        self.ends_in().or(gathers).or_else(|| self.is_in_background().then_some(FOREGROUND_CHECK))
    }

    /// It is a terminal that others have.
    fn is_in_background(&self) -> bool {
        if self.state != State::Open || !self.is_terminal {
            return false;
        }
        self.has.set(has_foreground(self.fd).unwrap_or(self.has.get()));
        !self.has.get()
    }

    /// Gives the task `index` what there is, if the descriptor is in `ready`, and the end when that is due. Returns what it was given.
    pub fn feed(&mut self, ready: &[i32], tasks: &mut Tasks, index: u32) -> Bytes {
        let room = tasks.input_room(index, self.stream);
        if [Window::NARROW.bytes, Window::WIDE.bytes].contains(&room) {
            self.read += self.ahead.len() as u64;
            self.consume(self.ahead.len());
        }
        self.gathers.take_if(|until| *until <= Instant::now());
        let is_ready = self.state == State::Open && ready.contains(&self.fd.as_raw_fd());
        let bytes = if is_ready { self.read(room) } else { Bytes::new() };
        let taken = tasks.input(index, self.stream, &bytes);
        debug_assert_eq!(taken, bytes.len(), "no more is read than there is room for");
        if self.ends_in() == Some(Duration::ZERO) {
            self.state = State::Ended;
            tasks.end_input(index, self.stream);
        }
        bytes
    }

    /// What is there, at most `room` bytes.
    fn read(&mut self, room: usize) -> Bytes {
        if self.sips && (self.is_shared || self.read < pipe::SIP_BYTES as u64) {
            return self.look(room).into();
        }
        let window = if room > Window::NARROW.bytes { Window::WIDE } else { Window::NARROW };
        let room = room.min(window.batch);
        if self.buffer.capacity() != room {
            self.buffer = Vec::with_capacity(room);
        }
        let length = match rustix::io::read(self.fd, spare_capacity(&mut self.buffer)) {
            Ok(length) if length > 0 => length,
            Err(Errno::AGAIN | Errno::INTR) => 0,
            // Whatever it is, nothing more comes.
            ended => {
                // EIO of a terminal: it is gone.
                self.failure = ended.err().filter(|_| !self.is_terminal).map(|errno| errno.to_string());
                let due = Instant::now() + if self.pty { HANG_UP_FIRST } else { Duration::ZERO };
                self.state = State::Gone(due);
                0
            }
        };
        let is_bulk = window == Window::WIDE && length >= BULK_BYTES_MIN;
        let is_large = (is_bulk || length >= pipe::USUAL_BYTES) && pipe::enlarge(self.fd, window);
        if is_bulk && is_large && length < window.piece {
            self.gathers = Some(Instant::now() + GATHER);
        }
        self.read += length as u64;
        take_read(&mut self.buffer)
    }

    /// Why it could not be read to its end, once.
    pub(super) fn take_failure(&mut self) -> Option<String> {
        self.failure.take()
    }

    /// What there is of a pipe, which stays there until the task has read it.
    fn look(&mut self, room: usize) -> Vec<u8> {
        let seen = match pipe::look(self.fd, room) {
            Ok(seen) => seen,
            // Another reader was faster.
            Err(Errno::AGAIN) => return Vec::new(),
            Err(_) => {
                self.sips = false;
                return Vec::new();
            }
        };
        self.ahead.clone_from(&seen);
        if pipe::ends_behind(self.fd, seen.len()) {
            self.state = State::Gone(Instant::now());
        }
        seen
    }

    /// Takes from the pipe the first `length` bytes of what was looked at, which the task has read.
    fn consume(&mut self, length: usize) {
        let seen = std::mem::take(&mut self.ahead);
        if self.is_shared && length > 0 && pipe::look(self.fd, length).as_deref() != Ok(&seen[..length]) {
            self.failure = Some("another process has read the same bytes of its pipe".into());
            if self.state == State::Open {
                self.state = State::Gone(Instant::now());
            }
            return;
        }
        pipe::skip(self.fd, length);
    }

    /// The task has read `taken` bytes and will read no more. What was read ahead of it in a file is there again for whoever reads that next: the shell
    /// whose loop over a list has run the task.
    ///
    /// Returns how many bytes could not be put back.
    pub fn give_back(&mut self, taken: u64) -> usize {
        self.state = State::Ended;
        self.consume((self.ahead.len() as u64).min(taken.saturating_sub(self.read)) as usize);
        let ahead = i64::try_from(self.read.saturating_sub(taken)).unwrap_or(0);
        // Nothing but a file can be read again.
        let is_back = ahead == 0 || rustix::fs::seek(self.fd, SeekFrom::Current(-ahead)).is_ok();
        if is_back { 0 } else { ahead as usize }
    }

    /// How long until the task is to hear of the end.
    fn ends_in(&self) -> Option<Duration> {
        match self.state {
            State::Gone(due) => Some(due.saturating_duration_since(Instant::now())),
            State::Unwanted | State::Open | State::Ended => None,
        }
    }
}
