//! The options of `ssirun`, with the names that Hydra, Open MPI and srun have for them.

use super::values::{self, BindTo, MapBy};
use crate::cli::commands::jobs::resource_limits::ResourceLimits;
use clap::{Args, value_parser};
use launcher::{PmiMode, StdinTarget};
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

const PLACEMENT: &str = "Placement and binding";
const ENVIRONMENT: &str = "Environment";
const STREAMS: &str = "Input and output";
const PROGRAM: &str = "For each program";

/// Run an MPI program (or any command) as a job of N ranks over the nodes of the cluster.
#[derive(Debug, Args)]
#[command(
    version,
    display_name = "ssirun",
    args_override_self = true,
    override_usage = "ssirun [OPTIONS] PROGRAM [ARGS]... [: [OPTIONS] PROGRAM [ARGS]...]...",
    after_help = "Long options also work with one dash, as in mpiexec. After `--`, a colon is an ordinary argument. \
Inside a PBS or Slurm job, the allocation gives the nodes and the rank count.\n\n\
Examples:\n  ssirun -n 6 ./solver\n  ssirun -hostfile hosts --bind-to core python3 model.py\n  ssirun -n 1 ./ocean : -n 8 ./air\n\n\
Exit code: that of the first rank that failed; 128 + n after signal n; 75 the job was saved; 124 time limit; 126, 127 the program cannot be run; \
255 a node was lost or could not start its ranks; 1 the job was refused; 2 usage."
)]
pub struct Ssirun {
    /// The interface offered to the MPI library: auto, pmi1, pmix or none.
    #[arg(long, value_name = "KIND", default_value = "auto", value_parser = values::mpi)]
    pub(super) mpi: PmiMode,
    /// Abort the job after this time: 90, 15m, 2h or 1:30:00 [default: $MPIEXEC_TIMEOUT].
    #[arg(long, value_name = "SECONDS", value_parser = values::duration)]
    pub(super) timeout: Option<Duration>,
    /// Abort the job when a rank exits with a code other than 0. An MPI job is aborted in any case.
    #[arg(short = 'K', long, value_name = "0|1", num_args = 0..=1, require_equals = true, default_missing_value = "1",
        value_parser = clap::builder::BoolishValueParser::new(), hide_possible_values = true)]
    pub(super) kill_on_bad_exit: Option<bool>,
    /// Save the job to this directory on /ssi at SIGTERM or `ssi job save`, and resume it if it is saved there.
    #[arg(long, value_name = "DIR")]
    pub(super) checkpoint: Option<PathBuf>,
    /// Also save the job at this interval. If a node dies, the job and its files on /ssi go back to the last save.
    #[arg(long, requires = "checkpoint", value_name = "TIME", value_parser = values::interval)]
    pub(super) every: Option<Duration>,
    /// Never undo the job's changes to this file or tree. Outside /ssi, let the job write there.
    #[arg(long, requires = "every", value_name = "PATH")]
    pub(super) keep: Vec<PathBuf>,
    /// Resume the saved job although its directory is a copy. The original must never be resumed too.
    #[arg(long, requires = "checkpoint")]
    pub(super) resume_copy: bool,
    /// Give the ranks their node's real /proc, as container runtimes need.
    #[arg(long)]
    pub(super) localview: bool,
    #[command(flatten)]
    pub(super) allowance: ResourceLimits,
    /// Print the number of fences and wire-up messages at the end.
    #[arg(short, long)]
    pub(super) verbose: bool,
    #[command(flatten)]
    pub(super) first: ProgramArgs,

    /// Ranks on each node.
    #[arg(long, visible_aliases = ["perhost", "npernode", "ntasks-per-node"], value_name = "N", help_heading = PLACEMENT)]
    pub(super) ppn: Option<u32>,
    /// One rank on each node.
    #[arg(long, help_heading = PLACEMENT)]
    pub(super) pernode: bool,
    /// Use this many nodes.
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..), help_heading = PLACEMENT)]
    pub(super) nodes: Option<u32>,
    /// Deal ranks out by slot, node, socket, numa, l3cache, core, hwthread or ppr:N:node; add :PE=N for N cores each.
    #[arg(long, visible_alias = "distribution", short_alias = 'm', value_name = "OBJECT", value_parser = values::map_by, help_heading = PLACEMENT)]
    pub(super) map_by: Option<MapBy>,
    /// Bind each rank to its socket, numa, l3cache, core or hwthread, or to none.
    #[arg(long, visible_alias = "cpu-bind", value_name = "OBJECT", value_parser = values::bind_to, help_heading = PLACEMENT)]
    pub(super) bind_to: Option<BindTo>,
    /// Give each rank this many cores, and bind it to them.
    #[arg(long, aliases = ["cpus-per-proc", "cpus-per-rank"], value_name = "N", value_parser = values::count, help_heading = PLACEMENT)]
    pub(super) cpus_per_task: Option<u32>,
    /// Give each rank this many of the job's GPUs on its node [default: each rank sees all].
    #[arg(long, value_name = "N", value_parser = values::count, help_heading = PLACEMENT)]
    pub(super) gpus_per_task: Option<u32>,
    /// Count --cpus-per-task in hardware threads.
    #[arg(long, help_heading = PLACEMENT)]
    pub(super) use_hwthread_cpus: bool,
    /// Allow more ranks than a batch allocation or max_slots has room for.
    #[arg(long, alias = "overcommit", help_heading = PLACEMENT)]
    pub(super) oversubscribe: bool,
    /// MPI_UNIVERSE_SIZE [default: the slots of the host list or allocation, or else the cluster's CPUs].
    #[arg(long, value_name = "N", value_parser = values::count, help_heading = PLACEMENT)]
    pub(super) usize: Option<u32>,
    /// Print each rank's node and CPUs to stderr.
    #[arg(long, alias = "display-map", help_heading = PLACEMENT)]
    pub(super) report_bindings: bool,
    /// Print each rank's node and CPUs, and run nothing.
    #[arg(long, alias = "do-not-launch", help_heading = PLACEMENT)]
    pub(super) dry_run: bool,

    /// Set a variable for all programs.
    #[arg(long, num_args = 2, allow_hyphen_values = true, value_names = ["NAME", "VALUE"], help_heading = ENVIRONMENT)]
    pub(super) genv: Vec<OsString>,
    /// Pass on only these variables and PATH.
    #[arg(long, value_delimiter = ',', value_name = "A,B", help_heading = ENVIRONMENT)]
    pub(super) genvlist: Vec<OsString>,
    /// Pass on only PATH.
    #[arg(long, help_heading = ENVIRONMENT)]
    pub(super) genvnone: bool,
    /// As in srun: ALL or NONE, names and NAME=VALUE.
    #[arg(long, value_delimiter = ',', value_name = "LIST", help_heading = ENVIRONMENT)]
    pub(super) export: Vec<OsString>,
    /// Set MASTER_ADDR, RANK, WORLD_SIZE and the other variables that torchrun sets.
    #[arg(long, help_heading = ENVIRONMENT)]
    pub(super) torch: bool,
    /// Set a parameter of Open MPI.
    #[arg(long, alias = "gmca", num_args = 2, allow_hyphen_values = true, value_names = ["NAME", "VALUE"], help_heading = ENVIRONMENT)]
    pub(super) mca: Vec<OsString>,

    /// Put the rank in front of each line of output.
    #[arg(short = 'l', long, visible_aliases = ["label", "tag-output"], help_heading = STREAMS)]
    pub(super) prepend_rank: bool,
    /// Give each rank a terminal as its stdout, so that it writes every line at once.
    #[arg(short, long, help_heading = STREAMS)]
    pub(super) unbuffered: bool,
    /// Write stdout and stderr to files: %r or %t is the rank, %h or %N the node, %j the job.
    #[arg(short, long, value_name = "PATTERN", help_heading = STREAMS)]
    pub(super) output: Option<String>,
    /// As --output, for stdout alone.
    #[arg(long, value_name = "PATTERN", help_heading = STREAMS)]
    pub(super) outfile_pattern: Option<String>,
    /// As --output, for stderr alone.
    #[arg(short, long, visible_alias = "errfile-pattern", value_name = "PATTERN", help_heading = STREAMS)]
    pub(super) error: Option<String>,
    /// Write to DIR/1/rank.N/stdout and stderr.
    #[arg(long, value_name = "DIR", help_heading = STREAMS)]
    pub(super) output_filename: Option<String>,
    /// Who reads standard input: a rank, all or none.
    #[arg(long, visible_alias = "input", short_alias = 'i', value_name = "RANK", default_value = "0", value_parser = values::stdin, help_heading = STREAMS)]
    pub(super) stdin: StdinTarget,

    /// Accepted for compatibility with other launchers; these options ask for the default behaviour.
    #[arg(long, hide = true, aliases = ["genvall", "envall"])]
    allow_run_as_root: bool,
    #[arg(short = 'N', hide = true, value_name = "N", value_parser = |_: &str| values::ambiguous("--nodes", "--ppn"))]
    nodes_or_ppn: Option<u32>,
    #[arg(short = 'c', hide = true, value_name = "N", value_parser = |_: &str| values::ambiguous("--cpus-per-task", "-n"))]
    cpus_or_ranks: Option<u32>,
}

