//! Client sessions on a task's home node, and the clients' requests about their tasks.

use super::session::{HomeTask, Session, SessionId};
use super::streams::InputError;
use crate::daemon::limits::{CLIENT_QUEUE_BYTES_MAX, SPAWN_BYTES_MAX, SPAWN_TIMEOUT};
use crate::daemon::{ClientId, Effect, ProcessControl, TimerKind};
use crate::wire::client::{
    Event as ClientEvent, GRACE_MS, Hello, Request, ResumeTask, Spawn, ToClient, ToDaemon,
};
use crate::wire::peer::{RequestBody, SpawnBatch, SpawnBatchEntry, TaskCommand, TaskOp};
use crate::wire::placeholder::OrphanReason;
use crate::wire::{
    CHANNEL, Chunk, Credentials, FailureKind, SIGNALS, SPEC_BYTES_MAX, STDIN, Signal, StreamOffset, TERMINAL,
    TaskFailure, TaskId, TaskSpec,
};
use base::NodeId;
use base::limits::TASKS_PER_CLIENT_MAX;
use prost::Message;
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a session outlives its connection.
pub(in crate::daemon) const GRACE: Duration = Duration::from_millis(GRACE_MS);

/// Spawns that arrived together, by the node they belong on.
type SpawnsByNode = BTreeMap<NodeId, Vec<SpawnBatchEntry>>;

pub(in crate::daemon) fn failed(errno: Errno, what: impl Into<String>, node: NodeId) -> TaskFailure {
    TaskFailure::new(FailureKind::Setup, errno.raw_os_error(), what, node.0)
}

/// `what` is a sentence about the node.
pub(in crate::daemon) fn node_failed(errno: Errno, what: String, node: NodeId) -> TaskFailure {
    TaskFailure::new(FailureKind::Node, errno.raw_os_error(), what, node.0)
}

impl ProcessControl {
    pub(in crate::daemon) fn task_id(&self, session: SessionId, index: u32) -> TaskId {
        TaskId { home: self.config.node.0, session: session.number, index, uid: session.uid }
    }

    pub(in crate::daemon) fn task(&mut self, id: TaskId) -> Option<&mut HomeTask> {
        self.sessions.get_mut(&id.into())?.tasks.get_mut(&id.index)
    }

    pub(in crate::daemon) fn open_client(
        &mut self,
        client: ClientId,
        hello: &Hello,
        who: Credentials,
        pid: u32,
        confined: bool,
    ) {
        let id = SessionId { uid: who.uid, number: hello.session };
        if id.number == 0 {
            return self.close(client, "invalid session id 0");
        }
        if !self.sessions.contains_key(&id) && !self.has_room_for(&who) {
            return self.reject_client(client);
        }
        let session = self.sessions.entry(id).or_insert_with(|| Session::new(who.clone()));
        session.credentials = who;
        let before = session.client.replace(client);
        (session.away_until, session.client_pid, session.queued) = (None, pid, 0);
        (session.again, session.confined) = (hello.again, confined);
        self.clients.insert(client, id);
        if let Some(before) = before {
            self.clients.remove(&before);
            self.close(before, "");
        }
    }

    /// Handles a batch. Consecutive spawns are sent as one message per node.
    pub(in crate::daemon) fn take_batch(&mut self, client: ClientId, batch: Vec<ToDaemon>) {
        let mut spawns = SpawnsByNode::new();
        for ToDaemon { index, request } in batch {
            let Some(session) = self.clients.get(&client).copied() else { return };
            if let Some(Request::Spawn(spawn)) = request {
                self.prepare(session, index, *spawn, &mut spawns);
            } else if let Some(request) = request {
                self.send_spawns(std::mem::take(&mut spawns));
                self.take_client_request(client, self.task_id(session, index), request);
            }
        }
        self.send_spawns(spawns);
    }

    fn take_client_request(&mut self, client: ClientId, id: TaskId, request: Request) {
        match request {
            Request::Input(chunk) => self.take_input(client, id, chunk),
            Request::Acknowledge(mark) => self.take_acknowledgement(id, mark),
            Request::Signal(number) => self.take_signal(id, number),
            Request::Resize(size) => self.send_to_runner(id, TaskOp::Resize(size)),
            Request::Resume(resume) => self.resume(id, resume),
            Request::Forget(()) => self.forget(id),
            Request::Hello(_) => self.close(client, "duplicate hello"),
            Request::Spawn(_) => unreachable!("spawns are taken before"),
        }
    }

