//! `ssi pbs`: PBS's commands for the cluster's own queue, and help with setting up a real PBS server.

mod attributes;
mod change;
mod links;
mod pbsnodes;
mod qalter;
mod qselect;
mod qstat;

pub use links::{COMMANDS, NEWER_COMMANDS, is_command, print_version, run_real_command};

use crate::cli::commands::CommandResult;
use crate::client::view;
use crate::say;
use admin::SocketPaths;
use clap::Subcommand;
use std::path::Path;

/// Use the queue through PBS's commands, or set up a real PBS.
#[derive(Debug, Subcommand)]
pub enum Pbs {
    /// Print qmgr input that creates the cluster's nodes: `ssi pbs nodes | qmgr`.
    Nodes {
        /// Write it for Torque instead of OpenPBS.
        #[arg(long)]
        torque: bool,
    },
    /// Queue a batch script; the options override its #PBS lines.
    Qsub(Box<super::Submit>),
    /// Show the jobs in the queue.
    Qstat(qstat::Qstat),
    /// Remove queued jobs and end running ones.
    Qdel(change::Qdel),
    /// Keep queued jobs from starting.
    Qhold(change::HoldArgs),
    /// Let held jobs start.
    Qrls(change::HoldArgs),
    /// Change the name, account, time limit or resources of jobs.
    Qalter(qalter::Qalter),
    /// Send a signal to running jobs.
    Qsig(change::Qsig),
    /// End running jobs that are rerunnable, and queue them again.
    Qrerun(super::BatchJobIds),
    /// Print the ids of the jobs that meet some conditions.
    Qselect(qselect::Qselect),
    /// Show the nodes and what the queue's jobs occupy.
    Pbsnodes(pbsnodes::Pbsnodes),
}

impl Pbs {
    /// Runs the subcommand.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        match self {
            Pbs::Nodes { torque } => Pbs::print_qmgr_input(dir, torque),
            Pbs::Qsub(submit) => submit.run(dir),
            Pbs::Qstat(qstat) => qstat.run(dir),
            Pbs::Qdel(qdel) => qdel.run(dir),
            Pbs::Qhold(hold) => hold.run(dir, true),
            Pbs::Qrls(hold) => hold.run(dir, false),
            Pbs::Qalter(qalter) => qalter.run(dir),
            Pbs::Qsig(qsig) => qsig.run(dir),
            Pbs::Qrerun(ids) => change::for_each("qrerun", dir, &ids, false, |queue, job| {
                Ok(super::requeue::on_request(queue, &job, false)?)
            }),
            Pbs::Qselect(qselect) => qselect.run(dir),
            Pbs::Pbsnodes(pbsnodes) => pbsnodes.run(dir),
        }
    }

    fn print_qmgr_input(dir: Option<&Path>, torque: bool) -> CommandResult {
        for admin::wire::Node { name, cpus, memory_bytes, .. } in view(&SocketPaths::find(dir)?)?.0.nodes {
            say!("create node {name}")?;
            if torque {
                say!("set node {name} np = {cpus}")?;
            } else {
                say!("set node {name} resources_available.ncpus = {cpus}")?;
                say!("set node {name} resources_available.mem = {}mb", memory_bytes >> 20)?;
            }
        }
        Ok(0)
    }
}
