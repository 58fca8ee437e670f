//! Where a task's input comes from: our stdin, and what is typed on our terminal.
//!
//! `peek` has the rule by which a task consumes only the input that it reads.

use super::packets::PacketReader;
use super::peek::{InputError, Peeker, loss_warning};
use super::terminal::{has_foreground, of_session};
use super::typed_ends::{TypedEnds, end_key};
use super::{PollEntry, TaskClient};
use crate::sys::pipe;
use crate::wire::stream::has;
use crate::wire::{FlowWindow, STDIN, StartedTask, TERMINAL, TaskSpec};
use base::rope::take_read;
use bytes::Bytes;
use rustix::buffer::spare_capacity;
use rustix::event::PollFlags;
use rustix::fs::SeekFrom;
use rustix::io::Errno;
use rustix::stdio::stdin;
use rustix::termios::isatty;
use std::cell::Cell;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::{Duration, Instant};

/// The delay between a terminal's hang-up and end of input. A shell that reads end of file first exits without signalling its
/// jobs; locally the kernel guarantees the order.
const HANG_UP_FIRST: Duration = Duration::from_millis(200);

/// How often to check whether we are in the foreground: `fg` of a running job sends SIGCONT, which a shadow's tracer diverts to
/// the task.
pub(super) const FOREGROUND_CHECK: Duration = Duration::from_millis(500);

/// How long bulk input accumulates after a read shorter than a chunk; each read wakes four processes.
const COALESCE_DELAY: Duration = Duration::from_micros(700);
/// Shorter reads are forwarded without delay, because their writer may be waiting for a response.
const BULK_BYTES_MIN: usize = 16 << 10;

/// The state of an input source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InputState {
    /// Not read yet: the task has not started or asked for it, and other local processes may read it.
    Unwanted,
    Open,
    /// The source has ended; the task gets end of file at this time.
    Gone(Instant),
    Ended,
}

/// One descriptor that we read for a task.
#[derive(Debug)]
pub struct InputSource {
    fd: BorrowedFd<'static>,
    stream: u32,
    is_terminal: bool,
    /// We were in the terminal's foreground at the last successful check. The value is kept when the check fails, so that we do not
    /// start reading a terminal whose shell has exited.
    is_foreground: Cell<bool>,
    /// The source is the terminal behind the task's pty, in raw mode. Only a hang-up ends its input.
    pty: bool,
    typed_ends: TypedEnds,
    state: InputState,
    /// Total bytes read from the descriptor.
    read: u64,
    /// Set if the source can be peeked at, and the runner reports what the task has read.
    peeker: Option<Peeker>,
    packets: Option<PacketReader>,
    /// Reading is paused until this time, so that short writes coalesce.
    gathers: Option<Instant>,
    buffer: Vec<u8>,
    /// The error that ended reading early.
    failure: Option<InputError>,
}

impl InputSource {
    /// This process's stdin. `pty`: stdin is a terminal, relayed to the task's pty.
    pub fn here(pty: bool) -> InputSource {
        InputSource { peeker: Peeker::of(stdin()), ..InputSource::new(stdin(), STDIN, pty) }
    }

    fn new(fd: BorrowedFd<'static>, stream: u32, pty: bool) -> InputSource {
        let state = InputState::Unwanted;
        let (is_terminal, buffer) = (isatty(fd), Vec::new());
        let is_foreground = Cell::new(has_foreground(fd).unwrap_or(true));
        InputSource {
            fd,
            stream,
            is_terminal,
            is_foreground,
            pty,
            typed_ends: TypedEnds::default(),
            state,
            read: 0,
            peeker: None,
            packets: PacketReader::of(fd),
            gathers: None,
            buffer,
            failure: None,
        }
    }

    /// True if input is peeked at instead of consumed; see [`TaskSpec::sips`](crate::wire::TaskSpec::sips).
    pub fn sips(&self) -> bool {
        self.peeker.is_some()
    }

    /// Asks the task's runner for the acknowledgements that this source needs.
    pub fn describe(&self, spec: &mut TaskSpec) {
        (spec.sips, spec.shares_input) = (self.sips(), self.sips());
    }

    /// The number of peeked bytes that were sent to the task and are still in the source.
    fn ahead(&self) -> usize {
        self.peeker.as_ref().map_or(0, |peeker| peeker.seen().len())
    }

