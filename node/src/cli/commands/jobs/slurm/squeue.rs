//! `squeue`: lists jobs.

use super::job_row::{JobRow, or_null, state, time_or};
use super::listing::Listing;
use super::selection::{self, Filter, Ids};
use crate::cli::commands::CommandResult;
use crate::client::jobs::{connect, printable};
use admin::SocketPaths;
use batch::slurm::PARTITION;
use batch::slurm::format::Field;
use batch::slurm::values::{duration, size_text};
use batch::{Job, State};

const DEFAULT: &str = "%.18i %.9P %.8j %.8u %.2t %.10M %.6D %R";
const LONG: &str = "%.18i %.9P %.8j %.8u %.8T %.10M %.9l %.6D %R";
const START: &str = "%.18i %.9P %.8j %.8u %.2t %.19S %.6D %20Y %R";
/// The fields that cost a request for each job.
const OF_PAYLOAD: [&str; 5] = ["Command", "Comment", "WorkDir", "StdOut", "StdErr"];

const FIELDS: &[Field<JobRow>] = &[
    Field::new('A', "JobID", "JOBID", JobRow::number),
    Field::new('i', "JobArrayID", "JOBID", JobRow::id),
    Field::new('F', "ArrayJobID", "ARRAY_JOB_ID", |row| row.job.full_id().number.0.to_string()),
    Field::new('K', "ArrayTaskID", "ARRAY_TASK_ID", JobRow::index),
    Field::new('j', "Name", "NAME", |row| printable(&row.job.name)),
    Field::new('u', "UserName", "USER", JobRow::user),
    Field::new('U', "UserID", "UID", |row| row.job.uid.to_string()),
    Field::new('g', "GroupName", "GROUP", JobRow::group),
    Field::new('a', "Account", "ACCOUNT", |row| or_null(&row.job.account)),
    Field::new('P', "Partition", "PARTITION", |_| PARTITION.into()),
    Field::new('q', "QOS", "QOS", |_| or_null("")),
    Field::new('Q', "PriorityLong", "PRIORITY", |row| {
        u64::from(u32::MAX).saturating_sub(row.job.number).to_string()
    }),
    Field::new('T', "State", "STATE", |row| state(&row.job).into()),
    Field::new('t', "StateCompact", "ST", JobRow::state_code),
    Field::new('r', "Reason", "REASON", |row| row.reason().into()),
    Field::new('R', "ReasonList", "NODELIST(REASON)", |row| match row.reason() {
        "None" => row.node_list(),
        reason => format!("({reason})"),
    }),
    Field::new('E', "Dependency", "DEPENDENCY", JobRow::dependencies),
    Field::new('N', "NodeList", "NODELIST", JobRow::node_list),
    Field::new('Y', "SchedNodes", "SCHEDNODES", |_| or_null("")),
    Field::new('B', "BatchHost", "EXEC_HOST", JobRow::first_node),
    Field::new('D', "NumNodes", "NODES", |row| row.node_count().to_string()),
    Field::new('C', "NumCPUs", "CPUS", |row| row.job.cores().to_string()),
    Field::new('c', "MinCPUs", "MIN_CPUS", |row| {
        row.job.chunks.last().map_or(0, |own| own.cores).to_string()
    }),
    Field::new(' ', "NumTasks", "TASKS", |row| row.job.ranks().to_string()),
    Field::new('m', "MinMemory", "MIN_MEMORY", |row| size_text(*row.job.chunk_memory.last().unwrap_or(&0))),
    Field::new('b', "tres-per-node", "TRES_PER_NODE", |row| {
        row.job.chunk_gpus.first().map_or("N/A".into(), |count| format!("gres:gpu:{count}"))
    }),
    Field::new(' ', "tres-alloc", "TRES_ALLOC", JobRow::resources),
    Field::new('f', "Feature", "FEATURES", |row| {
        or_null(row.job.chunk_classes.first().map_or("", |own| own))
    }),
    Field::new('M', "TimeUsed", "TIME", |row| duration(row.elapsed())),
    Field::new('l', "TimeLimit", "TIME_LIMIT", |row| row.time_limit(duration)),
    Field::new('L', "TimeLeft", "TIME_LEFT", |row| {
        row.time_limit(|all| duration(all.saturating_sub(row.elapsed())))
    }),
    Field::new('V', "SubmitTime", "SUBMIT_TIME", |row| batch::clock::format_iso(row.job.submitted)),
    Field::new('S', "StartTime", "START_TIME", |row| {
        time_or(row.job.started.or(row.job.estimated_start).or(row.job.begin), "N/A")
    }),
    Field::new('e', "EndTime", "END_TIME", |row| time_or(row.latest_end(), "N/A")),
    Field::new(' ', "RestartCnt", "RESTART_COUNT", |row| row.job.restarts.to_string()),
    Field::new('o', "Command", "COMMAND", |row| or_null(&row.options().unwrap_or_default().command)),
    Field::new('k', "Comment", "COMMENT", |row| or_null(&row.options().unwrap_or_default().comment)),
    Field::new('Z', "WorkDir", "WORK_DIR", JobRow::directory),
    Field::new(' ', "StdOut", "STDOUT", |row| row.output(false)),
    Field::new(' ', "StdErr", "STDERR", |row| row.output(true)),
];

#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true, infer_long_args = true, args_override_self = true)]
#[command(after_help = "Examples:\n  squeue --me\n  squeue -h -t all -j 7 -o '%i %T'")]
pub struct Squeue {
    /// Only these jobs, arrays or subjobs: 7,8_3.
    #[arg(short, long, value_name = "LIST")]
    jobs: Vec<String>,
    #[command(flatten)]
    filter: Filter,
    /// Give each waiting subjob a line of its own.
    #[arg(short = 'r', long)]
    array: bool,
    /// Show when the waiting jobs are expected to start.
    #[arg(long)]
    start: bool,
    #[command(flatten)]
    listing: Listing,
}

impl Squeue {
    pub fn run(mut self, sockets: &SocketPaths) -> CommandResult {
        let default = if self.start {
            START
        } else if self.listing.long {
            LONG
        } else {
            DEFAULT
        };
        let (format, ids) = (self.listing.format(FIELDS, "SQUEUE_FORMAT", default)?, Ids::parse(&self.jobs)?);
        let (cluster, mut queue) = (crate::client::view(sockets)?, connect(sockets)?);
        self.filter.resolve_users(sockets);
        let nodes = selection::nodes(self.filter.nodelist.as_deref(), &cluster)?;
        if format.has("StartTime") {
            queue.request_details();
        }
        let has_states = !self.filter.states.is_empty();
        let jobs = ids.fetch(&mut queue, has_states)?;
        // As in Slurm, only a single unknown id is an error.
        if jobs.is_empty()
            && let Ok([unknown]) = <[_; 1]>::try_from(ids.missing(&jobs))
        {
            return Err(unknown.into());
        }
        let is_wanted = |job: &Job| {
            job.array.is_none()
                && (has_states || job.state() == State::Queued || job.state().is_active() && !self.start)
                && ids.covers(job)
                && self.filter.admits(job, state(job), &nodes)
        };
        let mut rows = JobRow::all(jobs, cluster.0, !self.array, is_wanted);
        rows.sort_by_key(|row| row.job.state);
        if OF_PAYLOAD.iter().any(|name| format.has(name)) {
            for row in &mut rows {
                row.payload = Some(queue.paths(row.job.id())?.into());
            }
        }
        self.listing.print(FIELDS, &format, rows)
    }
}
