//! `qstat`, with the output of OpenPBS.

use super::attributes::{
    self, Attributes, QUEUE, SERVER, cut, duration, elapsed, is_destination, state_letter,
};
use super::change::{FINISHED_JOB, UNKNOWN_JOB};
use crate::cli::commands::CommandResult;
use crate::client::jobs::{connect, printable, targets, user};
use crate::client::view;
use crate::owner::Owner;
use crate::{Error, note, say};
use admin::SocketPaths;
use admin::wire::View;
use batch::{Job, ListingFilter};
use clap::Args;
use serde_json::json;
use std::path::Path;

/// Arguments of `qstat`.
#[derive(Debug, Args)]
#[command(
    after_help = "States: Q queued, H held or dependent, W waiting for its time, R running, B array begun, S suspended, \
    E being killed, F finished, X subjob finished. Time Use is the elapsed time. Users see only their own jobs.\n\n\
    Exit code: 0 on success, 153 for an unknown job, 35 for one that has ended, 1 on other failures."
)]
pub struct Qstat {
    /// Show all attributes.
    #[arg(short)]
    full: bool,
    /// Show the attributes in this format.
    #[arg(short = 'F', value_parser = ["json"], ignore_case = true)]
    format: Option<String>,
    /// The same as -f -F json.
    #[arg(long)]
    json: bool,
    /// Show the requested resources.
    #[arg(short)]
    alternative: bool,
    /// As -a, with the nodes of each job.
    #[arg(short)]
    nodes: bool,
    /// As -a, with the reason why each job waits or has ended.
    #[arg(short = 's')]
    comments: bool,
    /// Put the nodes (-n) or the reason (-s) on the job's line.
    #[arg(short = '1')]
    one_line: bool,
    /// As -a, only the jobs of these users.
    #[arg(short, value_name = "LIST", value_delimiter = ',')]
    users: Vec<String>,
    /// As -a, only running jobs.
    #[arg(short)]
    running: bool,
    /// As -a, only jobs that wait.
    #[arg(short)]
    idle: bool,
    /// As -a, only jobs that have ended.
    #[arg(short = 'H')]
    history: bool,
    /// Include jobs that have ended.
    #[arg(short = 'x')]
    ended: bool,
    /// Include subjobs.
    #[arg(short = 't')]
    subjobs: bool,
    /// Only arrays; with -t, only subjobs.
    #[arg(short = 'J')]
    arrays: bool,
    /// List the named jobs in ascending order.
    #[arg(short = 'E')]
    sorted: bool,
    /// Use wide columns.
    #[arg(short)]
    wide: bool,
    /// Show how many jobs are in each state.
    #[arg(short = 'Q', short_alias = 'q')]
    queue: bool,
    /// Show how many jobs are in each state, as the server's status.
    #[arg(short = 'B', conflicts_with = "queue")]
    server: bool,
    /// Jobs, arrays or subjobs: 7, 8[], 8[3], 8[3-5]; batch or @ssi for all [default: all].
    #[arg(value_name = "JOB")]
    jobs: Vec<String>,
}

