//! `ssi restart`, and the choice of nodes for a command that goes on from its checkpoints.

use super::loads::{allocation, fastest_of};
use super::onnode::{runs_on, spec, tasks};
use crate::cli::commands::locks::lock;
use crate::cli::commands::{CommandResult, find_node};
use crate::client::view;
use crate::error::{ProcessError, UsageError};
use crate::{Error, note};
use admin::SocketPaths;
use admin::wire::NodeState;
use base::NodeId;
use clap::{Args, ValueEnum};
use launcher::checkpoint::logs::{self, Claim};
use pm::client::{ForegroundOptions, TaskOutcome, foreground};
use pm::migrate::checkpoint::{
    Attempt, Checkpoint, CheckpointSupervisor, FilePolicy, Schedule, helper, is_shared,
};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long a process that was just killed may take to disappear from all nodes.
const EXIT_WITHIN: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// The round of attempts after which the user learns what the command waits for.
const SILENT_ROUNDS: u32 = 10;
/// A command that is lost this often without a new checkpoint may be the cause itself.
const LOSSES_MAX: u32 = 10;

/// Continue a process from its checkpoint.
#[derive(Debug, Args)]
#[command(
    after_help = "The process gets its pid back, and runs with your credentials. Standard streams that were pipes or a terminal \
        become this command's. A file that it was writing from start to end is cut back to its size at the checkpoint."
)]
pub struct Restart {
    /// The checkpoint.
    file: PathBuf,
    #[command(flatten)]
    options: RunOptions,
}

#[derive(Debug, Args)]
pub(super) struct RunOptions {
    /// Save it this often, such as 10m, and continue it elsewhere if its node fails. The file is removed when it succeeds.
    #[arg(long, value_name = "TIME", value_parser = interval)]
    pub every: Option<Duration>,
    /// The node to begin on [default: this one; with --every, the least loaded other one].
    #[arg(long)]
    pub node: Option<String>,
    /// At a restart, undo all later changes to files that it appends to or both reads and writes, whoever made them.
    #[arg(long, env = "SSI_ROLL_BACK", value_parser = clap::builder::FalseyValueParser::new())]
    roll_back: bool,
    /// Restart even if its open files have changed.
    #[arg(long)]
    force: bool,
}

/// What has started a checkpointed command, and will start it again on another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Role {
    Job,
    /// One that shares its output files with others.
    Subjob,
    Service,
}

/// Parses the value of `--every`. A bare number counts as seconds.
pub(in crate::cli) fn interval(text: &str) -> Result<Duration, String> {
    let text = if text.parse::<f64>().is_ok() { format!("{text}s") } else { text.into() };
    let allowed = Duration::from_millis(100)..=Duration::from_secs(30 * 86_400);
    let time = humantime::parse_duration(&text).ok().filter(|time| allowed.contains(time));
    time.ok_or_else(|| "give a time from 100ms to 30d, such as 10m".into())
}

pub(super) fn sockets_in_view(dir: Option<&Path>) -> Result<SocketPaths, Error> {
    Some(SocketPaths::find(dir)?).filter(|sockets| sockets.in_view).ok_or(UsageError::OutsideView.into())
}

/// The absolute path, without symbolic links, of a file that need not exist.
pub(super) fn resolve(path: &Path) -> Result<PathBuf, Error> {
    let resolved = path.canonicalize().or_else(|error| {
        let whole = std::path::absolute(path)?;
        let (directory, name) = whole.parent().zip(whole.file_name()).ok_or(error)?;
        Ok(directory.canonicalize()?.join(name))
    });
    resolved.map_err(|source| Error::File { path: path.into(), source })
}

/// Gives our own failures a code that the process is unlikely to use.
pub(super) fn exit_code(outcome: CommandResult) -> CommandResult {
    Ok(outcome.inspect_err(|error| note!("ssi: {error}")).unwrap_or(helper::FAILED))
}

impl RunOptions {
    pub fn policy(&self) -> FilePolicy {
        FilePolicy { roll_back: self.roll_back, force: self.force }
    }

    pub fn first_node(&self, sockets: &SocketPaths) -> Result<Option<NodeId>, Error> {
        self.node.as_ref().map(|name| Ok(NodeId(find_node(&view(sockets)?.0, name)?.id))).transpose()
    }
}

