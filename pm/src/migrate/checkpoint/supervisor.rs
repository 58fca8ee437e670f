//! The caller's side of a periodically saved command: it runs one task after another, and joins their streams without a seam.
//!
//! Invariant: a checkpoint is committed only after all output before it has arrived here, and the logs reach back to the last
//! checkpoint that is known to be committed.

use super::input::Input;
use super::manifest::Positions;
use super::protocol::{Frame, Notice, Setup, StreamFile};
use super::replay::{ReplayLog, Verdict};
use super::{Checkpoint, CheckpointError, FilePolicy, helper, is_shared};
use crate::client::peek::InputError;
use crate::client::{
    CaughtSignals, FORWARDED, OutputQueues, PendingAck, PollEntry, TaskClient, TaskEventKind, TaskOutcome,
    in_foreground, stdio_here, suspend,
};
use crate::image::files::as_path;
use crate::image::process::Process;
use crate::image::{Error, ErrorContext};
use crate::sys::null;
use crate::wire::{CHANNEL, STDERR, STDIN, STDOUT, StdioMode, TaskSpec};
use base::{FrameReader, NodeId};
use bytes::Bytes;
use rustix::event::PollFlags;
use rustix::fs::{OFlags, SeekFrom, seek};
use rustix::io::Errno;
use rustix::stdio::{stderr, stdin, stdout};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const INPUT_BYTES_MAX: usize = 64 << 10;
/// How often a background job looks whether it may read its terminal, and how long the last messages may take.
const TICK: Duration = Duration::from_millis(500);
/// How long an interrupted command waits for a reader that takes no output.
const READER_WITHIN: Duration = Duration::from_secs(2);
const KILLED: TaskOutcome = TaskOutcome::Killed { signal: libc::SIGKILL as u8, core: false };
const TERMINATING: [i32; 4] = [libc::SIGINT, libc::SIGTERM, libc::SIGHUP, libc::SIGQUIT];

/// How a command is saved.
#[derive(Clone, Debug)]
pub struct Schedule {
    /// The image's absolute path.
    pub path: PathBuf,
    /// The time from one checkpoint to the start of the next.
    pub interval: Duration,
    /// For its restarts.
    pub policy: FilePolicy,
    /// SIGTERM saves and kills the process.
    pub suspends: bool,
    /// Output files that are open for appending have no other writer.
    pub owns_output: bool,
    /// After the process has exited, output is relayed until its children have closed it too.
    pub awaits_children: bool,
}

/// How a run on one node ended.
#[derive(Debug)]
pub enum Attempt {
    /// The process has ended.
    Ended(TaskOutcome),
    /// Its node or its helper has failed.
    Lost(String),
    /// It may run there later: one of its ids is in use, or the node is out of reach.
    Busy(String),
    /// It cannot run there.
    Refused(String),
}

/// Connects this process's streams and signals to a command, across its restarts.
#[derive(Debug)]
pub struct CheckpointSupervisor {
    tasks: TaskClient,
    spec: TaskSpec,
    schedule: Schedule,
    setup: Setup,
    signals: CaughtSignals,
    input: Input,
    outputs: OutputQueues,
    logs: [ReplayLog; 3],
    is_input_over: bool,
    has_run: bool,
    has_lost_data: bool,
    has_binary_output: bool,
    interrupted_by: Option<u8>,
}

/// The state of one task.
#[derive(Default)]
struct Run {
    index: u32,
    frames: FrameReader,
    /// Said when the process runs, because the restart may cut the file that standard error goes to.
    greeting: Option<String>,
    is_running: bool,
    takes_input: bool,
    /// The helper reports all that the process reads.
    reports_input: bool,
    /// A checkpoint that waits for output.
    frozen_at: Option<Positions>,
    ended_at: Option<Positions>,
    is_drained: bool,
    outcome: Option<TaskOutcome>,
    /// A signal to end came when the process was gone.
    is_interrupted_late: bool,
    killed_at: Option<Instant>,
    is_channel_closed: bool,
    closed_outputs: Vec<u32>,
    failure: Option<Attempt>,
}

impl From<crate::client::Error> for CheckpointError {
    fn from(error: crate::client::Error) -> CheckpointError {
        Error::refused(error.to_string()).into()
    }
}

fn own_stream(stream: u32) -> BorrowedFd<'static> {
    [stdin(), stdout(), stderr()][stream as usize]
}

