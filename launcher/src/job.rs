//! A job's state machine: which ranks are alive, when the job ends, and with which exit code. Does no I/O.
//!
//! ```text
//!              first trouble                     every rank is over
//!   Running -----------------> Ending(cause) -------------------------> Done(code)
//!      |                          | SIGTERM, after `grace` SIGKILL, after `grace` again: forgotten
//!      '--------------------------------- every rank is over ---------^
//! ```
//!
//! | what happens                                             | job                  | exit code            |
//! |----------------------------------------------------------|----------------------|----------------------|
//! | every rank exits with 0                                  | done                 | 0                    |
//! | a rank exits with c (not MPI, or after MPI_Finalize)     | others run on        | the first such c     |
//! | the same, after `kill_on_bad_exit`                       | SIGTERM, SIGKILL     | c                    |
//! | a rank exits with c in an MPI job, not finalized         | SIGTERM, SIGKILL     | c, or 1 if c is 0    |
//! | a rank is killed by signal s                             | SIGKILL at once      | 128 + s              |
//! | a rank calls MPI_Abort(c)                                | SIGTERM, SIGKILL     | c, or 1 if c is 0    |
//! | a rank violates PMI                                      | SIGTERM, SIGKILL     | 1                    |
//! | a rank cannot be started                                 | SIGKILL at once      | 127, 126 or 255      |
//! | a node goes DOWN                                         | SIGKILL at once      | 255                  |
//! | ^C, SIGTERM, SIGHUP to ssirun (a second one: SIGKILL)    | SIGTERM, SIGKILL     | 128 + s              |
//!
//! Other ranks often abort before the death of a killed rank or of a node is reported. So the cause of an abort that
//! begins with SIGTERM is printed only when the job has ended or SIGKILL is due. Until then a rank's death by another
//! signal, or a node that goes DOWN, replaces it as the cause.
//!
//! Invariant: one cause decides the exit code and is the only one printed; [`Effect::Done`] comes exactly once.

use crate::pmi::RankPhase;
use base::{NodeId, Time};
use pm::client::{TaskOutcome, signal_text};
use std::time::Duration;

/// A job's initial settings.
#[derive(Clone, Debug)]
pub struct Config {
    /// Where each rank runs, and that node's name.
    pub placement: Vec<(NodeId, String)>,
    /// The time between SIGTERM and SIGKILL, and between SIGKILL and giving up on a rank.
    pub grace: Duration,
}

/// An input to the [`Job`] state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The rank runs, under this pid.
    Started(u32, u32),
    /// The rank has ended, with this outcome and in this PMI phase.
    Ended(u32, TaskOutcome, RankPhase),
    /// The rank has sent PMI's `init`, so this is an MPI job.
    Joined(u32),
    /// The rank called MPI_Abort with this code and message.
    Abort(u32, u8, String),
    /// The rank violated the PMI protocol.
    Broken(u32, String),
    /// `ssirun` was sent this signal to end the job.
    Interrupted(u8),
    /// Time has passed (see [`Effect::Wake`]).
    Tick,
}

/// An output of the [`Job`] state machine, which the caller must execute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Send the rank a signal.
    Signal(u32, u8),
    /// The rank has not exited after SIGKILL: stop waiting and drop it, which has it killed.
    Forget(u32),
    /// Print this message for the user.
    Say(String),
    /// Call with [`Event::Tick`] at this time.
    Wake(Time),
    /// Every rank has ended: exit with this code.
    Done(u8),
}

/// How the ranks of an aborted job are killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KillMode {
    /// SIGTERM first, so that ranks with a handler can clean up.
    Terminate,
    /// SIGKILL at once.
    Kill,
}

/// How far the job's termination has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TerminationState {
    Running,
    /// SIGTERM was sent; SIGKILL at this time.
    Terminating(Time),
    /// SIGKILL was sent; at this time the job stops waiting for its ranks.
    Killing(Time),
    Done,
}

#[derive(Clone, Debug, Default)]
struct RankState {
    pid: u32,
    over: bool,
    /// The rank ended without ever having used PMI.
    ended_fresh: bool,
}

/// The state machine of a running job.
#[derive(Debug)]
pub struct Job {
    config: Config,
    ranks: Vec<RankState>,
    state: TerminationState,
    is_mpi: bool,
    kills_on_bad_exit: bool,
    is_step: bool,
    /// All ranks below this number have ended.
    first_alive: usize,
    severity: Option<KillMode>,
    /// The exit code as far as it is decided.
    code: Option<u8>,
    /// The abort message, held back because a rank's death or a lost node may still turn out to be the real cause.
    untold: Option<String>,
}

impl Job {
    /// A job whose ranks are being started.
    pub fn new(config: Config) -> Job {
        let ranks = vec![RankState::default(); config.placement.len()];
        Job {
            config,
            ranks,
            state: TerminationState::Running,
            is_mpi: false,
            kills_on_bad_exit: false,
            is_step: false,
            first_alive: 0,
            severity: None,
            code: None,
            untold: None,
        }
    }

