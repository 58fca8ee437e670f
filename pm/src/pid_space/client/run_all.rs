//! One command on many nodes at once: what `onall COMMAND` does.

use super::leftovers::{self, ENDING_SIGNALS, RelayRole};
use super::{
    CaughtSignals, Error, LineMux, OutputQueues, PendingAck, PollEntry, TaskClient, TaskEvent, TaskEventKind,
    TaskOutcome,
};
use crate::wire::{STDERR, STDIN, STDOUT, StdioMode, TaskSpec};
use base::NodeId;
use rustix::event::PollFlags;
use std::collections::BTreeSet;
use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;
use std::time::Duration;

/// The timeout for sending the final messages.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(2_000);

/// The command to run, and its nodes.
#[derive(Debug)]
pub struct RunAllOptions<'a> {
    /// The admin socket of our node's `ssid`.
    pub socket: &'a Path,
    /// The command's name, in front of messages.
    pub program: &'a str,
    /// The nodes and their names.
    pub nodes: &'a [(NodeId, String)],
    /// The task, the same on every node; see [`TaskSpec::from_here`]. Its standard input is empty.
    pub spec: TaskSpec,
    /// Put the node's name in front of each line.
    pub prefix: bool,
}

/// Runs the task on all nodes at once and waits for all. Lines of different nodes never mix. Returns the highest exit code: 128
/// plus the signal for a killed task, 255 for one that could not start or was lost. ^C goes to all tasks, and a second one kills
/// them. If they die of it, so does this process, which also ends an enclosing shell loop. A fork of this process relays the
/// output of processes that outlive their tasks.
///
/// # Errors
/// [`Error`]: too many nodes, or the local `ssid` is unreachable.
pub fn run_on_all(options: &RunAllOptions<'_>) -> Result<u8, Error> {
    let mut all = RunAllState::start(options)?;
    while !all.step()? {}
    let role = (!all.open.is_empty()).then(leftovers::fork_relay);
    if role != Some(RelayRole::Returns) {
        let relayed = role.map_or(Ok(()), |role| all.relay_leftovers(role));
        all.tasks.flush(FLUSH_TIMEOUT);
        if role == Some(RelayRole::Background) {
            if let Err(error) = relayed {
                eprintln!("{}: output may be missing: {error}", options.program);
            }
            std::process::exit(0)
        }
        relayed?;
    }
    if let Some(signal) = all.caught.filter(|signal| all.highest == 128 + signal) {
        TaskOutcome::Killed { signal, core: false }.imitate();
    }
    Ok(match all.highest {
        // Output was lost: report failure, even if the tasks died of the SIGPIPE that we sent them.
        0 | BROKEN_PIPE if all.has_lost => 1,
        highest => highest,
    })
}

/// The exit code of a process killed by SIGPIPE.
const BROKEN_PIPE: u8 = 128 + libc::SIGPIPE as u8;

/// The state of one call of [`run_on_all`].
struct RunAllState<'a> {
    options: &'a RunAllOptions<'a>,
    tasks: TaskClient,
    signals: CaughtSignals,
    outputs: OutputQueues,
    muxes: [LineMux; 2],
    running: BTreeSet<u32>,
    /// Streams that have not ended, as (task, stream).
    open: BTreeSet<(u32, u32)>,
    /// The last signal that we were sent.
    caught: Option<u8>,
    highest: u8,
    /// Output was lost, and that was reported to the user.
    has_lost: bool,
    /// Set while we relay the output of processes that have outlived their tasks.
    relay: Option<RelayRole>,
}

