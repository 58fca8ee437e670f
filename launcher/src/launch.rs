//! A job as the user describes it, and the plan that the agents get from that.

use crate::allocation::{Allocation, BatchAttachment};
use crate::checkpoint::Checkpoint;
use crate::controller::Controller;
use crate::protocol::{LaunchPlan, PlanApp, PlanNode};
use crate::{Binding, Error, PmiMode, RANKS_MAX, Universe, registry};
use base::{JobId, NodeId};
use bytes::Bytes;
use pm::wire::{CgroupLimits, StdioMode, TaskSpec};
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// By default, a job on more nodes than this starts through relays.
const DIRECT_MAX: usize = 32;

/// One program of a job.
#[derive(Clone, Debug, Default)]
pub struct App {
    /// The program and its arguments.
    pub command: Vec<OsString>,
    /// The program's whole environment.
    pub env: BTreeMap<OsString, OsString>,
    /// The program's working directory, relative to ours.
    pub wdir: Option<PathBuf>,
    /// The node of each of its ranks, with that node's name.
    pub placement: Vec<(NodeId, String)>,
}

/// The ranks that read the launcher's standard input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StdinTarget {
    /// Only the given rank reads the input.
    Rank(u32),
    /// Every rank gets a copy.
    All,
    /// No rank gets the input.
    None,
}

impl Default for StdinTarget {
    fn default() -> StdinTarget {
        StdinTarget::Rank(0)
    }
}

/// The description of a parallel job, with all its options. Start from [`LaunchSpec::default`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct LaunchSpec {
    /// The programs, in the order of their ranks.
    pub apps: Vec<App>,
    /// Where ranks that are started by MPI_Comm_spawn may run.
    pub universe: Universe,
    /// Which process management interfaces (PMI-1, PMIx) the ranks are offered.
    pub mpi: PmiMode,
    /// How ranks are bound to processors; `None` leaves them unbound.
    pub binding: Option<Binding>,
    /// Print each rank's node and processors to stderr.
    pub report_bindings: bool,
    /// Print each rank's node and processors to stdout, and start no rank.
    pub dry_run: bool,
    /// Which ranks get the standard input.
    pub stdin: StdinTarget,
    /// Put `[rank] ` in front of each line of output.
    pub label: bool,
    /// Give each rank a terminal as its stdout, so that it writes every line at once.
    pub unbuffered: bool,
    /// File name patterns for stdout and stderr: `%r` or `%t` is the rank, `%h` or `%N` the node, `%j` the job.
    pub output_files: [Option<String>; 2],
    /// Abort the job after this time.
    pub timeout: Option<Duration>,
    /// A file that is read when the timeout is reached. If it holds a greater number of seconds, that is the new timeout.
    pub raised_timeout: Option<PathBuf>,
    /// Abort the job when any rank exits with a code other than 0, also outside MPI.
    pub kill_on_bad_exit: bool,
    /// Give each rank this many of the GPUs on its node, instead of all.
    pub gpus_per_rank: Option<u32>,
    /// Set `MASTER_ADDR`, `RANK` and the other variables of torchrun.
    pub for_torch: bool,
    /// Give the ranks the node's own /proc.
    pub local_view: bool,
    /// Print message counts at the end.
    pub verbose: bool,
    /// What the job may use on each node.
    pub allowance: Option<CgroupLimits>,
    /// The batch job that this one is a part of.
    pub allocation: Option<Allocation>,
    /// The batch job's name, if this launch runs its script. Processes that a script leaves running are killed.
    pub batch_script: Option<String>,
    /// Where the job is saved, and is resumed from.
    pub checkpoint: Option<Checkpoint>,
    /// Set for the tasks of `srun`.
    #[doc(hidden)]
    pub step: Option<crate::srun::Step>,
    /// This is the script of `sbatch`, whose agent must know [`crate::srun::WITHOUT_CHILDREN`].
    #[doc(hidden)]
    pub is_slurm_script: bool,
}

