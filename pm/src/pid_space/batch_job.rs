//! What process management knows of the batch queue's jobs.
//!
//! A job's processes have a supplementary group of their own, its *mark*. Credentials travel with every remote start and
//! every move, also through nodes of an older release, so the mark tells a node which job's cgroups a process must join.

use crate::wire::TaskSpec;
use base::NodeId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::OnceLock;

/// The group ids that are marks. They are above the default ranges of SSSD and FreeIPA, and below 2^31.
pub const MARKS: Range<u32> = 0x7800_0000..0x7c00_0000;

/// A file beside the admin socket with `MAJOR:MINOR` of each of the node's GPUs, one on each line.
pub const GPU_NUMBERS_FILE: &str = "gpu-numbers";

/// The supplementary group that identifies the processes of one job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct JobMark(pub u32);

impl JobMark {
    /// The mark among a process's supplementary groups, if it belongs to a job.
    pub fn among(groups: &[u32]) -> Option<JobMark> {
        groups.iter().copied().find(|group| MARKS.contains(group)).map(JobMark)
    }
}

/// Chooses which of a job's `NAME=VALUE` pairs on this node (the second argument) replace those of a task (the first).
pub type ChooseVariables = fn(&[String], Vec<String>) -> Vec<String>;

/// The rules that the queue sets for the tasks that this node's processes start.
#[derive(Debug, Default)]
pub struct JobRules {
    /// The nodes of each job that is confined to them.
    confined: Mutex<BTreeMap<JobMark, BTreeSet<NodeId>>>,
    /// The job that a client's tasks join, by the client's pid and uid.
    admitted: Mutex<BTreeMap<(u32, u32), JobMark>>,
    /// The variables that describe each job's share of this node.
    variables: Mutex<BTreeMap<JobMark, (Vec<String>, ChooseVariables)>>,
    /// The choice for a job that has no share of this node.
    without_share: OnceLock<ChooseVariables>,
}

impl JobRules {
    /// Lets the job's processes start tasks on, and move to, these nodes only. `None` removes the rule.
    pub fn confine(&self, job: JobMark, nodes: Option<BTreeSet<NodeId>>) {
        let mut confined = self.confined.lock();
        match nodes {
            Some(nodes) => confined.insert(job, nodes),
            None => confined.remove(&job),
        };
    }

    /// Gives these variables to the job's tasks that come from other nodes. `None` removes the rule.
    pub fn set_variables(&self, job: JobMark, pairs: Option<Vec<String>>, choose: ChooseVariables) {
        let mut variables = self.variables.lock();
        match pairs {
            Some(pairs) => variables.insert(job, (pairs, choose)),
            None => variables.remove(&job),
        };
    }

    /// Sets the rule for the jobs that have none of their own, because they have no share of this node.
    #[doc(hidden)]
    pub fn set_default_variables(&self, choose: ChooseVariables) {
        let _ = self.without_share.set(choose);
    }

    /// Replaces the variables that a task has brought from another node of its job. An emptied environment stays so.
    pub(crate) fn adapt_environment(&self, spec: &mut TaskSpec) {
        let job = spec.credentials.as_ref().and_then(|own| JobMark::among(&own.groups));
        let default = || Some((Vec::new(), *self.without_share.get()?));
        let Some((pairs, choose)) =
            job.and_then(|job| self.variables.lock().get(&job).cloned().or_else(default))
        else {
            return;
        };
        let own: Vec<String> =
            spec.env.iter().map(|pair| String::from_utf8_lossy(pair).into_owned()).collect();
        if !own.iter().any(|pair| pair.starts_with("PBS_JOBID=")) {
            return;
        }
        crate::environment::replace(&mut spec.env, choose(&own, pairs).into_iter().map(Into::into));
    }

    /// Makes the tasks of a process's later connections a part of `job`. `None` ends that.
    pub fn admit(&self, pid: u32, uid: u32, job: Option<JobMark>) {
        let mut admitted = self.admitted.lock();
        match job {
            Some(job) => admitted.insert((pid, uid), job),
            None => admitted.remove(&(pid, uid)),
        };
    }

    /// The groups of the tasks of a client that has `groups` itself.
    pub(crate) fn groups_of(&self, pid: u32, uid: u32, mut groups: Vec<u32>) -> Vec<u32> {
        if let Some(JobMark(mark)) = self.admitted.lock().get(&(pid, uid)) {
            groups.retain(|group| !MARKS.contains(group));
            groups.push(*mark);
        }
        groups
    }

    /// False if `job` is confined to other nodes.
    pub(crate) fn allows(&self, job: Option<JobMark>, node: NodeId) -> bool {
        job.is_none_or(|job| self.confined.lock().get(&job).is_none_or(|nodes| nodes.contains(&node)))
    }
}

/// A client sets this variable for a task that must join a job of PBS or Slurm. A node of an older release ignores it.
/// It is empty unless the batch system is to adopt the task's session.
pub const JOIN_VARIABLE: &str = "SSI_JOIN_BATCH_JOB";
/// The name under which the `ssi` binary joins that job, and then executes its arguments.
pub const JOIN_PROGRAM: &str = "ssi-join-job";

fn join_request(spec: &TaskSpec) -> Option<&[u8]> {
    let mut values =
        spec.env.iter().filter_map(|pair| pair.strip_prefix(JOIN_VARIABLE.as_bytes())?.strip_prefix(b"="));
    values.next().filter(|_| spec.program.is_empty())
}

/// True if PBS will adopt the task's session, and so kill all processes in it when the job ends.
pub(crate) fn is_adopted(spec: &TaskSpec) -> bool {
    join_request(spec).is_some_and(|value| !value.is_empty())
}

/// The task with [`JOIN_PROGRAM`] in front of its command, if it asks for that.
pub(crate) fn with_join_program(spec: &TaskSpec) -> Option<TaskSpec> {
    join_request(spec)?;
    let argv = [JOIN_PROGRAM.into()].into_iter().chain(spec.argv.iter().cloned()).collect();
    Some(TaskSpec { program: "/run/ssi/bin/ssi".into(), argv, ..spec.clone() })
}