/// Describes one of our streams, if the command can open it on any node and is its only user. `has_notes`: this process writes to it too.
fn stream_file(stream: u32, has_notes: bool, is_owned: bool) -> Option<StreamFile> {
    let (fd, path) = (own_stream(stream), Process::own().link(&format!("fd/{stream}")).ok()?);
    let found =
        as_path(&path).metadata().ok().filter(|found| found.is_file() && is_shared(as_path(&path)))?;
    let mut flags = rustix::fs::fcntl_getfl(fd).ok()?;
    // Another user may have opened it for us.
    rustix::fs::open(as_path(&path), flags | OFlags::CLOEXEC, rustix::fs::Mode::empty()).ok()?;
    let appends = flags.contains(OFlags::APPEND);
    let offset = if appends { found.len() } else { rustix::fs::tell(fd).ok()? };
    let is_at_own_end = offset == found.len() && (is_owned || !appends);
    if super::streams::is_parents_too(Process::own(), stream) || stream != STDIN && !is_at_own_end {
        return None;
    }
    if has_notes {
        flags |= OFlags::APPEND;
        rustix::fs::fcntl_setfl(fd, flags).ok()?;
    }
    Some(StreamFile { stream, path, inode: found.ino(), flags: flags.bits(), offset })
}

impl CheckpointSupervisor {
    /// `spec` has the command, and what it inherits. `from` is the checkpoint to begin with, if any.
    ///
    /// # Errors
    /// No descriptors are left.
    pub fn new(
        tasks: TaskClient,
        mut spec: TaskSpec,
        schedule: Schedule,
        from: Option<&Checkpoint>,
    ) -> Result<CheckpointSupervisor, CheckpointError> {
        let is_merged = stdio_here() != StdioMode::Pipes;
        let last = if is_merged { STDOUT } else { STDERR };
        spec.set_stdio(if is_merged { StdioMode::Merged } else { StdioMode::Pipes });
        spec.on_null =
            (0..3).filter(|stream| null::can_replace(own_stream(*stream))).map(|bit| 1 << bit).sum();
        spec.channel_env = helper::CHANNEL_VARIABLE.into();
        let files = (0..=last).filter_map(|stream| stream_file(stream, stream == last, schedule.owns_output));
        let positions = match from {
            Some(checkpoint) => checkpoint.manifest.positions.unwrap_or_default(),
            None => Positions { input: rustix::fs::tell(stdin()).unwrap_or(0), ..Positions::default() },
        };
        let setup = Setup {
            path: schedule.path.clone().into_os_string().into_vec(),
            interval_ms: schedule.interval.as_millis() as u64,
            positions,
            is_merged,
            files: files.collect(),
            shares_input: false,
        };
        let [input, output, error] =
            positions.by_stream().map(|at| ReplayLog::new(at).context("create a log"));
        Ok(CheckpointSupervisor {
            tasks,
            spec,
            schedule,
            setup,
            signals: CaughtSignals::catch(&FORWARDED)?,
            input: Input::new(positions.input),
            outputs: OutputQueues::here(),
            logs: [input?, output?, error?],
            is_input_over: false,
            has_run: false,
            has_lost_data: false,
            has_binary_output: false,
            interrupted_by: None,
        })
    }

    /// The last signal by which this process was asked to end.
    pub fn interrupted_by(&self) -> Option<u8> {
        self.interrupted_by
    }

    /// Waits between two attempts. Returns a signal to die of, if one comes.
    ///
    /// # Errors
    /// `ssid` is gone.
    pub fn pause(&mut self, time: Duration) -> Result<Option<u8>, CheckpointError> {
        self.tasks.wait(&mut [PollEntry::new(self.signals.as_fd(), PollFlags::IN)], Some(time))?;
        let caught = self.signals.take().into_iter().find(|number| TERMINATING.contains(number));
        Ok(caught.map(|number| number as u8).or(self.interrupted_by))
    }

