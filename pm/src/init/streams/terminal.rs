//! Terminals of sessions that span nodes. Each session has one pty per node, held by its leader's placeholder (a local holder of a remote
//! pid). The shell at home decides which group is in the foreground, and one task relays the output.

use super::endpoint::StreamEndpoint;
use crate::init::placeholders::placeholder::{PlaceholderAction, PlaceholderCommand};
use crate::init::placeholders::table::INIT;
use crate::init::server::Server;
use crate::init::tasks::launch::{open_slave, window_size};
use crate::init::tasks::task::Task;
use crate::wire::{TaskId, TaskSpec};
use rustix::termios::{
    LocalModes, OptionalActions, QueueSelector, SpecialCodeIndex, Termios, tcflush, tcgetattr, tcsetattr,
    tcsetwinsize,
};
use std::io;
use std::os::fd::OwnedFd;

/// Applies the modes of the task's home terminal, or `modes` if `spec` has none.
pub fn set_modes(master: &OwnedFd, mut modes: Termios, spec: &TaskSpec) {
    spec.modes.iter().for_each(|wanted| wanted.set(&mut modes));
    // A pty accepts any modes that another terminal can have.
    let _ = tcsetattr(master, OptionalActions::Now, &modes);
}

/// The terminal of one session.
#[derive(Debug)]
pub struct Terminal {
    /// The pty master.
    pub master: OwnedFd,
    /// The foreground group, unless the shell at home has taken the terminal back.
    pub given: Option<u32>,
    /// The terminal's initial modes.
    modes: Termios,
    /// The terminal is readable only because typed input waits at home.
    announces_keys: bool,
}

impl Terminal {
    /// A new terminal without a foreground group.
    ///
    /// # Errors
    /// `master` is not a terminal.
    pub fn new(master: OwnedFd) -> io::Result<Terminal> {
        let modes = tcgetattr(&master)?;
        Ok(Terminal { master, given: None, modes, announces_keys: false })
    }

    /// Makes the terminal readable, with an end-of-file character, which is not echoed. No process can read it, because
    /// all are in the background, and it is withdrawn before one gets the terminal.
    fn announce_keys(&mut self) {
        let modes =
            tcgetattr(&self.master).ok().filter(|modes| modes.local_modes.contains(LocalModes::ICANON));
        // A control character of 0 is disabled.
        let end = modes.map(|modes| modes.special_codes[SpecialCodeIndex::VEOF]).filter(|end| *end != 0);
        if let Some(end) = end.filter(|_| !self.announces_keys) {
            self.announces_keys = rustix::io::write(&self.master, &[end]).is_ok();
        }
    }

    /// Undoes `announce_keys`. True if there was anything to undo.
    pub fn withdraw_keys(&mut self) -> bool {
        let was_announced = self.announces_keys;
        if was_announced {
            let slave = open_slave(&self.master);
            self.announces_keys = !slave.is_ok_and(|slave| tcflush(slave, QueueSelector::IFlush).is_ok());
        }
        was_announced
    }
}

impl Server {
    /// Typed input waits at home for a task that has not asked for the terminal. Wakes the task if it polls the terminal;
    /// its read then stops it, which is how it asks.
    pub(in crate::init) fn announce_keys(&mut self, id: TaskId) {
        let Some((_, session)) = self.pid_and_session(id) else { return };
        let gets_keys = |task: &Task| {
            task.has_keys
                && !task.has_ended()
                && task.ancestry.as_ref().is_some_and(|place| place.session() == session)
        };
        if !self.tasks.values().any(gets_keys) {
            self.terminals.get_mut(&session).into_iter().for_each(Terminal::announce_keys);
        }
    }

    /// Undoes `announce_keys` for the task's session. True if there was anything to undo.
    pub(in crate::init) fn withdraw_keys(&mut self, id: TaskId) -> bool {
        let session = self.pid_and_session(id).map(|(_, session)| session);
        session.and_then(|session| self.terminals.get_mut(&session)).is_some_and(Terminal::withdraw_keys)
    }

    /// Moves the task's group to the foreground, as the shell did at home. A task that has not needed the terminal stays in the
    /// background.
    pub(in crate::init) fn give_terminal(&mut self, id: TaskId) {
        if !self.tasks.get(&id).is_some_and(|task| task.has_keys) {
            return;
        }
        let Some((pid, session)) = self.pid_and_session(id) else { return };
        let Some(group) = self.procfs.stat(pid).map(|stat| stat.group) else { return };
        let given = self.terminals.get(&session).is_some_and(|terminal| terminal.given != Some(group));
        if given
            && self
                .call_placeholder(
                    session,
                    &PlaceholderCommand { action: Some(PlaceholderAction::Foreground(group)) },
                    &[],
                )
                .is_ok()
        {
            self.has_terminal(session, group);
        }
        self.set_terminal_relay(session, id);
    }

