//! Signal-generating keys on a task's terminal, while the task's own group is in the foreground.
//!
//! - ^C and ^\\: other processes are in the foreground at home too, such as the calling script. The client learns of the last
//!   such key when the task exits, and signals them; bash(1) then checks how its command ended.
//! - ^Z: a task leads its terminal's session and its parent, `ssi-init`, is outside it. Its group is thus orphaned, the kernel
//!   discards SIGTSTP, and `onnode 2 sleep 100` could not be suspended. SIGSTOP is sent instead. Groups that a shell creates
//!   inside the session are left to the kernel.

use crate::init::kill::{self, SignalTargets};
use crate::init::server::Server;
use crate::wire::{Chunk, Signal, TaskId};
use rustix::termios::{LocalModes, SpecialCodeIndex, tcgetattr, tcgetpgrp};
use std::os::fd::AsFd;

impl Server {
    /// The signal of the last signal-generating key among the chunk's new bytes.
    pub(in crate::init) fn key_in(&self, id: TaskId, chunk: &Chunk) -> Option<i32> {
        let task = self.tasks.get(&id).filter(|task| !task.is_stopped())?;
        let endpoint = task.endpoints.iter().find(|end| end.terminal().is_some())?;
        let input = endpoint.input.as_ref().filter(|input| input.mark().stream == chunk.stream)?;
        let known = input.mark().offset.checked_sub(chunk.offset)?;
        signal_of(endpoint.terminal()?, chunk.data.get(usize::try_from(known).ok()?..)?)
    }

    /// Handles a key that generates `signal` on the task's terminal.
    pub(in crate::init) fn pressed(&mut self, id: TaskId, signal: i32) {
        let Some(task) = self.tasks.get_mut(&id) else { return };
        let leader = task.started.pid;
        let group = task.ancestry.as_ref().map_or(leader, |place| place.group());
        let has_terminal =
            |master| tcgetpgrp(master).is_ok_and(|front| front.as_raw_nonzero().get() as u32 == group);
        if !task.endpoints.iter().filter_map(|end| end.terminal()).any(has_terminal) {
            return;
        }
        if signal != libc::SIGTSTP {
            task.key = signal.unsigned_abs();
            return;
        }
        // With placeholders the group is not orphaned, and the kernel stops it.
        if task.ancestry.is_none() && self.procfs.has_default_action(leader, libc::SIGTSTP) {
            let stop = Signal {
                target: -(leader as i32),
                number: libc::SIGSTOP as u32,
                privileged: true,
                ..Signal::default()
            };
            let _ = kill::deliver(&self.procfs, &stop, &SignalTargets::group(leader));
        }
    }
}

/// The signal that this pty generates for the last signal-generating key in `typed`.
fn signal_of(master: impl AsFd, typed: &[u8]) -> Option<i32> {
    const KEYS: [(SpecialCodeIndex, i32); 3] = [
        (SpecialCodeIndex::VINTR, libc::SIGINT),
        (SpecialCodeIndex::VQUIT, libc::SIGQUIT),
        (SpecialCodeIndex::VSUSP, libc::SIGTSTP),
    ];
    let modes = tcgetattr(master).ok().filter(|modes| modes.local_modes.contains(LocalModes::ISIG))?;
    let signal_of = |typed: &u8| {
        // A control character of 0 is disabled.
        let is_it = |(key, _): &&(SpecialCodeIndex, i32)| *typed != 0 && modes.special_codes[*key] == *typed;
        KEYS.iter().find(is_it).map(|(_, signal)| *signal)
    };
    typed.iter().rev().find_map(signal_of)
}
