//! The nodes and slots that PBS or Slurm has given to the batch job that we run in.

mod attachment;
mod gpus;
mod slurm;
mod step;

pub(crate) use attachment::{Attachment, Notice};

use crate::hosts::{Error, Host, Resolver};
use base::NodeId;
use std::collections::BTreeMap;
use std::process::{Command, Stdio};

/// A batch system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum System {
    /// OpenPBS or Torque.
    Pbs,
    /// Slurm.
    Slurm,
    /// The cluster's own queue, which sets PBS's variables.
    Ssi,
}

/// What a batch job may use.
#[derive(Clone, Debug)]
pub struct Allocation {
    /// Whose job it is.
    pub system: System,
    /// Its id there.
    pub job: String,
    /// The slots in order. `max_slots` is the number of CPUs that it has on the node.
    pub hosts: Vec<Host>,
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

impl Allocation {
    /// True if the environment describes one.
    pub fn is_present() -> bool {
        variable("PBS_NODEFILE").or_else(slurm::node_list).is_some()
    }

    /// The allocation that the environment describes, if any. Slurm comes first, since sites let it set PBS's variables too.
    pub fn from_environment(resolver: &mut Resolver<'_>) -> Result<Option<Allocation>, Error> {
        if let Some(list) = slurm::node_list() {
            return slurm::allocation(&list, resolver).map(Some);
        }
        let Some(file) = variable("PBS_NODEFILE") else { return Ok(None) };
        let mut hosts = resolver.file(file.as_ref())?;
        let mut lines: BTreeMap<NodeId, u32> = BTreeMap::new();
        hosts.iter().for_each(|host| *lines.entry(host.node).or_default() += host.slots.unwrap_or(1));
        // Without `mpiprocs`, OpenPBS writes one line for a chunk of NCPUS processors.
        let chunk = variable("NCPUS").and_then(|count| count.parse().ok()).unwrap_or(1);
        hosts.iter_mut().for_each(|host| host.max_slots = Some(lines[&host.node].max(chunk)));
        let system = if file.starts_with("/run/ssi/") { System::Ssi } else { System::Pbs };
        Ok(Some(Allocation { system, job: variable("PBS_JOBID").unwrap_or_default(), hosts }))
    }

    /// True if the job has slots on this node.
    pub fn contains(&self, node: NodeId) -> bool {
        self.hosts.iter().any(|host| host.node == node)
    }
}

/// One of the site's commands failed.
#[derive(Debug, thiserror::Error)]
#[error("{program} failed: {reason}")]
pub(crate) struct CommandError {
    program: String,
    reason: String,
}

/// Runs one of the site's commands and returns what it prints.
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
