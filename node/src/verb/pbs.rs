//! `ssi pbs`: help with setting up a PBS server for the cluster.

use super::{Outcome, view};
use crate::say;
use admin::Place;
use clap::Subcommand;
use std::path::Path;

/// Set up PBS for this cluster.
#[derive(Debug, Subcommand)]
pub enum Pbs {
    /// Print qmgr input that creates the cluster's nodes: `ssi pbs nodes | qmgr`.
    Nodes {
        /// Write it for Torque instead of OpenPBS.
        #[arg(long)]
        torque: bool,
    },
}

impl Pbs {
    /// Prints it.
    pub fn run(self, dir: Option<&Path>) -> Outcome {
        let Pbs::Nodes { torque } = self;
        for admin::wire::Node { name, cpus, memory_bytes, .. } in view(&Place::find(dir)?)?.0.nodes {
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
