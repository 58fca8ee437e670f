//! One task with our own terminal, streams, signals and exit status: what `onnode NODE COMMAND` does.

use super::inputs::TaskInputs;
use super::io_setup::IoSetup;
use super::leftovers::{self, ENDING_SIGNALS, RelayRole};
use super::returning;
use super::signals::FORWARDED;
use super::suspension::suspend;
use super::terminal::of_session;
use super::{
    CaughtSignals, Error, ImageSender, OutputQueues, PendingAck, PollEntry, TaskClient, TaskEvent,
    TaskEventKind, TaskOutcome,
};
use crate::sys::memory::keep_for_streams;
use crate::sys::signal::{block_all, block_only};
use crate::wire::stream::has;
use crate::wire::{
    CHANNEL, FlowWindow, STDERR, STDIN, STDOUT, StatusChange, StdioMode, TERMINAL, TaskSpec, WindowSize,
};
use base::NodeId;
use bytes::Bytes;
use rustix::event::PollFlags;
use std::collections::BTreeSet;
use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::time::Duration;

/// The timeout for sending the final messages.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(2_000);

/// What to run in the foreground, and where.
#[derive(Debug)]
pub struct ForegroundOptions<'a> {
    /// The connection to the local `ssid`, opened early so that `ssid` looks up our credentials while we prepare the task. If the connection already
    /// has a task (`RexecTask`), that task is used.
    pub tasks: TaskClient,
    /// Where the task shall run.
    pub node: NodeId,
    /// The target node's name, for messages.
    pub node_name: &'a str,
    /// The task; see [`TaskSpec::from_here`].
    pub spec: TaskSpec,
    /// Makes this process the task's shadow: the task gets our pid, and `ssi-init` forwards signals and mirrors stops and death
    /// by a signal. Only for a process in the node view. Otherwise we forward signals ourselves.
    pub shadow: bool,
    /// A process image to send on the task's channel.
    pub parcel: Option<ImageSender>,
}

/// Runs one task until it ends, forwarding stdin, stdout, stderr, terminal and signals. Input that the task does not read is
/// left for the next reader. A fork of this process relays the output of processes that outlive the task.
/// The caller prints `TaskOutcome::message` and calls
/// `TaskOutcome::imitate`.
///
/// # Errors
/// [`Error`]: the local `ssid` is unreachable, or a local system call failed. The task is killed after the grace period.
pub fn foreground(options: ForegroundOptions<'_>) -> Result<TaskOutcome, Error> {
    foreground_with_children(options, None)
}

/// As [`foreground`], for the shadow of a process whose children have stayed here. The pipe `reaped` names those to reap.
pub fn foreground_with_children(
    options: ForegroundOptions<'_>,
    reaped: Option<File>,
) -> Result<TaskOutcome, Error> {
    keep_for_streams();
    let mut run = ForegroundRun::start(options)?;
    if reaped.is_some() {
        run.tasks.acknowledge_at_once();
    }
    run.reaped = reaped;
    while !run.step()? {}
    if let Some(unread) = run.returned.take() {
        run.inputs.restore_terminal();
        returning::put_back(&unread)?;
        block_all();
        run.release_task();
        return Err(returning::become_stub());
    }
    if run.leaves_writers() {
        // Restore the terminal before the next program configures it.
        run.inputs.restore_terminal();
        let role = leftovers::fork_relay();
        if role == RelayRole::Returns {
            return Ok(run.ended());
        }
        let relayed = run.relay_leftovers(role);
        if role == RelayRole::Background {
            let lost = run.ending.as_ref().and_then(TaskOutcome::message).map(|message| message.to_string());
            if let Some(why) = relayed.err().map(|error| error.to_string()).or(lost) {
                eprintln!("output from {} may be missing: {why}", run.node_name);
            }
            run.release_task();
            std::process::exit(0)
        }
        relayed?;
    }
    run.release_task();
    Ok(run.ended())
}

