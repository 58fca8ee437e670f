//! Runs the operator's prologue and epilogue, as the daemon's user on the host.

use super::spool::{self, SpoolDirectory};
use crate::wire::JobAssignment;
use procfs_core::FromRead;
use procfs_core::process::Stat;
use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;
use tokio::process::Command;

const TIMEOUT: Duration = Duration::from_secs(300);
/// Starts the hook only after a line of input, which comes once its process is recorded. If the daemon dies before
/// that, its successor could not end the hook.
const GATED_START: &str = r#"read -r _ && exec "$0" </dev/null"#;

#[derive(Clone, Copy, Debug)]
pub enum Hook {
    Prologue,
    Epilogue,
}

#[derive(Debug, thiserror::Error)]
pub enum HookError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("{} must belong to root, and nobody else may have permission to write it", .0.display())]
    Unsafe(PathBuf),
    #[error("it is not an executable file")]
    NotExecutable,
    #[error("it did not end within {} s", TIMEOUT.as_secs())]
    TimedOut,
    #[error("{0}{1}")]
    Failed(ExitStatus, String),
}

/// A process's number and start time, which no later process shares.
fn identity(pid: Pid) -> Option<String> {
    Some(format!("{pid} {}", Stat::from_file(format!("/proc/{pid}/stat")).ok()?.starttime))
}

/// Kills the process group whose leader has this [`identity`], if that still runs.
fn kill_group(recorded: &str) {
    let pid = recorded.split(' ').next().and_then(|pid| Pid::from_raw(pid.parse().ok()?));
    if let Some(pid) = pid.filter(|pid| identity(*pid).as_deref() == Some(recorded)) {
        let _ = kill_process_group(pid, Signal::KILL);
    }
}

/// Checks that this node may run `program` as a hook.
pub fn check_program(program: &str) -> Result<(), HookError> {
    let file = std::fs::metadata(program)?;
    if !file.is_file() || file.mode() & 0o111 == 0 {
        return Err(HookError::NotExecutable);
    }
    if ![0, geteuid().as_raw()].contains(&file.uid()) {
        return Err(HookError::Unsafe(program.into()));
    }
    // In a user namespace, the host's root has no number but that of the owner of `/`.
    check_path(program.as_ref(), &[0, geteuid().as_raw(), std::fs::metadata("/")?.uid()])
}

/// Checks that only the `trusted` users can change the file at `path`, or put another in its place. So it also checks
/// each directory and symbolic link on the way, from the top down.
fn check_path(path: &Path, trusted: &[u32]) -> Result<(), HookError> {
    // With a slash at its end, a path would stand for the target of a link.
    let path = PathBuf::from_iter(path.components());
    for part in Vec::from_iter(path.ancestors()).into_iter().rev() {
        let found = part.symlink_metadata()?;
        // In a sticky directory, others cannot replace the next part, whose owner is checked too.
        let ignores_mode = found.is_symlink() || found.is_dir() && found.mode() & libc::S_ISVTX != 0;
        if !trusted.contains(&found.uid()) || !ignores_mode && found.mode() & 0o022 != 0 {
            return Err(HookError::Unsafe(part.into()));
        }
        if found.is_symlink() {
            check_path(&part.with_file_name("").join(part.read_link()?), trusted)?;
        }
    }
    Ok(())
}

impl Hook {
    pub fn name(self) -> &'static str {
        match self {
            Hook::Prologue => "prologue",
            Hook::Epilogue => "epilogue",
        }
    }

    /// The path of the program, if the operator had set one when the job started.
    pub fn program(self, run: &JobAssignment) -> Option<&str> {
        let settings = run.settings.as_ref()?;
        match self {
            Hook::Prologue => settings.prologue_path(),
            Hook::Epilogue => settings.epilogue_path(),
        }
    }

    fn process_file(self) -> String {
        format!("{}.process", self.name())
    }

    /// Kills the hooks that an earlier daemon has left running for this job. Nobody would end them, and they could
    /// clean up under the next job.
    pub fn kill_orphans(entry: &SpoolDirectory) {
        [Hook::Prologue, Hook::Epilogue]
            .iter()
            .for_each(|hook| kill_group(&entry.read_message(&hook.process_file())));
    }

    /// Runs `program` for a job on the node called `node`. It is killed, without an error, when `needless` ends.
    pub async fn run(
        self,
        program: &str,
        run: &JobAssignment,
        entry: &SpoolDirectory,
        node: &str,
        needless: impl Future<Output = ()>,
    ) -> Result<(), HookError> {
        let job = &run.submission.job;
        check_program(program)?;
        let log = format!("{}.log", self.name());
        let output = entry.replace(&log, b"", 0o600)?;
        let (gate, mut opener) = io::pipe()?;
        let mut command = Command::new("/bin/sh");
        command.args(["-c", GATED_START, program]);
        command.env_clear().current_dir("/").stdin(gate).stdout(output.try_clone()?).stderr(output);
        command.envs(entry.gpu_variables()?.iter().filter_map(|pair| pair.split_once('=')));
        command.env("PBS_NODEFILE", entry.file("nodes")).envs([
            ("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"),
            ("PBS_JOBID", &job.full_id().to_string()),
            ("PBS_JOBNAME", &job.name),
            ("SSI_JOB_ACCOUNT", &job.account),
            ("SSI_JOB_UID", &job.uid.to_string()),
            ("SSI_JOB_GID", &job.gid.to_string()),
            ("SSI_JOB_TMPDIR", &run.tmpdir),
            ("SSI_NODE_NAME", node),
        ]);
        let mut child = spool::apart_from_daemon(&mut command).spawn()?;
        let process =
            child.id().and_then(|pid| identity(Pid::from_raw(pid.cast_signed())?)).unwrap_or_default();
        if let Err(error) = entry.replace(&self.process_file(), process.as_bytes(), 0o600) {
            tracing::warn!("cannot record the process of the {}: {error}", self.name());
        }
        opener.write_all(b"\n")?;
        let status = tokio::select! {
            biased;
            status = child.wait() => status,
            () = tokio::time::sleep(TIMEOUT) => {
                kill_group(&process);
                return Err(HookError::TimedOut);
            }
            () = needless => {
                kill_group(&process);
                return Ok(());
            }
        };
        match (status?, entry.read_message(&log)) {
            (status, _) if status.success() => Ok(()),
            (status, text) if text.is_empty() => Err(HookError::Failed(status, text)),
            (status, text) => Err(HookError::Failed(status, format!(": {text}"))),
        }
    }
}
