//! The runner part: the tasks of any home that run on this node. `ssi-init` holds their authoritative state; this part keeps
//! enough to resend it to a home, and to know which remote pids are here.

use super::home::node_failed;
use super::ordered_channel::TrafficClass;
use super::streams::OutputRelay;
use crate::daemon::limits::{CHANNEL_QUEUE_BYTES_MAX, HOSTED_MAX};
use crate::daemon::{FENCE, ProcessControl};
use crate::wire::client::ResumeTask;
use crate::wire::init::{FromInit, InitReport, Request, TaskState};
use crate::wire::peer::{RequestBody, RunnerEvent, SpawnBatch, TaskNotice, TaskOp};
use crate::wire::placeholder::OrphanReason;
use crate::wire::{Chunk, OUTPUTS, Signal, StartedTask, StatusChange, StreamOffset, TaskId};
use base::NodeId;
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};

/// A task that runs here, or has ended and was not forgotten.
#[derive(Debug, Default)]
pub(in crate::daemon) struct HostedTask {
    started: Option<StartedTask>,
    change: Option<StatusChange>,
    accepted: BTreeMap<u32, u64>,
    /// Flow control for each output stream, by stream number.
    outputs: BTreeMap<u32, OutputRelay>,
    /// The task's home node is gone for good, so the task is not reported, and is forgotten when it exits.
    orphan: bool,
}

impl HostedTask {
    fn has_ended(&self) -> bool {
        self.change.as_ref().is_some_and(|change| change.ended)
    }
}

impl ProcessControl {
    /// Handles a home's spawn request.
    pub(in crate::daemon) fn host(&mut self, home: NodeId, many: SpawnBatch) {
        for one in many.tasks {
            let (Some(task), Some(mut spec)) = (one.task, one.spec) else { continue };
            let is_borne = self.routes.directory.place(spec.keep_pid).is_some()
                || self.routes.seized.contains_key(&spec.keep_pid);
            if self.routes.is_home(spec.keep_pid as i32) && is_borne {
                // The process returns to its origin, where its shadow still holds the pid.
                spec.keep_pid = 0;
            }
            if task.home != home.0 {
                continue;
            }
            if self.hosted.len() >= HOSTED_MAX && !self.hosted.contains_key(&task) {
                let what = format!("node {} runs {HOSTED_MAX} tasks already", self.config.node);
                self.report(task, RunnerEvent::Failed(node_failed(Errno::AGAIN, what, self.config.node)));
                continue;
            }
            self.hosted.entry(task).or_default();
            // Forward the spawn even if the task is known: `ssi-init` replies to a repeated spawn with the task's state.
            self.send_to_init(task, Request::Spawn(Box::new(spec)));
        }
    }

    /// Executes a command from the task's home.
    pub(in crate::daemon) fn execute_task_op(&mut self, task: TaskId, order: TaskOp) {
        match order {
            TaskOp::Input(chunk) => self.send_to_init(task, Request::Input(chunk)),
            TaskOp::Acknowledge(mark) => self.acknowledge_hosted(task, mark),
            TaskOp::Resize(size) => self.send_to_init(task, Request::Resize(size)),
            TaskOp::Signal(signal) => self.signal_hosted(task, signal),
            TaskOp::Resume(resume) => self.resume_hosted(task, &resume),
            TaskOp::Forget(OrphanReason { killed: true }) => self.kill_hosted(task),
            TaskOp::Forget(_) => self.drop_hosted(task),
        }
    }

    fn acknowledge_hosted(&mut self, task: TaskId, mark: StreamOffset) {
        if let Some(hosted) = self.hosted.get_mut(&task).filter(|_| OUTPUTS.contains(&mark.stream)) {
            hosted.outputs.entry(mark.stream).or_default().acknowledged(mark.offset);
        }
        self.send_to_init(task, Request::Acknowledge(mark));
    }

    fn signal_hosted(&mut self, task: TaskId, signal: Signal) {
        let Some(hosted) = self.hosted.get(&task) else { return };
        let process = hosted.started.clone().unwrap_or_default();
        let signal = Signal { target: process.pid as i32, start_time: process.start_time, ..signal };
        self.send_to_init(task, Request::Signal(signal));
    }

    fn resume_hosted(&mut self, task: TaskId, resume: &ResumeTask) {
        let Some(hosted) = self.hosted.get_mut(&task) else {
            let what = format!("node {} does not know the task any more", self.config.node);
            return self.report(task, RunnerEvent::Failed(node_failed(Errno::SRCH, what, self.config.node)));
        };
        hosted.outputs.values_mut().for_each(OutputRelay::resume);
        for stream in OUTPUTS {
            let received = resume.received.iter().find(|mark| mark.stream == stream);
            let offset = received.map_or(0, |mark| mark.offset);
            self.send_to_init(task, Request::Rewind(StreamOffset { stream, offset }));
        }
        self.announce(task);
    }

