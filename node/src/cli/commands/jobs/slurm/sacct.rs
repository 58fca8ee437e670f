//! `sacct`: lists the queue's jobs, and from their accounting records those that it has forgotten.

use super::job_row::{self, JobRow, time_or};
use super::listing::{print_as_json, print_lines};
use super::selection::{self, Filter, Ids};
use crate::Error;
use crate::cli::commands::CommandResult;
use crate::client::jobs::{connect, printable};
use admin::SocketPaths;
use batch::accounting::{DAY_SECONDS, EndCause, NAME_CHARACTERS_MAX, RunRecord, UsageFilter};
use batch::slurm::PARTITION;
use batch::slurm::format::{Field, Format};
use batch::slurm::values::{self, long_duration, size_text};
use batch::{Client, Job, ResourceChunk, State, SubjobPosition, clock};
use std::collections::BTreeSet;

const DEFAULT: &str = "JobID,JobName,Partition,Account,AllocCPUS,State,ExitCode";
const BRIEF: &str = "JobID,State,ExitCode";
const LONG: &str =
    "JobID,JobIDRaw,JobName,Partition,MaxRSS,TotalCPU,AllocCPUS,Elapsed,State,ExitCode,ReqMem,AllocTRES";

const FIELDS: &[Field<JobRow>] = &[
    Field::sized("JobID", -12, JobRow::id),
    Field::sized("JobIDRaw", -12, JobRow::number),
    Field::sized("JobName", 10, |row| printable(&row.job.name)),
    Field::sized("User", 9, JobRow::user),
    Field::sized("UID", 6, |row| row.job.uid.to_string()),
    Field::sized("Account", 10, |row| printable(&row.job.account)),
    Field::sized("Partition", 10, |_| PARTITION.into()),
    Field::sized("Cluster", 10, |row| row.context.table.cluster.clone()),
    // Slurm may add "by UID" to CANCELLED, but Snakemake then waits for the job for ever.
    Field::sized("State", 10, |row| state(&row.job).into()),
    Field::sized("Reason", 22, |row| row.reason().into()),
    Field::sized("ExitCode", 8, JobRow::exit_code),
    Field::sized("Submit", 19, |row| clock::format_iso(row.job.submitted)),
    Field::sized("Start", 19, |row| time_or(row.job.started, "Unknown")),
    Field::sized("End", 19, |row| time_or(row.ended(), "Unknown")),
    Field::sized("Elapsed", 10, |row| long_duration(row.elapsed())),
    Field::sized("ElapsedRaw", 10, |row| row.elapsed().to_string()),
    Field::sized("Timelimit", 10, |row| unless_forgotten(row, row.time_limit(long_duration))),
    Field::sized("NodeList", 15, |row| row.job.started.map_or("None assigned".into(), |_| row.node_list())),
    Field::sized("NNodes", 8, |row| row.node_count().to_string()),
    Field::sized("AllocNodes", 10, |row| row.job.started.map_or(0, |_| row.node_count()).to_string()),
    Field::sized("NTasks", 8, |row| unless_forgotten(row, row.job.ranks().to_string())),
    Field::sized("NCPUS", 10, |row| row.job.cores().to_string()),
    Field::sized("AllocCPUS", 10, |row| row.job.cores().to_string()),
    Field::sized("ReqCPUS", 8, |row| row.job.cores().to_string()),
    Field::sized("ReqMem", 10, |row| unless_forgotten(row, size_text(row.job.memory()))),
    Field::sized("ReqTRES", 10, JobRow::resources),
    Field::sized("AllocTRES", 10, |row| row.job.started.map_or(String::new(), |_| row.resources())),
    Field::sized("CPUTime", 10, |row| long_duration(row.elapsed() * u64::from(row.job.cores()))),
    Field::sized("CPUTimeRAW", 10, |row| (row.elapsed() * u64::from(row.job.cores())).to_string()),
    Field::sized("TotalCPU", 10, |row| {
        row.job.used.and_then(|used| used.cpu_us).map_or(String::new(), |us| long_duration(us / 1_000_000))
    }),
    Field::sized("MaxRSS", 10, |row| {
        row.job
            .used
            .and_then(|used| used.peak_memory)
            .map_or(String::new(), |bytes| format!("{}K", bytes >> 10))
    }),
    // Slurm leaves these empty too in the line of a whole job, or without such a setting.
    Field::sized("MaxVMSize", 10, |_| String::new()),
    Field::sized("AveRSS", 10, |_| String::new()),
    Field::sized("AveCPU", 10, |_| String::new()),
    Field::sized("QOS", 10, |_| String::new()),
];

