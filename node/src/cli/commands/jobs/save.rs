//! `ssi job save`, and what else saves the jobs of `ssirun --checkpoint`: a drain, and the return to the queue.

use super::{for_each, no_such_job};
use crate::cli::commands::CommandResult;
use crate::client::jobs::{connect, printable};
use crate::error::JobError;
use crate::units::format_bytes;
use crate::{Error, note, say};
use admin::SocketPaths;
use clap::Args;
use launcher::LaunchSpec;
use launcher::checkpoint::Checkpoint;
use launcher::registry::{Client, JobControl, JobInfo, Query};
use rustix::fs::FileType;
use rustix::stdio::{stderr, stdout};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const WAIT_INTERVAL_MAX: Duration = Duration::from_secs(1);
const PROGRESS_EVERY: Duration = Duration::from_secs(3);
/// An `ssirun` that was stopped in a terminal does not answer at all.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(10);

/// Arguments of `ssi job save`.
#[derive(Debug, Args)]
pub struct Save {
    /// Their ids in `ssi jobs`, or those of the batch jobs they belong to.
    #[arg(required = true, value_name = "JOB")]
    jobs: Vec<String>,
    /// Only tell whether the jobs could be saved now. They stop for a moment, and run on.
    #[arg(long)]
    check: bool,
    /// Let the jobs run on after the save. They must have been started with --every.
    #[arg(long = "continue", conflicts_with = "check")]
    continues: bool,
}

fn pause() {
    #[expect(clippy::disallowed_methods, reason = "the command has no runtime")]
    std::thread::sleep(POLL_INTERVAL);
}

/// The launches that `id` means, without the scripts of batch jobs.
fn launches(registry: &mut Client, id: Option<String>) -> Result<Vec<JobInfo>, Error> {
    let mut jobs = registry.query(Query { uid: None, id, control: None })?.jobs;
    jobs.retain(|job| !job.is_batch_script);
    Ok(jobs)
}

fn send(registry: &mut Client, job: &JobInfo, control: JobControl) -> Result<(), Error> {
    let status = job.save_status.as_ref().ok_or(JobError::NoCheckpoint { id: job.id })?;
    if control == JobControl::SAVE_AND_CONTINUE
        && Checkpoint::is_protected_in(OsStr::from_bytes(&status.directory).as_ref()) == Some(false)
    {
        let why = "--continue needs a job that was started with --every".into();
        return Err(JobError::NotSaved { id: job.id, why }.into());
    }
    if job.stopped && control != JobControl::SAVE_AND_REQUEUE {
        return Err(JobError::NotSaved { id: job.id, why: "it is stopped; continue it first".into() }.into());
    }
    registry.query(Query { uid: None, id: Some(job.id.to_string()), control: Some(control) })?;
    Ok(())
}

/// Waits until a job has answered a request, or has ended, and returns what has become of it.
fn await_answer(registry: &mut Client, job: &JobInfo, control: JobControl) -> Result<String, Error> {
    let (id, before) = (job.id, job.save_status.clone().unwrap_or_default());
    let directory = Path::new(OsStr::from_bytes(&before.directory));
    let mut shown = Instant::now();
    loop {
        if shown.elapsed() >= PROGRESS_EVERY {
            shown = Instant::now();
            match Checkpoint::image_bytes_in(directory) {
                0 => note!("job {id}: waiting for its ranks"),
                bytes => note!("job {id}: {} saved", format_bytes(bytes)),
            }
        }
        let listing = registry.query(Query { uid: None, id: Some(id.to_string()), control: None })?;
        // A job keeps its id when it is resumed.
        let statuses = listing
            .jobs
            .into_iter()
            .filter(|now| (now.id, now.started) == (id, job.started))
            .filter_map(|now| now.save_status);
        match statuses.into_iter().find(|now| now.saves == before.saves) {
            Some(now) if now.answers > before.answers => match now.obstacle {
                Some(why) => return Err(JobError::NotSaved { id, why: printable(&why) }.into()),
                None if control == JobControl::SAVE_AND_CONTINUE => {
                    return Ok(format!("job {id} is saved, and runs on"));
                }
                None if control == JobControl::CHECK_SAVE => return Ok(format!("job {id} can be saved")),
                None => {}
            },
            Some(_) => {}
            None if listing.incomplete.contains(&job.home) => {}
            None => {
                let shown = printable(&directory.to_string_lossy());
                return match Checkpoint::saves_in(directory) {
                    Some(saves) if saves > before.saves => Ok(format!("job {id} is saved in {shown}")),
                    Some(_) => Err(JobError::NotSaved { id, why: "it has ended meanwhile".into() }.into()),
                    None => {
                        Ok(format!("job {id} has ended; its ssirun tells whether it is saved in {shown}"))
                    }
                };
            }
        }
        pause();
    }
}