impl Qstat {
    pub fn run(mut self, dir: Option<&Path>) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        self.users.iter_mut().for_each(|user| Owner::of(&sockets).rename(user));
        let (mut queue, as_json) = (connect(&sockets)?, self.json || self.format.is_some());
        if (self.full || as_json) && !self.queue && !self.server {
            queue.request_details();
        }
        let (mut jobs, code) = self.fetch(&mut queue)?;
        if self.sorted {
            jobs.sort_by_key(|job| job.number);
        }
        jobs.retain(|job| self.is_wanted(job));
        let view = view(&sockets)?.0;
        let is_alternative = self.alternative
            || self.nodes
            || self.comments
            || self.running
            || self.idle
            || self.history
            || !self.users.is_empty();
        if (self.queue || self.server) && (self.full || as_json) {
            let (kind, name) = if self.queue { ("Queue", QUEUE) } else { ("Server", SERVER) };
            let all = status(&jobs, self.queue);
            match as_json {
                true => attributes::print_objects(kind, [(name.to_owned(), all)].into_iter()),
                false => attributes::print_list(&format!("{kind}: {name}"), "    ", &all),
            }?;
        } else if self.queue {
            print_queue(&jobs)?;
        } else if self.server {
            print_server(&jobs)?;
        } else if as_json {
            attributes::print_objects(
                "Jobs",
                jobs.iter().map(|job| (job.full_id().to_string(), attributes::of_job(job, &view))),
            )?;
        } else if self.full {
            for job in &jobs {
                attributes::print_list(
                    &format!("Job Id: {}", job.full_id()),
                    "    ",
                    &attributes::of_job(job, &view),
                )?;
            }
        } else if !jobs.is_empty() {
            if is_alternative { self.print_alternative(&jobs, &view) } else { self.print_default(&jobs) }?;
        }
        Ok(code)
    }

    /// Fetches the requested jobs. Also returns qstat's exit code.
    fn fetch(&self, queue: &mut batch::Client) -> Result<(Vec<Job>, u8), launcher::rpc::Error> {
        let ended = self.ended || self.history;
        if self.jobs.iter().all(|operand| is_destination(operand) || self.server && operand == SERVER) {
            return Ok((queue.list(ListingFilter { ended, subjobs: self.subjobs })?, 0));
        }
        let (mut jobs, mut code) = (Vec::new(), 0);
        for id in &self.jobs {
            let found = if ended { queue.select(id) } else { targets(queue, id) }?;
            if found.is_empty() {
                note!("qstat: Unknown Job Id {id}");
                code = UNKNOWN_JOB;
            }
            for job in found.into_iter().rev() {
                if job.state().is_final() && !ended {
                    note!(
                        "qstat: {} Job has finished, use -x or -H to obtain historical job information",
                        job.full_id()
                    );
                    code = FINISHED_JOB;
                } else {
                    let subjobs = if self.subjobs { queue.subjobs(&job)? } else { Vec::new() };
                    jobs.extend([job].into_iter().chain(subjobs));
                }
            }
        }
        Ok((jobs, code))
    }

    fn is_wanted(&self, job: &Job) -> bool {
        let state = job.state();
        let is_owner = |name: &String| name.split('@').next() == Some(&user(job.uid));
        (self.users.is_empty() || self.users.iter().any(is_owner))
            && (!self.running || state.is_active())
            && (!self.idle || state == batch::State::Queued)
            && (!self.history || state.is_final())
            && (!self.arrays || if self.subjobs { job.subjob.is_some() } else { job.array.is_some() })
    }

    fn print_default(&self, jobs: &[Job]) -> Result<(), Error> {
        let (id, text) = if self.wide { (30, 30) } else { (17, 16) };
        let line = |[number, name, owner, time, state, queue]: [&str; 6]| {
            say!(
                "{number:<id$} {:<text$} {:<text$}  {time:>8} {state} {queue}",
                cut(name, text),
                cut(owner, text)
            )
        };
        line(["Job id", "Name", "User", "Time Use", "S", "Queue"])?;
        line([&"-".repeat(id - 1), &"-".repeat(text), &"-".repeat(text), "--------", "-", "-----"])?;
        jobs.iter().try_for_each(|job| {
            let time = elapsed(job).filter(|_| job.array.is_none()).map_or("0".into(), duration);
            line([
                &job.full_id().to_string(),
                &job.name.replace(' ', "_"),
                &user(job.uid),
                &time,
                &state_letter(job).to_string(),
                QUEUE,
            ])
        })
    }

    fn print_alternative(&self, jobs: &[Job], view: &View) -> Result<(), Error> {
        let (id, owner, name) = if self.wide { (30, 15, 15) } else { (15, 8, 10) };
        let minutes = |seconds: Option<u64>| {
            seconds
                .map_or("  -- ".into(), |seconds| format!("{:02}:{:02}", seconds / 3_600, seconds / 60 % 60))
        };
        say!("\n{SERVER}: \n{:1$}Req'd  Req'd   Elap", "", id + 2 * owner + name + 19)?;
        say!(
            "{:id$} {:owner$} {:owner$} {:name$} SessID NDS TSK Memory Time  S Time",
            "Job ID",
            "Username",
            "Queue",
            "Jobname"
        )?;
        say!("{0:-<id$} {0:-<owner$} {0:-<owner$} {0:-<name$} ------ --- --- ------ ----- - -----", "")?;
        for job in jobs {
            let mut line = format!(
                "{:id$} {:owner$} {QUEUE:owner$} {:name$}    --  {:>3} {:>3} {:>6} {} {} {}",
                job.full_id().to_string(),
                cut(&user(job.uid), owner),
                cut(&job.name.replace(' ', "_"), name),
                attributes::chunk_count(job),
                job.cores(),
                if job.memory() > 0 { attributes::size(job.memory()) } else { "-- ".into() },
                minutes(job.walltime),
                state_letter(job),
                minutes(elapsed(job)),
            );
            let more = [
                self.nodes.then(|| attributes::exec_host(job, view)),
                self.comments.then(|| attributes::comment(job)),
            ];
            for text in more.into_iter().flatten() {
                line += if self.one_line { " " } else { "\n   " };
                line += &printable(text.as_deref().unwrap_or(" -- "));
            }
            say!("{line}")?;
        }
        Ok(())
    }
}

