//! Nodes and jobs as WIKI records: `#id:KEY=value;KEY=value;`. STATE comes first, because Maui searches the record for that word.

use super::tasks::{DISK_PER_GPU, Tasks};
use crate::allocation::{CLASS_PROPERTY, classes_in, gpus_in_table, is_usable, property};
use crate::job::{Job, State};
use crate::wire::NodeUsage;
use base::NodeId;
use membership::{Node, View};

/// The limit reported for a job without one: Maui needs a number to plan with.
const NO_LIMIT_SECONDS: u64 = 99 * 86_400;
/// Maui never starts a job that could end after its last date, which is in 2037.
const LIMIT_SECONDS_MAX: u64 = 365 * 86_400;

/// The job's time limit as Maui knows it.
pub fn limit_of(job: &Job) -> u64 {
    job.walltime.map_or(NO_LIMIT_SECONDS, |seconds| seconds.min(LIMIT_SECONDS_MAX))
}

/// The escaped names of a job's user and group.
#[derive(Clone, Default)]
pub struct Owner {
    pub user: String,
    pub group: String,
}

/// Percent-encodes every character that could be WIKI syntax. Maui splits at `;` even behind a backslash.
pub fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"._-@".contains(&byte) {
            escaped.push(byte.into());
        } else {
            escaped += &format!("%{byte:02X}");
        }
    }
    escaped
}

/// Classes as a list of Maui's node features.
fn features(classes: &str) -> Option<String> {
    let names: Vec<String> = classes_in(classes).map(|class| escape(&class.to_ascii_lowercase())).collect();
    (!names.is_empty()).then(|| names.join(":"))
}

/// The record of a node on which jobs occupy `used`. Without `has_features`, those of `maui.cfg` stay in force.
pub fn node(node: &Node, used: NodeUsage, has_features: bool, now: u64) -> String {
    let cores = if used.exclusive { node.cpus } else { used.cores };
    let state = match cores {
        _ if !node.is_alive() => "Down",
        // A stalled node keeps its jobs, but must get no new one.
        0 if !is_usable(node) => "Drained",
        _ if !is_usable(node) => "Draining",
        0 => "Idle",
        _ if cores < node.cpus => "Running",
        _ => "Busy",
    };
    let (name, arch, cpus, mib) =
        (escape(&node.name), escape(&node.arch), node.cpus, node.memory_bytes >> 20);
    let mut record = format!(
        "#{name}:STATE={state};UPDATETIME={now};CPROC={cpus};APROC={};CMEMORY={mib};ARCH={arch};AMEMORY={};",
        cpus.saturating_sub(cores),
        node.memory_bytes.saturating_sub(used.memory) >> 20
    );
    let gpus = gpus_in_table(node);
    let free = gpus.saturating_sub(used.gpus);
    record.extend((gpus > 0).then(|| format!("CRES=gpu:{gpus};ARES=gpu:{free};")));
    // Maui forgets the size of a disk that has no space left.
    let [size, space] = [gpus, free].map(|count| u64::from(count) * DISK_PER_GPU + 1);
    record += &format!("CDISK={size};ADISK={space};");
    if has_features {
        record += &format!(
            "FEATURE={};",
            features(property(node, CLASS_PROPERTY)).as_deref().unwrap_or("no%20class")
        );
    }
    record
}

/// The records that make Maui forget a waiting job. If it has the job as running beyond its limit, the first only ends
/// that run.
pub fn removal(job: &Job, now: u64) -> [String; 2] {
    let ended = job.requeued.unwrap_or(now);
    [(); 2].map(|()| format!("#{}:STATE=Removed;UPDATETIME={now};COMPLETETIME={ended};", job.number))
}

/// A job's record. The name is sent as EXEC, because Maui takes NAME for the job id. UPDATETIME is the present, because
/// Maui drops a new job with an old one. It keeps what a record leaves out, so unset conditions are sent too.
pub fn job(
    job: &Job,
    is_held: bool,
    tasks: &Tasks,
    Owner { user, group }: &Owner,
    view: &View,
    now: u64,
) -> String {
    let state = match job.state() {
        State::Queued if is_held => "Hold",
        State::Queued => "Idle",
        State::Running | State::Cancelling => "Running",
        State::Suspended => "Suspended",
        State::Completed => "Completed",
        State::Cancelled | State::Failed => "Removed",
    };
    let Job { number, updated, submitted, .. } = job;
    let Tasks { count, nodes, per_node, mib_each, disk_each, classes, hosts } = tasks;
    let (limit, name) = (limit_of(job), escape(&job.name));
    let mut record = format!(
        "#{number}:STATE={state};UPDATETIME={now};WCLIMIT={limit};TASKS={count};QUEUETIME={submitted};UNAME={user};\
         GNAME={group};EXEC={name};DMEM={mib_each};DDISK={disk_each};NODES={nodes};TASKPERNODE={per_node};RFEATURES={};",
        features(classes).as_deref().unwrap_or(":")
    );
    record.extend((!job.account.is_empty()).then(|| format!("ACCOUNT={};", escape(&job.account))));
    let tasks_on = |(node, tasks): &(NodeId, u32)| {
        let name = view.node(*node).map_or_else(|| node.to_string(), |node| escape(&node.name));
        vec![name; *tasks as usize].join(":")
    };
    let list = hosts.iter().map(tasks_on).collect::<Vec<_>>().join(":");
    match job.started.filter(|_| job.state() != State::Queued) {
        Some(started) => record += &format!("STARTTIME={started};TASKLIST={list};"),
        None if hosts.is_empty() => {}
        None => record += &format!("HOSTLIST={list};"),
    }
    record.extend(job.state().is_final().then(|| format!("COMPLETETIME={updated};")));
    record
}
