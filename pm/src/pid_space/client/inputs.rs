//! A foreground task's input sources, and our terminal's raw mode while the task has it.

use super::inherit::streams_that_are;
use super::input::{FOREGROUND_CHECK, InputSource};
use super::keys::SignalKeys;
use super::pending_keys::PendingKeys;
use super::terminal::{is_of_session, window_size};
use super::typed_ends::end_key;
use super::{PollEntry, RawMode, TaskClient};
use crate::wire::modes::TerminalModes;
use crate::wire::stream::has;
use crate::wire::{STDIN, STDOUT, StartedTask, StatusChange, TaskSpec, WindowSize};
use rustix::termios::{LocalModes, Termios, tcgetattr};
use std::os::fd::BorrowedFd;
use std::time::Duration;

/// The input sources of a foreground task: stdin, and our terminal if the task uses it for only some streams.
#[derive(Debug)]
pub(super) struct TaskInputs {
    list: Vec<InputSource>,
    /// If the task uses the terminal for only some streams: which ones, bit n for stream n.
    on_terminal: Option<u32>,
    /// The terminal's signal keys.
    keys: SignalKeys,
    /// The terminal's modes before the task started.
    modes: Option<Termios>,
    raw: Option<RawMode<'static>>,
    /// Set while the task waits in the background of its terminal.
    pending_keys: Option<PendingKeys>,
}

impl TaskInputs {
    /// Combines our stdin with the optional `terminal` source. `pty`: stdin is relayed to the task's pty.
    pub fn new(pty: bool, terminal: Option<InputSource>) -> TaskInputs {
        let on_terminal = terminal.is_some().then(|| streams_that_are(is_of_session));
        let list: Vec<InputSource> = [InputSource::here(pty)].into_iter().chain(terminal).collect();
        let modes = list.iter().find(|input| input.is_pty()).and_then(|input| tcgetattr(input.fd()).ok());
        let keys = modes.as_ref().map(SignalKeys::of).unwrap_or_default();
        TaskInputs { list, on_terminal, keys, modes, raw: None, pending_keys: None }
    }

    fn terminal(&self) -> Option<&InputSource> {
        self.list.iter().find(|input| input.is_pty())
    }

    /// The modes for the task's terminal. In a pipeline, raw modes are ignored, since another member may have set them.
    pub fn modes(&self) -> Option<TerminalModes> {
        let is_meant =
            |modes: &&Termios| !self.has_neighbours() || modes.local_modes.contains(LocalModes::ICANON);
        self.modes.as_ref().filter(is_meant).map(TerminalModes::of)
    }