/// One program of the job.
#[derive(Clone, Debug, Args)]
pub(super) struct ProgramArgs {
    /// Ranks to start [default: one for each slot, or 1].
    #[arg(short = 'n', long, visible_aliases = ["np", "ntasks"], alias = "n", value_name = "N", help_heading = PROGRAM)]
    pub ranks: Option<u32>,
    /// Use these nodes: a,b or a:4,b:2 or node[1-3].
    #[arg(short = 'H', visible_short_alias = 'w', long, visible_aliases = ["host", "nodelist"], value_name = "LIST", help_heading = PROGRAM)]
    pub hosts: Vec<String>,
    /// Use the nodes in this file: NAME, NAME:SLOTS or NAME slots=SLOTS on each line.
    #[arg(short = 'f', long, visible_aliases = ["machinefile", "nodefile"], conflicts_with = "hosts", value_name = "FILE", help_heading = PROGRAM)]
    pub hostfile: Option<PathBuf>,
    /// Use only nodes of this architecture, such as x86_64 or aarch64 [default: those that can run the program].
    #[arg(long, value_parser = launcher::arch::parse, help_heading = PROGRAM)]
    pub arch: Option<String>,
    /// Working directory [default: this one].
    #[arg(long, visible_aliases = ["wd", "chdir"], short_alias = 'D', value_name = "DIR", help_heading = PROGRAM)]
    pub wdir: Option<PathBuf>,
    /// Set a variable for this program.
    #[arg(long, num_args = 2, allow_hyphen_values = true, value_names = ["NAME", "VALUE"], help_heading = PROGRAM)]
    pub env: Vec<OsString>,
    /// Set or pass on a variable; before the first program, for all.
    #[arg(short, value_name = "NAME[=VALUE]", help_heading = PROGRAM)]
    pub x: Vec<OsString>,
    /// Pass on only these variables and PATH.
    #[arg(long, value_delimiter = ',', value_name = "A,B", help_heading = PROGRAM)]
    pub envlist: Vec<OsString>,
    /// Pass on only PATH.
    #[arg(long, help_heading = PROGRAM)]
    pub envnone: bool,
    /// Treat colons in the arguments as plain words, not as separators between programs. Set by `--`.
    #[arg(long, hide = true)]
    pub last_program: bool,
    /// The program and its arguments.
    #[arg(trailing_var_arg = true, required = true, value_name = "PROGRAM")]
    pub command: Vec<OsString>,
}
