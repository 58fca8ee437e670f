//! `scontrol show`: prints jobs, nodes and settings as records of `Key=value`, and converts host lists.

use crate::Error;
use crate::cli::commands::CommandResult;
use crate::cli::commands::jobs::slurm::job_row::{JobRow, or_null, state, time_or};
use crate::cli::commands::jobs::slurm::listing::print_lines;
use crate::cli::commands::jobs::slurm::selection::Ids;
use crate::cli::commands::jobs::slurm::sinfo::{NodeRow, node_list};
use crate::client::jobs::connect;
use crate::client::view;
use admin::SocketPaths;
use batch::slurm::values::long_duration;
use batch::slurm::{ARRAY_SIZE_MAX, PARTITION, Problem};
use launcher::hostlist;

/// The lines of one record.
type Record = Vec<String>;

fn job_record(row: &JobRow) -> Record {
    let (job, options) = (&row.job, row.options().unwrap_or_default());
    let array = job.subjob.map(|own| format!(" ArrayJobId={} ArrayTaskId={}", own.array, row.index()));
    let [requeue, batch] = [job.rerunnable, !job.interactive].map(u8::from);
    let mut lines = vec![
        format!("JobId={}{} JobName={}", row.number(), array.unwrap_or_default(), or_null(&job.name)),
        format!("UserId={}({}) GroupId={}({})", row.user(), job.uid, row.group(), job.gid),
        format!("Account={} QOS=(null)", or_null(&job.account)),
        format!("JobState={} Reason={} Dependency={}", state(job), row.reason(), row.dependencies()),
        format!("Requeue={requeue} Restarts={} BatchFlag={batch} ExitCode={}", job.restarts, row.exit_code()),
        format!("RunTime={} TimeLimit={}", long_duration(row.elapsed()), row.time_limit(long_duration)),
        format!("SubmitTime={}", batch::clock::format_iso(job.submitted)),
        format!(
            "StartTime={} EndTime={}",
            time_or(job.started, "Unknown"),
            time_or(row.latest_end(), "Unknown")
        ),
        format!("Partition={PARTITION}"),
        format!("NodeList={}", or_null(&row.node_list())),
        format!("BatchHost={}", row.first_node()),
        format!("NumNodes={} NumCPUs={} NumTasks={}", row.node_count(), job.cores(), job.ranks()),
        format!("TRES={}", row.resources()),
        format!("Command={}", or_null(&options.command)),
        format!("WorkDir={}", row.directory()),
        format!("StdErr={}", row.output(true)),
        format!("StdOut={}", row.output(false)),
    ];
    let notes = [("Comment", &options.comment), ("SystemComment", &job.message)];
    lines.extend(
        notes
            .iter()
            .filter(|(_, text)| !text.is_empty())
            .map(|(key, text)| format!("{key}={}", or_null(text))),
    );
    lines
}

fn jobs(sockets: &SocketPaths, list: &[String]) -> Result<Vec<Record>, Error> {
    let (ids, mut queue) = (Ids::parse(list)?, connect(sockets)?);
    let jobs = ids.fetch(&mut queue, false)?;
    if let Some(unknown) = ids.missing(&jobs).pop() {
        return Err(unknown.into());
    }
    let mut rows = JobRow::all(jobs, view(sockets)?.0, true, |job| job.array.is_none() && ids.covers(job));
    for row in &mut rows {
        row.payload = Some(queue.paths(row.job.id())?.into());
    }
    Ok(rows.iter().map(job_record).collect())
}

fn node_record(row: &NodeRow) -> Record {
    let NodeRow { node, usage } = row;
    vec![
        format!("NodeName={} Arch={}", node.name, node.arch),
        format!("CPUAlloc={} CPUTot={}", usage.cores, node.cpus),
        format!("AvailableFeatures={}", row.features()),
        format!("Gres={}", row.gpus()),
        format!("NodeAddr={0} NodeHostName={0}", node.name),
        format!("RealMemory={} AllocMem={}", node.memory_bytes >> 20, usage.memory >> 20),
        format!("State={}", row.state().0.to_ascii_uppercase()),
        format!("Partitions={PARTITION}"),
    ]
}

fn partition_record(rows: &[NodeRow]) -> Record {
    let cpus: u32 = rows.iter().map(|row| row.node.cpus).sum();
    vec![
        format!("PartitionName={PARTITION}"),
        "Default=YES DefaultTime=NONE MaxNodes=UNLIMITED MaxTime=UNLIMITED".into(),
        format!("Nodes={}", node_list(rows)),
        format!("State=UP TotalCPUs={cpus} TotalNodes={}", rows.len()),
    ]
}

fn configuration(sockets: &SocketPaths) -> Result<String, Error> {
    let settings = connect(sockets)?.settings()?;
    let pairs = [
        ("ClusterName", view(sockets)?.0.cluster),
        (
            "DefMemPerCPU",
            settings.default_memory().map_or("UNLIMITED".into(), |bytes| (bytes >> 20).to_string()),
        ),
        ("KillWait", format!("{} sec", settings.kill_delay_seconds())),
        ("MaxArraySize", ARRAY_SIZE_MAX.to_string()),
        // The queue keeps a number of ended jobs, for no certain time. So tools should ask sacct, and not squeue.
        ("MinJobAge", "2 sec".into()),
        ("SchedulerType", if settings.backfills() { "sched/backfill" } else { "sched/builtin" }.into()),
        ("TmpFS", settings.tmpdir_root().into()),
    ];
    Ok(pairs.map(|(key, value)| format!("{key:<23} = {value}\n")).concat())
}

pub fn run(sockets: &SocketPaths, words: &[String], is_oneliner: bool) -> CommandResult {
    let (entity, list) = match words[0].split_once('=') {
        Some((entity, list)) => (entity, Some(list.to_owned())),
        None => (&words[0][..], (words.len() > 1).then(|| words[1..].join(","))),
    };
    let hosts = || {
        let list = list.clone().or(std::env::var("SLURM_JOB_NODELIST").ok());
        let list = list.ok_or_else(|| Problem::Expected("a host list, because this is no job").at(entity))?;
        Ok::<_, Error>(hostlist::expand(&list)?)
    };
    let records = match entity.to_ascii_lowercase().trim_end_matches('s') {
        "job" | "jobid" => jobs(sockets, list.as_slice())?,
        "node" => NodeRow::all(sockets, list.as_deref())?.iter().map(node_record).collect(),
        "partition" | "part" => vec![partition_record(&NodeRow::all(sockets, None)?)],
        "config" => return print_lines(&configuration(sockets)?),
        "hostname" => return print_lines(&String::from_iter(hosts()?.into_iter().map(|name| name + "\n"))),
        "hostlist" => return print_lines(&(hostlist::compress(&hosts()?) + "\n")),
        _ => {
            return Err(Problem::Expected("job, node, partition, config, hostnames or hostlist")
                .at(entity)
                .into());
        }
    };
    let (between, end) = if is_oneliner { (" ", "\n") } else { ("\n   ", "\n\n") };
    print_lines(&String::from_iter(records.iter().map(|lines| lines.join(between) + end)))
}
