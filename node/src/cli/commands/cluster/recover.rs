//! `ssi cluster recover`: restarts a cluster that has lost its majority for good, or whose addresses have all changed.

use crate::cli::commands::CommandResult;
use crate::config::StateDir;
use crate::error::SetupError;
use crate::setup::bootstrap::{join, row};
use crate::{Error, note, say};
use base::Incarnation;
use clap::Args;
use service::group::StoppedReplica;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

const JOIN_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Args)]
#[command(after_help = "Steps:
  1. Stop every node. Make sure that the lost ones cannot come back by themselves.
  2. Put each machine's present address into its node.toml.
  3. On the node with the newest replicas (compare them with --check): ssi cluster recover [--metadata], then ssi node start.
  4. On each other node: ssi cluster recover --from ADDRESS:PORT, then ssi node start.
  5. Remove the lost nodes with ssi rmnode, and run ssi fs check.")]
pub struct Recover {
    /// Follow the recovered node that runs at this address.
    #[arg(long, value_name = "ADDRESS:PORT")]
    from: Option<SocketAddr>,
    /// Also make this node's copy of the filesystem's metadata the only one. Use it only if most of the nodes with a copy
    /// are lost: changes that had not reached this one are lost too.
    #[arg(long, conflicts_with = "from")]
    metadata: bool,
    /// Only show how far this node's replicas of the batch queue and the table of records reach. The newest has the highest
    /// term, and then the highest entry.
    #[arg(long, conflicts_with_all = ["from", "metadata"])]
    check: bool,
    /// Do not hold the waiting batch jobs, and skip no job numbers. Use it only if this node has the queue's last change:
    /// otherwise jobs run twice.
    #[arg(long, conflicts_with_all = ["from", "check"])]
    no_hold: bool,
}

impl Recover {
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let state = StateDir::chosen(dir)?;
        let mut config = state.load()?;
        crate::supervisor::wait_until_free(&state, Duration::ZERO).map_err(|_| SetupError::NodeRunning)?;
        let start = format!("start it: ssi node start --dir {}", state.0.display());
        if let Some(seed) = self.from {
            // The cluster knows a node by its name, which may have been changed in the cluster table.
            let saved = membership::saved_view(&state.0)?;
            config.name = saved.node(config.node_id()).map_or(config.name, |row| row.name.clone());
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.map_err(Error::step("start a runtime"))?;
            let (id, key) = (config.id, state.key()?);
            let joined = runtime.block_on(join(&state, config, seed, &key, JOIN_TIMEOUT))?;
            if joined.id != id {
                return Err(SetupError::NotInRecoveredCluster { dir: state.0.clone(), seed, id }.into());
            }
            membership::discard_log(&state.0)?;
            for kept in service::group::set_aside_all(&state.0)? {
                say!(
                    "this node's replica is kept in {}; it may be newer than the recovered one, so keep it until you have checked the jobs and services",
                    kept.display()
                )?;
            }
            say!("node {id} follows the recovered cluster; {start}")?;
            return Ok(0);
        }
        let replicas = StoppedReplica::all(&state.0, &[batch::DIRECTORY, records::DIRECTORY])?;
        replicas.iter().try_for_each(|replica| say!("{replica}"))?;
        if self.check {
            return Ok(0);
        }
        if self.metadata {
            lustre_like_fs::recover_metadata(&state.mdt_dir(&config), config.node_id())?;
            note!(
                "ssi: warning: changes of files that had not reached this node's copy of the metadata are lost, even synced \
                 ones, and the space of their data is not freed"
            );
        }
        for replica in replicas {
            let holds_jobs =
                replica.dir.ends_with(batch::DIRECTORY) && replica.last.is_some() && !self.no_hold;
            replica.recover(config.node_id(), holds_jobs.then(batch::recovery_command))?;
            if holds_jobs {
                say!(
                    "waiting batch jobs are held, as they may have run or been cancelled already; see `ssi jobs` and `ssi job release`"
                )?;
            }
            if replica.last.is_none() || replica.has_lost_entries {
                note!(
                    "ssi: warning: if another node has a better copy of {}, put that in its place and repeat this command; otherwise what it lacks is lost",
                    replica.dir.display()
                );
            }
        }
        membership::recover_table(&state.0, &row(&config, Incarnation(0)))?;
        say!("node {} is the only voter of cluster {}; {start}", config.id, config.cluster)?;
        say!("then, on each other node: ssi cluster recover --from {}", config.control_address())?;
        Ok(0)
    }
}