    fn drop_hosted(&mut self, task: TaskId) {
        if let Some(HostedTask { started: Some(started), .. }) = self.hosted.remove(&task) {
            self.leave_route(&started);
        }
        self.send_to_init(task, Request::Forget(()));
    }

    /// Kills a task whose shadow was killed. If it survives, it is an orphan.
    fn kill_hosted(&mut self, task: TaskId) {
        match self.hosted.get_mut(&task) {
            Some(hosted) if !hosted.has_ended() => {
                hosted.orphan = true;
                self.send_to_init(task, Request::Orphan(OrphanReason { killed: true }));
            }
            _ => self.drop_hosted(task),
        }
    }

    /// Orphans the tasks of a lost home. Detached ones survive, and stay reachable by pid while their origin is a cluster member.
    pub(in crate::daemon) fn drop_home(&mut self, node: NodeId) {
        let member = self.routes.nodes.all().any(|known| known == node);
        let of_home = |(task, hosted): (&TaskId, &HostedTask)| {
            (task.home == node.0 && !(member && hosted.orphan)).then_some(*task)
        };
        for task in self.hosted.iter().filter_map(of_home).collect::<Vec<_>>() {
            let Some(hosted) = self.hosted.get_mut(&task) else { continue };
            if member && !hosted.has_ended() {
                hosted.orphan = true;
                self.send_to_init(task, Request::Orphan(OrphanReason::default()));
            } else {
                self.drop_hosted(task);
            }
        }
    }

    /// The processes that run here, of tasks of any home.
    pub(in crate::daemon) fn processes(&self) -> impl Iterator<Item = &StartedTask> {
        self.hosted.values().filter_map(|hosted| hosted.started.as_ref())
    }

    /// Orphans the tasks whose home node went down before this daemon started.
    pub(in crate::daemon) fn drop_dead_homes(&mut self) {
        let homes: BTreeSet<NodeId> = self.hosted.keys().map(|task| NodeId(task.home)).collect();
        for home in homes {
            if home != self.config.node && !self.routes.nodes.is_alive(home) {
                self.drop_home(home);
            }
        }
    }

    /// Handles a report from `ssi-init`.
    pub(in crate::daemon) fn take_report(&mut self, from_init: FromInit) {
        let (Some(task), Some(report)) = (from_init.task, from_init.report) else {
            if from_init.request_id == FENCE && !self.settled {
                self.settled();
            }
            return;
        };
        match report {
            InitReport::Task(state) => self.found(task, state),
            InitReport::Left(()) => {
                if let Some(HostedTask { started: Some(started), .. }) = self.hosted.remove(&task) {
                    self.leave_route(&started);
                }
            }
            InitReport::ShadowSignals(chunk) => self.shadow_signals(task, chunk),
            InitReport::ShadowGone(status) => {
                self.shadow_gone(task, OrphanReason { killed: status & 0x7f == libc::SIGKILL as u32 });
            }
            InitReport::Shadow(shadow) => self.found_shadow(task, &shadow),
            InitReport::Errno(_) => self.take_barrier_reply(task, from_init.request_id),
            report => self.hosted_report(task, report),
        }
    }

    /// Records a task that `ssi-init` started under a previous daemon.
    fn found(&mut self, task: TaskId, state: TaskState) {
        let hosted = self.hosted.entry(task).or_default();
        (hosted.change, hosted.orphan) = (state.change, state.orphan);
        hosted.accepted.extend(state.accepted.iter().map(|mark| (mark.stream, mark.offset)));
        let ended = hosted.has_ended();
        if let Some(started) = state.started {
            if !ended {
                self.enter_route(&started);
            }
            self.hosted.entry(task).or_default().started = Some(started);
        }
        match state.orphan && ended {
            true => self.drop_hosted(task),
            false => self.announce(task),
        }
        if self.settled && task.home != self.config.node.0 && !self.routes.nodes.is_alive(NodeId(task.home)) {
            // The task migrated here while its home node went down.
            self.drop_home(NodeId(task.home));
        }
    }