    /// Runs the command on `node`, from a checkpoint or from its start. `greeting` goes to standard error once it runs.
    ///
    /// # Errors
    /// The streams cannot be continued, or `ssid` is gone.
    pub fn attempt(
        &mut self,
        node: NodeId,
        from: Option<Checkpoint>,
        greeting: Option<String>,
    ) -> Result<Attempt, CheckpointError> {
        let positions =
            from.as_ref().and_then(|from| from.manifest.positions).unwrap_or(self.setup.positions);
        if !self.logs.iter_mut().zip(positions.by_stream()).all(|(log, position)| log.rewind(position)) {
            let reason = "its input or output since the checkpoint was not kept: over 4 GiB or `ulimit -f`, or /var/tmp is full";
            return Err(Error::refused(reason).into());
        }
        self.change_input(|input| input.consume(positions.input));
        let (spec, takes_input) = match from {
            Some(from) => {
                (from.task(self.spec.clone(), self.schedule.policy), from.manifest.has_stream(STDIN))
            }
            None => {
                for file in self.setup.files.iter().filter(|file| file.stream != STDIN && self.has_run) {
                    rustix::fs::ftruncate(own_stream(file.stream), file.offset).context("cut its output")?;
                }
                let argv = helper::start_arguments(&self.spec.argv);
                let spec = TaskSpec { argv, avoids_early_pids: true, ..self.spec.clone() };
                (spec, self.setup.files.iter().all(|file| file.stream != STDIN))
            }
        };
        let takes_input = takes_input && !spec.has_null(STDIN);
        let mut run = Run { index: self.tasks.spawn(node, spec)?, greeting, takes_input, ..Run::default() };
        self.has_run = true;
        let attempt = self.follow(&mut run, node, positions);
        self.tasks.forget(run.index);
        self.tasks.flush(TICK);
        attempt
    }

    fn follow(
        &mut self,
        run: &mut Run,
        node: NodeId,
        positions: Positions,
    ) -> Result<Attempt, CheckpointError> {
        let (mut attempt, mut active_at) = (None, Instant::now());
        loop {
            let room =
                if run.is_running && run.takes_input { self.tasks.input_room(run.index, STDIN) } else { 0 };
            let room = if run.outcome.is_none() && attempt.is_none() { room.min(INPUT_BYTES_MAX) } else { 0 };
            if room > 0 && (self.logs[0].is_replaying() || self.is_input_over) {
                self.feed(run, room)?;
                continue;
            }
            let is_killed = matches!(run.outcome, Some(TaskOutcome::Killed { .. }));
            let fatal = self.interrupted_by.filter(|_| is_killed || run.is_interrupted_late);
            let room = if self.input.may_read() { room } else { 0 };
            let may_read = room > 0 && (!rustix::termios::isatty(stdin()) || in_foreground(stdin()));
            let mut watches = vec![PollEntry::new(self.signals.as_fd(), PollFlags::IN)];
            watches.extend(may_read.then(|| PollEntry::new(stdin(), PollFlags::IN)));
            self.outputs.watch(&mut watches);
            let ticks = room > 0 && !may_read || run.killed_at.is_some() || fatal.is_some();
            let events = self.tasks.wait(&mut watches, ticks.then_some(TICK))?;
            let ready: Vec<i32> =
                watches.iter().filter(|watch| watch.is_ready()).map(|watch| watch.fd.as_raw_fd()).collect();
            if !ready.is_empty() || !events.is_empty() {
                active_at = Instant::now();
            } else if let Some(signal) = fatal.filter(|_| active_at.elapsed() > READER_WITHIN) {
                return Ok(Attempt::Ended(TaskOutcome::Killed { signal, core: false }));
            }
            if ready.contains(&0) {
                self.feed(run, room)?;
            }
            self.forward_signals(run);
            let index = run.index;
            for event in events.into_iter().filter(|event| event.index == index && attempt.is_none()) {
                self.take_event(run, event.news, node, positions)?;
            }
            self.write(run, &ready);
            if run.frozen_at.take_if(|at| self.has_received(*at)).is_some() {
                self.send(run, Notice::Received(()));
            }
            if self.logs.iter_mut().any(|log| std::mem::take(&mut log.wants_save)) {
                self.send(run, Notice::SaveNow(()));
            }
            attempt = attempt.or_else(|| self.conclusion(run));
            if let Some(attempt) = attempt.take_if(|_| !self.outputs.is_waiting()) {
                return Ok(match attempt {
                    Attempt::Ended(outcome) if self.has_lost_data && outcome != KILLED => {
                        Attempt::Ended(TaskOutcome::Exited(1))
                    }
                    attempt => attempt,
                });
            }
        }
    }

    fn send(&mut self, run: &Run, notice: Notice) {
        self.tasks.input(run.index, CHANNEL, &notice.encoded());
    }

