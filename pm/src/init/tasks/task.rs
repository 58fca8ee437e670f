//! A task's record in `ssi-init`, from its start until it is forgotten.
//!
//! ```text
//!  Launching --error pipe closes--> Running --wait4--> Ended --Forget--> (gone)
//!      +------a failure is read----> (gone, Failed was reported)
//! ```

use super::launch;
use crate::init::placeholders::ancestry::LocalAncestry;
use crate::init::poller::{EpollRegistration, PollKey, Poller, Readiness};
use crate::init::shadows::signals::SignalInput;
use crate::init::streams::endpoint::StreamEndpoint;
use crate::pid_space::launch::{LaunchStep, REPORT_BYTES};
use crate::sys::wait::WaitResult;
use crate::wire::init::{InitReport, TaskState};
use crate::wire::{FailureKind, StartedTask, StatusChange, StreamOffset, TaskFailure, TaskSpec};
use rustix::io::Errno;
use std::os::fd::OwnedFd;
use std::time::Instant;

/// The outcome of a launch, read from the error pipe.
#[derive(Debug)]
pub enum LaunchOutcome {
    /// The child has reported nothing yet.
    Unknown,
    /// The pipe closed or reported success: the program runs.
    Runs,
    /// The program could not be started.
    Failed(TaskFailure),
}

/// The state of a child that has not executed its program yet.
#[derive(Debug)]
pub struct PendingLaunch {
    /// The pipe on which the child reports a failure.
    pub error_pipe: OwnedFd,
    pub registration: EpollRegistration,
    /// The task's specification, kept to describe a failure.
    pub spec: TaskSpec,
}

/// The record that `ssi-init` keeps of one task.
#[derive(Debug)]
pub struct Task {
    /// The task's pid and start time.
    pub started: StartedTask,
    /// The launch in progress, until the program runs.
    pub launching: Option<PendingLaunch>,
    /// The task's last stop, continue or exit.
    pub change: Option<StatusChange>,
    /// Our ends of the task's descriptors.
    pub endpoints: Vec<StreamEndpoint>,
    /// The task's local ancestry, if it has placeholders.
    pub ancestry: Option<LocalAncestry>,
    /// The signals forwarded from its shadow.
    pub signals: SignalInput,
    born: Instant,
    /// The task has its terminal, or has asked for it: see [`TaskSpec::has_keys`].
    pub has_keys: bool,
    /// Stores into mapped files of another node may not have arrived, so an exit is not reported as a success.
    pub has_lost_stores: bool,
    /// The client has detached from its terminal, so the loss of its node does not hang up the task.
    pub detached: bool,
    /// PBS adopts the task's session.
    pub is_adopted: bool,
    /// The task may switch to the wide flow-control window; see [`TaskSpec::may_widen`].
    pub may_widen: bool,
    /// A process has sent the task SIGTTIN or SIGTTOU, which will stop it.
    pub asked_to_stop: bool,
    /// The last signal that a key on the task's terminal generated; 0: none.
    pub key: u32,
    /// The task's home node is gone for good.
    pub orphan: bool,
    /// The specification for restarting the task on another node, if it keeps the pid of a shadow.
    pub spec: Option<Box<TaskSpec>>,
    /// The task is migrating, so its streams and forwarded signals are paused.
    pub paused: bool,
    /// The number of status changes that the task had on earlier nodes.
    pub earlier_changes: u64,
    /// Keeps the mounts of a task with a local view. They would be detached if its only process left them for a
    /// namespace of its own, as apptainer does, and `/proc/self/exe` would then name a wrong path.
    pub mount_namespace: Option<OwnedFd>,
}

impl Task {
    /// Registers a newly forked child.
    ///
    /// # Errors
    /// epoll_ctl(2) failed.
    pub fn new(
        started: StartedTask,
        mut launching: PendingLaunch,
        endpoints: Vec<StreamEndpoint>,
        poller: &Poller,
    ) -> std::io::Result<Task> {
        poller.watch(&mut launching.registration, &launching.error_pipe, Readiness::READ)?;
        let is_adopted = crate::batch_job::is_adopted(&launching.spec);
        let (detached, has_keys) = (launching.spec.detached, launching.spec.has_keys());
        Ok(Task {
            may_widen: launching.spec.may_widen,
            spec: (launching.spec.keep_pid != 0).then(|| Box::new(streams_and_family(&launching.spec))),
            paused: false,
            earlier_changes: 0,
            mount_namespace: None,
            started,
            launching: Some(launching),
            change: None,
            endpoints,
            ancestry: None,
            signals: SignalInput::default(),
            born: Instant::now(),
            has_keys,
            has_lost_stores: false,
            detached,
            is_adopted,
            asked_to_stop: false,
            key: 0,
            orphan: false,
        })
    }

    /// Deregisters and closes all of the task's descriptors.
    pub fn close(&mut self, poller: &Poller) {
        self.endpoints.iter_mut().for_each(|endpoint| endpoint.close(poller));
        self.finish_launch(poller);
    }

