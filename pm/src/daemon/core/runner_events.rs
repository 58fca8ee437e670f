//! Handles, on a task's home node, the events from the node that runs the task (its runner), and the loss of that node.

use super::home::{GRACE, node_failed};
use super::session::HomeTask;
use crate::daemon::{Effect, ProcessControl, TimerKind, UnclaimedTask};
use crate::wire::client::{Event as ClientEvent, ResumeTask};
use crate::wire::init::Request;
use crate::wire::peer::{PeerReply, RequestBody, RunnerEvent, SpawnBatchEntry, TaskCommand, TaskOp};
use crate::wire::placeholder::OrphanReason;
use crate::wire::{Chunk, SIGNALS, StartedTask, StatusChange, StreamOffset, TaskFailure, TaskId};
use base::NodeId;
use rustix::io::Errno;
use std::collections::BTreeMap;

impl ProcessControl {
    /// Handles an event from runner `from` about one of this home's tasks.
    pub(in crate::daemon) fn handle_runner_event(&mut self, from: NodeId, id: TaskId, event: RunnerEvent) {
        if let RunnerEvent::Started(started) = &event
            && self.task(id).is_some_and(|task| task.node.0 == started.from && task.over.is_none())
        {
            self.relocate(id, from);
        }
        match self.task(id) {
            // Ignore a stale event from a node on which the task does not run.
            Some(task) if task.node != from => {}
            Some(HomeTask { withheld: Some(withheld), .. }) => withheld.push(event),
            Some(_) => self.handle_known_task(id, event),
            None => self.handle_unknown_task(from, id, &event),
        }
    }

    /// Follows a task that has migrated to `node`, resending whatever the previous runner may have dropped.
    fn relocate(&mut self, id: TaskId, node: NodeId) {
        let Some(task) = self.task(id) else { return };
        task.node = node;
        let acknowledged: Vec<StreamOffset> = task
            .output
            .iter()
            .map(|(stream, output)| StreamOffset { stream: *stream, offset: output.mark() })
            .collect();
        let resume = ResumeTask { node: node.0, received: task.sent_marks(), ..ResumeTask::default() };
        if let Some(pid) = task.shadow {
            self.seize(id, pid, node);
        }
        acknowledged.into_iter().for_each(|mark| self.send_to_runner(id, TaskOp::Acknowledge(mark)));
        self.send_to_runner(id, TaskOp::Resume(resume));
    }

    /// Replies with the task's node: 0 if there is no such task, EAGAIN until its client has reconnected.
    pub(in crate::daemon) fn find_runner(&mut self, id: TaskId) {
        let node = self.task(id).map_or(0, |task| task.node.0);
        let is_pending = node == 0 && (!self.settled || self.found_shadows.contains_key(&id));
        let errno = if is_pending { Errno::AGAIN.raw_os_error() as u32 } else { 0 };
        self.effects.push(Effect::Answer(PeerReply { errno, node, ..PeerReply::default() }));
    }

    pub(in crate::daemon) fn handle_known_task(&mut self, id: TaskId, event: RunnerEvent) {
        match event {
            RunnerEvent::Started(started) => self.started(id, started),
            RunnerEvent::Failed(failed) => self.lose(id, failed),
            RunnerEvent::Output(chunk) => self.forward(id, chunk),
            RunnerEvent::Accepted(mark) => self.accepted(id, mark),
            RunnerEvent::Changed(change) => self.changed(id, change),
        }
    }

    /// Handles an event for an unknown task, after a daemon restart or a concurrent `Forget`. The client gets the grace period to
    /// claim it.
    fn handle_unknown_task(&mut self, from: NodeId, id: TaskId, event: &RunnerEvent) {
        // A stop is not mirrored without the client, which must restore its terminal first.
        if let RunnerEvent::Changed(change) = event
            && change.stopped_by().is_none()
        {
            self.mirror(id, change.clone());
        }
        if !matches!(event, RunnerEvent::Started(_) | RunnerEvent::Changed(_))
            || self.unclaimed.contains_key(&id)
        {
            return;
        }
        let until = self.now + GRACE;
        self.unclaimed.insert(id, UnclaimedTask { node: from, until });
        self.due.insert((until, TimerKind::Unclaimed(id)));
        if let Some(reason) = self.lost_shadows.remove(&id) {
            self.drop_unclaimed(id, reason);
        }
    }

    pub(in crate::daemon) fn unclaimed_due(&mut self, id: TaskId) {
        // The client is alive but may be stopped; the shadow's exit will show when it is gone.
        if self.found_shadows.contains_key(&id) {
            return;
        }
        if self.unclaimed.get(&id).is_some_and(|unclaimed| unclaimed.until <= self.now) {
            self.drop_unclaimed(id, OrphanReason::default());
        }
    }

    /// Kills an unclaimed task on its runner.
    pub(in crate::daemon) fn drop_unclaimed(&mut self, id: TaskId, reason: OrphanReason) {
        if let Some(unclaimed) = self.unclaimed.remove(&id) {
            let order = TaskCommand { task: Some(id), order: Some(TaskOp::Forget(reason)) };
            self.post(unclaimed.node, RequestBody::Command(order));
        }
    }

