//! `ssi slurm`: Slurm's commands for the cluster's own queue.

mod arguments;
mod job_row;
mod listing;
mod login;
mod sacct;
mod sbatch;
mod scancel;
mod scontrol;
mod selection;
mod sinfo;
mod squeue;
mod srun;

pub(super) use sbatch::submit_script;

use crate::Error;
use crate::cli::commands::CommandResult;
use crate::programs::SLURM_COMMANDS;
use admin::{SocketPaths, restart};
use arguments::Arguments;
use batch::slurm::UNAVAILABLE;
use batch::slurm::table::{ALLOC, BATCH, RUN};
use std::ffi::OsString;
use std::path::Path;

#[derive(Debug, clap::Subcommand)]
pub enum Slurm {
    /// Queue a batch script; the options override its #SBATCH lines.
    #[command(
        after_help = "Examples:\n  sbatch job.sh input.dat\n  sbatch -N 2 -t 10 --wrap 'srun hostname'"
    )]
    Sbatch(Arguments<BATCH>),
    /// Run parallel tasks in this job, or in a new one.
    #[command(
        after_help = "Examples:\n  srun -n 4 ./solver\n  srun --pty bash\n\nExit code: the highest of the tasks'."
    )]
    Srun(Arguments<RUN>),
    /// Wait for a new job, and run a shell or a command on its first node.
    Salloc(Arguments<ALLOC>),
    /// Show your waiting and running jobs; root sees everyone's.
    Squeue(squeue::Squeue),
    /// Cancel or signal jobs.
    Scancel(scancel::Scancel),
    /// Show the nodes and their states.
    Sinfo(sinfo::Sinfo),
    /// Show jobs with their results and what they have used.
    Sacct(sacct::Sacct),
    /// Show, hold, release, requeue or change jobs, and expand host lists.
    Scontrol(scontrol::Scontrol),
}

/// Tools such as batchspawner take any other failure of `squeue` for the end of their job.
fn report_outage(error: Error) -> CommandResult {
    match &error {
        Error::JobRequest(launcher::rpc::Error::Refused(reason)) if !reason.starts_with(UNAVAILABLE) => {
            Err(error)
        }
        Error::Admin(_) | Error::Cluster(_) | Error::JobRequest(_) => {
            crate::note!("slurm_load_jobs error: Unable to contact slurm controller: {error}");
            Ok(1)
        }
        _ => Err(error),
    }
}

impl Slurm {
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        if !matches!(self, Slurm::Srun(_)) {
            crate::sys::end_on_closed_pipe();
        }
        restart::wait_in_this_process();
        let sockets = &SocketPaths::find(dir)?;
        restart::wait_for(&sockets.admin_socket());
        match self {
            Slurm::Sbatch(arguments) => sbatch::sbatch(sockets, &arguments),
            Slurm::Srun(arguments) => srun::run(sockets, arguments),
            Slurm::Salloc(arguments) => sbatch::salloc(sockets, &arguments),
            Slurm::Squeue(squeue) => squeue.run(sockets).or_else(report_outage),
            Slurm::Scancel(scancel) => scancel.run(sockets),
            Slurm::Sinfo(sinfo) => sinfo.run(sockets),
            Slurm::Sacct(sacct) => sacct.run(sockets),
            Slurm::Scontrol(scontrol) => scontrol.run(sockets),
        }
    }
}

/// Answers `ssi slurm COMMAND --version`, from which tools choose their options; `None` for any other line.
pub fn print_version(line: &[OsString]) -> Option<CommandResult> {
    let [_, slurm, command, option] = line else { return None };
    let is_asked = slurm == "slurm"
        && SLURM_COMMANDS.contains(&command.to_str()?)
        && (option == "--version" || option == "-V");
    is_asked.then(|| crate::say!("slurm 22.05.8 (compatible; ssi {})", env!("CARGO_PKG_VERSION")).map(|()| 0))
}