impl Save {
    pub(super) fn run(self, dir: Option<&Path>) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        let mut registry = Client::connect(&sockets.admin_socket())?;
        Ok(for_each(&self.jobs, |id| {
            let mut jobs = launches(&mut registry, Some(id.into()))?;
            if jobs.is_empty() {
                for queued in connect(&sockets)?.select(id).unwrap_or_default() {
                    jobs.extend(launches(&mut registry, Some(queued.full_id().to_string()))?);
                }
            }
            if jobs.is_empty() {
                return Err(no_such_job(id));
            }
            let control = if self.check {
                JobControl::CHECK_SAVE
            } else if self.continues {
                JobControl::SAVE_AND_CONTINUE
            } else {
                JobControl::SAVE
            };
            jobs.iter().try_for_each(|job| send(&mut registry, job, control))?;
            for job in &jobs {
                say!("{}", await_answer(&mut registry, job, control)?)?;
            }
            Ok(())
        }))
    }
}

/// Continues a stopped launch, and the script that its `ssirun` may be stopped with.
fn continue_stopped(registry: &mut Client, job: &JobInfo) -> Result<(), Error> {
    if !job.stopped {
        return Ok(());
    }
    let (id, began) = (job.id.to_string(), Instant::now());
    let whole = job.batch_job.clone().unwrap_or(id.clone());
    registry.query(Query {
        uid: Some(job.uid),
        id: Some(whole),
        control: Some(JobControl::Signal(libc::SIGCONT)),
    })?;
    while launches(registry, Some(id.clone()))?.iter().any(|now| now.stopped) {
        if began.elapsed() > CONTINUE_TIMEOUT {
            return Err(JobError::NotSaved {
                id: job.id,
                why: "its ssirun is stopped; continue that first".into(),
            }
            .into());
        }
        pause();
    }
    Ok(())
}

/// The launches that must be saved with `job`, itself included. The requeue of its batch job, `run`, ends them all,
/// so this fails if any of them would lose its work.
fn saved_together(
    registry: &mut Client,
    job: &JobInfo,
    run: Option<&batch::Job>,
) -> Result<Vec<JobInfo>, Error> {
    let Some(run) = run else { return Ok(vec![job.clone()]) };
    let refusal = |why| Error::from(JobError::NotSaved { id: job.id, why });
    if run.state() == batch::State::Suspended {
        return Err(refusal(format!("the scheduler has suspended job {}; resume that first", run.full_id())));
    }
    let all = launches(registry, job.batch_job.clone())?;
    for launch in all.iter().filter(|_| all.len() > 1) {
        continue_stopped(registry, launch)
            .and_then(|()| {
                send(registry, &JobInfo { stopped: false, ..launch.clone() }, JobControl::CHECK_SAVE)
            })
            .and_then(|()| await_answer(registry, launch, JobControl::CHECK_SAVE))
            .map_err(|error| {
                refusal(format!("a requeue of job {} would lose work: {error}", run.full_id()))
            })?;
    }
    // The checks have changed their counts of answers.
    launches(registry, job.batch_job.clone())
}

/// Saves the jobs with `--checkpoint` that have ranks on a drained node, and waits until their batch jobs are requeued.
pub(crate) fn off_node(sockets: &SocketPaths, node: u32) -> Result<(), Error> {
    let mut registry = Client::connect(&sockets.admin_socket())?;
    let mut here = launches(&mut registry, None)?;
    here.retain(|job| job.save_status.is_some() && job.shares.iter().any(|share| share.node == node));
    let queued = |job: &JobInfo| batch_job(sockets, job.batch_job.as_ref()?);
    let (mut asked, mut seen) = (Vec::new(), BTreeSet::new());
    for job in &here {
        let run = queued(job).filter(batch::Job::may_requeue_when_saved);
        if run.as_ref().is_some_and(|run| !seen.insert(run.id())) {
            continue;
        }
        let together = saved_together(&mut registry, job, run.as_ref());
        for launch in together.inspect_err(|error| note!("ssi: {error}")).unwrap_or_default() {
            let sent = continue_stopped(&mut registry, &launch)
                .and_then(|()| send(&mut registry, &launch, JobControl::SAVE_AND_REQUEUE));
            asked.push((launch, run.clone(), sent));
        }
    }
    let mut awaited = Vec::new();
    for (job, run, sent) in asked {
        match sent.and_then(|()| await_answer(&mut registry, &job, JobControl::SAVE_AND_REQUEUE)) {
            Ok(outcome) => {
                note!("{outcome}");
                awaited.extend(run.map(|run| (job, run.restarts)));
            }
            Err(error) => note!("ssi: {error}"),
        }
    }
    for (job, restarts) in awaited {
        // A launch that could not be saved keeps its batch job running.
        while queued(&job).is_some_and(|now| now.restarts == restarts && now.state().is_active())
            && launches(&mut registry, job.batch_job.clone())?.is_empty()
        {
            pause();
        }
    }
    Ok(())
}

