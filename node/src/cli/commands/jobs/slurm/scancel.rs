//! `scancel`: cancels or signals jobs.

use super::job_row::state;
use super::selection::{self, Filter, Ids};
use crate::cli::commands::CommandResult;
use crate::client::files::survey::Progress;
use crate::{Error, note};
use admin::SocketPaths;
use batch::slurm::Problem;
use batch::{Client, Job};
use launcher::registry::{self, JobControl, Query};
use launcher::srun::WITHOUT_CHILDREN;
use std::collections::BTreeSet;

#[derive(Debug, clap::Args)]
#[command(infer_long_args = true, args_override_self = true, mut_arg("names", |arg| arg.alias("jobname")))]
#[command(after_help = "Examples:\n  scancel 7 '8_[3-5]'\n  scancel --me -t PENDING\n  scancel -b -s USR1 7")]
pub struct Scancel {
    /// Jobs, arrays or subjobs: 7, 8_3, 8_[3-5].
    #[arg(value_name = "JOB")]
    jobs: Vec<String>,
    #[command(flatten)]
    filter: Filter,
    /// Send this signal to the jobs' tasks, and do not cancel them.
    #[arg(short, long, value_parser = crate::cli::commands::jobs::signal)]
    signal: Option<i32>,
    /// Send the signal only to the script's shell.
    #[arg(short, long)]
    batch: bool,
    /// Send the signal to the script and its commands too.
    #[arg(short, long)]
    full: bool,
    /// Say nothing of unknown jobs.
    #[arg(short = 'Q', long)]
    quiet: bool,
    #[arg(short = 'M', long = "clusters", hide = true)]
    _clusters: Option<String>,
}

fn cancel(queue: &mut Client, job: &Job) -> Result<(), Error> {
    match queue.cancel(job.id(), &format!("cancelled by user {}", rustix::process::geteuid().as_raw())) {
        Err(_) if queue.job(job.id())?.is_none_or(|now| now.state().is_final()) => Ok(()),
        result => Ok(result?),
    }
}

impl Scancel {
    fn send(&self, sockets: &SocketPaths, job: &Job, signal: i32) -> Result<(), Error> {
        let mut registry = registry::Client::connect(&sockets.admin_socket())?;
        let mut query =
            |id: String, control| registry.query(Query { uid: Some(job.uid), id: Some(id), control });
        let mut launches = query(job.full_id().to_string(), None)?.jobs;
        launches.retain(|launch| {
            if launch.is_batch_script {
                (self.batch || self.full) && !job.interactive
            } else {
                self.full || !self.batch
            }
        });
        if launches.is_empty() && !self.quiet {
            note!(
                "scancel: warning: job {} has no running step; --batch signals a running script",
                job.number
            );
        }
        let signal = if self.batch && !self.full { signal | WITHOUT_CHILDREN } else { signal };
        for launch in launches {
            query(launch.id.to_string(), Some(JobControl::Signal(signal)))?;
        }
        Ok(())
    }

    pub fn run(mut self, sockets: &SocketPaths) -> CommandResult {
        let ids = Ids::parse(&self.jobs)?;
        if ids.is_empty() && self.filter == Filter::default() {
            return Err(Problem::Expected("job ids, or an option such as --me or --name")
                .at("the arguments")
                .into());
        }
        if self.filter.has_other_partition() {
            return Err(Problem::Unsupported("all jobs are in the partition batch").at("--partition").into());
        }
        self.filter.resolve_users(sockets);
        let nodes = selection::nodes(self.filter.nodelist.as_deref(), &crate::client::view(sockets)?)?;
        let mut queue = crate::client::jobs::connect(sockets)?;
        let mut jobs = ids.fetch(&mut queue, false)?;
        ids.missing(&jobs)
            .iter()
            .filter(|_| !self.quiet)
            .for_each(|unknown| note!("scancel: warning: {unknown}"));
        let signal = self.signal.filter(|signal| *signal != libc::SIGKILL);
        let takes_arrays = signal.is_none() && self.filter.states.is_empty();
        jobs.retain(|job| {
            !job.state().is_final()
                && (job.array.is_none() || takes_arrays)
                && ids.covers(job)
                && self.filter.admits(job, state(job), &nodes)
        });
        let arrays = BTreeSet::from_iter(jobs.iter().filter(|job| job.array.is_some()).map(|job| job.number));
        jobs.retain(|job| job.subjob.is_none_or(|subjob| !arrays.contains(&subjob.array)));
        let mut progress = Progress::start();
        // The later jobs go first, so that none starts because an earlier one has ended.
        let results = jobs.iter().rev().enumerate().map(|(done, job)| {
            progress.show(|| format!("{done} of {} jobs are done", jobs.len()));
            match signal {
                Some(_) if !job.state().is_active() && !ids.names(job) => Ok(()),
                Some(signal) => self.send(sockets, job, signal),
                None => cancel(&mut queue, job),
            }
        });
        Ok(u8::from(results.filter_map(Result::err).inspect(|error| note!("scancel: {error}")).count() > 0))
    }
}
