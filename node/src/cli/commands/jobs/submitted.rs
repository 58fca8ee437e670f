//! What `qsub` and `sbatch` both do with a job: its last additions and warnings, and the wait for its end.

use crate::cli::commands::CommandResult;
use crate::error::JobError;
use crate::{Error, note};
use admin::SocketPaths;
use admin::restart::Outlook;
use admin::wire::View;
use batch::{Id, Submission};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The exit code of `-W block=true` for a job that has none, as in OpenPBS.
const NOT_RUN: u8 = 3;

/// Sleeps between two polls of a wait that began at `start`. The pauses grow with the wait, up to `longest`.
pub fn pause(start: Instant, longest: Duration) {
    #[expect(clippy::disallowed_methods, reason = "the command has no runtime")]
    std::thread::sleep((start.elapsed() / 8).clamp(Duration::from_millis(4), longest));
}

/// Repeats a request for as long as it fails because this node's daemon is being restarted.
pub fn despite_restarts<T>(
    sockets: &SocketPaths,
    mut request: impl FnMut() -> Result<T, Error>,
) -> Result<T, Error> {
    use std::io::ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, NotFound, UnexpectedEof};
    let is_absence = |error: &Error| match error {
        Error::JobRequest(launcher::rpc::Error::Connection(cause))
        | Error::Admin(admin::Error::Broken(cause) | admin::Error::NoDaemon { source: cause, .. }) => {
            matches!(
                cause.kind(),
                BrokenPipe | ConnectionRefused | ConnectionReset | NotFound | UnexpectedEof
            )
        }
        other => matches!(other, Error::Admin(admin::Error::Closed)),
    };
    let start = Instant::now();
    loop {
        match request() {
            Err(error)
                if is_absence(&error) && Outlook::of(&sockets.admin_socket()) == Outlook::Restarting => {}
            outcome => return outcome,
        }
        pause(start, POLL_INTERVAL);
    }
}

/// Gives the job the variables of the node view, and warns of what it cannot inherit.
pub fn add_view_defaults(submission: &mut Submission) {
    if pm::system_v::has_own_cluster_keys(std::process::id()) {
        note!(
            "ssi: warning: a job does not inherit cluster-wide System V keys; put `ssi view --ipc` before the \
                 commands in its script"
        );
    }
    submission.payload.env.splice(
        ..0,
        crate::daemon::view::environment::MPIRUN.map(|(name, value)| format!("{name}={value}").into_bytes()),
    );
}

pub fn warn_of_local_output(sockets: &SocketPaths, table: &View, submission: &Submission) {
    let outputs = [&submission.payload.stdout, &submission.payload.stderr];
    let outputs = outputs.map(|path| Path::new(std::ffi::OsStr::from_bytes(path)));
    if sockets.in_view
        && table.nodes.len() > 1
        && let Some(path) = outputs.into_iter().find(|path| is_node_local(path))
    {
        note!(
            "ssi: warning: {} is not on a shared filesystem, so the output will stay on the job's first node",
            path.display()
        );
    }
}

/// True if this output path is on a disk or in the memory of this node.
fn is_node_local(path: &Path) -> bool {
    // The magic numbers of ext4, XFS, Btrfs, ZFS, tmpfs and overlayfs, from statfs(2).
    const LOCAL: [u32; 6] = [0xef53, 0x5846_5342, 0x9123_683e, 0x2fc1_2fc1, 0x0102_1994, 0x794c_7630];
    let nearest = path.ancestors().find_map(|path| rustix::fs::statfs(path).ok());
    !path.starts_with("/dev/null") && nearest.is_some_and(|found| LOCAL.contains(&(found.f_type as u32)))
}

/// Waits for a job's end, also across a restart of `ssid`, and returns its exit code.
pub(super) fn wait(sockets: &SocketPaths, id: Id) -> CommandResult {
    let (start, mut has_warned) = (Instant::now(), false);
    loop {
        match crate::client::jobs::connect(sockets)
            .and_then(|mut queue| queue.job(id.number).map_err(Error::from))
        {
            Ok(None) => {
                return Err(JobError::Forgotten { id }.into());
            }
            Ok(Some(job)) if job.state().is_final() => {
                if !job.message.is_empty() {
                    note!("ssi: job {id}: {}", job.message);
                }
                let code = job.exit_code.filter(|code| *code != 0 || job.has_succeeded());
                return Ok(code.map_or(NOT_RUN, |code| code as u8));
            }
            Err(error) if !std::mem::replace(&mut has_warned, true) => {
                note!("ssi: {error}; still waiting for job {id}")
            }
            _ => {}
        }
        pause(start, POLL_INTERVAL);
    }
}