impl Restart {
    /// Continues the process, and ends as it does.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        exit_code(self.restart(dir))
    }

    fn restart(self, dir: Option<&Path>) -> CommandResult {
        let (sockets, policy) = (sockets_in_view(dir)?, self.options.policy());
        let (first, path) = (self.options.first_node(&sockets)?, resolve(&self.file)?);
        let run = Continuation { sockets, path, policy, role: None, first };
        logs::claim(&Claim::image(&run.path));
        let checkpoint = Checkpoint::open(&run.path).map_err(|error| run.failure(error))?;
        let node = first.unwrap_or(run.own_node());
        if !is_shared(&run.path) && (node != run.own_node() || self.options.every.is_some()) {
            return Err(run.failure("other nodes cannot read it; move it to /ssi"));
        }
        run.await_exit(checkpoint.pid())?;
        checkpoint.skip_input(policy).map_err(|error| run.failure(error))?;
        if let written @ 1.. = checkpoint.output_bytes() {
            note!("ssi: its standard output goes on here, after the first {written} bytes");
        }
        if let Some(interval) = self.options.every {
            drop(checkpoint);
            return run.supervise(Vec::new(), interval);
        }
        let _claim = run.claim(checkpoint.pid())?;
        let spec = checkpoint.task(spec(&run.sockets, Vec::new())?, policy);
        drop(checkpoint);
        let (tasks, node_name) = (tasks(&run.sockets)?, &format!("node {node}"));
        match foreground(ForegroundOptions { tasks, node, node_name, spec, shadow: false, parcel: None })? {
            TaskOutcome::NotStarted { message, .. } => Err(run.failure(message)),
            outcome => {
                outcome.message().into_iter().for_each(|message| note!("ssi: {message}"));
                if outcome == TaskOutcome::Exited(0) {
                    run.release_logs();
                }
                outcome.imitate()
            }
        }
    }
}

/// A process and its image, which is empty before the first checkpoint.
pub(super) struct Continuation {
    pub sockets: SocketPaths,
    pub path: PathBuf,
    pub policy: FilePolicy,
    pub role: Option<Role>,
    /// The node that the user has chosen.
    pub first: Option<NodeId>,
}

impl Continuation {
    fn own_node(&self) -> NodeId {
        NodeId(self.sockets.node().unwrap_or(0))
    }

    fn failure(&self, reason: impl ToString) -> Error {
        ProcessError::NotRestarted { path: self.path.clone(), reason: reason.to_string() }.into()
    }

    /// Ends the claim of a process that is done. The claim is renewed first, because a job that has started meanwhile
    /// has noted this process's output as old.
    fn release_logs(&self) {
        logs::claim(&Claim::image(&self.path));
        logs::release(&Claim::image(&self.path));
    }

    fn is_empty(&self) -> bool {
        self.path.metadata().is_ok_and(|found| found.len() == 0)
    }

