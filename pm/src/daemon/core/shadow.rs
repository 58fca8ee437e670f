//! The home's management of shadows: local processes that hold the pids of remote tasks.
//!
//! ```text
//!  none --Spawn(keep_pid)--> requested --> SEIZED --task stops, continues, exits--> mirrored at once; after the exit it is an
//!                                            |                                     ordinary process, and exits as the task did
//!                                            |--there is no task after all-------> released
//!                                            '--the shadow is gone---------------> the task is killed: alone and with its owner's
//!                                                                                  rights if the shadow was killed, else with its group
//! ```
//!
//! The task starts concurrently. Its client gets no event until the shadow is seized, and blocks signals until it learns that the
//! task runs, so any process that knows of the task can signal it.
//!
//! A shadow outlives this daemon, and `ssi-init` reports it to the next. While it lives so does its client, which may be stopped,
//! and only that client can abandon the task.

use super::home::failed;
use crate::daemon::limits::LOST_SHADOWS_MAX;
use crate::daemon::{Effect, ProcessControl};
use crate::wire::client::Event as ClientEvent;
use crate::wire::init::ToInit;
use crate::wire::placeholder::OrphanReason;
use crate::wire::{Chunk, Signal, StatusChange, TaskId, init};
use base::NodeId;
use rustix::io::Errno;

/// The `request_id` of the barrier request, whose reply means that `ssi-init` has seized a task's shadow.
const SEIZED: u64 = u64::MAX - 1;

impl ProcessControl {
    /// The client's own process becomes the task's shadow, before the task exists.
    pub(in crate::daemon) fn seize(&mut self, id: TaskId, pid: u32, node: NodeId) {
        let Some(task) = self.task(id) else { return };
        task.shadow = Some(pid);
        let shadow = init::ShadowUpdate { pid, node: node.0, ..init::ShadowUpdate::default() };
        self.send_to_init(id, init::Request::Shadow(shadow));
        self.found_shadows.remove(&id);
        self.routes.seized.insert(pid, node);
        self.routes_version += 1;
    }

    /// As `seize`, withholding the task's events from the client until that is done.
    pub(in crate::daemon) fn seize_with_barrier(&mut self, id: TaskId, pid: u32, node: NodeId) {
        self.seize(id, pid, node);
        if let Some(task) = self.task(id) {
            task.withheld = Some(Vec::new());
        }
        // The barrier is a null signal, to which every version of `ssi-init` replies in order. No process has this pid, so it is
        // cheap.
        let request = init::Request::Signal(Signal { target: i32::MAX, ..Signal::default() });
        let request = ToInit { task: Some(id), request_id: SEIZED, request: Some(request) };
        self.effects.push(Effect::Init(request));
    }

    /// Releases the withheld events when the barrier's reply arrives.
    pub(in crate::daemon) fn take_barrier_reply(&mut self, id: TaskId, request_id: u64) {
        let Some(task) = self.task(id).filter(|_| request_id == SEIZED) else { return };
        for event in task.withheld.take().unwrap_or_default() {
            self.handle_known_task(id, event);
        }
    }

    /// Records a shadow that predates this daemon.
    pub(in crate::daemon) fn found_shadow(&mut self, id: TaskId, shadow: &init::ShadowUpdate) {
        self.found_shadows.insert(id, shadow.pid);
        self.routes.seized.insert(shadow.pid, NodeId(shadow.node));
        self.routes_version += 1;
    }

    /// Mirrors an exit in each shadow that no client has claimed and whose task's node satisfies `have_ended`. This wakes stopped clients.
    pub(in crate::daemon) fn lose_found(&mut self, have_ended: impl Fn(&ProcessControl, NodeId) -> bool) {
        for (id, pid) in self.found_shadows.clone() {
            if self.routes.seized.get(&pid).is_some_and(|node| have_ended(self, *node)) {
                self.mirror(id, StatusChange { ended: true, ..StatusChange::default() });
            }
        }
    }

    /// Releases the unclaimed shadow of a spawn that predates this daemon and is not repeated.
    pub(in crate::daemon) fn release_found(&mut self, id: TaskId) {
        if self.drop_found(id) {
            self.order_release(id);
        }
    }

    fn drop_found(&mut self, id: TaskId) -> bool {
        self.found_shadows.remove(&id).map(|pid| self.leave_seized(pid)).is_some()
    }

