//! What a task in the foreground has of its client: streams, terminal, the place among other processes.

use super::here::streams_that_are;
use super::input::Input;
use super::inputs::Inputs;
use super::terminal::of_session;
use crate::null;
use crate::sys::signal::bit;
use crate::sys::vessel::place_descriptor;
use crate::wire::kin::PARENT_DEATH;
use crate::wire::{STDIN, Stdio, TaskSpec};
use rustix::process::{Signal, set_parent_process_death_signal};
use rustix::stdio::{stdin, stdout};
use rustix::termios::isatty;
use std::os::fd::{AsRawFd, BorrowedFd};

/// The same whoever finds it out: the command that starts the task, or the program that began it and the shadow that this becomes.
#[derive(Debug)]
pub(super) struct Front {
    /// The task has a terminal for all three streams.
    pub pty: bool,
    /// Ours, for a task that has only a part of it.
    pub terminal: Option<BorrowedFd<'static>>,
    /// What the task reads.
    pub inputs: Inputs,
}

impl Front {
    /// Of this process, which is to be the task's shadow or not; `spec` says it to the task's node.
    pub fn here(spec: &mut TaskSpec, shadow: bool) -> Front {
        let pty = spec.stdio() == Stdio::Pty;
        // What a shadow's task writes to the terminal is a stream of its own.
        spec.may_widen = !pty && (shadow || !isatty(stdout()));
        spec.keep_pid = if shadow { std::process::id() } else { 0 };
        spec.may_return = shadow;
        if shadow {
            // `ssi-init` sees it; should there be none any more, the signal means nothing to us.
            let _ = set_parent_process_death_signal(Signal::from_named_raw(PARENT_DEATH));
        }
        // Outside of the view no terminal is the cluster's business.
        spec.detached &= shadow;
        let terminal = if shadow && !pty { of_session() } else { None };
        // Opened once more: of one descriptor nobody could tell whether it is ready for reading or for writing.
        let mut inputs = Inputs::new(pty, terminal.and_then(|_| Input::of_session()));
        (spec.on_terminal, spec.sips, spec.on_null) =
            (inputs.on_terminal(), inputs.sips(), streams_that_are(null::stands_for));
        spec.modes = inputs.modes();
        if !pty && null::is_directory(stdin()) {
            (spec.on_null, spec.from_directory) = (spec.on_null | 1 << STDIN, true);
        }
        if spec.has_keys() {
            inputs.want();
        } else if spec.on_terminal.is_some() {
            // A shell ignores these, and so does what it runs for `$(..)` and `>(..)`. But they are how the task tells that it wants the terminal.
            let waits = !(bit(libc::SIGTTIN) | bit(libc::SIGTTOU));
            (spec.ignored_signals, spec.blocked_signals) =
                (spec.ignored_signals & waits, spec.blocked_signals & waits);
        }
        if let Some(size) = inputs.window_size() {
            (spec.rows, spec.columns) = (size.rows, size.columns);
        }
        Front { pty, terminal, inputs }
    }

    /// The task is another program's business, or nobody's: what was opened for it does not stay open.
    pub fn close(self) {
        let opened = self.terminal.into_iter().chain(self.inputs.descriptors());
        for fd in opened.map(|fd| fd.as_raw_fd()).filter(|fd| *fd > 2) {
            drop(place_descriptor(fd));
        }
    }
}