#[derive(Debug, clap::Args)]
#[command(infer_long_args = true, args_override_self = true)]
#[command(
    after_help = "Examples:\n  sacct -j 7 -o JobID,State,Elapsed,MaxRSS\n  sacct -S now-7days -s FAILED"
)]
#[command(mut_arg("names", |arg| arg.short(None)), mut_arg("states", |arg| arg.short('s')))]
#[command(mut_arg("nodelist", |arg| arg.short('N')), mut_arg("partition", |arg| arg.short('r')))]
pub struct Sacct {
    /// Only these jobs, arrays or subjobs: 7,8_3.
    #[arg(short, long, value_name = "LIST")]
    jobs: Vec<String>,
    #[command(flatten)]
    filter: Filter,
    /// Only jobs that had not ended by this time [default: today, unless jobs are named].
    #[arg(short = 'S', long, value_name = "TIME", value_parser = instant)]
    starttime: Option<u64>,
    /// Only jobs that were submitted by this time.
    #[arg(short = 'E', long, value_name = "TIME", value_parser = instant)]
    endtime: Option<u64>,
    /// The columns, as a list of NAME[%[-]WIDTH].
    #[arg(short = 'o', long, alias = "fields", value_name = "LIST")]
    format: Vec<String>,
    /// List the names for --format.
    #[arg(short = 'e', long)]
    helpformat: bool,
    /// Show only the id, the state and the exit code.
    #[arg(short, long)]
    brief: bool,
    /// Show more columns.
    #[arg(short, long)]
    long: bool,
    /// Print no headings.
    #[arg(short, long)]
    noheader: bool,
    /// End each column with the delimiter.
    #[arg(short, long)]
    parsable: bool,
    /// Separate the columns by the delimiter.
    #[arg(short = 'P', long)]
    parsable2: bool,
    /// The delimiter of -p and -P.
    #[arg(long, default_value = "|", value_name = "TEXT")]
    delimiter: String,
    /// Give each waiting subjob a line of its own.
    #[arg(long)]
    array: bool,
    /// Print the columns as JSON, which is not Slurm's.
    #[arg(long)]
    json: bool,
    /// Show no lines for steps, which is always so.
    #[arg(short = 'X', long = "allocations", short_aliases = ['a', 'L'])]
    #[arg(aliases = ["allusers", "allclusters", "noconvert"])]
    _allocations: bool,
    #[arg(short = 'M', long = "clusters", hide = true)]
    _clusters: Option<String>,
}

fn instant(text: &str) -> Result<u64, batch::slurm::Problem> {
    values::instant(text, clock::now(), false)
}

/// Slurm's accounting has no state for a job that is being killed.
fn state(job: &Job) -> &'static str {
    match job.state() {
        State::Cancelling if job.requeues => "REQUEUED",
        State::Cancelling => "CANCELLED",
        _ => job_row::state(job),
    }
}

/// Leaves out what an accounting record does not hold.
fn unless_forgotten(row: &JobRow, text: String) -> String {
    if row.job.ranks() == 0 { String::new() } else { text }
}

/// What the record of its last run tells of a job. Such a job has no ranks.
fn job_of(record: RunRecord) -> Job {
    let (id, started) = (record.id(), record.ended.saturating_sub(record.elapsed));
    // A job that was requeued and has no later run was cancelled while it waited.
    let is_cancelled =
        matches!(record.cause(), EndCause::Cancelled | EndCause::Requeued | EndCause::Prologue);
    let chunk = |count, cores| ResourceChunk { count, cores, ranks: 0, node: None };
    Job {
        number: if id.index().is_some() { 0 } else { id.number.0 },
        subjob: id.index().map(|index| SubjobPosition { array: id.number.0, index }),
        state: if is_cancelled { State::Cancelled } else { State::Completed }.into(),
        chunks: vec![chunk(1, record.cores), chunk(record.nodes.saturating_sub(1), 0)],
        chunk_gpus: vec![record.gpus],
        scatter: true,
        submitted: started.saturating_sub(record.waited),
        started: Some(started),
        updated: record.ended,
        exit_code: record.exit_code,
        cause: Some(record.cause),
        used: Some(record.used),
        uid: record.uid,
        name: record.name,
        account: record.account,
        ..Job::default()
    }
}

