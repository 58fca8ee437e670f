//! `qsub -I`, `salloc` and a lone `srun`: waits for an interactive job, and runs the user's command in it.

use crate::cli::commands::CommandResult;
use crate::cli::commands::process::onnode;
use crate::client::jobs::connect;
use crate::{Error, note};
use admin::SocketPaths;
use admin::wire::View;
use batch::{InteractiveState, JobNumber, Session};
use pm::client::{ForegroundOptions, TaskOutcome, foreground};
use pm::wire::TaskSpec;
use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The command that has submitted the job.
#[derive(Clone, Copy, PartialEq)]
pub enum Caller {
    Qsub,
    Salloc { is_quiet: bool },
    Srun { has_pty: bool },
}

impl Caller {
    pub fn name(self) -> &'static str {
        match self {
            Caller::Qsub => "qsub",
            Caller::Salloc { .. } => "salloc",
            Caller::Srun { .. } => "srun",
        }
    }

    fn announce(self, id: JobNumber, of_qsub: &str, of_salloc: &str) {
        match self {
            Caller::Qsub => note!("qsub: job {id} {of_qsub}"),
            Caller::Salloc { is_quiet: false } => note!("salloc: {of_salloc} job allocation {}", id.0),
            _ => {}
        }
    }
}

/// Waits until the job runs; `None` if it has ended instead. The queue cancels it if this process ends meanwhile.
fn wait_for_start(
    sockets: &SocketPaths,
    queue: &mut batch::Client,
    id: JobNumber,
    caller: Caller,
) -> Result<Option<Session>, Error> {
    let (start, mut told) = (std::time::Instant::now(), None);
    loop {
        match queue.enter(id) {
            Ok(InteractiveState::Ready(session)) => return Ok(Some(session)),
            Ok(InteractiveState::Absent(job)) if job.state().is_final() => return Ok(None),
            Ok(InteractiveState::Absent(job)) => {
                // A job that starts at once is still queued when it is first looked at.
                let reason = job.reason_text().filter(|_| batch::clock::now() > job.submitted + 1);
                if let Some(reason) = reason.filter(|reason| told.as_ref() != Some(reason)) {
                    note!("{}: job {id}: {}", caller.name(), told.insert(reason));
                }
            }
            Err(launcher::rpc::Error::Connection(_)) => {
                *queue = super::submitted::despite_restarts(sockets, || connect(sockets))?
            }
            Err(launcher::rpc::Error::Refused(reason)) if reason.starts_with(batch::slurm::UNAVAILABLE) => {}
            Err(error) => return Err(error.into()),
        }
        super::submitted::pause(start, POLL_INTERVAL);
    }
}

/// Runs `command`, or a shell, in the job that was submitted through `queue`. Returns the job's exit code.
pub fn run(
    sockets: &SocketPaths,
    table: &View,
    mut queue: batch::Client,
    id: JobNumber,
    command: &[OsString],
    caller: Caller,
) -> CommandResult {
    if caller == Caller::Qsub {
        note!("qsub: waiting for job {id} to start");
    }
    let mut own_code = 0;
    if let Some(mut session) = wait_for_start(sockets, &mut queue, id, caller)? {
        caller.announce(id, "ready", "Granted");
        session.env.extend(std::env::var_os("TERM").map(|terminal| ("TERM".into(), terminal)));
        let pair =
            |(name, value): (&OsString, &OsString)| [name.as_bytes(), b"=", value.as_bytes()].concat().into();
        let line = match caller {
            Caller::Srun { has_pty: false } => session.command_in_place(command),
            _ => session.command(command),
        };
        let spec = TaskSpec {
            env: session.env.iter().map(pair).collect(),
            cwd: "/".into(),
            ..TaskSpec::from_here(line.into_iter().map(OsString::into_vec).collect())?
        };
        let (tasks, node, node_name) =
            (onnode::tasks(sockets)?, base::NodeId(session.node), table.name_of(session.node));
        let ending = foreground(ForegroundOptions {
            tasks,
            node,
            node_name: &node_name,
            spec,
            shadow: false,
            parcel: None,
        });
        if let Some(message) = ending
            .as_ref()
            .map_or_else(|error| Some(error.to_string()), |own| own.message().map(|text| text.to_string()))
        {
            note!("{}: {message}", caller.name());
            // This fails if the job has ended already.
            let _ = queue.cancel(id, "its shell was lost");
        }
        // The job does not know if its input or output was lost on this side.
        if let Ok(TaskOutcome::Exited(code)) = ending {
            own_code = code;
        }
        if matches!(ending, Ok(TaskOutcome::Killed { .. })) {
            // A hang-up or Ctrl-C may have come before the shell had attached itself to the job. Leaving the queue
            // cancels the job, unless it is ending already.
            drop(queue);
        }
    }
    let code = super::submitted::wait(sockets, batch::Id { number: id, subscript: batch::Subscript::None })?;
    caller.announce(id, "completed", "Relinquishing");
    Ok(if code == 0 { own_code } else { code })
}