    fn prepare(&mut self, session: SessionId, index: u32, spawn: Spawn, spawns: &mut SpawnsByNode) {
        let id = self.task_id(session, index);
        let node = NodeId(spawn.node);
        if self.task(id).is_some() {
            // A reconnected client repeated the spawn: report the task's state.
            return self.resume(id, ResumeTask { node: node.0, ..ResumeTask::default() });
        }
        match self.check_spawn(session, node, spawn.spec) {
            Err(failed) => {
                self.release_found(id);
                self.send_to_client(id, ClientEvent::Failed(failed));
            }
            Ok(mut spec) => {
                self.unclaimed.remove(&id);
                let until = self.now + SPAWN_TIMEOUT;
                let bearer = spec.keep_pid;
                if node == self.config.node {
                    // The shadow holds the pid on this node, so the task gets a new one.
                    (spec.keep_pid, spec.family) = (0, None);
                }
                self.add_task(id, HomeTask::spawning(node, spec.clone(), until));
                self.due.insert((until, TimerKind::Spawn(id)));
                if bearer != 0 {
                    self.seize_with_barrier(id, bearer, node);
                }
                let one = SpawnBatchEntry { task: Some(id), spec: Some(spec) };
                if self.sessions.get(&session).is_some_and(|session| session.again) {
                    // The task may already run, and its earlier output may have been lost.
                    self.post(node, RequestBody::Spawn(SpawnBatch { tasks: vec![one] }));
                    self.send_to_runner(
                        id,
                        TaskOp::Resume(ResumeTask { node: node.0, ..ResumeTask::default() }),
                    );
                } else {
                    spawns.entry(node).or_default().push(one);
                }
            }
        }
    }

    fn add_task(&mut self, id: TaskId, task: HomeTask) {
        if let Some(session) = self.sessions.get_mut(&id.into()) {
            if let Some(spec) = &task.spec {
                session.usage.starts(if spec.agent.is_some() { &spec.accounted_as } else { &spec.argv });
            }
            session.tasks.insert(id.index, task);
        }
    }

    fn check_spawn(
        &self,
        session: SessionId,
        node: NodeId,
        spec: Option<TaskSpec>,
    ) -> Result<TaskSpec, TaskFailure> {
        let here = self.config.node;
        let session = self.sessions.get(&session).ok_or_else(|| failed(Errno::SRCH, "no session", here))?;
        if session.tasks.len() >= TASKS_PER_CLIENT_MAX {
            let what = format!("a command may start at most {TASKS_PER_CLIENT_MAX} tasks");
            return Err(failed(Errno::AGAIN, what, here));
        }
        if session.confined && node != here {
            return Err(failed(
                Errno::PERM,
                "this process may not start processes on other nodes (ssi cap), nor may any of a service",
                here,
            ));
        }
        if let Some(refusal) = self.routes.nodes.refusal(node) {
            return Err(refusal);
        }
        let mut spec = spec
            .filter(|spec| !spec.program.is_empty() || spec.argv.first().is_some_and(|name| !name.is_empty()))
            .ok_or_else(|| TaskFailure::new(FailureKind::Exec, libc::ENOENT, "exec ''", here.0))?;
        spec.credentials = Some(session.credentials.clone());
        if spec.encoded_len() > SPEC_BYTES_MAX {
            let what = format!("arguments and environment exceed {SPEC_BYTES_MAX} bytes");
            return Err(failed(Errno::TOOBIG, what, here));
        }
        if spec.keep_pid != 0 && spec.keep_pid != session.client_pid {
            let what = match session.client_pid {
                0 => {
                    "a process with pids of its own, as under ssirun --checkpoint, cannot start one elsewhere"
                        .into()
                }
                own => format!("pid {} is not the caller's own ({own})", spec.keep_pid),
            };
            return Err(failed(Errno::PERM, what, here));
        }
        spec.id_conflict.take().map_or(Ok(spec), Err)
    }

