//! Runs a fence agent: a process that reads its request on standard input, has a time limit, and exits with 0 on success.
//!
//! Invariant: a run ends within its time limit, when the agent's whole process group is killed. Output beyond the limit is read
//! and dropped, so the agent never blocks on it.

use super::device::{Action, Device};
use super::fencer::{Effect, Event, RunId};
use rustix::process::{Pid, Signal, kill_process_group};
use std::collections::BTreeMap;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

#[doc(hidden)]
pub use crate::compat::fencing_agent::*;

/// The maximum bytes kept of an agent's output.
pub const OUTPUT_BYTES_MAX: usize = 4_096;
/// How long to wait for output after the agent exits, since a child may hold the pipe open.
const DRAIN: Duration = Duration::from_millis(200);

/// The result of one agent run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentReport {
    /// The exit code; `None` if the agent was killed or never ran.
    pub code: Option<i32>,
    /// The agent's standard error or, if that is blank, its standard output.
    pub words: String,
    /// The reason for a failure that has no exit code.
    pub fault: Option<String>,
}

impl AgentReport {
    /// The result to pass to [`super::Fencer`].
    ///
    /// # Errors
    /// Why the node cannot be considered off.
    pub fn result(&self) -> Result<(), String> {
        let output = if self.words.is_empty() { String::new() } else { format!(" ({})", self.words) };
        match (&self.fault, self.code) {
            (Some(fault), _) => Err(format!("{fault}{output}")),
            (None, Some(0)) => Ok(()),
            (None, Some(code)) => Err(format!("exit code {code}{output}")),
            (None, None) => Err(format!("it was killed{output}")),
        }
    }

    /// The result of [`Action::Status`]: on, off, or unknown.
    pub fn power(&self) -> Option<bool> {
        match (&self.fault, self.code) {
            (None, Some(0)) => Some(true),
            (None, Some(2)) => Some(false),
            _ => None,
        }
    }

    fn failed(fault: String) -> AgentReport {
        AgentReport { code: None, words: String::new(), fault: Some(fault) }
    }
}

/// Runs the device's agent for the node called `name`, until it exits or times out.
pub async fn run(device: &Device, action: Action, name: &str) -> AgentReport {
    let mut command = Command::new(&device.agent);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.process_group(0).kill_on_drop(true).current_dir("/");
    let mut child = match command.spawn() {
        Ok(child) => child,
        Err(error) => return AgentReport::failed(format!("it cannot be started: {error}")),
    };
    let group = ProcessGroup::of(&child);
    let talk = communicate(&mut child, device.request(action, name));
    match tokio::time::timeout(device.timeout, talk).await {
        Ok((status, output)) => report(status, output),
        Err(_) => {
            drop(group);
            // The agent was killed, so this reaps it at once.
            let _ = child.wait().await;
            AgentReport::failed(format!(
                "it did not end within {} s and was killed",
                device.timeout.as_secs()
            ))
        }
    }
}

fn report(status: std::io::Result<ExitStatus>, output: String) -> AgentReport {
    match status {
        Ok(status) => AgentReport { code: status.code(), words: output, fault: None },
        Err(error) => AgentReport {
            code: None,
            words: output,
            fault: Some(format!("it cannot be waited for: {error}")),
        },
    }
}

/// An agent's process group, which is killed on drop so that no process outlives the run.
struct ProcessGroup(Option<Pid>);

impl ProcessGroup {
    fn of(child: &Child) -> ProcessGroup {
        ProcessGroup(child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)))
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(group) = self.0.take() {
            // Fails harmlessly if all processes have exited.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

async fn communicate(child: &mut Child, request: String) -> (std::io::Result<ExitStatus>, String) {
    let (stdin, stdout, stderr) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
    let mut said = (Vec::new(), Vec::new());
    let status = {
        let tell = async {
            if let Some(mut stdin) = stdin {
                // An agent need not read its whole input.
                let _ = stdin.write_all(request.as_bytes()).await;
            }
        };
        let listen = async { tokio::join!(tell, read(stdout, &mut said.0), read(stderr, &mut said.1)) };
        tokio::pin!(listen);
        tokio::select! {
            status = child.wait() => {
                let _ = tokio::time::timeout(DRAIN, &mut listen).await;
                status
            }
            // The output is closed; wait for the exit.
            _ = &mut listen => child.wait().await,
        }
    };
    let (output, errors) = said;
    let words = if errors.iter().all(u8::is_ascii_whitespace) { output } else { errors };
    (status, String::from_utf8_lossy(&words).trim().to_owned())
}

async fn read(pipe: Option<impl AsyncRead + Unpin>, kept: &mut Vec<u8>) {
    let Some(mut pipe) = pipe else { return };
    let mut buffer = [0; 1_024];
    while let Ok(length @ 1..) = pipe.read(&mut buffer).await {
        let room = OUTPUT_BYTES_MAX - kept.len();
        kept.extend_from_slice(&buffer[..length.min(room)]);
    }
}

/// The agents that are currently running. Needs a tokio runtime.
#[derive(Debug)]
pub struct RunningAgents {
    ended: mpsc::UnboundedSender<Event>,
    running: BTreeMap<RunId, AbortHandle>,
}

impl RunningAgents {
    /// Each agent's exit is sent to `ended` as [`Event::Ended`]. [`super::fencer::RUNNING_MAX`] bounds that channel.
    pub fn new(ended: mpsc::UnboundedSender<Event>) -> RunningAgents {
        RunningAgents { ended, running: BTreeMap::new() }
    }

    /// Starts or kills an agent, and ignores other effects.
    pub fn carry_out(&mut self, effect: &Effect) {
        self.running.retain(|_, task| !task.is_finished());
        match effect {
            Effect::Run { run, name, device } => {
                let (run, name, device, ended) = (*run, name.clone(), device.clone(), self.ended.clone());
                let task = tokio::spawn(async move {
                    let report = self::run(&device, device.action, &name).await;
                    // The receiver is gone if the node is stopping.
                    let _ = ended.send(Event::Ended { run, result: report.result(), status: report.code });
                });
                self.running.insert(run, task.abort_handle());
            }
            Effect::Kill(run) => {
                if let Some(task) = self.running.remove(run) {
                    task.abort();
                }
            }
            Effect::Fenced { .. } | Effect::Failed { .. } => {}
        }
    }
}

#[cfg(test)]
#[path = "agent_tests.rs"]
mod tests;