    /// The descriptors of all input sources.
    pub fn descriptors(&self) -> impl Iterator<Item = BorrowedFd<'static>> {
        self.list.iter().map(InputSource::fd)
    }

    /// The value for `TaskSpec::on_terminal`.
    pub fn on_terminal(&self) -> Option<u32> {
        self.on_terminal
    }

    /// Asks the task's runner for the acknowledgements that stdin needs. Call it before `begin`.
    pub fn describe(&self, spec: &mut TaskSpec) {
        self.list[0].describe(spec);
    }

    /// Adapts to the started task. If it did not get the terminal, our stdin reaches it through a pipe.
    pub fn begin(&mut self, started: &StartedTask) {
        self.list.iter_mut().for_each(|input| input.begin(started));
        if !started.on_terminal {
            self.on_terminal = None;
            self.list.truncate(1);
        } else if self.has(STDIN) {
            self.list.remove(0);
        }
        let unwanted = self.terminal().filter(|input| started.on_terminal && !input.is_wanted());
        self.pending_keys = unwanted.map(|input| PendingKeys::new(input.fd()));
    }

    /// True if the task uses the terminal for only some streams, and `stream` is one of them.
    pub fn has(&self, stream: u32) -> bool {
        self.on_terminal.is_some_and(|parts| has(parts, stream))
    }

    /// Adds poll entries for the sources from which task `index` can take input now. The terminal is not read for a
    /// stopped task, because it is not in raw mode then.
    pub fn watch<'a>(
        &self,
        tasks: &TaskClient,
        index: u32,
        is_stopped: bool,
        watches: &mut Vec<PollEntry<'a>>,
    ) {
        let readable = self.list.iter().filter(|input| !(is_stopped && input.is_pty()));
        watches.extend(readable.filter_map(|input| input.watch(tasks, index)));
        watches.extend(self.pending_keys.as_ref().and_then(PendingKeys::watch));
    }

    /// The longest poll timeout for these sources.
    pub fn timeout(&self) -> Option<Duration> {
        // Another process of the pipeline may change the terminal's modes, so check them periodically.
        let shares = self.raw.is_some() && self.on_terminal.is_some();
        let keys = self.pending_keys.as_ref().and_then(PendingKeys::timeout);
        self.list
            .iter()
            .filter_map(InputSource::timeout)
            .chain(shares.then_some(FOREGROUND_CHECK))
            .chain(keys)
            .min()
    }

    /// Sends task `index` the input from the descriptors in `ready`, and any end of file that is due.
    pub fn feed(&mut self, ready: &[i32], tasks: &mut TaskClient, index: u32, is_stopped: bool) {
        for input in &mut self.list {
            let ready = if is_stopped && input.is_pty() { &[] } else { ready };
            let bytes = input.feed(ready, tasks, index);
            if input.is_pty() {
                self.keys.typed(&bytes);
            }
        }
        if let Some(waits) = self.pending_keys.as_mut().and_then(|keys| keys.update(ready))
            && let Some(size) = self.window_size()
        {
            tasks.resize(index, WindowSize { foreground: waits, ..size });
        }
    }

    /// Takes the error that ended reading a source early, if any.
    pub fn take_failure(&mut self) -> Option<String> {
        self.list.iter_mut().find_map(InputSource::take_failure)
    }

    /// Enters raw mode if the task has the terminal and we are in the foreground. True if newly entered. `has_children`: the task has left
    /// children here, which need the signal keys.
    pub fn enter_raw_mode(&mut self, has_children: bool) -> bool {
        let was_raw = self.raw.is_some();
        if was_raw && self.on_terminal.is_none() {
            return false;
        }
        let shared = self.has_neighbours() || has_children;
        let wanted = self.list.iter_mut().find(|input| input.is_pty() && input.is_wanted());
        let Some(input) = wanted else { return false };
        let key = end_key(input.fd());
        let has_switched = if let Some(raw) = &mut self.raw {
            raw.renew()
        } else {
            self.raw = self.modes.clone().and_then(|modes| RawMode::enter(input.fd(), modes, shared));
            self.raw.is_some()
        };
        if let Some(key) = key.filter(|_| has_switched) {
            input.left_canonical_mode(key);
        }
        has_switched && !was_raw
    }

    /// True if the task shares the terminal with other members of a pipeline.
    pub fn has_neighbours(&self) -> bool {
        self.on_terminal.is_some() && !(self.has(STDIN) && self.has(STDOUT))
    }

    /// Restores the terminal's modes.
    pub fn restore_terminal(&mut self) {
        self.raw = None;
    }

    /// The size of the task's terminal.
    pub fn window_size(&self) -> Option<WindowSize> {
        self.terminal().and_then(|input| window_size(input.fd()))
    }

    /// Handles the task's stop: restores the terminal for the shell, and starts reading it if the task stopped to get it.
    pub fn stopped(&mut self, change: &StatusChange) {
        self.restore_terminal();
        if change.wants_terminal() {
            self.want();
        }
    }

    /// Starts reading all sources, because the task has the terminal or gets it when it continues.
    pub fn want(&mut self) {
        self.pending_keys = None;
        self.list.iter_mut().for_each(InputSource::want);
    }

    /// Puts back the read-ahead after the task's exit; returns the bytes that could not be.
    pub fn give_back(&mut self, taken: u64) -> usize {
        self.list.iter_mut().filter(|input| !input.is_pty()).map(|input| input.give_back(taken)).sum()
    }

    /// A warning that `lost` bytes could not be put back, if another process may miss them.
    pub fn loss_warning(&self, lost: usize) -> Option<String> {
        self.list.iter().find_map(|input| input.loss_warning(lost))
    }

    pub fn keys(&mut self) -> &mut SignalKeys {
        &mut self.keys
    }
}
