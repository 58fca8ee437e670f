//! Runs a short command in a node view.

use base::NodeId;
use pm::client::{TaskClient, TaskEventKind};
use pm::wire::{CgroupLimits, STDIN, StdioMode, TaskFailure, TaskSpec};
use std::path::Path;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Why a command did not succeed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The local daemon is out of reach.
    #[error(transparent)]
    Client(#[from] pm::client::Error),
    /// It did not start, or its node failed.
    #[error("cannot {}: {}", .0.what, .0.reason())]
    NotStarted(TaskFailure),
    /// It failed with this output.
    #[error("{0}")]
    Failed(String),
    /// It hangs.
    #[error("no result within 30 s")]
    TimedOut,
}

/// Runs `command` on `node` through the daemon at `socket`, as the calling user. Blocks.
pub fn run(socket: &Path, node: NodeId, command: &[&str], limits: Option<CgroupLimits>) -> Result<(), Error> {
    let spec = TaskSpec {
        argv: command.iter().map(|word| word.as_bytes().to_vec().into()).collect(),
        cwd: b"/".into(),
        umask: 0o022,
        stdio: StdioMode::Merged.into(),
        on_null: 1 << STDIN,
        allowance: limits,
        ..TaskSpec::default()
    };
    let (mut tasks, mut output, start) = (TaskClient::open(socket)?, Vec::new(), Instant::now());
    let index = tasks.spawn(node, spec)?;
    while let Some(left) = TIMEOUT.checked_sub(start.elapsed()) {
        for event in tasks.wait(&mut [], Some(left))? {
            match event.news {
                TaskEventKind::Output { data, .. } => output.extend(data),
                TaskEventKind::Failed(failure) | TaskEventKind::Lost(failure) => {
                    return Err(Error::NotStarted(failure));
                }
                TaskEventKind::Changed(change) if change.ended => {
                    tasks.forget(index);
                    tasks.flush(left);
                    let text = String::from_utf8_lossy(&output).trim().to_owned();
                    return if change.wait_status == 0 { Ok(()) } else { Err(Error::Failed(text)) };
                }
                _ => {}
            }
        }
    }
    Err(Error::TimedOut)
}