/// The state of one call of [`foreground`].
struct ForegroundRun<'a> {
    tasks: TaskClient,
    index: u32,
    node_name: &'a str,
    shadow: bool,
    image: Option<ImageSender>,
    pty: bool,
    inputs: TaskInputs,
    signals: CaughtSignals,
    outputs: OutputQueues,
    /// Output streams that have not ended.
    open: BTreeSet<u32>,
    started: bool,
    /// The task is stopped, so the shell has the terminal.
    stopped: bool,
    /// PBS stops and continues the task and this process separately. We may learn of such a stop only after we have been
    /// continued, so we imitate only one that we have asked for.
    is_stopped_by_pbs: bool,
    /// We have passed on a SIGTSTP, and no SIGCONT since.
    expects_stop: bool,
    /// Input or stdout data was lost, so the command fails whatever the task's status.
    has_lost: bool,
    /// Set while we relay the output of processes that have outlived the task.
    relay: Option<RelayRole>,
    /// The last signal that a key on the task's terminal generated (`StatusChange::key`).
    key: i32,
    /// In the background relay: our terminal, polled for a hang-up.
    window: Option<BorrowedFd<'static>>,
    ending: Option<TaskOutcome>,
    /// Set if the task migrates home to replace this process: the input that we have read but the task has not.
    returned: Option<Vec<u8>>,
    reaped: Option<File>,
}