    /// Handles one event and returns its effects.
    pub fn handle(&mut self, now: Time, event: Event) -> Vec<Effect> {
        let mut effects = match event {
            Event::Started(rank, pid) => self.started(rank, pid),
            Event::Ended(rank, ending, phase) => self.ended(now, rank, &ending, phase),
            Event::Joined(_) => self.joined(now),
            Event::Abort(rank, code, message) => self.aborted(now, rank, code, &message),
            Event::Broken(rank, why) => {
                let text = format!("{} broke the wire-up protocol (PMI-1): {why}", self.who(rank));
                self.end(now, KillMode::Terminate, 1, Some(text))
            }
            Event::Interrupted(signal) => self.interrupted(now, signal),
            Event::Tick => self.tick(now),
        };
        self.first_alive += self.ranks[self.first_alive..].iter().take_while(|rank| rank.over).count();
        if self.state != TerminationState::Done && self.first_alive == self.ranks.len() {
            self.state = TerminationState::Done;
            effects.extend(self.tell());
            effects.push(Effect::Done(self.code.unwrap_or(0)));
        }
        effects
    }

    /// From now on, any exit code other than 0 aborts the job.
    pub(crate) fn kill_on_bad_exit(&mut self) {
        self.kills_on_bad_exit = true;
    }

    /// From now on, as under Slurm, the highest exit code counts, and outside MPI the others outlive a killed rank.
    pub(crate) fn end_as_step(&mut self) {
        self.is_step = true;
    }

    /// Adds spawned ranks, which are numbered on from the last.
    pub(crate) fn extend(&mut self, placement: impl IntoIterator<Item = (NodeId, String)>) {
        self.config.placement.extend(placement);
        self.ranks.resize(self.config.placement.len(), RankState::default());
    }

    /// Aborts the job for a cause outside its ranks, unless it is ending already.
    pub(crate) fn fail(&mut self, now: Time, code: u8, why: String) -> Vec<Effect> {
        self.end(now, KillMode::Terminate, code, Some(why))
    }

    /// The severity that the job's abort has reached; `None` if it is not being aborted.
    pub(crate) fn severity(&self) -> Option<KillMode> {
        self.severity
    }

    /// True if this rank may still run.
    pub fn is_alive(&self, rank: u32) -> bool {
        self.ranks.get(rank as usize).is_some_and(|rank| !rank.over)
    }

    /// The ranks that may still run.
    pub fn alive(&self) -> Vec<u32> {
        (0..self.ranks.len() as u32).filter(|&rank| self.is_alive(rank)).collect()
    }

    fn started(&mut self, rank: u32, pid: u32) -> Vec<Effect> {
        let Some(entry) = self.ranks.get_mut(rank as usize) else { return Vec::new() };
        entry.pid = pid;
        // A signal that was sent before this rank started may have missed it, so send it again.
        match self.state {
            TerminationState::Terminating(_) => vec![Effect::Signal(rank, libc::SIGTERM as u8)],
            TerminationState::Killing(_) => vec![Effect::Signal(rank, libc::SIGKILL as u8)],
            _ => Vec::new(),
        }
    }

    fn ended(&mut self, now: Time, rank: u32, ending: &TaskOutcome, phase: RankPhase) -> Vec<Effect> {
        if !self.is_alive(rank) {
            return Vec::new();
        }
        self.ranks[rank as usize].over = true;
        self.ranks[rank as usize].ended_fresh = phase == RankPhase::Fresh;
        match ending {
            TaskOutcome::Exited(code) => self.exited(now, rank, *code, phase),
            TaskOutcome::Killed { .. } if self.is_step && !self.is_mpi && !self.kills_on_bad_exit => {
                self.exited(now, rank, ending.code(), phase)
            }
            TaskOutcome::Killed { signal, core } => {
                let dumped = if *core { ", core dumped" } else { "" };
                let text = format!(
                    "{} was killed by signal {signal} ({}{dumped})",
                    self.who(rank),
                    signal_text(*signal)
                );
                if i32::from(*signal) != libc::SIGTERM {
                    self.doubt();
                }
                self.end(now, KillMode::Kill, ending.code(), Some(text))
            }
            TaskOutcome::NotStarted { code, message } => {
                self.end(now, KillMode::Kill, *code, Some(format!("rank {rank}: {message}")))
            }
            TaskOutcome::Lost { message } => self.lost(now, rank, message),
        }
    }

    fn exited(&mut self, now: Time, rank: u32, code: u8, phase: RankPhase) -> Vec<Effect> {
        if self.is_mpi && phase != RankPhase::Finalized {
            let text = format!("{} exited with code {code} without MPI_Finalize", self.who(rank));
            return self.end(now, KillMode::Terminate, code.max(1), Some(text));
        }
        if code != 0 && self.kills_on_bad_exit {
            let text = format!("{} exited with code {code}", self.who(rank));
            return self.end(now, KillMode::Terminate, code, Some(text));
        }
        if code != 0 && self.is_step && self.state == TerminationState::Running {
            self.code = self.code.max(Some(code));
        } else if code != 0 {
            self.code.get_or_insert(code);
        }
        Vec::new()
    }