    fn leave_seized(&mut self, pid: u32) {
        self.routes.seized.remove(&pid);
        self.routes_version += 1;
    }

    /// A client claims its task, after a restart of this daemon or after its own migration. A pid that is not the client's is
    /// ignored.
    ///
    /// `pid` is 0 if the client has not yet seen the task start. It unblocks its signals on that event, which must therefore wait
    /// until it is seized.
    pub(in crate::daemon) fn seize_again(&mut self, id: TaskId, pid: u32, node: NodeId) {
        let own = self.sessions.get(&id.into()).map(|session| session.client_pid);
        let has_heard = pid != 0;
        let pid = if has_heard { pid } else { own.unwrap_or(0) };
        if pid == 0 || own != Some(pid) {
            return;
        }
        if has_heard {
            self.seize(id, pid, node);
        } else {
            self.seize_with_barrier(id, pid, node);
        }
        if let Some(reason) = self.lost_shadows.remove(&id) {
            self.shadow_gone(id, reason);
        }
    }

    /// Mirrors a status change in the shadow, even an unclaimed one: a stopped client cannot claim its task.
    pub(in crate::daemon) fn mirror(&mut self, id: TaskId, change: StatusChange) {
        if change.returned.is_some() {
            // The task is migrating home, not exiting: the shadow keeps collecting its signals until the client releases the task.
            return;
        }
        let found = self.found_shadows.get(&id).copied();
        let Some(pid) = self.task(id).map_or(found, |task| task.shadow) else { return };
        self.send_to_init(
            id,
            init::Request::Shadow(init::ShadowUpdate {
                pid,
                change: Some(change),
                ..init::ShadowUpdate::default()
            }),
        );
    }

    /// Turns the shadow of a task that no longer exists into an ordinary process.
    pub(in crate::daemon) fn release_shadow(&mut self, id: TaskId) {
        if self.drop_shadow(id) {
            self.order_release(id);
        }
    }

    /// Identifies the shadow by its task only, since the pid may have been reused.
    fn order_release(&mut self, id: TaskId) {
        let release = init::ShadowUpdate { release: true, ..init::ShadowUpdate::default() };
        self.send_to_init(id, init::Request::Shadow(release));
    }

    fn drop_shadow(&mut self, id: TaskId) -> bool {
        let Some((node, pid)) = self.task(id).and_then(|task| Some((task.node, task.shadow.take()?))) else {
            return false;
        };
        // The shadow's parent has seen the task end, so the pid must not be found again while the task's node is still killing it.
        self.routes.directory.strike(pid, node);
        self.leave_seized(pid);
        true
    }

    /// Forwards a shadow's signals to its task. For an unknown task `ssi-init` retains them until the client claims it.
    pub(in crate::daemon) fn shadow_signals(&mut self, id: TaskId, chunk: Chunk) {
        if let Err(error) = self.offer_input(id, chunk) {
            tracing::error!("signals for the task of a shadow are lost: {error}");
        }
    }