fn batch_job(sockets: &SocketPaths, id: &str) -> Option<batch::Job> {
    connect(sockets).ok()?.find(id.parse().ok()?).ok()?
}

/// Checks a launch in the cluster's queue. A requeue ends the script's other programs, with what they have buffered.
pub(super) fn check_queued(sockets: &SocketPaths, id: &str, launch: &LaunchSpec) -> Result<(), Error> {
    let returns = |owner: &str, restarts| {
        batch_job(sockets, owner)
            .is_some_and(|job| !job.state().is_final() && (job.requeues || job.restarts > restarts))
    };
    launch.checkpoint.iter().try_for_each(|checkpoint| checkpoint.check_unclaimed(returns))?;
    if batch_job(sockets, id).is_some_and(|job| !job.may_requeue_when_saved()) {
        note!("ssirun: job {id} will be saved at its time limit or a drain, but it cannot be requeued");
        return Ok(());
    }
    let is_piped = |(stream, file): (_, &Option<_>)| {
        let kind = rustix::fs::fstat(stream).map(|found| FileType::from_raw_mode(found.st_mode));
        file.is_none() && matches!(kind, Ok(FileType::Fifo | FileType::Socket))
    };
    match [stdout(), stderr()].into_iter().zip(&launch.output_files).any(is_piped) {
        true => Err(JobError::PipedSave.into()),
        false => Ok(()),
    }
}

/// Has the queue run a job with `--every` again if it loses the node of its script, unless it has `-r n`.
pub(super) fn make_rerunnable(sockets: &SocketPaths, id: &str) {
    let alter = |job| Ok::<_, Error>(connect(sockets)?.alter(batch::Job { rerunnable: true, ..job })?);
    let job = batch_job(sockets, id).filter(|job| !job.rerunnable && job.may_requeue_when_saved());
    if let Some(Err(error)) = job.map(alter) {
        note!("ssirun: warning: without -r y, job {id} will not outlive its first node: {error}");
    }
}

/// Waits until a requeue would cost the job's other launches nothing, or they are about to be ended anyway.
fn await_other_launches(sockets: &SocketPaths, id: &str) {
    // A daemon that does not answer may be restarting, which is a reason to wait.
    let is_alone = || {
        let query = Query { uid: None, id: Some(id.into()), control: None };
        let listing = Client::connect(&sockets.admin_socket()).and_then(|mut registry| registry.query(query));
        listing.is_ok_and(|all| all.incomplete.is_empty() && all.jobs.iter().all(|job| job.is_batch_script))
    };
    let is_ending =
        |job: batch::Job| job.state() == batch::State::Cancelling || batch::runner::is_save_due(&job);
    let mut interval = POLL_INTERVAL;
    while !is_alone() && !batch_job(sockets, id).is_some_and(is_ending) {
        std::thread::park_timeout(interval);
        if interval < WAIT_INTERVAL_MAX && 2 * interval >= WAIT_INTERVAL_MAX {
            note!("ssirun: job {id} is requeued once its other launches are saved or have ended");
        }
        interval = WAIT_INTERVAL_MAX.min(2 * interval);
    }
}

/// Requeues the batch job of a saved launch. Unless that fails, this waits to be ended with the job, so that the script
/// does not go on as if the launch had finished.
pub(super) fn requeue_own(sockets: &SocketPaths, id: &str) -> Result<(), Error> {
    if batch_job(sockets, id).is_some_and(|job| job.may_requeue_when_saved()) {
        await_other_launches(sockets, id);
    }
    let mut queue = connect(sockets)?;
    let job =
        id.parse().ok().map(|id| queue.find(id)).transpose()?.flatten().ok_or_else(|| no_such_job(id))?;
    if !job.requeues
        && let Err(error) = queue.requeue_saved(job.id())
        // Another of its launches may have been quicker.
        && !queue.job(job.id())?.is_some_and(|now| now.requeues)
    {
        return Err(error.into());
    }
    // The launch has left its handlers in place.
    pm::sys::isolation::reset_signals();
    while queue.job(job.id())?.is_some_and(|now| now.restarts == job.restarts && now.state().is_active()) {
        pause();
    }
    Ok(())
}