    /// Marks the job as an MPI job. Aborts it if a rank has already exited without MPI_Init, since the others would
    /// wait for it.
    fn joined(&mut self, now: Time) -> Vec<Effect> {
        if std::mem::replace(&mut self.is_mpi, true) {
            return Vec::new();
        }
        let Some(gone) = self.ranks.iter().position(|rank| rank.over && rank.ended_fresh) else {
            return Vec::new();
        };
        let text = format!("{} ended before MPI_Init", self.who(gone as u32));
        let code = self.code.unwrap_or(1);
        self.end(now, KillMode::Terminate, code, Some(text))
    }

    fn aborted(&mut self, now: Time, rank: u32, code: u8, message: &str) -> Vec<Effect> {
        let colon = if message.is_empty() { "" } else { ": " };
        let text = format!("{} aborted the job with code {code}{colon}{message}", self.who(rank));
        self.end(now, KillMode::Terminate, code.max(1), Some(text))
    }

    /// Ends all ranks on the node of `rank`, which is DOWN, and reports them in one message.
    fn lost(&mut self, now: Time, rank: u32, message: &str) -> Vec<Effect> {
        let node = self.config.placement[rank as usize].0;
        let mut gone = Vec::new();
        for (other, entry) in self.ranks.iter_mut().enumerate() {
            if self.config.placement[other].0 == node && (!entry.over || other == rank as usize) {
                entry.over = true;
                gone.push(other as u32);
            }
        }
        self.doubt();
        let noun = if gone.len() == 1 { "rank" } else { "ranks" };
        let text = format!("{message}: {noun} {} lost", ranges(&gone));
        self.end(now, KillMode::Kill, 255, Some(text))
    }

    fn interrupted(&mut self, now: Time, signal: u8) -> Vec<Effect> {
        match self.state {
            TerminationState::Running => {
                // The user's signal decides the exit code, whatever failed before.
                self.code = None;
                self.end(now, KillMode::Terminate, 128 + signal, None)
            }
            TerminationState::Terminating(_) => self.kill(now),
            TerminationState::Killing(_) | TerminationState::Done => Vec::new(),
        }
    }

    fn tick(&mut self, now: Time) -> Vec<Effect> {
        match self.state {
            TerminationState::Terminating(at) if now >= at => self.kill(now),
            TerminationState::Killing(at) if now >= at => {
                let rest = self.alive();
                self.ranks.iter_mut().for_each(|rank| rank.over = true);
                rest.into_iter().map(Effect::Forget).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Starts aborting the job, unless it is ending already.
    fn end(&mut self, now: Time, severity: KillMode, code: u8, why: Option<String>) -> Vec<Effect> {
        if self.state != TerminationState::Running {
            // Ranks that die from now on were killed by the abort, so they change nothing.
            return Vec::new();
        }
        self.code = Some(code);
        self.untold = why;
        if severity == KillMode::Kill {
            return self.kill(now);
        }
        let at = now + self.config.grace;
        self.state = TerminationState::Terminating(at);
        self.severity = Some(KillMode::Terminate);
        self.signal_all(libc::SIGTERM, at)
    }

    /// Discards an abort cause that is not reported yet, because it may only be a consequence of the death being
    /// handled.
    fn doubt(&mut self) {
        if self.untold.take().is_some() {
            self.state = TerminationState::Running;
        }
    }

    fn tell(&mut self) -> Option<Effect> {
        self.untold.take().map(|why| Effect::Say(format!("ssirun: {why}")))
    }

    fn kill(&mut self, now: Time) -> Vec<Effect> {
        let at = now + self.config.grace;
        self.state = TerminationState::Killing(at);
        self.severity = Some(KillMode::Kill);
        let told = self.tell();
        told.into_iter().chain(self.signal_all(libc::SIGKILL, at)).collect()
    }

    fn signal_all(&self, number: i32, wake: Time) -> Vec<Effect> {
        let signals = self.alive().into_iter().map(|rank| Effect::Signal(rank, number as u8));
        signals.chain([Effect::Wake(wake)]).collect()
    }

    /// Names a rank in messages: `rank 3 on node1 (pid 16399)`.
    fn who(&self, rank: u32) -> String {
        let Some((_, node)) = self.config.placement.get(rank as usize) else { return format!("rank {rank}") };
        match self.ranks[rank as usize].pid {
            0 => format!("rank {rank} on {node}"),
            pid => format!("rank {rank} on {node} (pid {pid})"),
        }
    }
}

/// Formats ascending numbers as ranges: `0-2, 5`.
pub(crate) fn ranges(numbers: &[u32]) -> String {
    let mut parts: Vec<(u32, u32)> = Vec::new();
    for &number in numbers {
        match parts.last_mut() {
            Some((_, last)) if *last + 1 == number => *last = number,
            _ => parts.push((number, number)),
        }
    }
    let texts = parts.iter().map(|&(a, b)| if a == b { a.to_string() } else { format!("{a}-{b}") });
    texts.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
#[path = "job_tests.rs"]
mod tests;