    pub(in crate::daemon) fn send_spawns(&mut self, spawns: SpawnsByNode) {
        for (node, tasks) in spawns {
            let (mut many, mut bytes) = (SpawnBatch::default(), 0);
            for task in tasks {
                let size = task.encoded_len();
                if bytes + size > SPAWN_BYTES_MAX && !many.tasks.is_empty() {
                    self.post(node, RequestBody::Spawn(std::mem::take(&mut many)));
                    bytes = 0;
                }
                bytes += size;
                many.tasks.push(task);
            }
            self.post(node, RequestBody::Spawn(many));
        }
    }

    fn take_input(&mut self, client: ClientId, id: TaskId, chunk: Chunk) {
        if ![STDIN, CHANNEL, TERMINAL].contains(&chunk.stream) {
            return self.close(client, "input for an unknown stream");
        }
        if let Err(error) = self.offer_input(id, chunk) {
            self.close(client, &error.to_string());
        }
    }

    /// Input for a task, from its client or its shadow.
    pub(in crate::daemon) fn offer_input(&mut self, id: TaskId, chunk: Chunk) -> Result<(), InputError> {
        let Some(task) = self.task(id) else { return Ok(()) };
        let new = task.input.entry(chunk.stream).or_default().offer(chunk)?;
        // The task may not exist on its runner yet; the input is sent once it has started.
        if let Some(new) = new.filter(|_| task.started.is_some()) {
            self.send_to_runner(id, TaskOp::Input(new));
        }
        Ok(())
    }

    fn take_acknowledgement(&mut self, id: TaskId, mark: StreamOffset) {
        let Some(task) = self.task(id) else { return };
        if let Some(output) = task.output.get_mut(&mark.stream) {
            output.acknowledged(mark.offset);
            self.send_to_runner(id, TaskOp::Acknowledge(mark));
        }
    }

    fn take_signal(&mut self, id: TaskId, number: u32) {
        let Some(session) = self.sessions.get(&id.into()) else { return };
        let uid = session.credentials.uid;
        let signal = Signal {
            number,
            sender: session.client_pid,
            sender_uid: uid,
            sender_euid: uid,
            privileged: uid == 0,
            ..Signal::default()
        };
        self.send_to_runner(id, TaskOp::Signal(signal));
    }

    /// Resumes a task at the offsets that its reconnected client reports.
    fn resume(&mut self, id: TaskId, resume: ResumeTask) {
        self.unclaimed.remove(&id);
        // The client does not follow migrations; `ssi-init` does.
        let recorded = self.found_shadows.get(&id).and_then(|pid| self.routes.seized.get(pid));
        let node = recorded.copied().filter(|node| node.0 != 0).unwrap_or(NodeId(resume.node));
        if self.task(id).is_none() {
            let full = self.sessions.get(&id.into()).is_none_or(|s| s.tasks.len() >= TASKS_PER_CLIENT_MAX);
            if full {
                return;
            }
            self.add_task(id, HomeTask::resumed(node));
            if resume.shadow {
                self.seize_again(id, resume.pid, node);
            }
            if let Some(refusal) = self.routes.nodes.refusal(node) {
                return self.lose(id, refusal);
            }
        }
        let Some(task) = self.task(id) else { return };
        task.lagging = false;
        let received = task.take_marks(&resume.received);
        self.send_task_state(id);
        // Acknowledge again: the earlier acknowledgement may have been lost with a daemon.
        for mark in received.iter().filter(|mark| mark.offset > 0) {
            self.send_to_runner(id, TaskOp::Acknowledge(mark.clone()));
        }
        self.send_to_runner(id, TaskOp::Resume(ResumeTask { received, ..resume }));
    }

    /// Handles the client's `Forget`.
    fn forget(&mut self, id: TaskId) {
        self.remove_task(id, OrphanReason::default());
        let session = self.sessions.get(&id.into());
        if session.is_some_and(|session| session.client.is_none() && session.tasks.is_empty()) {
            self.end_session(id.into());
        }
    }