impl LaunchSpec {
    /// Runs the job through the `ssid` at `socket`: writes its output and our messages, forwards input and signals, and
    /// returns the exit code of docs/jobs.md. `reservation` is the connection that placed the ranks, if one did.
    pub fn run(&self, socket: &Path, reservation: Option<registry::Client>) -> u8 {
        let given = std::env::var("SSIRUN_DIRECT_MAX").unwrap_or_default();
        let Ok(direct_max) = (if given.is_empty() { Ok(DIRECT_MAX) } else { given.trim().parse() }) else {
            crate::messages::say_last(&format!(
                "ssirun: SSIRUN_DIRECT_MAX is {given:?}; set it to a number of nodes, or unset it"
            ));
            return 2;
        };
        if self.mpi != PmiMode::None && self.apps.iter().any(App::wants_fault_tolerance) {
            crate::messages::say_last(
                "ssirun: Open MPI's fault tolerance (mpi_ft_enable) is not supported, because the death of a rank \
                 ends the job; switch it off",
            );
            return 2;
        }
        let fail = |error: &dyn std::error::Error| {
            crate::messages::say_last(&format!("ssirun: {error}"));
            255
        };
        if let Some(checkpoint) = &self.checkpoint {
            match checkpoint.admit(self) {
                Ok(None) => {}
                Ok(Some(code)) => {
                    let directory = checkpoint.path.display();
                    crate::messages::say_last(&format!(
                        "ssirun: the job of {directory} has ended with code {code}; \
                         remove {directory}/ssi-job to run it again"
                    ));
                    return code;
                }
                Err(error) => {
                    crate::messages::say_last(&format!("ssirun: {error}"));
                    return 1;
                }
            }
        }
        let started = match self.allocation.as_ref().map(BatchAttachment::new).transpose() {
            Ok(attachment) => Controller::start(self, socket, reservation, attachment, direct_max)
                .map_err(|error| fail(&error)),
            Err(error) => Err(fail(&error)),
        };
        if let (Err(_), Some(checkpoint @ Checkpoint { record: None, .. })) = (&started, &self.checkpoint) {
            // No keeper has got its plan, so the command may be tried again.
            let _ = checkpoint.forget();
        }
        started
            .and_then(|controller| controller.run().map_err(|error| fail(&error)))
            .unwrap_or_else(|code| code)
    }

    pub(crate) fn placement(&self) -> impl Iterator<Item = &(NodeId, String)> {
        self.apps.iter().flat_map(|app| &app.placement)
    }

    /// The command line, for listings.
    pub(crate) fn command(&self) -> String {
        let commands = self.apps.iter().map(|app| app.command.join(OsStr::new(" ")));
        let line = commands.collect::<Vec<_>>().join(OsStr::new(" : "));
        self.batch_script.clone().unwrap_or_else(|| line.to_string_lossy().chars().take(512).collect())
    }

    /// The plan, and the id of each of its nodes. `here` is what a child of this process would inherit.
    pub(crate) fn plan(&self, here: &TaskSpec) -> Result<(LaunchPlan, Vec<NodeId>), Error> {
        let asked = self.placement().count();
        let mut plan = LaunchPlan {
            job: job_id().0,
            mpi: self.mpi.into(),
            universe: self.universe.size.max(asked as u32),
            binding: self.binding,
            report_bindings: self.report_bindings || self.dry_run,
            dry_run: self.dry_run,
            unbuffered: self.unbuffered,
            gpus_per_rank: self.gpus_per_rank.unwrap_or(0),
            for_torch: self.for_torch,
            needs_tmpdir: self.is_slurm_script,
            is_step: self.step.is_some(),
            is_binding_optional: self.step.as_ref().is_some_and(|step| step.is_binding_optional),
            merged: match &self.output_files {
                [None, None] => here.stdio() != StdioMode::Pipes,
                [out, err] => out == err,
            },
            ignored_signals: here.ignored_signals,
            blocked_signals: here.blocked_signals,
            kill_delay: self
                .allocation
                .as_ref()
                .and_then(Allocation::kill_delay)
                .map(|delay| delay.as_secs()),
            ..LaunchPlan::default()
        };
        match self.stdin {
            StdinTarget::Rank(rank) if (rank as usize) < asked => plan.stdin_rank = Some(rank),
            stdin => plan.stdin_to_all = stdin == StdinTarget::All && !self.dry_run,
        }
        let nodes = plan.set_apps(&self.apps, &here.cwd)?;
        if let Some(step) = &self.step {
            for ((node, cpus), &gpus) in
                plan.nodes.iter_mut().zip(&step.cpus_on_nodes).zip(&step.gpus_on_nodes)
            {
                node.env.push(format!("SLURM_CPUS_ON_NODE={cpus}"));
                // A bare name removes the variable.
                node.env.push(if gpus > 0 {
                    format!("SLURM_GPUS_ON_NODE={gpus}")
                } else {
                    "SLURM_GPUS_ON_NODE".into()
                });
                node.shared_gpus = if step.has_own_gpus { gpus } else { 0 };
            }
        }
        Ok((plan, nodes))
    }

