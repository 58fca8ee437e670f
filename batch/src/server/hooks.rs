//! Runs the operator's prologue and epilogue, as the daemon's user on the host.

use super::spool::{self, SpoolDirectory};
use crate::wire::JobAssignment;
use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::process::Command;

const TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug)]
pub enum Hook {
    Prologue,
    Epilogue,
}

#[derive(Debug, thiserror::Error)]
pub enum HookError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("it must belong to root, and nobody else may have permission to write it")]
    Unsafe,
    #[error("it did not end within {} s", TIMEOUT.as_secs())]
    TimedOut,
    #[error("{0}{1}")]
    Failed(ExitStatus, String),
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

    /// Runs `program` for a job on the node called `node`.
    pub async fn run(
        self,
        program: &str,
        run: &JobAssignment,
        entry: &SpoolDirectory,
        node: &str,
    ) -> Result<(), HookError> {
        let (job, file) = (&run.submission.job, std::fs::metadata(program)?);
        if ![0, geteuid().as_raw()].contains(&file.uid()) || file.mode() & 0o022 != 0 {
            return Err(HookError::Unsafe);
        }
        let log = format!("{}.log", self.name());
        let output = entry.replace(&log, b"", 0o600)?;
        let mut command = Command::new(program);
        command.env_clear().current_dir("/").stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        command.envs(entry.gpu_variables().iter().filter_map(|pair| pair.split_once('=')));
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
        let Ok(status) = tokio::time::timeout(TIMEOUT, child.wait()).await else {
            // The child has not been reaped, so the number of its group is still its own.
            let group = child.id().and_then(|pid| Pid::from_raw(pid.cast_signed()));
            let _ = group.map(|group| kill_process_group(group, Signal::KILL));
            return Err(HookError::TimedOut);
        };
        match (status?, entry.read_message(&log)) {
            (status, _) if status.success() => Ok(()),
            (status, text) if text.is_empty() => Err(HookError::Failed(status, text)),
            (status, text) => Err(HookError::Failed(status, format!(": {text}"))),
        }
    }
}