    /// Drops the task; if it still runs it is killed.
    pub(in crate::daemon) fn remove_task(&mut self, id: TaskId, reason: OrphanReason) {
        self.release_shadow(id);
        let Some(session) = self.sessions.get_mut(&id.into()) else { return };
        let Some(task) = session.tasks.remove(&id.index) else { return };
        if task.started.is_some() && !task.has_ended() {
            session.usage.lost(task.node, task.ranks());
        }
        if task.over.is_none() {
            let order =
                RequestBody::Command(TaskCommand { task: Some(id), order: Some(TaskOp::Forget(reason)) });
            match task.has_ended() {
                true => self.post_lazily(task.node, order),
                false => self.post(task.node, order),
            }
        }
    }

    /// Sends a command to the task's runner, unless the task has failed or is lost.
    pub(in crate::daemon) fn send_to_runner(&mut self, id: TaskId, order: TaskOp) {
        let Some(task) = self.task(id).filter(|task| task.over.is_none()) else { return };
        let node = task.node;
        self.post(node, RequestBody::Command(TaskCommand { task: Some(id), order: Some(order) }));
    }

    /// Sends an event to the client, if it is connected.
    pub(in crate::daemon) fn send_to_client(&mut self, id: TaskId, event: ClientEvent) {
        let Some(session) = self.sessions.get_mut(&id.into()) else { return };
        let Some(client) = session.client else { return };
        let message = ToClient { index: id.index, event: Some(event) };
        session.queued += message.encoded_len();
        self.effects.push(Effect::Client { client, message });
    }

    /// Sends the client the task's whole state, except output.
    fn send_task_state(&mut self, id: TaskId) {
        let Some(task) = self.task(id) else { return };
        let marks = task.input.iter().filter(|(stream, input)| **stream != SIGNALS && input.mark() > 0);
        let accepted = marks.map(|(stream, input)| {
            ClientEvent::Accepted(StreamOffset { stream: *stream, offset: input.mark() })
        });
        let started = task.started.clone().map(ClientEvent::Started);
        let changed = task.change.clone().map(ClientEvent::Changed);
        let told: Vec<ClientEvent> = started.into_iter().chain(accepted).chain(changed).collect();
        for event in told {
            self.send_to_client(id, event);
        }
        self.conclude(id);
    }

    /// Sends a connected client the task's `Failed` or `Lost`, after which both sides forget it. If the message is lost, the
    /// client's next request about the task fails the same way.
    pub(in crate::daemon) fn conclude(&mut self, id: TaskId) {
        let Some(session) = self.sessions.get_mut(&id.into()).filter(|session| session.client.is_some())
        else {
            return;
        };
        if let Some(over) = session.tasks.get_mut(&id.index).and_then(|task| task.over.take()) {
            session.tasks.remove(&id.index);
            self.send_to_client(id, over);
        }
    }

    /// True if the client's send queue has room for more output.
    pub(in crate::daemon) fn has_room(&self, session: SessionId) -> bool {
        self.sessions
            .get(&session)
            .is_some_and(|session| session.client.is_some() && session.queued < CLIENT_QUEUE_BYTES_MAX)
    }

    pub(in crate::daemon) fn client_written(&mut self, client: ClientId, bytes: usize) {
        let Some(number) = self.clients.get(&client).copied() else { return };
        let Some(session) = self.sessions.get_mut(&number) else { return };
        session.queued = session.queued.saturating_sub(bytes);
        if session.queued >= CLIENT_QUEUE_BYTES_MAX / 2 {
            return;
        }
        let lagging: Vec<u32> =
            session.tasks.iter().filter(|(_, task)| task.lagging).map(|(index, _)| *index).collect();
        for index in lagging {
            let id = self.task_id(number, index);
            let Some(task) = self.task(id) else { continue };
            task.lagging = false;
            let resume =
                ResumeTask { node: task.node.0, received: task.sent_marks(), ..ResumeTask::default() };
            self.send_to_runner(id, TaskOp::Resume(resume));
        }
    }

    pub(in crate::daemon) fn spawn_due(&mut self, id: TaskId) {
        let now = self.now;
        let Some(task) = self.task(id) else { return };
        if task.spec.is_none() || task.spawn_until > now {
            return;
        }
        let node = task.node;
        self.send_to_runner(id, TaskOp::Forget(OrphanReason::default()));
        let what = format!("node {node} did not start it within {} s", SPAWN_TIMEOUT.as_secs());
        self.lose(id, node_failed(Errno::TIMEDOUT, what, node));
    }
}
