//! The children of `ssi-init`: spawning tasks, collecting their status changes, and reaping orphans.

use super::launch::{LaunchError, PreparedLaunch};
use super::task::{LaunchOutcome, PendingLaunch, Task};
use crate::init::placeholders::ancestry::LocalAncestry;
use crate::init::server::{EventSource, Server};
use crate::sys::memory;
use crate::sys::wait::{self, CONTINUED, WaitResult};
use crate::wire::init::InitReport;
use crate::wire::{FailureKind, StartedTask, TaskFailure, TaskId, TaskSpec, WIDE_FROM};
use std::time::Instant;

/// Most tasks on one node, including exited ones that are not yet forgotten.
pub const TASKS_MAX: usize = 16_384;
/// Most status changes per loop iteration, so that a fork storm's orphans cannot starve other work.
const REAPED_MAX: usize = 256;

impl Server {
    /// Starts a task, or reports its state if it was already started.
    pub(in crate::init) fn spawn(&mut self, id: TaskId, spec: TaskSpec) {
        if let Some(task) = self.tasks.get(&id) {
            if task.launching.is_none() {
                let reports = [
                    Some(InitReport::Started(task.started.clone())),
                    task.change.clone().map(InitReport::Changed),
                ];
                reports.into_iter().flatten().for_each(|report| self.report(id, report));
            }
            return;
        }
        match self.launch(id, spec) {
            Ok(task) => {
                self.pids.insert(task.started.pid, id);
                let spec = task.launching.as_ref().map(|launching| launching.spec.clone());
                self.tasks.insert(id, task);
                self.share_terminal(id, spec.as_ref());
            }
            Err(LaunchError { errno, what }) => {
                let failure = TaskFailure::new(FailureKind::Setup, errno, what, self.config.node.0);
                self.report(id, InitReport::Failed(failure));
            }
        }
    }

    fn launch(&mut self, id: TaskId, spec: TaskSpec) -> Result<Task, LaunchError> {
        let refused = |errno: i32, what: String| LaunchError { errno, what };
        if self.tasks.len() >= TASKS_MAX {
            return Err(refused(libc::EAGAIN, format!("start a task: this node has {TASKS_MAX} already")));
        }
        let cgroup_files = self.groups.prepare(id, &spec)?;
        self.maintain_pid_cursor();
        let spec = self.prepare_ids(spec);
        self.evict_proxy(spec.keep_pid);
        let (pid, launch, place) = self.fork_task(&spec, cgroup_files)?;
        self.attach(id, spec, pid, launch, place)
    }

    /// Builds the task record for a process that `fork_task` has started.
    pub(in crate::init) fn attach(
        &mut self,
        id: TaskId,
        spec: TaskSpec,
        pid: u32,
        launch: PreparedLaunch,
        place: Option<LocalAncestry>,
    ) -> Result<Task, LaunchError> {
        let refused = |errno: i32, what: String| LaunchError { errno, what };
        let start_time = self.procfs.stat(pid).map_or(0, |stat| stat.start_time);
        let (node, on_terminal) = (self.config.node.0, launch.is_on_terminal());
        let unwatched =
            |error: std::io::Error| refused(error.raw_os_error().unwrap_or(libc::EIO), "watch it".into());
        let (mut endpoints, error_pipe) = launch.attach(&mut self.poller).map_err(unwatched)?;
        let sips =
            spec.sips && endpoints.iter_mut().any(|endpoint| endpoint.enable_ack_on_read(spec.shares_input));
        let leads_at_home = spec.family.is_none_or(|ancestry| ancestry.group == pid);
        let alone = !leads_at_home && place.as_ref().is_some_and(|place| place.group() == pid);
        let (on_null, agent) = (spec.on_null, spec.agent);
        let started = StartedTask {
            pid,
            start_time,
            node,
            on_terminal,
            sips,
            alone,
            on_null,
            agent,
            threads: spec.restored_ids.iter().skip(1).copied().collect(),
            shares_input: sips && spec.shares_input,
            ..StartedTask::default()
        };
        let launching = PendingLaunch { error_pipe, registration: self.poller.register(), spec };
        for endpoint in &endpoints {
            self.sources.insert(endpoint.registration().key(), EventSource::Endpoint(id));
        }
        self.sources.insert(launching.registration.key(), EventSource::ErrorPipe(id));
        let mut task = Task::new(started, launching, endpoints, &self.poller).map_err(unwatched)?;
        task.ancestry = place;
        Ok(task)
    }

    /// Handles data or end of file on a task's error pipe.
    pub(in crate::init) fn check_launch(&mut self, id: TaskId) {
        let Some(task) = self.tasks.get_mut(&id).filter(|task| task.launching.is_some()) else { return };
        match task.launch_outcome() {
            LaunchOutcome::Unknown => {}
            LaunchOutcome::Failed(failed) => {
                self.drop_task(id);
                self.report(id, InitReport::Failed(failed));
            }
            LaunchOutcome::Runs => {
                if task.launching.as_ref().is_some_and(|launching| launching.spec.local_view) {
                    task.mount_namespace = self.procfs.mount_namespace(task.started.pid);
                }
                if let Some(key) = task.finish_launch(&self.poller) {
                    self.sources.remove(&key);
                }
                let (started, change) = (task.started.clone(), task.change.clone());
                self.pending_output.insert(id);
                self.report(id, InitReport::Started(started));
                if let Some(change) = change {
                    self.report(id, InitReport::Changed(change));
                }
            }
        }
    }

