//! The children of `ssi-init`: spawning tasks, collecting their status changes, and reaping orphans.

use super::frame::Place;
use super::launch::{Launch, Refused};
use super::server::{Server, Source};
use super::task::{Launching, Task, Verdict};
use crate::sys::memory;
use crate::sys::wait::{self, CONTINUED, Waited};
use crate::wire::init::Report;
use crate::wire::{Failed, Started, TaskId, TaskSpec, WIDE_FROM};
use std::time::Instant;

/// Most tasks on one node, including exited ones that are not yet forgotten.
pub const TASKS_MAX: usize = 16_384;
/// Most status changes per loop iteration, so that a fork storm's orphans cannot starve other work.
const REAPED_MAX: usize = 256;

impl Server {
    /// Starts a task, or reports its state if it was already started.
    pub(super) fn spawn(&mut self, id: TaskId, spec: TaskSpec) {
        if let Some(task) = self.tasks.get(&id) {
            if task.launching.is_none() {
                let reports =
                    [Some(Report::Started(task.started.clone())), task.change.clone().map(Report::Changed)];
                reports.into_iter().flatten().for_each(|report| self.tell(id, report));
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
            Err(Refused { errno, what }) => {
                let node = self.config.node.0;
                self.tell(id, Report::Failed(Failed { errno: errno as u32, what, node }));
            }
        }
    }

    fn launch(&mut self, id: TaskId, spec: TaskSpec) -> Result<Task, Refused> {
        let refused = |errno: i32, what: String| Refused { errno, what };
        if self.tasks.len() >= TASKS_MAX {
            return Err(refused(libc::EAGAIN, format!("start a task: this node has {TASKS_MAX} already")));
        }
        let doors = self.groups.prepare(id, spec.allowance.as_ref())?;
        self.tidy_pids();
        self.give_way(spec.keep_pid);
        let (pid, launch, place) = self.bear(&spec, doors)?;
        self.attach(id, spec, pid, launch, place)
    }

    /// Builds the task record for a process that `fork_task` has started.
    pub(super) fn attach(
        &mut self,
        id: TaskId,
        spec: TaskSpec,
        pid: u32,
        launch: Launch,
        place: Option<Place>,
    ) -> Result<Task, Refused> {
        let refused = |errno: i32, what: String| Refused { errno, what };
        let start_time = self.procfs.stat(pid).map_or(0, |stat| stat.start_time);
        let (node, on_terminal) = (self.config.node.0, launch.is_on_terminal());
        let unwatched =
            |error: std::io::Error| refused(error.raw_os_error().unwrap_or(libc::EIO), "watch it".into());
        let (mut endpoints, error_pipe) = launch.attach(&mut self.poller).map_err(unwatched)?;
        let sips = spec.sips && endpoints.iter_mut().any(|endpoint| endpoint.sip(spec.shares_input));
        let leads_at_home = spec.family.is_none_or(|family| family.group == pid);
        let alone = !leads_at_home && place.as_ref().is_some_and(|place| place.group() == pid);
        let (on_null, agent) = (spec.on_null, spec.agent);
        let started = Started {
            pid,
            start_time,
            node,
            on_terminal,
            sips,
            alone,
            on_null,
            agent,
            shares_input: sips && spec.shares_input,
            ..Started::default()
        };
        let launching = Launching { error_pipe, registration: self.poller.register(), spec };
        for endpoint in &endpoints {
            self.sources.insert(endpoint.registration().key(), Source::Endpoint(id));
        }
        self.sources.insert(launching.registration.key(), Source::ErrorPipe(id));
        let mut task = Task::new(started, launching, endpoints, &self.poller).map_err(unwatched)?;
        task.place = place;
        Ok(task)
    }

    /// Handles data or end of file on a task's error pipe.
    pub(super) fn judge(&mut self, id: TaskId) {
        let Some(task) = self.tasks.get_mut(&id).filter(|task| task.launching.is_some()) else { return };
        match task.verdict() {
            Verdict::Unknown => {}
            Verdict::Failed(failed) => {
                self.drop_task(id);
                self.tell(id, Report::Failed(failed));
            }
            Verdict::Runs => {
                if let Some(key) = task.settle(&self.poller) {
                    self.sources.remove(&key);
                }
                let (started, change) = (task.started.clone(), task.change.clone());
                self.talkative.insert(id);
                self.tell(id, Report::Started(started));
                if let Some(change) = change {
                    self.tell(id, Report::Changed(change));
                }
            }
        }
    }

    /// Drops all that is kept of a task. Its process, if any, is reaped like an orphan.
    pub(super) fn drop_task(&mut self, id: TaskId) -> Option<Task> {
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
        self.talkative.remove(&id);
        self.lingering.remove(&id);
        self.undelivered.remove(&id);
        task.close(&self.poller);
        self.wide.remove(id);
        if task.endpoints.drain(..).any(|endpoint| endpoint.carried() >= WIDE_FROM) {
            // Trim the heap, because every task starts as a copy of this process.
            memory::give_back();
        }
        if let Some(place) = task.place.take() {
            self.leave_family(&place);
        }
        Some(task)
    }

    /// Collects pending status changes of children and shadows; any excess waits for the next iteration.
    pub(super) fn reap(&mut self) {
        self.unreaped = true;
        for _ in 0..REAPED_MAX {
            let Some(waited) = wait::next() else {
                self.unreaped = false;
                break;
            };
            self.hear_of(&waited);
        }
        let stopped = self.tasks.values().filter(|task| task.is_stopped()).map(|task| task.started.pid);
        for pid in stopped.collect::<Vec<_>>() {
            if let Some(waited) = wait::continued(pid) {
                self.changed(&waited);
            }
        }
    }

    /// Handles a wait result for our child or a placeholder's.
    pub(super) fn hear_of(&mut self, waited: &Waited) {
        if self.stops_again(waited) {
            self.changed(&Waited { status: CONTINUED, ..*waited });
        }
        self.changed(waited);
    }

    /// True if a stopped task continued and stopped again; the kernel reports only the latter.
    fn stops_again(&self, waited: &Waited) -> bool {
        let stops = waited.status & 0xff == 0x7f && waited.status >> 16 == 0;
        let task = || self.tasks.get(self.pids.get(&waited.pid)?);
        stops && task().is_some_and(Task::is_stopped) && !self.tracer.has_shadow(waited.pid)
    }

    fn changed(&mut self, waited: &Waited) {
        if self.watch_changed(waited) || self.relative_changed(waited.pid, waited.has_ended()) {
            return;
        }
        if let Some((task, reports)) = self.tracer.changed(waited) {
            reports.into_iter().for_each(|report| self.tell(task, report));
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
            self.hear_out_due = self.hear_out_due.min(Instant::now());
            return;
        };
        if waited.has_ended() {
            // The error pipe closed before the exit, so handle its report first.
            self.judge(id);
            self.pids.remove(&waited.pid);
            let was_killed = waited.status & 0x7f != 0;
            if was_killed && self.tasks.get(&id).is_some_and(|task| task.started.agent.is_some()) {
                self.kill_session(waited.pid);
            }
        }
        let mut status = waited.status & 0xffff;
        if self.tasks.get(&id).is_some_and(|task| !task.has_keys) {
            status = self.meant_by_waiting(waited.pid, status);
        }
        let lingers = waited.has_ended() && self.leaves_writers(id);
        if lingers {
            self.lingering.insert(id);
        }
        let Some(task) = self.tasks.get_mut(&id) else { return };
        task.changed(&Waited { status, ..*waited }, lingers, &self.poller);
        let change = task.change.clone().filter(|_| task.launching.is_none());
        if task.has_ended() {
            self.talkative.insert(id);
        }
        if status != CONTINUED {
            self.share_terminal(id, None);
            self.take_terminal(id);
        }
        if let Some(change) = change {
            self.tell(id, Report::Changed(change));
        }
    }
}
