//! Jobs in the terms of OpenPBS, and its two forms of attribute lists.

use crate::cli::commands::print_json;
use crate::client::jobs::{printable, user};
use crate::{Error, say};
use admin::wire::View;
use batch::{Job, State, WaitReason, clock};
use serde_json::{Map, Value, json};

pub const SERVER: &str = "ssi";
pub const QUEUE: &str = "batch";
/// OpenPBS's `Exit_status` after SIGKILL. PSI/J knows a cancelled job by it.
const KILLED: u32 = 256 + 9;

/// True if `word` names our queue or our server.
pub fn is_destination(word: &str) -> bool {
    matches!(word.split_once('@').unwrap_or((word, SERVER)), (QUEUE | "", SERVER)) && !word.is_empty()
}

/// An ordered attribute list. A dot in a name nests it in JSON, and a null is left out.
pub type Attributes = Vec<(&'static str, Value)>;

pub fn print_list(title: &str, indent: &str, attributes: &Attributes) -> Result<(), Error> {
    let mut text = format!("{title}\n");
    for (name, value) in attributes.iter().filter(|(_, value)| !value.is_null()) {
        text +=
            &format!("{indent}{name} = {}\n", value.as_str().map_or_else(|| value.to_string(), printable));
    }
    say!("{text}")
}

/// Prints objects by name under the key `kind`.
pub fn print_objects(kind: &str, objects: impl Iterator<Item = (String, Attributes)>) -> Result<(), Error> {
    let nest = |attributes: Attributes| {
        let mut object = json!({});
        for (name, value) in attributes.into_iter().filter(|(_, value)| !value.is_null()) {
            *name.split('.').fold(&mut object, |parent, key| &mut parent[key]) = value;
        }
        object
    };
    let objects: Map<String, Value> = objects.map(|(name, attributes)| (name, nest(attributes))).collect();
    print_json(&json!({ "timestamp": clock::now(), "pbs_version": env!("CARGO_PKG_VERSION"), "pbs_server": SERVER, kind: objects })).map(drop)
}

/// Text for a column, with a star if it is cut.
pub fn cut(text: &str, width: usize) -> String {
    let text = printable(text);
    if text.chars().count() <= width { text } else { text.chars().take(width - 1).chain(['*']).collect() }
}

/// Formats a size in the largest unit that divides it.
pub fn size(bytes: u64) -> String {
    let unit = [(40, "tb"), (30, "gb"), (20, "mb")]
        .into_iter()
        .find(|(shift, _)| bytes > 0 && bytes.trailing_zeros() >= *shift);
    let (shift, name) = unit.unwrap_or((10, "kb"));
    format!("{}{name}", bytes.div_ceil(1 << shift))
}

pub fn duration(seconds: u64) -> String {
    format!("{:02}:{:02}:{:02}", seconds / 3_600, seconds / 60 % 60, seconds % 60)
}

/// The seconds for which the job has run; `None` if it has not started.
pub fn elapsed(job: &Job) -> Option<u64> {
    Some(if job.state().is_final() { job.updated } else { clock::now() }.saturating_sub(job.started?))
}

pub fn state_letter(job: &Job) -> char {
    match (job.state(), job.reason()) {
        (State::Queued, WaitReason::UserHold | WaitReason::OperatorHold | WaitReason::Dependency) => 'H',
        (State::Queued, WaitReason::BeginTime) => 'W',
        (State::Queued, _) => 'Q',
        (State::Running, _) if job.array.is_some() => 'B',
        (State::Running, _) => 'R',
        (State::Suspended, _) => 'S',
        (State::Cancelling, _) => 'E',
        _ if job.subjob.is_some() => 'X',
        _ => 'F',
    }
}

pub fn chunk_count(job: &Job) -> u32 {
    job.chunks.iter().map(|chunk| chunk.count).sum()
}

pub fn exec_host(job: &Job, view: &View) -> Option<String> {
    let host = |slot: &batch::NodeAllocation| match slot.cores {
        1 => format!("{}/0", view.name_of(slot.node)),
        cores => format!("{}/0*{cores}", view.name_of(slot.node)),
    };
    joined(job.slots.iter().map(host), "+")
}

pub fn comment(job: &Job) -> Option<String> {
    let reason = job
        .reason_text()
        .filter(|_| job.state() == State::Queued)
        .map(|reason| format!("Not Running: {reason}"));
    reason.or_else(|| Some(job.message.clone()).filter(|message| !message.is_empty()))
}

/// Joins the parts; `None` if there are none.
pub fn joined(parts: impl Iterator<Item = String>, separator: &str) -> Option<String> {
    Some(parts.collect::<Vec<_>>().join(separator)).filter(|text| !text.is_empty())
}

fn select(job: &Job, view: &View) -> Option<String> {
    let chunk = |(index, chunk): (usize, &batch::ResourceChunk)| {
        let mut text = format!("{}:ncpus={}", chunk.count, chunk.cores);
        text.extend((chunk.ranks > 1).then(|| format!(":mpiprocs={}", chunk.ranks)));
        text.extend(
            job.chunk_memory
                .get(index)
                .filter(|bytes| **bytes > 0)
                .map(|bytes| format!(":mem={}", size(*bytes))),
        );
        text.extend(job.chunk_gpus.get(index).filter(|gpus| **gpus > 0).map(|gpus| format!(":ngpus={gpus}")));
        let classes = job.chunk_classes.get(index).into_iter().flat_map(|list| list.split_terminator(','));
        text.extend(classes.map(|class| format!(":class={class}")));
        text.extend(chunk.node.map(|node| format!(":host={}", view.name_of(node))));
        text
    };
    joined(job.chunks.iter().enumerate().map(chunk), "+")
}

pub fn of_job(job: &Job, view: &View) -> Attributes {
    let holds = [(job.user_hold, "u"), (job.operator_hold, "o"), (!job.dependencies.is_empty(), "s")];
    let holds = joined(holds.iter().filter(|(is_set, _)| *is_set).map(|(_, letter)| (*letter).into()), "");
    let arrangement = if job.pack {
        "pack"
    } else if job.scatter {
        "scatter"
    } else {
        "free"
    };
    let vnodes = job.slots.iter().map(|slot| {
        let gpus = if slot.gpus > 0 { format!(":ngpus={}", slot.gpus) } else { String::new() };
        format!("({}:ncpus={}{gpus})", view.name_of(slot.node), slot.cores)
    });
    let used = job.used.unwrap_or_default();
    let percent = used.cpu_us.zip(elapsed(job)).map(|(us, seconds)| us / 10_000 / seconds.max(1));
    let progress = |array: &batch::Array| {
        format!("Queued:{} Running:{} Exiting:0 Expired:{}", array.queued(), array.running, array.ended)
    };
    vec![
        ("Job_Name", json!(job.name)),
        ("Job_Owner", json!(format!("{}@{SERVER}", user(job.uid)))),
        ("resources_used.cpupercent", json!(percent)),
        ("resources_used.cput", json!(used.cpu_us.map(|us| duration((us + 500_000) / 1_000_000)))),
        ("resources_used.mem", json!(used.peak_memory.map(|bytes| format!("{}kb", bytes >> 10)))),
        ("resources_used.ncpus", json!(job.started.map(|_| job.cores()))),
        ("resources_used.walltime", json!(elapsed(job).map(duration))),
        ("job_state", json!(state_letter(job))),
        ("queue", json!(QUEUE)),
        ("server", json!(SERVER)),
        ("Account_Name", json!(Some(&job.account).filter(|account| !account.is_empty()))),
        ("ctime", json!(clock::format(job.submitted))),
        ("depend", json!(joined(job.dependencies.iter().map(ToString::to_string), ","))),
        ("exec_host", json!(exec_host(job, view))),
        ("exec_vnode", json!(joined(vnodes, "+"))),
        ("Execution_Time", json!(job.begin.map(clock::format))),
        ("Hold_Types", json!(holds.as_deref().unwrap_or("n"))),
        ("mtime", json!(clock::format(job.updated))),
        ("qtime", json!(clock::format(job.submitted))),
        ("interactive", json!(job.interactive.then_some("True"))),
        ("Rerunable", json!(if job.rerunnable { "True" } else { "False" })),
        ("Resource_List.mem", json!((job.memory() > 0).then(|| size(job.memory())))),
        ("Resource_List.ncpus", json!(job.cores())),
        ("Resource_List.ngpus", json!(Some(job.gpus()).filter(|gpus| *gpus > 0))),
        ("Resource_List.nodect", json!(chunk_count(job))),
        ("Resource_List.place", json!(format!("{arrangement}{}", if job.exclusive { ":excl" } else { "" }))),
        ("Resource_List.select", json!(select(job, view))),
        ("Resource_List.walltime", json!(job.walltime.map(duration))),
        ("stime", json!(job.started.map(clock::format))),
        ("estimated.start_time", json!(job.estimated_start.map(clock::format))),
        ("run_count", json!(Some(job.runs).filter(|runs| *runs > 0))),
        ("comment", json!(comment(job))),
        ("Exit_status", json!(if job.state() == State::Cancelled { Some(KILLED) } else { job.exit_code })),
        ("array", json!(job.array.as_ref().map(|_| "True"))),
        ("array_state_count", json!(job.array.as_ref().map(progress))),
        ("array_indices_submitted", json!(job.array.as_ref().map(ToString::to_string))),
        ("array_id", json!(job.subjob.map(|subjob| format!("{}[].{SERVER}", subjob.array)))),
        ("array_index", json!(job.subjob.map(|subjob| subjob.index))),
    ]
}