    fn started(&mut self, id: TaskId, started: StartedTask) {
        let Some(task) = self.task(id).filter(|task| task.over.is_none()) else { return };
        task.spec = None;
        if task.started.as_ref() == Some(&started) {
            return;
        }
        task.started = Some(started.clone());
        let early = std::mem::take(&mut task.early);
        self.send_to_client(id, ClientEvent::Started(started));
        self.send_unaccepted(id);
        for chunk in early {
            self.forward(id, chunk);
        }
    }

    /// Marks a task as failed to start or lost; no further events follow.
    pub(in crate::daemon) fn lose(&mut self, id: TaskId, failed: TaskFailure) {
        let Some(task) = self.task(id).filter(|task| task.over.is_none()) else { return };
        let has_run = task.started.is_some();
        task.end_without_status(failed);
        if has_run {
            // The signals that its shadow received are lost with the task.
            self.mirror(id, StatusChange { ended: true, ..StatusChange::default() });
        }
        self.release_shadow(id);
        self.conclude(id);
    }

    fn forward(&mut self, id: TaskId, chunk: Chunk) {
        let room = self.has_room(id.into());
        let Some(task) = self.task(id) else { return };
        if task.spec.is_some() {
            // Hold the output back: a client that has not seen the start would repeat the spawn and request all output again.
            task.early.push(chunk);
            return;
        }
        if !room {
            // Skip the chunk. `ssi-init` retains it, and the stream resumes from the last offset sent.
            task.lagging = true;
            return;
        }
        let is_known = task.lagging;
        let output = task.output.entry(chunk.stream).or_default();
        if !is_known && output.misses(&chunk) {
            // `ssi-init` still has the missing bytes; the client must never see a gap.
            tracing::warn!(
                "output of a task of {} is missing before offset {}: requesting it again",
                task.node,
                chunk.offset
            );
            let resume =
                ResumeTask { node: task.node.0, received: task.sent_marks(), ..ResumeTask::default() };
            return self.send_to_runner(id, TaskOp::Resume(resume));
        }
        if let Some(new) = output.forward(chunk) {
            self.send_to_client(id, ClientEvent::Output(new));
        }
    }

    fn accepted(&mut self, id: TaskId, mark: StreamOffset) {
        let Some(task) = self.task(id) else { return };
        let event = task.input.entry(mark.stream).or_default().accepted(mark.offset);
        if mark.stream == SIGNALS {
            // Always forward the acknowledgement: the previous one may have been lost in a daemon restart.
            self.send_to_init(id, Request::Acknowledge(mark));
        } else if event {
            self.send_to_client(id, ClientEvent::Accepted(mark));
        }
    }

    fn changed(&mut self, id: TaskId, change: StatusChange) {
        let Some(task) = self.task(id) else { return };
        if task.change.as_ref() == Some(&change) || task.has_ended() {
            return;
        }
        task.change = Some(change.clone());
        let (node, ranks) = (task.node, task.ranks());
        if let Some(session) = self.sessions.get_mut(&id.into()).filter(|_| change.ended) {
            session.usage.ended(node, ranks, &change);
        }
        self.send_to_client(id, ClientEvent::Changed(change.clone()));
        self.mirror(id, change);
    }

    /// Marks all tasks on `node` as lost.
    pub(in crate::daemon) fn lose_node(&mut self, node: NodeId) {
        let lost: Vec<TaskId> = self.tasks_on(node).collect();
        for id in lost {
            let refusal = self.routes.nodes.refusal(node);
            let what = || node_failed(Errno::HOSTUNREACH, format!("node {node} was restarted"), node);
            self.lose(id, refusal.unwrap_or_else(what));
        }
        self.lose_found(|_, runner| runner == node);
        self.unclaimed.retain(|_, unclaimed| unclaimed.node != node);
    }

    fn tasks_on(&self, node: NodeId) -> impl Iterator<Item = TaskId> + '_ {
        self.sessions.iter().flat_map(move |(session, of)| {
            let there = of.tasks.iter().filter(move |(_, task)| task.node == node && task.over.is_none());
            there.map(|(index, _)| self.task_id(*session, *index))
        })
    }

    /// Resends what the previous daemon of `node` may have lost.
    pub(in crate::daemon) fn resend_to_runner(&mut self, node: NodeId) {
        let mut spawns: BTreeMap<NodeId, Vec<SpawnBatchEntry>> = BTreeMap::new();
        for id in self.tasks_on(node).collect::<Vec<_>>() {
            let Some(task) = self.task(id) else { continue };
            if let Some(spec) = task.spec.clone() {
                spawns.entry(node).or_default().push(SpawnBatchEntry { task: Some(id), spec: Some(spec) });
                continue;
            }
            let marks: Vec<StreamOffset> = task
                .output
                .iter()
                .map(|(stream, output)| StreamOffset { stream: *stream, offset: output.mark() })
                .collect();
            for mark in marks {
                self.send_to_runner(id, TaskOp::Acknowledge(mark));
            }
            self.send_unaccepted(id);
        }
        self.send_spawns(spawns);
    }

    fn send_unaccepted(&mut self, id: TaskId) {
        let Some(task) = self.task(id) else { return };
        let chunks: Vec<Chunk> = task.input.values().flat_map(|input| input.unaccepted().cloned()).collect();
        for chunk in chunks {
            self.send_to_runner(id, TaskOp::Input(chunk));
        }
    }
}