impl<'a> ForegroundRun<'a> {
    fn start(options: ForegroundOptions<'a>) -> Result<ForegroundRun<'a>, Error> {
        let ForegroundOptions { mut tasks, node, node_name, mut spec, shadow, parcel: image_sender } =
            options;
        let open = if spec.stdio() == StdioMode::Pipes { vec![STDOUT, STDERR] } else { vec![STDOUT] };
        let IoSetup { pty, terminal, inputs } = IoSetup::here(&mut spec, shadow);
        let shared = inputs.has_neighbours();
        let outputs = terminal
            .map_or_else(OutputQueues::here, |terminal| OutputQueues::with_terminal(terminal, shared));
        let mut caught = vec![libc::SIGWINCH, libc::SIGCONT];
        caught.extend(FORWARDED.iter().filter(|_| !shadow));
        let signals = CaughtSignals::catch(&caught)?;
        if shadow {
            // Block signals until the task runs: they are meant for it, and some could not reach it yet.
            block_all();
        }
        if image_sender.is_some() {
            spec.clocks = Some(crate::pid_space::clock::read(std::process::id()));
        }
        let is_stopped_by_pbs = !pty && crate::batch_job::is_adopted(&spec);
        let index = match tasks.begun() {
            Some(index) => index,
            None => tasks.spawn(node, spec)?,
        };
        Ok(ForegroundRun {
            tasks,
            index,
            node_name,
            shadow,
            image: image_sender,
            pty,
            inputs,
            signals,
            outputs,
            open: open.into_iter().collect(),
            started: false,
            stopped: false,
            is_stopped_by_pbs,
            expects_stop: false,
            has_lost: false,
            relay: None,
            key: 0,
            window: None,
            ending: None,
            returned: None,
            reaped: None,
        })
    }

    /// Waits for one round of events and handles them. True when the command is finished.
    fn step(&mut self) -> Result<bool, Error> {
        let timeout = self.timeout();
        let mut watches = vec![PollEntry::new(self.signals.as_fd(), PollFlags::IN)];
        if self.started && self.ending.is_none() {
            self.inputs.watch(&self.tasks, self.index, self.stopped, &mut watches);
        }
        let window = self.window.map(|window| {
            watches.push(PollEntry::new(window, PollFlags::empty()));
            watches.len() - 1
        });
        self.outputs.watch(&mut watches);
        if self.relay.is_some() {
            self.outputs.watch_readers(&mut watches);
        }
        watches.extend(self.reaped.iter().map(|pipe| PollEntry::new(pipe.as_fd(), PollFlags::IN)));
        let events = self.tasks.wait(&mut watches, timeout)?;
        let (caught, hung_up) =
            (watches[0].is_ready(), window.is_some_and(|place| watches[place].is_ready()));
        let ready: Vec<i32> =
            watches.iter().filter(|watch| watch.is_ready()).map(|watch| watch.fd.as_raw_fd()).collect();
        let silent = events.is_empty() && ready.is_empty();
        self.reaped.take_if(|pipe| ready.contains(&pipe.as_raw_fd()) && !super::children::reap_next(pipe));
        // Handle signals before their consequences: a task continued by SIGCONT may have stopped again.
        if caught {
            self.take_signals();
        }
        for event in events {
            self.handle_event(event);
        }
        if hung_up {
            self.window = None;
            self.open.remove(if self.pty { &STDOUT } else { &TERMINAL });
        }
        if self.relay.is_some() {
            self.outputs.close_unread().into_iter().for_each(|stream| self.refuse(stream));
        }
        // Raw mode comes first, so that the terminal is read as keys and not as lines.
        self.adapt_terminal();
        if self.ending.is_none() {
            self.inputs.feed(&ready, &mut self.tasks, self.index, self.stopped);
        }
        if let Some(why) = self.inputs.take_failure() {
            self.outputs.say(&format!("cannot read the input of {}: {why}", self.node_name));
            self.has_lost = true;
        }
        self.send_image();
        self.write(&ready);
        self.pass_on_ends();
        Ok(self.is_over(silent))
    }

    /// True if the task has exited but other processes still hold its output streams open.
    fn leaves_writers(&self) -> bool {
        matches!(self.ending, Some(TaskOutcome::Exited(_) | TaskOutcome::Killed { .. }))
            && !self.open.is_empty()
    }

    /// Relays output until no writer is left, as a local pipe stays open after the command's exit.
    fn relay_leftovers(&mut self, role: RelayRole) -> Result<(), Error> {
        self.relay = Some(role);
        self.window = of_session();
        if self.pty {
            self.outputs.share(STDOUT);
        }
        self.pass_on_ends();
        while !self.step()? {}
        Ok(())
    }

    /// Ends a stream that has no reader here. Its remote writers get a broken pipe, as they would locally.
    fn refuse(&mut self, stream: u32) {
        self.tasks.refuse(self.index, stream);
        self.open.remove(&stream);
    }

    /// Closes our outputs whose streams have ended. While the task runs only a shadow does so, and keeps stderr for its own
    /// errors.
    fn pass_on_ends(&mut self) {
        let ours: &[u32] = match self.relay {
            Some(RelayRole::Background) => &[STDOUT, STDERR],
            None if self.shadow && self.ending.is_none() => &[STDOUT],
            _ => &[],
        };
        if !self.outputs.is_waiting() {
            let ended = ours.iter().filter(|stream| !self.open.contains(stream));
            ended.for_each(|stream| self.outputs.close(*stream));
        }
    }

    /// Forgets the task and flushes the connection.
    fn release_task(&mut self) {
        self.tasks.forget(self.index);
        self.tasks.flush(FLUSH_TIMEOUT);
    }

    fn timeout(&self) -> Option<Duration> {
        if self.relay.is_some() {
            None
        } else if self.ending.is_some() {
            (!self.shadow && !self.outputs.is_waiting()).then(leftovers::silence)
        } else {
            self.inputs.timeout()
        }
    }

    fn is_over(&self, silent: bool) -> bool {
        match &self.ending {
            None => false,
            Some(_) if self.outputs.is_waiting() => false,
            Some(TaskOutcome::NotStarted { .. } | TaskOutcome::Lost { .. }) => true,
            // The terminal is gone.
            Some(_) if self.pty && self.outputs.broken().next().is_some() => true,
            Some(_) => self.open.is_empty() || self.relay.is_none() && (self.shadow || silent),
        }
    }

    fn handle_event(&mut self, event: TaskEvent) {
        match event.news {
            TaskEventKind::Started(started) => {
                self.started = true;
                self.inputs.begin(&started);
                self.open.retain(|stream| !self.inputs.has(*stream) && !has(started.on_null, *stream));
                if started.on_terminal {
                    self.open.insert(TERMINAL);
                }
                if self.shadow {
                    // From now on every signal goes to the task, which has inherited our original mask.
                    block_only(0);
                }
            }
            // Nothing to do: the next `step` polls stdin again.
            TaskEventKind::InputRoom { .. } => {}
            TaskEventKind::Output { stream: CHANNEL, data } => {
                if let Some(image_sender) = &mut self.image {
                    image_sender.hear(&data);
                }
                self.tasks.written(self.index, CHANNEL, data.len());
            }
            TaskEventKind::Output { stream, data } => {
                let credit = PendingAck { index: self.index, stream, bytes: data.len() };
                self.outputs.push(stream, data, Some(credit));
            }
            TaskEventKind::OutputEnd { stream } => {
                self.open.remove(&stream);
            }
            TaskEventKind::Changed(change) => self.changed(&change),
            TaskEventKind::Failed(failed) => {
                self.fail_image(failed.errno);
                self.ending = Some(TaskOutcome::not_started(&failed, self.node_name));
            }
            TaskEventKind::Lost(failed) => {
                self.fail_image(failed.errno);
                self.ending = Some(TaskOutcome::lost(&failed, self.node_name));
            }
        }
    }

    fn changed(&mut self, change: &StatusChange) {
        if change.ended {
            let lost = change.taken.map_or(0, |taken| self.inputs.give_back(taken));
            self.returned = change.returned.as_ref().map(|unread| {
                let sent = self.tasks.input_from(self.index, STDIN, change.taken() + unread.len() as u64);
                unread.iter().copied().chain(sent).take(lost).collect()
            });
            if let Some(warning) = self.inputs.loss_warning(lost).filter(|_| self.returned.is_none()) {
                self.outputs.say(&format!("the command on {}: {warning}", self.node_name));
            }
            self.ending = TaskOutcome::of(change);
            self.key = change.key.cast_signed();
        } else if change.stopped_by().is_some() {
            self.inputs.stopped(change);
            self.stopped = true;
            if !self.shadow && (self.expects_stop || !self.is_stopped_by_pbs) {
                self.inputs.keys().share_stop();
                suspend(&mut self.tasks);
            }
        } else {
            self.stopped = false;
            self.inputs.keys().release();
        }
    }

    /// Reports to the rfork caller why there is no copy.
    fn fail_image(&mut self, errno: u32) {
        if let Some(image_sender) = &mut self.image {
            image_sender.tell(if errno == 0 { libc::EHOSTDOWN } else { errno.cast_signed() });
        }
    }

    /// Sends as much of the image as the window allows.
    fn send_image(&mut self) {
        let Some(image_sender) = self.image.as_mut().filter(|_| self.started) else { return };
        while !image_sender.is_told() {
            let room = self.tasks.input_room(self.index, CHANNEL).min(FlowWindow::WIDE.piece);
            let bytes = if room > 0 { Bytes::from(image_sender.next(room)) } else { Bytes::new() };
            if bytes.is_empty() {
                return;
            }
            let taken = self.tasks.input(self.index, CHANNEL, &bytes);
            debug_assert_eq!(taken, bytes.len(), "no more is packed than there is room for");
        }
    }

    fn take_signals(&mut self) {
        for number in self.signals.take() {
            self.expects_stop |= number == libc::SIGTSTP;
            if number == libc::SIGCONT {
                self.expects_stop = false;
                // The shell may have stopped us before we gave it its terminal back, and has set its own modes since.
                self.inputs.restore_terminal();
                self.stopped = false;
                self.inputs.keys().release();
            }
            if number == libc::SIGWINCH {
                self.send_window_size(false);
            } else if self.ending.is_some() && ENDING_SIGNALS.contains(&number) {
                // The task is gone, so the signal ends our wait for the processes that it has left.
                self.open.clear();
            } else if !self.shadow {
                // The task leads its session, so its process group is orphaned and the kernel would discard SIGTSTP.
                let number = if number == libc::SIGTSTP { libc::SIGSTOP } else { number };
                self.tasks.signal(self.index, number as u32);
            }
        }
    }

    fn write(&mut self, ready: &[i32]) {
        if let Err((stream, error)) = self.outputs.write(ready, &mut self.tasks) {
            if self.pty && self.ending.is_none() {
                // The terminal is gone. Send SIGHUP as its kernel would, so that a shell ends its jobs.
                return self.tasks.signal(self.index, libc::SIGHUP as u32);
            }
            let what = format!("cannot write the output of {}", self.node_name);
            self.has_lost |= self.outputs.tell_lost(&error, &what) && stream != STDERR;
            self.outputs.broken().collect::<Vec<_>>().into_iter().for_each(|stream| self.refuse(stream));
        }
    }

    /// Raw mode while the task has our terminal and we are in the foreground.
    fn adapt_terminal(&mut self) {
        if self.started
            && !self.stopped
            && self.ending.is_none()
            && self.inputs.enter_raw_mode(self.reaped.is_some())
        {
            self.send_window_size(true);
        }
    }

    /// Sends the terminal's size, which may have changed while we were in the background.
    fn send_window_size(&mut self, foreground: bool) {
        if let Some(size) = self.inputs.window_size() {
            self.tasks.resize(self.index, WindowSize { foreground, ..size });
        }
    }

    fn ended(mut self) -> TaskOutcome {
        self.inputs.restore_terminal();
        // If an rfork caller still waits for its result, the task ended before it restored the process image.
        self.fail_image(libc::ECHILD.cast_unsigned());
        let killed_by = match self.ending {
            Some(TaskOutcome::Killed { signal, .. }) => i32::from(signal),
            _ => 0,
        };
        self.inputs.keys().share(self.key, killed_by);
        match self.ending.take().expect("a run is over when it has an ending") {
            TaskOutcome::Exited(0) if self.has_lost => TaskOutcome::Exited(1),
            // The SIGPIPE resulted from our own write error.
            TaskOutcome::Killed { signal, .. } if self.has_lost && i32::from(signal) == libc::SIGPIPE => {
                TaskOutcome::Exited(1)
            }
            ending => ending,
        }
    }
}
