//! Nodes and jobs as WIKI records: `#id:KEY=value;KEY=value;`. STATE comes first, because Maui searches the record for that word.

use crate::allocation::{CLASS_PROPERTY, classes_in, gpus_of};
use crate::job::{Job, State};
use admin::wire::{Node, NodeState, View};

/// The limit reported for a job without one: Maui needs a number to plan with.
pub const NO_LIMIT_SECONDS: u64 = 99 * 86_400;
/// WIKI has no attribute for a job's generic resources, so GPUs are reported as disk space, which Maui allocates to tasks
/// in the same way. A GPU has more units than a node has cores, so rounding a task's share down never frees a whole GPU.
const DISK_PER_GPU: u64 = 10_000;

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

/// The value of the node's class property.
pub fn classes_of(node: &Node) -> &str {
    node.info.iter().find(|property| property.key == CLASS_PROPERTY).map_or("", |property| &property.value)
}

/// Classes as a list of Maui's node features.
fn features(classes: &str) -> Option<String> {
    let names: Vec<String> = classes_in(classes).map(|class| escape(&class.to_ascii_lowercase())).collect();
    (!names.is_empty()).then(|| names.join(":"))
}

/// The record of a node on which jobs occupy `used` cores and `used_gpus` GPUs.
pub fn node(node: &Node, used: u32, used_gpus: u32, now: u64) -> String {
    let state = match used {
        _ if node.state() == NodeState::Down => "Down",
        // A stalled node keeps its jobs, but must get no new one.
        0 if node.draining || node.state() != NodeState::Up => "Drained",
        _ if node.draining || node.state() != NodeState::Up => "Draining",
        0 => "Idle",
        _ if used < node.cpus => "Running",
        _ => "Busy",
    };
    let (name, arch, cpus, mib) =
        (escape(&node.name), escape(&node.arch), node.cpus, node.memory_bytes >> 20);
    let mut record = format!(
        "#{name}:STATE={state};UPDATETIME={now};CPROC={cpus};APROC={};CMEMORY={mib};ARCH={arch};",
        cpus.saturating_sub(used)
    );
    if let gpus @ 1.. = gpus_of(node) {
        let free = gpus.saturating_sub(used_gpus);
        // Maui forgets the size of a disk that has no space left.
        let [size, space] = [gpus, free].map(|count| u64::from(count) * DISK_PER_GPU + 1);
        record += &format!("CRES=gpu:{gpus};ARES=gpu:{free};CDISK={size};ADISK={space};");
    }
    record.extend(features(classes_of(node)).map(|features| format!("FEATURE={features};")));
    record
}

/// A job's record, in which a Maui task is one core. The name is sent as EXEC, because Maui takes NAME for the job id.
pub fn job(job: &Job, user: &str, group: &str, view: &View) -> String {
    let state = match job.state() {
        State::Queued if job.reason().forbids_start() => "Hold",
        State::Queued => "Idle",
        State::Running | State::Cancelling => "Running",
        State::Suspended => "Suspended",
        State::Completed => "Completed",
        State::Cancelled | State::Failed => "Removed",
    };
    let Job { number, updated, submitted, .. } = job;
    let (limit, tasks, name) = (job.walltime.unwrap_or(NO_LIMIT_SECONDS), job.cores(), escape(&job.name));
    let mut record = format!(
        "#{number}:STATE={state};UPDATETIME={updated};WCLIMIT={limit};TASKS={tasks};QUEUETIME={submitted};UNAME={user};GNAME={group};EXEC={name};"
    );
    let mib_per_task = job.memory().div_ceil(u64::from(tasks.max(1)) << 20);
    record.extend((mib_per_task > 0).then(|| format!("DMEM={mib_per_task};")));
    let disk_per_task = u64::from(job.gpus()) * DISK_PER_GPU / u64::from(tasks.max(1));
    record.extend((job.gpus() > 0).then(|| format!("DDISK={};", disk_per_task.max(2))));
    record.extend(features(&job.chunk_classes.join(",")).map(|features| format!("RFEATURES={features};")));
    record.extend((!job.account.is_empty()).then(|| format!("ACCOUNT={};", escape(&job.account))));
    if let [chunk] = &job.chunks[..] {
        record.extend(job.scatter.then(|| format!("NODES={};", chunk.count)));
        record.extend((job.scatter || chunk.cores > 1).then(|| format!("TASKPERNODE={};", chunk.cores)));
    }
    let tasks_on = |node: u32, cores: u32| vec![escape(&view.name_of(node)); cores as usize].join(":");
    let named: Vec<String> = job
        .chunks
        .iter()
        .filter_map(|chunk| Some(tasks_on(chunk.node?, chunk.count * chunk.cores)))
        .collect();
    record.extend((!named.is_empty()).then(|| format!("HOSTLIST={};", named.join(":"))));
    if let Some(started) = job.started {
        let tasks: Vec<String> = job.slots.iter().map(|slot| tasks_on(slot.node, slot.cores)).collect();
        record += &format!("STARTTIME={started};TASKLIST={};", tasks.join(":"));
    }
    record.extend(job.state().is_final().then(|| format!("COMPLETETIME={updated};")));
    record
}
