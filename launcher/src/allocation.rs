//! The nodes and slots that PBS or Slurm has given to the batch job that we run in.

mod attachment;
#[doc(hidden)]
pub mod command;
mod gpus;
mod pbs;
mod slurm;
mod step;
mod threads;
#[doc(hidden)]
pub mod tmpdir;

pub(crate) use attachment::{BatchAttachment, BatchNotice};
pub(crate) use step::OutsideSlurm;

use crate::hosts::{Error, Host, Resolver};
use base::NodeId;
use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::time::Duration;

#[doc(hidden)]
pub use crate::compat::allocation::*;

/// The name of a file that the cluster's own queue puts beside the node file: a host file with the job's cores on each
/// node.
pub const CORES_FILE: &str = "cores";
/// The name of a file beside the node file, if the job's chunks differ in `ompthreads`. It has the node file's lines,
/// each followed by that rank's thread count.
pub const THREADS_FILE: &str = "threads";
/// Set by the cluster's own queue: the seconds between SIGTERM and SIGKILL.
pub const KILL_DELAY_VARIABLE: &str = "SSI_KILL_DELAY";

/// A batch system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BatchSystem {
    /// OpenPBS or Torque.
    Pbs,
    /// Slurm.
    Slurm,
    /// The cluster's own queue, which sets PBS's variables.
    Ssi,
}

/// The nodes and resources that a batch job may use.
#[derive(Clone, Debug)]
pub struct Allocation {
    /// The batch system that runs the job.
    pub system: BatchSystem,
    /// The job's id in the batch system.
    pub job: String,
    /// The job's slots, in order. `max_slots` is the number of CPUs that the job has on the node.
    pub hosts: Vec<Host>,
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

impl Allocation {
    /// True if the environment variables describe a batch allocation.
    pub fn is_present() -> bool {
        variable("PBS_NODEFILE").or_else(slurm::node_list).is_some()
    }

    /// The allocation that the environment describes, if any. Slurm comes first, since sites let it set PBS's variables too.
    pub fn from_environment(resolver: &mut Resolver<'_>) -> Result<Option<Allocation>, Error> {
        if let Some(list) = slurm::node_list() {
            return slurm::allocation(&list, resolver).map(Some);
        }
        variable("PBS_NODEFILE").map(|file| pbs::allocation(&file, resolver)).transpose()
    }

    /// The time between SIGTERM and SIGKILL, if the batch system sets one.
    pub(crate) fn kill_delay(&self) -> Option<Duration> {
        let seconds: u32 =
            variable(KILL_DELAY_VARIABLE).filter(|_| self.system == BatchSystem::Ssi)?.parse().ok()?;
        Some(Duration::from_secs(seconds.into()))
    }

    /// Moves the slots that the job's other launches leave free to the front. `used` is their cores by node, and `width`
    /// the cores of one new rank.
    pub fn prefer_free(&mut self, used: &BTreeMap<u32, u64>, width: u32) {
        if used.is_empty() {
            return;
        }
        let slots = self.hosts.iter().flat_map(|host| {
            std::iter::repeat_n(
                Host { slots: host.slots.map(|_| 1), ..host.clone() },
                host.slots.unwrap_or(1) as usize,
            )
        });
        let (mut taken, mut slot_cores) = (used.clone(), BTreeMap::<NodeId, u64>::new());
        for host in &self.hosts {
            *slot_cores.entry(host.node).or_default() +=
                u64::from(host.slots.unwrap_or(1)) * u64::from(width.max(1));
        }
        let rank = |host: Host| {
            let cores = taken.entry(host.node.0).or_default();
            *cores += u64::from(width.max(1));
            let sharers = (*cores - 1) / u64::from(host.max_slots.unwrap_or(1).max(1));
            let on_slot = (*cores - 1) / slot_cores[&host.node].max(1);
            ((sharers, on_slot, used.contains_key(&host.node.0)), host)
        };
        let mut ranked: Vec<_> = slots.take(crate::RANKS_MAX as usize).map(rank).collect();
        ranked.sort_by_key(|(rank, _)| *rank);
        self.hosts = ranked.into_iter().map(|(_, host)| host).collect();
    }

    /// True if the job has slots on this node.
    pub fn contains(&self, node: NodeId) -> bool {
        self.hosts.iter().any(|host| host.node == node)
    }
}

/// A command of the batch system failed.
#[derive(Debug, thiserror::Error)]
#[error("{program} failed: {reason}")]
pub(crate) struct CommandError {
    program: String,
    reason: String,
}

/// Runs a command of the batch system and returns its output.
pub(crate) fn output_of(command: &mut Command) -> Result<String, CommandError> {
    let reason = match command.stdin(Stdio::null()).output() {
        Ok(output) if output.status.success() => {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        Ok(output) => format!("{} ({})", String::from_utf8_lossy(&output.stderr).trim(), output.status),
        Err(error) => error.to_string(),
    };
    Err(CommandError { program: command.get_program().to_string_lossy().into_owned(), reason })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_slots_come_first() {
        let order = |used: &[(u32, u64)], width| {
            let host = |node| Host {
                node: NodeId(node),
                spelling: String::new(),
                slots: Some(2),
                max_slots: Some(2),
            };
            let mut allocation =
                Allocation { system: BatchSystem::Pbs, job: String::new(), hosts: [1, 2].map(host).into() };
            allocation.prefer_free(&used.iter().copied().collect(), width);
            allocation.hosts.iter().map(|host| host.node.0).collect::<Vec<_>>()
        };
        assert_eq!(order(&[(1, 1)], 1), [2, 2, 1, 1]);
        assert_eq!(order(&[(1, 1), (2, 1)], 1), [1, 2, 1, 2]);
        assert_eq!(order(&[(1, 3), (2, 2)], 1), [1, 2, 2, 1]);
        assert_eq!(order(&[(1, 1)], 2)[0], 2);

        let host =
            |node| Host { node: NodeId(node), spelling: String::new(), slots: Some(2), max_slots: Some(8) };
        let mut wide =
            Allocation { system: BatchSystem::Ssi, job: String::new(), hosts: [1, 2].map(host).into() };
        wide.prefer_free(&[(1, 2), (2, 1)].into(), 1);
        assert_eq!(wide.hosts[0].node, NodeId(2), "a free slot comes before a free core");
    }
}