    fn await_exit(&self, pid: u32) -> Result<(), Error> {
        let began = Instant::now();
        while let Ok(node) = runs_on(&self.sockets, pid) {
            if began.elapsed() > EXIT_WITHIN {
                return Err(self.failure(format!("process {pid} exists, on node {node}; it must end first")));
            }
            #[expect(clippy::disallowed_methods, reason = "the command has no runtime")]
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Excludes a simultaneous restart, which would find the pid free too.
    fn claim(&self, pid: u32) -> Result<dlm::client::Connection, Error> {
        // The lock of a lost node may outlast it for a moment.
        let wait = if self.role.is_some() { 60 * EXIT_WITHIN } else { EXIT_WITHIN };
        let held = lock::hold(&self.sockets, &format!("ssi.restart.{pid}"), wait)
            .map_err(|why| self.failure(why))?;
        held.ok_or_else(|| self.failure(format!("another command has restarted process {pid}")))
    }

    /// Runs `command`, or continues the image, until the process ends; then ends the same way.
    pub fn supervise(mut self, command: Vec<OsString>, interval: Duration) -> CommandResult {
        if self.is_empty() {
            logs::release(&Claim::image(&self.path));
        }
        logs::claim(&Claim::image(&self.path));
        let ended = self.follow(command, interval);
        let is_over = match ended {
            Ok((TaskOutcome::Exited(code), was_interrupted)) => {
                !was_interrupted && (code == 0 || self.role == Some(Role::Service))
            }
            // A service would crash again and again from the same state.
            Ok((TaskOutcome::Killed { signal, .. }, false)) => {
                self.role == Some(Role::Service) && i32::from(signal) != libc::SIGKILL
            }
            _ => false,
        };
        if is_over || self.is_empty() {
            let _ = Checkpoint::remove(&self.path);
            self.release_logs();
        } else if ended.is_ok() {
            note!("ssi: its last checkpoint stays in {}", self.path.display());
        }
        ended?.0.imitate()
    }

    fn latest(&self) -> Result<Option<Checkpoint>, Error> {
        (!self.is_empty())
            .then(|| Checkpoint::open(&self.path).map_err(|error| self.failure(error)))
            .transpose()
    }

    /// Returns how the process ended, and whether it was told to.
    fn follow(&mut self, command: Vec<OsString>, interval: Duration) -> Result<(TaskOutcome, bool), Error> {
        let (suspends, owns_output) = (self.role == Some(Role::Service), self.role == Some(Role::Job));
        let schedule = Schedule {
            path: self.path.clone(),
            interval,
            policy: self.policy,
            suspends,
            owns_output,
            awaits_children: self.role.is_none(),
        };
        let mut supervisor = CheckpointSupervisor::new(
            tasks(&self.sockets)?,
            spec(&self.sockets, command)?,
            schedule,
            self.latest()?.as_ref(),
        )
        .map_err(|error| self.failure(error))?;
        let (mut claim, mut cause, mut losses, mut saved_at) = (None, String::new(), 0, None);
        let (mut tried, mut refusals, mut obstacle, mut rounds) = (BTreeSet::new(), Vec::new(), None, 0);
        loop {
            let node = self.first.take().map_or_else(|| self.next_node(&tried), |node| Ok(Some(node)))?;
            let pause = if node.is_some() { Duration::ZERO } else { RETRY_AFTER };
            if node.is_none() && obstacle.is_none() {
                if self.role == Some(Role::Service) && !self.is_empty() {
                    refusals.push("remove the checkpoint to start the service afresh".into());
                }
                return Err(self.gave_up(refusals.join("; ")));
            }
            if let Some(signal) = supervisor.pause(pause).map_err(|error| self.failure(error))? {
                return Ok((TaskOutcome::Killed { signal, core: false }, true));
            }
            let Some(node) = node else {
                (tried, refusals, rounds) = (BTreeSet::new(), Vec::new(), rounds + 1);
                let news = obstacle.take().filter(|_| rounds == SILENT_ROUNDS);
                news.into_iter().for_each(|reason| note!("ssi: waiting to go on: {reason}"));
                continue;
            };
            let from = self.latest()?;
            if let Some(checkpoint) = from.as_ref().filter(|_| claim.is_none()) {
                claim = Some(self.claim(checkpoint.pid())?);
            }
            let greeting = self.greeting(&cause, from.is_some(), node);
            tried.insert(node);
            match supervisor.attempt(node, from, greeting).map_err(|error| self.gave_up(error.to_string()))? {
                Attempt::Ended(outcome) => return Ok((outcome, supervisor.interrupted_by().is_some())),
                Attempt::Busy(reason) => obstacle = Some(reason),
                Attempt::Refused(reason) => refusals.push(reason),
                Attempt::Lost(reason) => {
                    let modified = self.path.metadata().and_then(|found| found.modified()).ok();
                    losses =
                        if std::mem::replace(&mut saved_at, modified) == modified { losses + 1 } else { 1 };
                    if losses == LOSSES_MAX {
                        return Err(
                            self.gave_up(format!("{reason}, the {LOSSES_MAX}th loss without a checkpoint"))
                        );
                    }
                    (tried, refusals, obstacle, rounds) = Default::default();
                    cause = format!("{reason}; ");
                }
            }
        }
    }

    /// What the user must know when the command runs on `node`. `cause` is empty unless an earlier run was lost.
    fn greeting(&self, cause: &str, has_checkpoint: bool, node: NodeId) -> Option<String> {
        let (point, repeated) = match (has_checkpoint, self.role) {
            (false, Some(Role::Service)) if cause.is_empty() => {
                return Some(format!(
                    "ssi: {} has no checkpoint; the service starts afresh",
                    self.path.display()
                ));
            }
            (false, _) | (true, None) if cause.is_empty() => return None,
            (false, _) => ("start", "what it appended to files"),
            (true, Some(Role::Subjob)) => {
                ("last checkpoint", "its output and what it appended to files since then")
            }
            (true, _) => ("last checkpoint", "what it appended to files since then"),
        };
        Some(format!(
            "ssi: {cause}the command goes on from its {point}, on node {node}; {repeated} may repeat, and its files in \
             another node's /tmp are not there"
        ))
    }

    fn gave_up(&self, reason: String) -> Error {
        if self.is_empty() { ProcessError::NotRun { reason }.into() } else { self.failure(reason) }
    }

    /// The least loaded node that is left. This one comes last, because its loss would end the caller too.
    fn next_node(&self, tried: &BTreeSet<NodeId>) -> Result<Option<NodeId>, Error> {
        let (own, mut others) = (self.own_node(), BTreeSet::new());
        if self.role.is_none() {
            let (table, allocation) = (view(&self.sockets)?.0, allocation(&self.sockets)?);
            let usable = table.nodes.iter().filter(|node| node.state() == NodeState::Up && !node.draining);
            others.extend(
                usable.filter(|node| node.arch == std::env::consts::ARCH).map(|node| NodeId(node.id)),
            );
            others.retain(|node| {
                *node != own
                    && !tried.contains(node)
                    && allocation.as_ref().is_none_or(|nodes| nodes.contains(*node))
            });
        }
        // A node that has just started has no load yet.
        let best =
            fastest_of(&self.sockets, Some(&others)).ok().map(NodeId).filter(|node| others.contains(node));
        Ok(best.or(others.first().copied()).or(Some(own).filter(|own| !tried.contains(own))))
    }
}
