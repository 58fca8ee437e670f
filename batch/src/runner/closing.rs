//! The last work on a run's output files, once its processes are gone: the queue's notes in the error file, and
//! after a success the release of old content that was kept for a resume.
//!
//! A child of `ssid` does it as the submitter, in the files of the node view. It is no task of the job, so it has no usage
//! record, and the job's memory limit cannot kill it.

use super::{outputs, reusable_logs};
use crate::accounting::EndCause;
use crate::job::{Job, SlurmOptions, State, Submission};
use crate::wire::{JobAssignment, JobExit};
use launcher::checkpoint::logs;
use rustix::process::{Gid, Uid};
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;

/// The runner's first argument for this work. The next two say whether the logs are released and whether the job is
/// requeued, and the notes follow.
pub const ARGUMENT: &str = "--close";
const UNLIMITED_MEMORY: &str =
    "the job's memory was reserved but not limited; that needs the memory cgroup, and a size for every chunk";
const KILLED: u32 = 128 + libc::SIGKILL as u32;

/// Says that the kernel has killed this many of the job's processes.
pub fn memory_message(job: &Job, kills: u64) -> String {
    let cause = if job.states_all_memory() {
        "the job exceeded its memory limit"
    } else {
        "a node ran out of memory"
    };
    format!("{cause}, and the kernel killed {kills} of its processes")
}

/// The lines for the error file of a run that has ended.
pub fn notes(job: &Job, run: &JobAssignment, exit: &JobExit) -> Vec<String> {
    let kills = exit.used.map_or(0, |used| used.memory_kills);
    let is_unlimited = !run.is_memory_limited && run.memory_limit == 0 && job.memory() > 0;
    let reason = match (exit.cause(), job.walltime) {
        (EndCause::TimeLimit, Some(seconds)) => {
            Some(format!("the job exceeded its time limit of {seconds} s"))
        }
        _ if job.state() == State::Cancelling => Some(job.message.replace(char::is_control, " ")),
        // Without cgroups of its own, the job's kills are not counted.
        _ if exit.exit_code == Some(KILLED) && run.memory_limit > 0 => {
            Some("SIGKILL; it may have exceeded its memory limit".into())
        }
        _ => None,
    };
    let is_rerun = exit.requeues && exit.cause() == EndCause::TimeLimit && job.state() != State::Cancelling;
    let notes = [
        is_unlimited.then(|| UNLIMITED_MEMORY.into()),
        (kills > 0).then(|| memory_message(job, kills)),
        reason.map(|reason| format!("job killed: {reason}")),
        is_rerun.then(|| "the job's save did not finish in time, so it is run once more".into()),
    ];
    let sender = if SlurmOptions::of(&run.submission.payload.env).is_some() { "ssi" } else { "=>> PBS" };
    notes.into_iter().flatten().map(|note| format!("{sender}: {note}\n")).collect()
}

/// Enters the root directory of the node view, which is our standard output, and takes the submitter's credentials.
fn become_submitter(Submission { job, payload }: &Submission) -> io::Result<()> {
    rustix::process::fchdir(rustix::stdio::stdout())?;
    rustix::process::chroot(".")?;
    let groups = payload.groups.iter().filter(|gid| !crate::mark::is_mark((**gid).into()));
    let groups: Vec<Gid> = groups.map(|gid| Gid::from_raw(*gid)).collect();
    super::set_credentials(Uid::from_raw(job.uid), Gid::from_raw(job.gid), &groups)
}

fn close(submission: &Submission, releases: bool, requeues: bool, notes: &str) -> io::Result<()> {
    become_submitter(submission)?;
    let [_, [stderr, _]] = outputs(submission, false);
    if !notes.is_empty() {
        if requeues {
            launcher::checkpoint::recover_for_log(stderr.as_ref(), &submission.job.full_id().to_string());
        }
        let flags = libc::O_NONBLOCK | libc::O_NOCTTY;
        File::options()
            .append(true)
            .create(true)
            .custom_flags(flags)
            .open(stderr)?
            .write_all(notes.as_bytes())?;
    }
    let releases = releases && !crate::compat::may_restart_old_checkpoint(&submission.payload.script);
    let mut logs = reusable_logs(submission).into_iter().flatten().filter(|_| releases);
    logs.try_for_each(|log| logs::close(log.as_ref(), &submission.job.full_id().to_string()))
}

/// Returns the exit code, which is the number of the error, if any.
pub fn main(submission: &Submission) -> u8 {
    let mut words = std::env::args().skip(2);
    let [releases, requeues] = [(); 2].map(|()| words.next().is_some_and(|word| word == "true"));
    close(submission, releases, requeues, &words.collect::<String>())
        .map_or_else(|error| error.raw_os_error().unwrap_or(libc::EIO) as u8, |()| 0)
}