    /// True for a job with `--every`.
    pub(crate) fn is_protected(&self) -> bool {
        self.checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.interval.is_some())
    }

    /// True if an agent of release 0.4 would not do all that this launch needs.
    pub(crate) fn is_for_slurm(&self) -> bool {
        self.step.is_some() || self.is_slurm_script
    }
}

impl LaunchPlan {
    /// Replaces the programs and their ranks, and returns the id of each node. Directories are relative to `here`.
    pub(crate) fn set_apps(&mut self, apps: &[App], here: &[u8]) -> Result<Vec<NodeId>, Error> {
        let (asked, max) = (apps.iter().map(|app| app.placement.len()).sum(), RANKS_MAX as usize);
        match asked {
            0 => return Err(Error::NoRanks),
            _ if asked > max => return Err(Error::TooManyRanks { asked, max }),
            _ => {}
        }
        (self.apps, self.nodes, self.placement) = Default::default();
        let (mut ids, mut indices) = (Vec::new(), BTreeMap::new());
        for app in apps {
            self.apps.push(app.plan(self.placement.len() as u32, here)?);
            for (node, name) in &app.placement {
                self.placement.push(*indices.entry(*node).or_insert_with(|| {
                    ids.push(*node);
                    self.nodes.push(PlanNode { name: name.clone(), ..PlanNode::default() });
                    ids.len() as u32 - 1
                }));
            }
        }
        Ok(ids)
    }
}

impl App {
    fn wants_fault_tolerance(&self) -> bool {
        const OFF: [&str; 7] = ["", "0", "false", "f", "no", "n", "disabled"];
        let value = self.env.get(OsStr::new("OMPI_MCA_mpi_ft_enable"));
        value.is_some_and(|value| !OFF.iter().any(|word| value.eq_ignore_ascii_case(word)))
    }

    fn plan(&self, first_rank: u32, here: &[u8]) -> Result<PlanApp, Error> {
        let has_zero = |text: &OsString| text.as_bytes().contains(&0);
        if self.command.first().is_none_or(|program| program.is_empty()) || self.command.iter().any(has_zero)
        {
            return Err(Error::NoProgram);
        }
        let (mut env, mut cwd) = (self.env.clone(), OsStr::from_bytes(here).to_owned());
        if let Some(wdir) = &self.wdir {
            cwd = Path::new(&cwd).join(wdir).into();
            env.insert("PWD".into(), cwd.clone());
        }
        let pair = |(name, value): (&OsString, &OsString)| {
            if name.is_empty() || name.as_bytes().contains(&b'=') || has_zero(name) || has_zero(value) {
                return Err(Error::Variable(name.to_string_lossy().into_owned()));
            }
            Ok([name.as_bytes(), b"=", value.as_bytes()].concat().into())
        };
        Ok(PlanApp {
            first_rank,
            ranks: self.placement.len() as u32,
            argv: self.command.iter().map(|word| Bytes::copy_from_slice(word.as_bytes())).collect(),
            env: env.iter().map(pair).collect::<Result<_, _>>()?,
            cwd: cwd.into_vec(),
        })
    }
}

/// Makes a job id from our pid and the start time.
fn job_id() -> JobId {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    JobId((now.as_secs() & 0xffff_ffff) << 22 | u64::from(std::process::id() & 0x3f_ffff))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(app: App) -> Result<LaunchPlan, Error> {
        let here = TaskSpec { cwd: "/home".into(), ..TaskSpec::default() };
        Ok(LaunchSpec { apps: vec![app], ..LaunchSpec::default() }.plan(&here)?.0)
    }

    fn app(ranks: usize) -> App {
        App { command: vec!["true".into()], placement: vec![Default::default(); ranks], ..App::default() }
    }

    #[test]
    fn a_working_directory_is_relative_to_ours() {
        let cwd = |wdir: &str| plan(App { wdir: Some(wdir.into()), ..app(1) }).unwrap().apps.remove(0).cwd;
        assert_eq!((cwd("sub"), cwd("/abs")), ("/home/sub".into(), "/abs".into()));
    }

    #[test]
    fn impossible_jobs_are_refused() {
        assert!(matches!(plan(App { command: Vec::new(), ..app(1) }), Err(Error::NoProgram)));
        assert!(matches!(plan(app(0)), Err(Error::NoRanks)));
        assert_eq!(plan(app(65_536)).unwrap().placement.len(), 65_536);
        assert!(matches!(plan(app(65_537)), Err(Error::TooManyRanks { .. })));
        assert!(matches!(
            plan(App { env: [("A=B".into(), "c".into())].into(), ..app(1) }),
            Err(Error::Variable(_))
        ));
    }
}