impl Sacct {
    fn format(&self) -> Result<Format<'static, JobRow>, Error> {
        let names = match &self.format[..] {
            [] if self.brief => BRIEF.into(),
            [] if self.long => LONG.into(),
            [] => std::env::var("SACCT_FORMAT").unwrap_or(DEFAULT.into()),
            lists => lists.join(","),
        };
        let mut format = Format::of_accounting(&names, FIELDS)?;
        if self.parsable || self.parsable2 {
            format.columns.iter_mut().for_each(|own| (own.width, own.suffix) = (0, self.delimiter.clone()));
            format
                .columns
                .last_mut()
                .filter(|_| self.parsable2)
                .into_iter()
                .for_each(|last| last.suffix.clear());
        }
        Ok(format)
    }

    /// Adds the jobs that have ended since `start`, and that the queue no longer lists.
    fn add_forgotten(&self, queue: &mut Client, jobs: &mut Vec<Job>, start: u64) -> Result<(), Error> {
        let key = |job: &Job| (job.full_id().number, job.full_id().index());
        let mut known = BTreeSet::from_iter(jobs.iter().map(key));
        let filter = UsageFilter { first_day: Some(start / DAY_SECONDS), ..UsageFilter::default() };
        for mut job in queue.records(filter, usize::MAX)?.into_iter().rev().map(job_of) {
            // A record has only the beginning of a long name.
            let is_cut = |name: &&String| name.chars().take(NAME_CHARACTERS_MAX).eq(job.name.chars());
            if let Some(name) = self.filter.names.iter().find(is_cut) {
                job.name = name.clone();
            }
            jobs.extend(known.insert(key(&job)).then_some(job));
        }
        jobs.sort_by_cached_key(key);
        Ok(())
    }

    pub fn run(mut self, sockets: &SocketPaths) -> CommandResult {
        if self.helpformat {
            return print_lines(&String::from_iter(FIELDS.iter().flat_map(|field| [field.name, "\n"])));
        }
        // Steps have no records, so `7.0` and `7.batch` stand for their job.
        let of_jobs =
            |list: &String| Vec::from_iter(list.split(',').filter_map(|id| id.split('.').next())).join(",");
        let (format, ids) = (self.format()?, Ids::parse(&Vec::from_iter(self.jobs.iter().map(of_jobs)))?);
        let (cluster, mut queue) = (crate::client::view(sockets)?, connect(sockets)?);
        self.filter.resolve_users(sockets);
        let nodes = selection::nodes(self.filter.nodelist.as_deref(), &cluster)?;
        let start = self.starttime.or(instant("today").ok().filter(|_| ids.is_empty())).unwrap_or(0);
        let mut jobs = ids.fetch(&mut queue, true)?;
        let with_subjobs = BTreeSet::from_iter(jobs.iter().filter_map(|job| Some(job.subjob?.array)));
        let lacks_subjobs = |job: &Job| job.array.is_some() && !with_subjobs.contains(&job.number);
        if ids.is_empty() || !ids.missing(&jobs).is_empty() || jobs.iter().any(lacks_subjobs) {
            self.add_forgotten(&mut queue, &mut jobs, start)?;
        }
        // In Slurm one subjob has the array's number, and tools that read only raw ids wait for that one.
        let shows_arrays = format.has("JobIDRaw") && !format.has("JobID");
        let is_wanted = |job: &Job| {
            (job.array.is_none() || shows_arrays)
                && (job.updated >= start || !job.state().is_final())
                && self.endtime.is_none_or(|end| job.submitted <= end)
                && ids.covers(job)
                && self.filter.admits(job, state(job), &nodes)
        };
        if !ids.missing(&jobs).is_empty() || jobs.iter().any(|job| job.number == 0 && is_wanted(job)) {
            crate::note!(
                "sacct: warning: jobs may be missing: before the last 1,000, only those that have run are recorded, \
                 and subjobs only as ARRAY_INDEX"
            );
        }
        let rows = JobRow::all(jobs, cluster.0, !self.array && !shows_arrays, is_wanted);
        if self.json {
            return print_as_json(&format, &rows);
        }
        let mut out = String::new();
        if !self.noheader {
            format.write_header(&mut out);
            if !self.parsable && !self.parsable2 {
                format.write_line(&mut out, |column| "-".repeat(column.width));
            }
        }
        rows.iter().for_each(|row| format.write_row(&mut out, row));
        print_lines(&out)
    }
}