    /// After a task stops or exits: reclaims the terminal if no task of the foreground group still runs, as the shell does at
    /// home.
    pub(in crate::init) fn take_terminal(&mut self, id: TaskId) {
        let Some((_, session)) = self.pid_and_session(id) else { return };
        let Some(group) = self.terminals.get(&session).and_then(|terminal| terminal.given) else {
            return;
        };
        let runs = |task: &Task| {
            task.ancestry.as_ref().is_some_and(|place| place.session() == session)
                && !task.has_ended()
                && !task.is_stopped()
                && self.procfs.stat(task.started.pid).is_some_and(|stat| stat.group == group)
        };
        if self.tasks.values().any(runs) {
            return;
        }
        self.terminals.get_mut(&session).into_iter().for_each(|terminal| terminal.given = None);
        if let Some(leader) = self.placeholders.pid_of(session) {
            let _ = self.call_placeholder(
                session,
                &PlaceholderCommand { action: Some(PlaceholderAction::Foreground(leader)) },
                &[],
            );
        }
    }

    /// After a task starts, stops or exits: chooses the task that relays the terminal's output.
    pub(in crate::init) fn share_terminal(&mut self, id: TaskId, spec: Option<&TaskSpec>) {
        let Some((_, session)) = self.pid_and_session(id) else { return };
        let Some(terminal) = self.terminals.get(&session) else { return };
        let shares = |task: &Task| task.ancestry.as_ref().is_some_and(|place| place.session() == session);
        let lives = |(other, task): &(&TaskId, &Task)| {
            let is_heard = self.lingering.contains(other) || !task.has_ended() && !task.is_stopped();
            **other != id && shares(task) && is_heard
        };
        let other =
            self.tasks.iter().filter(lives).find(|(_, task)| task.shows_terminal()).map(|(other, _)| *other);
        let in_front = spec.is_some_and(|spec| spec.family.is_some_and(|ancestry| ancestry.foreground));
        match (spec, other) {
            (Some(spec), None) => {
                // Reset the modes, which a killed program may have left changed.
                set_modes(&terminal.master, terminal.modes.clone(), spec);
                let _ = tcsetwinsize(&terminal.master, window_size(spec.rows, spec.columns));
                self.set_terminal_relay(session, id);
            }
            (Some(_), Some(_)) if in_front => self.set_terminal_relay(session, id),
            (_, Some(other)) => self.set_terminal_relay(session, other),
            (None, None) => {}
        }
    }

    /// True if the task relays its session's terminal and leaves processes behind in that session. One such task per session
    /// suffices.
    pub(in crate::init) fn leaves_writers(&self, id: TaskId) -> bool {
        let (Some(task), Some((_, session))) = (self.tasks.get(&id), self.pid_and_session(id)) else {
            return false;
        };
        let is_heard = |other: &TaskId| {
            *other != id && self.pid_and_session(*other).is_some_and(|role| role.1 == session)
        };
        if self.lingering.iter().any(is_heard) {
            return false;
        }
        let is_ours = |pid: &u32| self.pids.contains_key(pid) || self.placeholders.contains(*pid);
        let leader = self.placeholders.pid_of(session);
        let is_left = |pid: u32| self.procfs.stat(pid).is_some_and(|stat| Some(stat.session) == leader);
        self.terminals.contains_key(&session)
            && task.endpoints.iter().any(StreamEndpoint::shows_shared)
            && self.procfs.children(INIT).into_iter().any(|pid| !is_ours(&pid) && is_left(pid))
    }

    /// Ends the terminal output of exited tasks whose leftover processes have all exited or left the session.
    pub(in crate::init) fn check_lingering(&mut self) {
        let quiet: Vec<_> = self.lingering.iter().filter(|id| !self.leaves_writers(**id)).copied().collect();
        for id in quiet {
            self.lingering.remove(&id);
            self.pending_output.insert(id);
            for endpoint in self.tasks.get_mut(&id).into_iter().flat_map(|task| &mut task.endpoints) {
                endpoint.end_output();
                let _ = endpoint.watch(&self.poller);
            }
        }
    }

    pub(in crate::init) fn has_terminal(&mut self, session: u32, group: u32) {
        if let Some(terminal) = self.terminals.get_mut(&session) {
            terminal.given = Some(group);
        }
    }

    fn pid_and_session(&self, id: TaskId) -> Option<(u32, u32)> {
        let task = self.tasks.get(&id)?;
        Some((task.started.pid, task.ancestry.as_ref()?.session()))
    }

    /// Makes this task the only one that relays the session's terminal output, if it has that terminal.
    fn set_terminal_relay(&mut self, session: u32, id: TaskId) {
        let shows = self.tasks.get(&id).is_some_and(Task::shows_terminal);
        if !shows || !self.terminals.contains_key(&session) {
            return;
        }
        for (other, task) in &mut self.tasks {
            if task.ancestry.as_ref().is_some_and(|place| place.session() == session) {
                task.endpoints.iter_mut().for_each(|end| end.set_silent(*other != id, &self.poller));
            }
        }
    }
}
