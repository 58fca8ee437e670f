//! Determines what a foreground task inherits from its client: streams, terminal and pid.

use super::inherit::streams_that_are;
use super::input::InputSource;
use super::inputs::TaskInputs;
use super::terminal::of_session;
use crate::sys::null;
use crate::sys::restorer::inherited_descriptor;
use crate::sys::signal::bit;
use crate::wire::placeholder::PARENT_DEATH;
use crate::wire::{STDIN, StdioMode, TaskSpec};
use rustix::process::{Signal, set_parent_process_death_signal};
use rustix::stdio::{stdin, stdout};
use rustix::termios::isatty;
use std::os::fd::{AsRawFd, BorrowedFd};

/// A foreground task's I/O setup. The rexec caller and the shadow (home-node stand-in) that it executes both derive the same one.
#[derive(Debug)]
pub(super) struct IoSetup {
    /// The task has a terminal for all three streams.
    pub pty: bool,
    /// Our terminal, for a task that uses it for only some streams.
    pub terminal: Option<BorrowedFd<'static>>,
    /// The task's input sources.
    pub inputs: TaskInputs,
}

impl IoSetup {
    /// Derives the setup from this process, and records it in `spec`.
    pub fn here(spec: &mut TaskSpec, shadow: bool) -> IoSetup {
        let pty = spec.stdio() == StdioMode::Pty;
        // A task with a shadow has a separate stream for terminal output, so its other streams may use the wide window.
        spec.may_widen = !pty && (shadow || !isatty(stdout()));
        spec.keep_pid = if shadow { std::process::id() } else { 0 };
        spec.may_return = shadow;
        if shadow {
            // `ssi-init` intercepts this signal; without it, the signal is ignored.
            let _ = set_parent_process_death_signal(Signal::from_named_raw(PARENT_DEATH));
        }
        // A process outside the node view never counts as detached.
        spec.detached &= shadow;
        let terminal = if shadow && !pty { of_session() } else { None };
        // Open the terminal again: readiness is tracked per descriptor, so reading and writing need one each.
        let mut inputs = TaskInputs::new(pty, terminal.and_then(|_| InputSource::of_session()));
        (spec.on_terminal, spec.on_null) = (inputs.on_terminal(), streams_that_are(null::can_replace));
        inputs.describe(spec);
        spec.modes = inputs.modes();
        if !pty && null::is_directory(stdin()) {
            (spec.on_null, spec.from_directory) = (spec.on_null | 1 << STDIN, true);
        }
        if spec.has_keys() {
            inputs.want();
        } else if spec.on_terminal.is_some() {
            // A shell ignores SIGTTIN and SIGTTOU, as do its `$(..)` and `>(..)` commands. But the task must stop on them, to show
            // that it wants the terminal.
            let waits = !(bit(libc::SIGTTIN) | bit(libc::SIGTTOU));
            (spec.ignored_signals, spec.blocked_signals) =
                (spec.ignored_signals & waits, spec.blocked_signals & waits);
        }
        if let Some(size) = inputs.window_size() {
            (spec.rows, spec.columns) = (size.rows, size.columns);
        }
        IoSetup { pty, terminal, inputs }
    }

    /// Closes the descriptors that this setup opened, when the task has failed or another program will relay its I/O.
    pub fn close(self) {
        let opened = self.terminal.into_iter().chain(self.inputs.descriptors());
        for fd in opened.map(|fd| fd.as_raw_fd()).filter(|fd| *fd > 2) {
            drop(inherited_descriptor(fd));
        }
    }
}