    /// Drops all that is kept of a task. Its process, if any, is reaped like an orphan.
    pub(in crate::init) fn drop_task(&mut self, id: TaskId) -> Option<Task> {
        let mut task = self.tasks.remove(&id)?;
        if !task.has_ended() {
            self.pids.remove(&task.started.pid);
        }
        for endpoint in &task.endpoints {
            self.sources.remove(&endpoint.registration().key());
        }
        if let Some(launching) = &task.launching {
            self.sources.remove(&launching.registration.key());
        }
        self.pending_output.remove(&id);
        self.lingering.remove(&id);
        self.undelivered.remove(&id);
        task.close(&self.poller);
        self.wide.remove(id);
        if task.endpoints.drain(..).any(|endpoint| endpoint.carried() >= WIDE_FROM) {
            // Trim the heap, because every task starts as a copy of this process.
            memory::trim_heap();
        }
        if let Some(place) = task.ancestry.take() {
            self.release_ancestry(&place);
        }
        Some(task)
    }

    /// Collects pending status changes of children and shadows; any excess waits for the next iteration.
    pub(in crate::init) fn reap(&mut self) {
        self.unreaped = true;
        for _ in 0..REAPED_MAX {
            let Some(waited) = wait::next() else {
                self.unreaped = false;
                break;
            };
            self.handle_wait_result(&waited);
        }
        let stopped = self.tasks.values().filter(|task| task.is_stopped()).map(|task| task.started.pid);
        for pid in stopped.collect::<Vec<_>>() {
            if let Some(waited) = wait::continued(pid) {
                self.changed(&waited);
            }
        }
    }

    /// Handles a wait result for our child or a placeholder's.
    pub(in crate::init) fn handle_wait_result(&mut self, waited: &WaitResult) {
        if self.stops_again(waited) {
            self.changed(&WaitResult { status: CONTINUED, ..*waited });
        }
        self.changed(waited);
    }

    /// True if a stopped task continued and stopped again; the kernel reports only the latter.
    fn stops_again(&self, waited: &WaitResult) -> bool {
        let stops = waited.status & 0xff == 0x7f && waited.status >> 16 == 0;
        let task = || self.tasks.get(self.pids.get(&waited.pid)?);
        stops && task().is_some_and(Task::is_stopped) && !self.tracer.has_shadow(waited.pid)
    }

    fn changed(&mut self, waited: &WaitResult) {
        if self.proxy_changed(waited) || self.placeholder_changed(waited.pid, waited.has_ended()) {
            return;
        }
        if let Some((task, reports)) = self.tracer.changed(waited) {
            reports.into_iter().for_each(|report| self.report(task, report));
            // A task that is itself another task's shadow is reported as stopped only in a group-stop.
            let in_group_stop =
                waited.status >> 16 == 128 && waited.status >> 8 & 0xff != libc::SIGTRAP as u32;
            if in_group_stop && self.tracer.has_shadow(waited.pid) {
                self.stop_with(waited.pid, (waited.status >> 8 & 0xff) as i32);
            }
            if !(waited.has_ended() || in_group_stop || waited.status == CONTINUED) {
                return;
            }
        }
        let Some(id) = self.pids.get(&waited.pid).copied() else {
            self.linger_check_due = self.linger_check_due.min(Instant::now());
            return;
        };
        if waited.has_ended() {
            if self.defers_end(id, waited) {
                return;
            }
            // The error pipe closed before the exit, so handle its report first.
            self.check_launch(id);
            self.pids.remove(&waited.pid);
            let was_killed = waited.status & 0x7f != 0;
            if was_killed && self.tasks.get(&id).is_some_and(|task| task.started.agent.is_some()) {
                self.kill_session(waited.pid);
            }
        }
        let mut status = waited.status & 0xffff;
        if status == 0 && self.tasks.get(&id).is_some_and(|task| task.has_lost_stores) {
            status = libc::SIGBUS as u32;
        }
        // A freeze is no stop of the job. A caller on the host would stop with its task, and nobody would continue it.
        if status & 0xff == 0x7f && self.freezer.has_stopped(waited.pid) {
            return;
        }
        if self.tasks.get(&id).is_some_and(|task| !task.has_keys) {
            status = self.background_stop_status(waited.pid, status);
        }
        let lingers = waited.has_ended() && self.leaves_writers(id);
        if lingers {
            self.lingering.insert(id);
        }
        let Some(task) = self.tasks.get_mut(&id) else { return };
        task.changed(&WaitResult { status, ..*waited }, lingers, &self.poller);
        let change = task.change.clone().filter(|_| task.launching.is_none());
        if task.has_ended() {
            self.pending_output.insert(id);
        }
        if status != CONTINUED {
            self.withdraw_keys(id);
            self.share_terminal(id, None);
            self.take_terminal(id);
        }
        if let Some(change) = change {
            self.report(id, InitReport::Changed(change));
        }
    }
}
