//! Job control across nodes: applies to a task what its home terminal does to its shadow (home-node stand-in).
//!
//! - A terminal's signal is for the whole process group: the task and its children.
//! - The home kernel decides which group is in the foreground. Each SIGCONT carries that, and a task that stopped because it
//!   seemed to be in the background is continued if it is not.

use super::task::Task;
use crate::init::kill::{self, SignalTargets};
use crate::init::placeholders::table::INIT;
use crate::init::server::Server;
use crate::init::streams::endpoint::StreamEndpoint;
use crate::sys::native;
use crate::wire::placeholder::{KEY_PRESSED, wants_terminal};
use crate::wire::{Signal, StatusChange, TaskId};

/// The status of a process that this signal has stopped.
const fn stopped_by(signal: i32) -> u32 {
    (signal as u32) << 8 | 0x7f
}

impl Server {
    /// Reports a background task's SIGSTOP as SIGTTOU if it catches that: top(1) handles SIGTTOU by stopping itself.
    pub(in crate::init) fn background_stop_status(&self, pid: u32, status: u32) -> u32 {
        let waits = |pid| self.procfs.stat(pid).is_some_and(|stat| stat.terminal && !stat.foreground);
        if status == stopped_by(libc::SIGSTOP) && waits(pid) && self.procfs.catches(pid, libc::SIGTTOU) {
            return stopped_by(libc::SIGTTOU);
        }
        status
    }

    /// True if the task stopped for terminal access although its shadow `pid` is in the foreground.
    pub(in crate::init) fn must_continue(&self, pid: u32, change: &StatusChange) -> bool {
        change.wants_terminal() && self.procfs.stat(pid).is_some_and(|stat| stat.foreground)
    }

    /// Stops the rest of the process group after shadow `pid` has stopped with its task, as the kernel would. This happens after ^Z (the shadow
    /// blocks `KEY_PRESSED`), to stop the calling script too, and after a background access to the terminal, to stop the whole pipeline.
    pub(in crate::init) fn stop_with(&self, pid: u32, signal: i32) {
        let for_terminal = wants_terminal(signal) && !self.tracer.was_asked(pid);
        if !for_terminal && !self.procfs.blocks(pid, KEY_PRESSED) {
            return;
        }
        // The group of `ssi-init` is not a job, and as a target -1 would mean all processes.
        let Some(group) = self.procfs.stat(pid).map(|stat| stat.group).filter(|group| *group > INIT) else {
            return;
        };
        // Never SIGTTIN or SIGTTOU: the group's other tasks would seem to want the terminal.
        let number = libc::SIGTSTP as u32;
        let signal = Signal { target: -(group as i32), number, privileged: true, ..Signal::default() };
        let others = SignalTargets { without: [pid].into(), ..SignalTargets::group(group) };
        let _ = kill::deliver(&self.procfs, &signal, &others);
    }

    /// Handles the loss of the client's terminal. As locally, the leader gets SIGHUP before end of file.
    pub(in crate::init) fn hang_up_on(&mut self, id: TaskId) {
        let Some(started) = self.tasks.get(&id).map(|task| &task.started) else { return };
        let (target, start_time) = (started.pid as i32, started.start_time);
        for number in [libc::SIGHUP, libc::SIGCONT] {
            let number = number as u32;
            let signal = Signal { target, start_time, number, privileged: true, ..Signal::default() };
            // The task may have exited meanwhile.
            let _ = kill::deliver(&self.procfs, &signal, &SignalTargets::default());
        }
        self.tasks.get(&id).iter().flat_map(|task| &task.endpoints).for_each(StreamEndpoint::end_reading);
    }

    /// The task's parent exited at home: release its placeholder, and the kernel does the rest.
    pub(in crate::init) fn on_parent_exit(&mut self, id: TaskId) {
        let parent = self.tasks.get(&id).and_then(|task| task.ancestry.as_ref()).map(|place| place.parent());
        if let Some(parent) = parent {
            self.orphan_children_of(parent);
        }
    }

    /// Delivers a signal. A SIGTTIN or SIGTTOU sent by a process is noted, so that the stop is not taken for a request for the
    /// terminal.
    pub(in crate::init) fn deliver(&mut self, signal: &Signal, targets: &SignalTargets) -> Result<(), i32> {
        kill::deliver(&self.procfs, signal, targets)?;
        let (pid, number) = (signal.target.cast_unsigned(), signal.number.cast_signed());
        let task = self.pids.get(&pid).and_then(|id| self.tasks.get_mut(id));
        if let Some(task) = task.filter(|_| wants_terminal(number)) {
            task.asked_to_stop = self.procfs.has_default_action(pid, number);
        }
        Ok(())
    }

    /// Delivers a signal from the home of task `id`, to the task and, if requested, its group.
    ///
    /// # Errors
    /// The errno that kill(2) of the task would return.
    pub(in crate::init) fn signal_task(&mut self, id: TaskId, signal: &Signal) -> Result<(), i32> {
        if signal.foreground {
            self.give_terminal(id);
        }
        let task = self.tasks.get(&id);
        let group = task.and_then(|task| task.ancestry.as_ref()).map(|place| place.group());
        let now = task.and_then(|task| self.procfs.stat(task.started.pid)).map(|stat| stat.group);
        let is_alone = task.is_some_and(|task| task.started.alone);
        if let Some(group) =
            now.filter(|now| is_alone && signal.kindred && signal.privileged && group == Some(*now))
        {
            // The group holds only the task and its children, so let the kernel find them; a scan is slow with many such tasks.
            return native::kill_group(group, signal.number)
                .map_err(|error| error.raw_os_error().unwrap_or(libc::EIO));
        }
        // A terminal's signal reaches the task only if it is still in the group.
        let has_left = signal.sender == 0 && signal.kindred && group.is_some() && group != now;
        let delivered = if has_left { Ok(()) } else { self.deliver(signal, &SignalTargets::default()) };
        if let Some(group) = group.or(now).filter(|_| signal.kindred) {
            self.signal_group_members(id, group, signal);
        }
        delivered
    }

    /// Signals the group's members that are not tasks; other tasks get the signal through their own shadows. Does nothing unless task `id` has the
    /// lowest pid of the group's tasks, so that each member is signalled once.
    fn signal_group_members(&self, id: TaskId, group: u32, signal: &Signal) {
        let of_group = |task: &&Task| {
            !task.has_ended()
                && task.ancestry.as_ref().map_or(task.started.pid, |place| place.group()) == group
        };
        let first = self.tasks.values().filter(of_group).map(|task| task.started.pid).min();
        if first != self.tasks.get(&id).map(|task| task.started.pid) {
            return;
        }
        for pid in self.procfs.pids() {
            let Some(stat) = self.procfs.stat(pid).filter(|stat| stat.group == group) else { continue };
            if self.pids.contains_key(&pid) || self.placeholders.contains(pid) {
                continue;
            }
            let order = Signal { target: pid as i32, start_time: stat.start_time, ..signal.clone() };
            // As with kill(2) of a group, a member that has exited or changed user is skipped.
            let _ = kill::deliver(&self.procfs, &order, &SignalTargets::default());
        }
    }
}