    /// Handles a shadow's exit, after which no process waits for the task. If the task has exited, a fork of the client may still
    /// relay its descendants' output.
    pub(in crate::daemon) fn shadow_gone(&mut self, id: TaskId, reason: OrphanReason) {
        self.drop_found(id);
        let is_heard = self.sessions.get(&id.into()).is_some_and(|session| session.client.is_some());
        if let Some(task) = self.task(id) {
            let has_heir = task.has_ended() && is_heard;
            let is_awaited = task.started.is_none();
            self.drop_shadow(id);
            if is_awaited {
                // If the client is alive, the seize was refused because the process belongs to another user.
                let why = failed(Errno::PERM, "take the task's pid", self.config.node);
                self.send_to_client(id, ClientEvent::Failed(why));
            }
            if !has_heir {
                self.remove_task(id, reason);
            }
            return;
        }
        if self.unclaimed.contains_key(&id) {
            self.drop_unclaimed(id, reason);
        } else if id.home == self.config.node.0 && self.lost_shadows.len() < LOST_SHADOWS_MAX {
            self.lost_shadows.insert(id, reason);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemon::core::home::GRACE;
    use crate::daemon::limits::LAZY_SEND_INTERVAL;
    use crate::daemon::{ClientId, CoreConfig, Event, FENCE};
    use crate::wire::client::{Hello, Request, ResumeTask, Spawn, ToDaemon};
    use crate::wire::init::{FromInit, InitReport, TaskState};
    use crate::wire::peer::{self, RequestBody, RunnerEvent, TaskNotice};
    use crate::wire::{Credentials, StartedTask, TaskSpec};
    use base::{PidRegions, Time};
    use membership::{Node, NodeState, View};
    use std::sync::Arc;

    const PID: u32 = 16_500;
    const TASK: TaskId = TaskId { home: 1, session: 7, index: 0, uid: 0 };

    /// The core of a single node, after `ssi-init` has sent these initial reports.
    fn core(told: Vec<InitReport>) -> ProcessControl {
        let config = CoreConfig { node: NodeId(1), regions: PidRegions::new(16_384).unwrap(), life: 1 };
        let (mut core, _) = ProcessControl::start(config, Time(0));
        let node = Node { id: 1, state: NodeState::Up as i32, ..Node::default() };
        core.handle(Time(0), Event::View(Arc::new(View { epoch: 1, nodes: vec![node], ..View::default() })));
        for report in told {
            tell(&mut core, 0, report);
        }
        let settled = FromInit { task: None, request_id: FENCE, report: Some(InitReport::Errno(0)) };
        core.handle(Time(0), Event::Init(settled));
        core
    }

    fn tell(core: &mut ProcessControl, request_id: u64, report: InitReport) -> Vec<init::Request> {
        ordered(
            core.handle(
                Time(0),
                Event::Init(FromInit { task: Some(TASK), request_id, report: Some(report) }),
            ),
        )
    }

    /// How many messages to clients follow a report of `ssi-init`.
    fn client_message_count(core: &mut ProcessControl, request_id: u64, report: InitReport) -> usize {
        let report = FromInit { task: Some(TASK), request_id, report: Some(report) };
        let effects = core.handle(Time(0), Event::Init(report)).into_iter();
        effects.filter(|effect| matches!(effect, Effect::Client { .. })).count()
    }

    /// The requests to `ssi-init` among the effects.
    fn ordered(effects: Vec<Effect>) -> Vec<init::Request> {
        let request = |effect| match effect {
            Effect::Init(ToInit { request, .. }) => request,
            _ => None,
        };
        effects.into_iter().filter_map(request).collect()
    }

    /// Process `PID` spawns a task on `node` as its shadow; returns the requests to `ssi-init`.
    fn spawn_as_shadow(core: &mut ProcessControl, node: u32, again: bool) -> Vec<init::Request> {
        let (client, hello) = (ClientId(1), Hello { session: TASK.session, again });
        let credentials = Credentials::default();
        core.handle(Time(0), Event::ClientOpened { client, hello, credentials, pid: PID, confined: false });
        let spec = TaskSpec { argv: vec!["true".into()], keep_pid: PID, ..TaskSpec::default() };
        let spawn = Request::Spawn(Box::new(Spawn { node, spec: Some(spec) }));
        let batch = vec![ToDaemon { index: 0, request: Some(spawn) }];
        ordered(core.handle(Time(0), Event::ClientSaid { client, batch }))
    }

    /// Counts and acknowledges the requests to other nodes that follow an event.
    fn posted(core: &mut ProcessControl, now: Time, event: Event) -> usize {
        let (mut count, mut effects) = (0, core.handle(now, event));
        while let Some(effect) = effects.pop() {
            if let Effect::Call { to, track: class, ticket, .. } = effect {
                count += 1;
                effects
                    .extend(core.handle(now, Event::Answered { from: to, track: class, ticket, errno: 0 }));
            }
        }
        count
    }

    #[test]
    fn that_nobody_wants_more_of_an_ended_task_is_told_by_and_by() {
        let (mut core, now) = (core(Vec::new()), Time(0));
        let nodes = [1, 2].map(|id| Node { id, state: NodeState::Up as i32, ..Node::default() }).to_vec();
        posted(&mut core, now, Event::View(Arc::new(View { epoch: 2, nodes, ..View::default() })));
        let (client, hello) = (ClientId(1), Hello { session: TASK.session, again: false });
        let credentials = Credentials::default();
        core.handle(now, Event::ClientOpened { client, hello, credentials, pid: 0, confined: false });
        let ask = |request| {
            let batch = vec![ToDaemon { index: 0, request: Some(request) }];
            Event::ClientSaid { client, batch }
        };
        let spec = TaskSpec { argv: vec!["true".into()], ..TaskSpec::default() };
        let spawn = Request::Spawn(Box::new(Spawn { node: 2, spec: Some(spec) }));
        assert_eq!(posted(&mut core, now, ask(spawn)), 1);
        let ended = StatusChange { ended: true, ..StatusChange::default() };
        for (sequence, event) in
            (1..).zip([RunnerEvent::Started(StartedTask::default()), RunnerEvent::Changed(ended)])
        {
            let notice = RequestBody::Notice(TaskNotice { task: Some(TASK), news: Some(event) });
            let request = peer::Request { body: Some(notice), lane: 1, sequence };
            core.handle(now, Event::Peer { from: NodeId(2), request });
        }
        assert_eq!(posted(&mut core, now, ask(Request::Forget(()))), 0);
        let due = core.deadline().unwrap();
        assert!(due <= now + LAZY_SEND_INTERVAL);
        assert_eq!(posted(&mut core, due, Event::Tick), 1);
    }

    #[test]
    fn a_client_hears_of_its_task_when_the_shadow_is_seized() {
        let mut core = core(Vec::new());
        let asked = spawn_as_shadow(&mut core, 1, false);
        let [init::Request::Shadow(_), init::Request::Signal(_), init::Request::Spawn(_)] = asked[..] else {
            panic!("{asked:?}")
        };
        let mut told = |request_id, report| client_message_count(&mut core, request_id, report);
        assert_eq!(told(0, InitReport::Started(StartedTask::default())), 0);
        assert_eq!(told(SEIZED, InitReport::Errno(0)), 1);
        assert_eq!(told(SEIZED, InitReport::Errno(0)), 0);
    }

    #[test]
    fn a_process_that_has_migrated_hears_of_its_task_when_it_is_seized() {
        let mut core = core(Vec::new());
        let (client, hello) = (ClientId(1), Hello { session: TASK.session, again: true });
        let credentials = Credentials::default();
        core.handle(Time(0), Event::ClientOpened { client, hello, credentials, pid: PID, confined: false });
        let claim = Request::Resume(ResumeTask { node: 1, shadow: true, ..ResumeTask::default() });
        let batch = vec![ToDaemon { index: 0, request: Some(claim) }];
        core.handle(Time(0), Event::ClientSaid { client, batch });
        assert_eq!(client_message_count(&mut core, 0, InitReport::Started(StartedTask::default())), 0);
        assert_eq!(client_message_count(&mut core, SEIZED, InitReport::Errno(0)), 1);
    }

    /// The refused client may be a program that called rexec(3) and keeps running, so it must be released.
    #[test]
    fn who_is_refused_after_a_restart_is_no_shadow_any_more() {
        let mut core = core(vec![InitReport::Shadow(init::ShadowUpdate {
            pid: PID,
            node: 9,
            ..init::ShadowUpdate::default()
        })]);
        let asked = spawn_as_shadow(&mut core, 9, true);
        assert!(matches!(&asked[..], [init::Request::Shadow(shadow)] if shadow.release), "{asked:?}");
        assert!(core.routes().seized.is_empty());
    }

    #[test]
    fn a_task_is_nobodys_only_when_its_shadow_is_gone() {
        let started = Some(StartedTask { pid: PID + 1, start_time: 9, node: 1, ..StartedTask::default() });
        let task = InitReport::Task(TaskState { started, ..TaskState::default() });
        let shadow =
            InitReport::Shadow(init::ShadowUpdate { pid: PID, node: 1, ..init::ShadowUpdate::default() });
        for (status, killed) in [(0, false), (libc::SIGKILL as u32, true)] {
            let mut core = core(vec![task.clone(), shadow.clone()]);
            assert_eq!(core.routes().seized.get(&PID), Some(&NodeId(1)));
            let later = ordered(core.handle(Time(0) + GRACE * 3, Event::Tick));
            assert!(later.is_empty(), "its client may be stopped: {later:?}");
            let end = tell(&mut core, 0, InitReport::ShadowGone(status));
            match &end[..] {
                [init::Request::Forget(())] => assert!(!killed),
                [init::Request::Orphan(reason)] => assert!(killed && reason.killed),
                other => panic!("{other:?}"),
            }
            assert!(core.routes().seized.is_empty());
        }
    }
}