    fn hosted_report(&mut self, task: TaskId, report: InitReport) {
        // A task that was launching when this daemon started is first reported now.
        let first = matches!(report, InitReport::Started(_) | InitReport::Failed(_));
        if !first && !self.hosted.contains_key(&task) {
            return;
        }
        let hosted = self.hosted.entry(task).or_default();
        let event = match report {
            InitReport::Started(started) => {
                hosted.started = Some(started.clone());
                self.enter_route(&started);
                RunnerEvent::Started(started)
            }
            InitReport::Failed(failed) => {
                self.hosted.remove(&task);
                RunnerEvent::Failed(failed)
            }
            InitReport::Output(chunk) => return self.relay_output(task, chunk),
            InitReport::Accepted(mark) => {
                hosted.accepted.insert(mark.stream, mark.offset);
                RunnerEvent::Accepted(mark)
            }
            InitReport::Changed(change) => {
                hosted.change = Some(change.clone());
                let (orphan, started) = (hosted.orphan, hosted.started.clone());
                if let (true, Some(started)) = (change.ended, started) {
                    self.leave_route(&started);
                }
                if change.ended && orphan {
                    return self.drop_hosted(task);
                }
                RunnerEvent::Changed(change)
            }
            InitReport::Welcome(_)
            | InitReport::Task(_)
            | InitReport::Errno(_)
            | InitReport::Called(_)
            | InitReport::Kin(_)
            | InitReport::Migration(_)
            | InitReport::Left(())
            | InitReport::Pids(_) => return,
            InitReport::ShadowSignals(_) | InitReport::ShadowGone(_) | InitReport::Shadow(_) => return,
        };
        self.report(task, event);
    }

    fn relay_output(&mut self, task: TaskId, chunk: Chunk) {
        let channel = self.channels.get(&(NodeId(task.home), TrafficClass::Data));
        let full = channel.is_some_and(|channel| channel.bytes() > CHANNEL_QUEUE_BYTES_MAX);
        let Some(hosted) = self.hosted.get_mut(&task) else { return };
        if hosted.outputs.entry(chunk.stream).or_default().passes(chunk.offset, full) {
            self.report(task, RunnerEvent::Output(chunk));
        }
    }

    /// Requests the skipped output again, now that the channel to `home` has room.
    pub(in crate::daemon) fn catch_up(&mut self, home: NodeId) {
        let mut rewinds = Vec::new();
        for (task, hosted) in self.hosted.iter_mut().filter(|(task, _)| task.home == home.0) {
            for (&stream, relay) in &mut hosted.outputs {
                rewinds.extend(relay.take_rewind().map(|offset| (*task, StreamOffset { stream, offset })));
            }
        }
        for (task, mark) in rewinds {
            self.send_to_init(task, Request::Rewind(mark));
        }
    }

    /// Reports all its local tasks to `home`.
    pub(in crate::daemon) fn announce_all(&mut self, home: NodeId) {
        for task in self.hosted.keys().filter(|task| task.home == home.0).copied().collect::<Vec<_>>() {
            self.announce(task);
        }
    }

    /// Sends a task's whole state, except output, to its home.
    fn announce(&mut self, task: TaskId) {
        let Some(hosted) = self.hosted.get(&task) else { return };
        let started = hosted.started.clone().map(RunnerEvent::Started);
        let accepted: Vec<RunnerEvent> = hosted
            .accepted
            .iter()
            .map(|(stream, offset)| RunnerEvent::Accepted(StreamOffset { stream: *stream, offset: *offset }))
            .collect();
        let changed = hosted.change.clone().map(RunnerEvent::Changed);
        for event in started.into_iter().chain(accepted).chain(changed) {
            self.report(task, event);
        }
    }

    fn report(&mut self, task: TaskId, event: RunnerEvent) {
        if !self.hosted.get(&task).is_some_and(|hosted| hosted.orphan) {
            self.post(
                NodeId(task.home),
                RequestBody::Notice(TaskNotice { task: Some(task), news: Some(event) }),
            );
        }
    }

    fn enter_route(&mut self, started: &StartedTask) {
        if !started.threads.is_empty() {
            self.routes.threads.extend(&started.threads);
            self.routes_version += 1;
        }
        if let Some(agent) = started.agent.filter(|agent| self.routes.origin(agent.launcher).is_some()) {
            self.routes.launchers.insert(started.pid, agent.launcher);
            self.routes_version += 1;
        }
        if self.routes.origin(started.pid).is_some_and(|node| node != self.config.node) {
            self.routes.hosted.insert(started.pid);
            if started.alone {
                self.routes.alone.insert(started.pid);
            }
            self.routes_version += 1;
            self.send_location_update(started, false);
        }
    }

    fn leave_route(&mut self, started: &StartedTask) {
        if self.routes.launchers.remove(&started.pid).is_some() {
            self.routes_version += 1;
        }
        self.routes.alone.remove(&started.pid);
        for thread in &started.threads {
            self.routes_version += u64::from(self.routes.threads.remove(thread));
        }
        if self.routes.hosted.remove(&started.pid) {
            self.routes_version += 1;
            self.send_location_update(started, true);
        }
    }
}