    fn feed(&mut self, run: &mut Run, room: usize) -> Result<(), Error> {
        let mut bytes = self.logs[0].replay(room).context("repeat its input")?;
        if bytes.is_empty() && !self.is_input_over {
            match self.input.read(room) {
                Ok(read) => bytes = read,
                Err(InputError::System(Errno::AGAIN | Errno::INTR)) => return Ok(()),
                Err(error) => return Err(Error::refused(format!("cannot read standard input: {error}"))),
            }
            self.logs[0].append(&bytes);
            if !self.input.is_shared() && std::mem::take(&mut run.reports_input) {
                self.send(run, Notice::ReadsAhead(()));
            }
        }
        if bytes.is_empty() {
            (self.is_input_over, run.takes_input) = (true, false);
            self.tasks.end_input(run.index, STDIN);
        } else {
            self.tasks.input(run.index, STDIN, &bytes.into());
        }
        Ok(())
    }

    /// If another process has read the same bytes, the input ends there and the command fails.
    fn change_input(&mut self, change: impl FnOnce(&mut Input) -> Result<(), InputError>) {
        if let Err(error) = change(&mut self.input) {
            self.outputs.say(&format!("ssi: cannot read standard input: {error}"));
            (self.is_input_over, self.has_lost_data) = (true, true);
        }
    }

    fn forward_signals(&mut self, run: &mut Run) {
        for number in self.signals.take() {
            if TERMINATING.contains(&number) {
                self.interrupted_by = Some(number as u8);
                run.is_interrupted_late = run.outcome.is_some();
            }
            match number {
                libc::SIGTERM if self.schedule.suspends && run.is_running => {
                    self.send(run, Notice::Suspend(()))
                }
                // The process has done nothing since its checkpoint, and a handler might remove its files.
                libc::SIGTERM if self.schedule.suspends => self.tasks.signal(run.index, libc::SIGKILL as u32),
                libc::SIGTSTP => {
                    self.tasks.signal(run.index, libc::SIGSTOP as u32);
                    self.tasks.flush(TICK);
                    suspend(&mut self.tasks);
                }
                _ => self.tasks.signal(run.index, number as u32),
            }
        }
    }

    fn take_event(
        &mut self,
        run: &mut Run,
        event: TaskEventKind,
        node: NodeId,
        positions: Positions,
    ) -> Result<(), Error> {
        match event {
            TaskEventKind::Started(_) => self.send(
                run,
                Notice::Setup(Setup {
                    positions,
                    shares_input: self.input.is_shared(),
                    ..self.setup.clone()
                }),
            ),
            TaskEventKind::Output { stream: CHANNEL, data } => {
                run.frames.push(&data);
                self.tasks.written(run.index, CHANNEL, data.len());
                while let Some(Frame { notice }) =
                    run.frames.next().map_err(std::io::Error::other).context("read a message")?
                {
                    notice.into_iter().for_each(|notice| self.take_notice(run, notice, node));
                }
            }
            TaskEventKind::Output { stream, data } => self.take_output(run, stream, &data)?,
            TaskEventKind::OutputEnd { stream: CHANNEL } => run.is_channel_closed = true,
            TaskEventKind::OutputEnd { stream } => run.closed_outputs.push(stream),
            TaskEventKind::Changed(change) => run.outcome = TaskOutcome::of(&change),
            TaskEventKind::Lost(_) => run.failure = Some(Attempt::Lost(format!("node {node} is DOWN"))),
            TaskEventKind::Failed(failed) => {
                let outcome = TaskOutcome::not_started(&failed, &format!("node {node}"));
                let passes =
                    [Errno::EXIST, Errno::AGAIN, Errno::HOSTUNREACH, Errno::HOSTDOWN, Errno::TIMEDOUT];
                let kind = if passes.contains(&failed.reason()) { Attempt::Busy } else { Attempt::Refused };
                run.failure = Some(kind(outcome.message().unwrap_or_default().into()));
            }
            TaskEventKind::InputRoom { .. } => {}
        }
        Ok(())
    }