    /// Adopts the input mode that the started task's runner supports.
    pub fn begin(&mut self, started: &StartedTask) {
        self.peeker.take_if(|_| !started.sips);
        if let Some(peeker) = self.peeker.as_mut().filter(|_| !started.shares_input) {
            peeker.stop_sharing();
        }
        if self.stream == STDIN && !has(started.on_null, STDIN) {
            self.want();
        }
    }

    /// Our controlling terminal, if any, as input for a task that uses it for only some streams. A local pipeline member such as
    /// less(1) may be reading it too.
    pub(super) fn of_session() -> Option<InputSource> {
        of_session().map(|terminal| InputSource::new(terminal, TERMINAL, true))
    }

    /// True once nothing more will be read.
    pub fn has_ended(&self) -> bool {
        self.state == InputState::Ended
    }

    pub(super) fn fd(&self) -> BorrowedFd<'static> {
        self.fd
    }

    /// True if this source feeds the task's pty.
    pub(super) fn is_pty(&self) -> bool {
        self.pty
    }

    /// True if the task needs this input, so that it is being read.
    pub(super) fn is_wanted(&self) -> bool {
        self.state == InputState::Open
    }

    /// Starts reading, because the task needs this input.
    pub(super) fn want(&mut self) {
        if self.state == InputState::Unwanted {
            self.state = InputState::Open;
        }
    }

    /// The terminal has just left canonical mode, in which `key` meant end of file.
    pub(super) fn left_canonical_mode(&mut self, key: u8) {
        self.typed_ends = TypedEnds::queued(self.fd, key);
    }

    /// The descriptor to poll, while the task's input window has room and a read would not stop this process with SIGTTIN.
    pub fn watch(&self, tasks: &TaskClient, index: u32) -> Option<PollEntry<'static>> {
        let is_open = self.state == InputState::Open
            && self.ahead() == 0
            && self.gathers.is_none()
            && !self.is_in_background();
        (is_open && tasks.input_room(index, self.stream) > 0).then(|| PollEntry::new(self.fd, PollFlags::IN))
    }

    /// The longest poll timeout for this source.
    pub fn timeout(&self) -> Option<Duration> {
        let gathers = self.gathers.map(|until| until.saturating_duration_since(Instant::now()));
        self.ends_in().or(gathers).or_else(|| self.is_in_background().then_some(FOREGROUND_CHECK))
    }

    /// True if this is a terminal with another group in the foreground.
    fn is_in_background(&self) -> bool {
        if self.state != InputState::Open || !self.is_terminal {
            return false;
        }
        self.is_foreground.set(has_foreground(self.fd).unwrap_or(self.is_foreground.get()));
        !self.is_foreground.get()
    }

    /// Sends task `index` the available input if the descriptor is in `ready`, and end of file when due. Returns the bytes sent.
    pub fn feed(&mut self, ready: &[i32], tasks: &mut TaskClient, index: u32) -> Bytes {
        let room = tasks.input_room(index, self.stream);
        if let Some(unread) = tasks.unacknowledged_input(index, self.stream) {
            let taken = self.ahead().saturating_sub(unread);
            self.read += taken as u64;
            self.consume(taken);
        }
        self.gathers.take_if(|until| *until <= Instant::now());
        let is_ready = self.state == InputState::Open && ready.contains(&self.fd.as_raw_fd());
        let bytes = if is_ready { self.read(room) } else { Bytes::new() };
        let taken = tasks.input(index, self.stream, &bytes);
        debug_assert_eq!(taken, bytes.len(), "no more is read than there is room for");
        if self.ends_in() == Some(Duration::ZERO) {
            self.state = InputState::Ended;
            tasks.end_input(index, self.stream);
        }
        bytes
    }

    /// Reads the available input, at most `room` bytes.
    fn read(&mut self, room: usize) -> Bytes {
        if let Some(batch) = self.peeker.as_mut().and_then(|peeker| peeker.next_batch(self.read)) {
            return self.peek(batch.min(room));
        }
        if let Some(packets) = &mut self.packets {
            match packets.read(room) {
                Ok(bytes) if !bytes.is_empty() => {
                    self.read += bytes.len() as u64;
                    return bytes.into();
                }
                Ok(_) => self.state = InputState::Gone(Instant::now()),
                Err(InputError::System(Errno::AGAIN | Errno::INTR)) => {}
                Err(error) => self.fail(error),
            }
            return Bytes::new();
        }
        let window = if room > FlowWindow::NARROW.bytes { FlowWindow::WIDE } else { FlowWindow::NARROW };
        let room = room.min(window.batch);
        if self.buffer.capacity() != room {
            self.buffer = Vec::with_capacity(room);
        }
        let length = match rustix::io::read(self.fd, spare_capacity(&mut self.buffer)) {
            Ok(length) if length > 0 => length,
            Err(Errno::AGAIN | Errno::INTR) => 0,
            // Another process has put the terminal into canonical mode, so this is a key and not a hang-up.
            Ok(_) if self.pty && end_key(self.fd).is_some() => return end_key(self.fd).into_iter().collect(),
            // End of file or an error: either ends the input.
            ended => {
                // EIO from a terminal means a hang-up, which is not a failure.
                self.failure = ended.err().filter(|_| !self.is_terminal).map(InputError::from);
                let due = Instant::now() + if self.pty { HANG_UP_FIRST } else { Duration::ZERO };
                self.state = InputState::Gone(due);
                0
            }
        };
        let is_bulk = window == FlowWindow::WIDE && length >= BULK_BYTES_MIN;
        let is_large = (is_bulk || length >= pipe::USUAL_BYTES) && pipe::enlarge(self.fd, window);
        if is_bulk && is_large && length < window.piece {
            self.gathers = Some(Instant::now() + COALESCE_DELAY);
        }
        self.read += length as u64;
        self.typed_ends.restore(&mut self.buffer);
        take_read(&mut self.buffer)
    }

    /// Takes the error that ended reading early, if any.
    pub fn take_failure(&mut self) -> Option<String> {
        self.failure.take().map(|error| error.to_string())
    }

    /// Peeks at the source; the bytes stay in it until the task has read them.
    fn peek(&mut self, most: usize) -> Bytes {
        let Some(peeker) = &mut self.peeker else { return Bytes::new() };
        let peeked = peeker.peek(most);
        let seen = Bytes::copy_from_slice(peeker.seen());
        match peeked {
            // After `AGAIN`, another reader has emptied the source since it was polled.
            Ok(false) | Err(Errno::AGAIN | Errno::INTR) => {}
            Ok(true) => self.state = InputState::Gone(Instant::now()),
            Err(errno) => self.fail(errno.into()),
        }
        seen
    }

    /// Removes from the source the first `length` peeked bytes, which the task has now read.
    fn consume(&mut self, length: usize) {
        if let Some(Err(error)) = self.peeker.as_mut().map(|peeker| peeker.consume(length)) {
            self.fail(error);
        }
    }

    /// Ends the input early.
    fn fail(&mut self, error: InputError) {
        self.failure = Some(error);
        if self.state == InputState::Open {
            self.state = InputState::Gone(Instant::now());
        }
    }

    /// The task has read `taken` bytes and will read no more. Rewinds a file over the read-ahead for its next reader, such as the
    /// shell loop that ran the task.
    ///
    /// Returns how many bytes could not be put back.
    pub fn give_back(&mut self, taken: u64) -> usize {
        self.state = InputState::Ended;
        self.consume((self.ahead() as u64).min(taken.saturating_sub(self.read)) as usize);
        self.peeker.iter_mut().for_each(Peeker::forget);
        let ahead = i64::try_from(self.read.saturating_sub(taken)).unwrap_or(0);
        if ahead == 0 {
            return 0;
        }
        // Only a seekable file can take the read-ahead back.
        let Ok(offset) = rustix::fs::seek(self.fd, SeekFrom::Current(-ahead)) else { return ahead as usize };
        if self.peeker.as_ref().is_some_and(|peeker| !peeker.is_file_at(offset, taken)) {
            self.fail(InputError::OtherReader);
        }
        0
    }

    /// A warning that `lost` bytes could not be put back, if another process may miss them.
    pub fn loss_warning(&self, lost: usize) -> Option<String> {
        loss_warning(self.fd, lost).filter(|_| !self.sips())
    }

    /// The time until end of file is sent.
    fn ends_in(&self) -> Option<Duration> {
        match self.state {
            InputState::Gone(due) => Some(due.saturating_duration_since(Instant::now())),
            InputState::Unwanted | InputState::Open | InputState::Ended => None,
        }
    }
}