    /// Ends the launch phase, and returns the error pipe's poller key.
    pub fn finish_launch(&mut self, poller: &Poller) -> Option<PollKey> {
        let mut launching = self.launching.take()?;
        let _ = poller.watch(&mut launching.registration, &launching.error_pipe, Readiness::default());
        Some(launching.registration.key())
    }

    /// Stops or restarts the flow of its streams.
    pub fn pause(&mut self, paused: bool, poller: &Poller) {
        self.paused = paused;
        self.endpoints.iter_mut().for_each(|endpoint| endpoint.pause(paused, poller));
    }

    /// True once the process is gone.
    pub fn has_ended(&self) -> bool {
        self.change.as_ref().is_some_and(|change| change.ended)
    }

    /// True while the task is stopped.
    pub fn is_stopped(&self) -> bool {
        self.change.as_ref().is_some_and(|change| change.stopped_by().is_some())
    }

    /// True if the task's client relays terminal output.
    pub fn shows_terminal(&self) -> bool {
        self.endpoints.iter().any(|end| end.terminal().is_some())
    }

    /// Reads the error pipe.
    pub fn launch_outcome(&self) -> LaunchOutcome {
        let Some(launching) = &self.launching else { return LaunchOutcome::Runs };
        let mut told = [0; REPORT_BYTES];
        match rustix::io::read(&launching.error_pipe, &mut told) {
            Ok(0) => LaunchOutcome::Runs,
            Ok(n) => match LaunchStep::decode(&told[..n]).unwrap_or((LaunchStep::Exec, libc::EIO)) {
                (LaunchStep::Exec, 0) => LaunchOutcome::Runs,
                (step, errno) => {
                    let what = launch::describe(step, errno, &launching.spec);
                    let kind =
                        if matches!(step, LaunchStep::Exec) { FailureKind::Exec } else { FailureKind::Setup };
                    LaunchOutcome::Failed(TaskFailure::new(kind, errno, what, self.started.node))
                }
            },
            Err(Errno::AGAIN | Errno::INTR) => LaunchOutcome::Unknown,
            Err(_) => LaunchOutcome::Runs,
        }
    }

    /// Records a status change. `lingers`: other processes will still write to the task's terminal.
    pub fn changed(&mut self, waited: &WaitResult, lingers: bool, poller: &Poller) {
        let ended = waited.has_ended();
        let asked = std::mem::take(&mut self.asked_to_stop);
        let sequence = self.change.as_ref().map_or(self.earlier_changes, |last| last.sequence) + 1;
        let mut change =
            StatusChange { wait_status: waited.status, ended, asked, sequence, ..StatusChange::default() };
        if ended {
            change.key = self.key;
            change.user_us = waited.user_us;
            change.system_us = waited.system_us;
            change.rss_peak_kib = waited.rss_peak_kib;
            change.elapsed_ms = u64::try_from(self.born.elapsed().as_millis()).unwrap_or(u64::MAX);
            for endpoint in &mut self.endpoints {
                change.taken = change.taken.or_else(|| endpoint.taken());
                endpoint.abandon_input();
                if !lingers {
                    endpoint.end_output();
                }
                change.written.extend(endpoint.written());
                let _ = endpoint.watch(poller);
            }
        }
        self.has_keys |= change.wants_terminal();
        self.change = Some(change);
    }

    /// How much input was accepted, of every stream.
    pub fn accepted(&self) -> Vec<StreamOffset> {
        let signals = Some(self.signals.mark()).filter(|mark| mark.offset > 0);
        self.endpoints.iter().filter_map(StreamEndpoint::accepted).chain(signals).collect()
    }

    /// The task's state, as reported to a new daemon.
    pub fn state(&self) -> InitReport {
        InitReport::Task(TaskState {
            started: Some(self.started.clone()),
            change: self.change.clone(),
            accepted: self.accepted(),
            orphan: self.orphan,
        })
    }

    /// The endpoint whose output is this stream.
    pub fn output_of(&mut self, mark: &StreamOffset) -> Option<&mut StreamEndpoint> {
        self.endpoints.iter_mut().find(|end| end.output.as_ref().is_some_and(|o| o.number() == mark.stream))
    }

    /// The endpoint whose input is this stream.
    pub fn input_of(&mut self, stream: u32) -> Option<&mut StreamEndpoint> {
        self.endpoints.iter_mut().find(|end| end.input.as_ref().is_some_and(|i| i.mark().stream == stream))
    }
}

/// The fields of a task's specification, such as its streams and ancestry, that are not in a migrating process's image.
fn streams_and_family(spec: &TaskSpec) -> TaskSpec {
    let &TaskSpec {
        stdio,
        keep_pid,
        family: ancestry,
        detached,
        on_terminal,
        on_null,
        from_directory,
        may_widen,
        may_return,
        sips,
        shares_input,
        ..
    } = spec;
    TaskSpec {
        stdio,
        keep_pid,
        family: ancestry,
        detached,
        on_terminal,
        on_null,
        from_directory,
        may_widen,
        may_return,
        sips,
        shares_input,
        ..TaskSpec::default()
    }
}