    fn take_notice(&mut self, run: &mut Run, notice: Notice, node: NodeId) {
        match notice {
            Notice::Running(()) => {
                run.is_running = true;
                if !run.reports_input && run.takes_input {
                    self.change_input(Input::stop_sharing);
                }
                run.greeting.iter().for_each(|text| self.outputs.say(text));
            }
            Notice::Refused(reason) => run.failure = Some(Attempt::Refused(format!("node {node}: {reason}"))),
            Notice::Busy(reason) => run.failure = Some(Attempt::Busy(format!("node {node}: {reason}"))),
            Notice::Warning(text) => self.outputs.say(&format!("ssi: warning: {text}")),
            Notice::Frozen(positions) => run.frozen_at = Some(positions),
            Notice::Saved(positions) => {
                self.logs.iter_mut().zip(positions.by_stream()).for_each(|(log, at)| log.forget_before(at));
            }
            Notice::Ended(positions) => run.ended_at = Some(positions),
            Notice::Drained(positions) => (run.ended_at, run.is_drained) = (Some(positions), true),
            Notice::Consumed(position) => self.change_input(|input| input.consume(position)),
            Notice::ReportsInput(()) => run.reports_input = true,
            Notice::Setup(_)
            | Notice::SaveNow(())
            | Notice::Suspend(())
            | Notice::Received(())
            | Notice::ReadsAhead(()) => {}
        }
    }

    fn take_output(&mut self, run: &Run, stream: u32, data: &Bytes) -> Result<(), Error> {
        self.has_binary_output |= stream == STDOUT && data.contains(&0);
        let new = match self.logs[stream as usize].compare(data).context("compare its output")? {
            Verdict::Skip(repeated) => data.slice(repeated..),
            Verdict::Differs(_) if stream == STDOUT && self.has_binary_output => {
                return Err(Error::refused(
                    "its binary output differs from what it wrote before the restart; send it to a file on /ssi",
                ));
            }
            Verdict::Differs(bytes) => {
                self.outputs
                    .say("ssi: warning: the output since the checkpoint differs this time, and is repeated");
                bytes.into()
            }
        };
        self.outputs.push(stream, new, Some(PendingAck { index: run.index, stream, bytes: data.len() }));
        Ok(())
    }

    fn write(&mut self, run: &Run, ready: &[i32]) {
        if let Err((stream, error)) = self.outputs.write(ready, &mut self.tasks) {
            self.has_lost_data |=
                self.outputs.tell_lost(&error, "ssi: cannot write the output") && stream != STDERR;
            self.outputs.broken().for_each(|stream| self.tasks.refuse(run.index, stream));
        }
    }

    fn lacks(&self, stream: u32, positions: Positions) -> bool {
        self.logs[stream as usize].cursor() < positions.by_stream()[stream as usize]
            && self.outputs.broken().all(|broken| broken != stream)
    }

    fn has_received(&self, positions: Positions) -> bool {
        !self.lacks(STDOUT, positions) && !self.lacks(STDERR, positions)
    }

    fn conclusion(&mut self, run: &mut Run) -> Option<Attempt> {
        let awaits_children = self.schedule.awaits_children
            && !run.is_drained
            && self.interrupted_by.is_none()
            && matches!(run.outcome, Some(TaskOutcome::Exited(_)));
        let ended_at = run.ended_at.filter(|_| !awaits_children);
        let is_cut_short = match ended_at {
            Some(end) => run.closed_outputs.iter().any(|stream| self.lacks(*stream, end)),
            None => run.is_channel_closed,
        };
        match run.failure.take() {
            Some(failure) => return Some(failure),
            None if is_cut_short && run.is_running => {
                return Some(Attempt::Lost("its helper was killed".into()));
            }
            None if is_cut_short => return Some(Attempt::Refused("it was killed while it started".into())),
            None => {}
        }
        let end = ended_at.filter(|end| self.has_received(*end))?;
        let outcome = run.outcome.clone()?;
        if outcome == KILLED && self.interrupted_by.is_none() {
            // A node that is being stopped kills the helper too, a moment later.
            if run.is_channel_closed {
                return Some(Attempt::Lost("its helper was killed".into()));
            }
            if run.killed_at.get_or_insert_with(Instant::now).elapsed() < TICK {
                return None;
            }
        }
        if outcome == TaskOutcome::Exited(0) && self.logs[1].is_replaying() {
            self.outputs.say("ssi: warning: the output has more than the restarted command wrote");
            self.has_lost_data |= self.has_binary_output;
        }
        // The next command that shares these files must find their offsets advanced.
        self.change_input(|input| input.consume(end.input));
        if let Some(warning) = self.input.give_back(end.input) {
            self.outputs.say(&format!("ssi: warning: {warning}"));
        }
        for file in &self.setup.files {
            let _ = seek(own_stream(file.stream), SeekFrom::End(0));
        }
        Some(Attempt::Ended(outcome))
    }
}