/// The number of jobs in each state, as qstat's columns Que to Ext.
fn counts(jobs: &[Job]) -> String {
    let count = |letters: &str| jobs.iter().filter(|job| letters.contains(state_letter(job))).count();
    ["Q", "RBS", "H", "W", "T", "E"].map(|letters| format!("{:5}", count(letters))).join(" ")
}

/// The attributes of the queue, or of the server.
fn status(jobs: &[Job], of_queue: bool) -> Attributes {
    let states = [
        ("Transit", "T"),
        ("Queued", "Q"),
        ("Held", "H"),
        ("Waiting", "W"),
        ("Running", "RS"),
        ("Exiting", "E"),
        ("Begun", "B"),
    ];
    let count = |letters: &str| jobs.iter().filter(|job| letters.contains(state_letter(job))).count();
    let counts = states.map(|(name, letters)| format!("{name}:{}", count(letters))).join(" ");
    let totals = [("total_jobs", json!(jobs.len())), ("state_count", json!(counts))];
    let (first, rest) = match of_queue {
        true => (("queue_type", "Execution"), vec![("enabled", "True"), ("started", "True")]),
        false => (
            ("server_state", "Active"),
            vec![("scheduling", "True"), ("default_queue", QUEUE), ("job_history_enable", "True")],
        ),
    };
    let text = |(name, value): (&'static str, &str)| (name, json!(value));
    [text(first)].into_iter().chain(totals).chain(rest.into_iter().map(text)).collect()
}

fn print_server(jobs: &[Job]) -> Result<(), Error> {
    say!("Server             Max   Tot   Que   Run   Hld   Wat   Trn   Ext Status")?;
    say!("---------------- ----- ----- ----- ----- ----- ----- ----- ----- -----------")?;
    say!("{SERVER:16}     0 {:5} {} Active", jobs.len(), counts(jobs))
}

fn print_queue(jobs: &[Job]) -> Result<(), Error> {
    say!("Queue              Max   Tot Ena Str   Que   Run   Hld   Wat   Trn   Ext Type")?;
    say!("---------------- ----- ----- --- --- ----- ----- ----- ----- ----- ----- ----")?;
    say!("{QUEUE:16}     0 {:5} yes yes {} Exec", jobs.len(), counts(jobs))
}