impl<'a> RunAllState<'a> {
    fn start(options: &'a RunAllOptions<'a>) -> Result<RunAllState<'a>, Error> {
        let mut spec = options.spec.clone();
        if spec.stdio() == StdioMode::Pty {
            // Several tasks cannot share our terminal, so they get pipes.
            spec.set_stdio(StdioMode::Merged);
        }
        let signals = CaughtSignals::catch(&ENDING_SIGNALS)?;
        let mut all = RunAllState {
            options,
            tasks: TaskClient::open(options.socket)?,
            signals,
            outputs: OutputQueues::here(),
            muxes: Default::default(),
            running: BTreeSet::new(),
            open: BTreeSet::new(),
            caught: None,
            highest: 0,
            has_lost: false,
            relay: None,
        };
        for (node, name) in options.nodes {
            all.add(*node, name, spec.clone())?;
        }
        Ok(all)
    }

    fn add(&mut self, node: NodeId, name: &str, spec: TaskSpec) -> Result<(), Error> {
        let streams = if spec.stdio() == StdioMode::Pipes { &[STDOUT, STDERR][..] } else { &[STDOUT] };
        let index = self.tasks.spawn(node, spec)?;
        self.tasks.end_input(index, STDIN);
        self.running.insert(index);
        self.open.extend(streams.iter().map(|&stream| (index, stream)));
        if self.options.prefix {
            let prefix = format!("{name}: ");
            self.muxes.iter_mut().for_each(|mux| mux.prefix(index, prefix.as_bytes()));
        }
        Ok(())
    }

    fn step(&mut self) -> Result<bool, Error> {
        let mut watches = vec![PollEntry::new(self.signals.as_fd(), PollFlags::IN)];
        self.outputs.watch(&mut watches);
        if self.relay.is_some() {
            self.outputs.watch_readers(&mut watches);
        }
        let may_return = self.running.is_empty() && self.relay.is_none() && !self.outputs.is_waiting();
        let timeout = may_return.then(leftovers::silence);
        let events = self.tasks.wait(&mut watches, timeout)?;
        let caught = watches[0].is_ready();
        let ready: Vec<i32> =
            watches.iter().filter(|watch| watch.is_ready()).map(|watch| watch.fd.as_raw_fd()).collect();
        let silent = may_return && events.is_empty() && ready.is_empty();
        for event in events {
            self.handle_event(event);
        }
        if caught {
            self.take_signals();
        }
        if let Err((_, error)) = self.outputs.write(&ready, &mut self.tasks) {
            let what = format!("{}: cannot write the output", self.options.program);
            self.has_lost |= self.outputs.tell_lost(&error, &what);
            self.signal_all(libc::SIGPIPE);
        }
        if self.running.is_empty() {
            let mut unread: Vec<u32> = self.outputs.broken().collect();
            if self.relay.is_some() {
                unread.extend(self.outputs.close_unread());
            }
            self.refuse(&unread);
        }
        self.pass_on_ends();
        Ok(self.running.is_empty() && (self.open.is_empty() || silent) && !self.outputs.is_waiting())
    }

    /// Relays output until no writer is left, as a local pipe stays open after the command's exit.
    fn relay_leftovers(&mut self, role: RelayRole) -> Result<(), Error> {
        self.relay = Some(role);
        self.pass_on_ends();
        while !self.step()? {}
        Ok(())
    }

    /// In the background: closes our outputs whose streams have ended on all nodes.
    fn pass_on_ends(&mut self) {
        if self.relay != Some(RelayRole::Background) || self.outputs.is_waiting() {
            return;
        }
        for stream in [STDOUT, STDERR] {
            if self.open.iter().all(|(_, open)| *open != stream) {
                self.outputs.close(stream);
            }
        }
    }

    /// Ends the streams that have no reader here. Their remote writers get a broken pipe, as they would locally.
    fn refuse(&mut self, streams: &[u32]) {
        let refused: Vec<_> =
            self.open.iter().filter(|(_, stream)| streams.contains(stream)).copied().collect();
        for (index, stream) in refused {
            self.tasks.refuse(index, stream);
            self.close(index, stream);
        }
    }

    fn handle_event(&mut self, event: TaskEvent) {
        let index = event.index;
        match event.news {
            TaskEventKind::Started(_) | TaskEventKind::InputRoom { .. } => {}
            TaskEventKind::Output { stream, data } => {
                let lines = self.muxes[usize::from(stream == STDERR)].push(index, &data);
                self.outputs.push(
                    stream,
                    lines.into(),
                    Some(PendingAck { index, stream, bytes: data.len() }),
                );
            }
            TaskEventKind::OutputEnd { stream } => self.close(index, stream),
            TaskEventKind::Changed(change) => {
                if let Some(ending) = TaskOutcome::of(&change) {
                    self.end(index, &ending);
                }
            }
            TaskEventKind::Failed(failed) => {
                self.end(index, &TaskOutcome::not_started(&failed, self.name(index)))
            }
            TaskEventKind::Lost(failed) => self.end(index, &TaskOutcome::lost(&failed, self.name(index))),
        }
    }

    fn name(&self, index: u32) -> &'a str {
        &self.options.nodes[index as usize].1
    }

    fn close(&mut self, index: u32, stream: u32) {
        let rest = self.muxes[usize::from(stream == STDERR)].finish(index);
        self.outputs.push(stream, rest.into(), None);
        if self.open.remove(&(index, stream))
            && self.open.is_empty()
            && let Some(warning) = self.muxes.iter().find_map(LineMux::split_warning)
        {
            self.outputs.say(&format!("{}: {warning}", self.options.program));
        }
        self.forget_if_done(index);
    }

    fn end(&mut self, index: u32, ending: &TaskOutcome) {
        self.running.remove(&index);
        self.highest = self.highest.max(ending.code());
        if let Some(message) = ending.message() {
            self.outputs.say(&format!("{}: {message}", self.options.program));
            self.close(index, STDOUT);
            self.close(index, STDERR);
        }
        self.forget_if_done(index);
    }

    fn forget_if_done(&mut self, index: u32) {
        let open = self.open.range((index, 0)..=(index, u32::MAX)).next().is_some();
        if !open && !self.running.contains(&index) {
            self.tasks.forget(index);
        }
    }

    fn close_all(&mut self) {
        for (index, stream) in std::mem::take(&mut self.open) {
            self.close(index, stream);
        }
    }

    fn signal_all(&mut self, number: i32) {
        for &index in &self.running {
            self.tasks.signal(index, number as u32);
        }
    }

    fn take_signals(&mut self) {
        for number in self.signals.take() {
            if self.caught.replace(number as u8).is_some() || self.running.is_empty() {
                // On the second signal, or if no task could get it, forget the remaining tasks, which kills them.
                for index in std::mem::take(&mut self.running) {
                    self.tasks.forget(index);
                }
                self.close_all();
                self.highest = 128 + number as u8;
                return;
            }
            self.signal_all(number);
        }
    }
}
