//! The target node's part of a migration in `ssi-init`: it starts the stub, and turns it into a task on activation.
//!
//! Invariant: until activation the copy has not run, and may be discarded at any time. The source then learns that it was not
//! activated.

use super::moves::StepDisposition;
use crate::init::placeholders::ancestry::LocalAncestry;
use crate::init::server::Server;
use crate::init::shadows::signals::SignalInput;
use crate::init::streams::terminal::set_modes;
use crate::init::tasks::children::TASKS_MAX;
use crate::init::tasks::launch::{LaunchError, PreparedLaunch, window_size};
use crate::init::tasks::task::Task;
use crate::pid_space::STUB;
use crate::sys::{native, signal};
use crate::wire::init::InitReport;
use crate::wire::migration::{MoveKind, MovePlan, MoveStep, StepReply, StepRequest, TaskState};
use crate::wire::{Chunk, Credentials, StdioMode, TaskId, TaskSpec};
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

/// How long a copy is kept without a message from its source.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// How long an activated copy waits for the daemon to let it run.
const RESUME_WITHIN: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum IncomingMoveState {
    Building,
    Restored,
    Aborting,
    Activated,
    Resumed,
}

/// The idle process into which an arriving process is restored.
#[derive(Debug)]
struct StubProcess {
    pid: u32,
    pidfd: OwnedFd,
    launch: PreparedLaunch,
    ancestry: Option<LocalAncestry>,
}

/// The state of one migration to this node.
#[derive(Debug)]
pub(in crate::init) struct IncomingMove {
    pub plan: MovePlan,
    /// The ids of the process's threads besides the leader, once a stub exists.
    pub threads: Vec<u32>,
    state: IncomingMoveState,
    due: Instant,
    spec: TaskSpec,
    stub: Option<StubProcess>,
    task: Option<TaskState>,
    output: Vec<Chunk>,
}

/// The moves whose copies were activated here. A source that asks again and is not told so would resume the original.
#[derive(Debug, Default)]
pub(in crate::init) struct Activations {
    ids: BTreeSet<u64>,
    /// By source and pid. A source begins a move of a pid only when the previous one is over.
    latest: BTreeMap<(u32, u32), u64>,
}

impl Activations {
    fn contains(&self, id: u64) -> bool {
        self.ids.contains(&id)
    }

    fn insert(&mut self, id: u64, plan: &MovePlan) {
        if let Some(settled) = self.latest.insert((plan.source, plan.pid), id) {
            self.ids.remove(&settled);
        }
        self.ids.insert(id);
    }
}

impl Server {
    pub(in crate::init) fn arrival_step(&mut self, request: u64, mut order: StepRequest) -> StepDisposition {
        let (id, step) = (order.id, order.step());
        if self.moves.activated.contains(id) {
            return self.step_after_activation(request, order);
        }
        if step == MoveStep::Offer && !self.moves.has_mover(id) {
            return self.begin_arrival(order);
        }
        let Some(arrival) =
            self.moves.arrivals.get_mut(&id).filter(|arrival| arrival.state != IncomingMoveState::Aborting)
        else {
            return StepDisposition::refuse("the move was abandoned");
        };
        arrival.due = Instant::now() + SILENCE_MAX;
        arrival.output.append(&mut order.output);
        match step {
            MoveStep::Abort => arrival.state = IncomingMoveState::Aborting,
            MoveStep::Output => return StepDisposition::answer(StepReply::default()),
            MoveStep::Stage => match self.start_stub(id) {
                Ok(pid) => order.stub = pid,
                Err(LaunchError { errno, what }) => {
                    return StepDisposition::refuse(format!(
                        "cannot {what}: {}",
                        std::io::Error::from_raw_os_error(errno)
                    ));
                }
            },
            MoveStep::Layout => {
                arrival.task = order.task.take();
                if let Some((task, stub)) = arrival.task.as_ref().zip(arrival.stub.as_ref())
                    && !stub
                        .launch
                        .streams()
                        .eq(task.streams.iter().map(|stream| (stream.input, stream.output)))
                {
                    return StepDisposition::refuse("it has left the terminal that its streams go through");
                }
                arrival.threads = order
                    .image
                    .iter()
                    .flat_map(|image| &image.threads)
                    .skip(1)
                    .map(|thread| thread.id)
                    .collect();
                arrival.threads.clone().into_iter().for_each(|tid| self.unreserve_pid(tid));
                for child in order.image.iter().flat_map(|image| &image.children) {
                    self.expect_child_proxy(id, child.pid);
                }
                self.make_room_for_threads();
            }
            MoveStep::Activate => return self.activate(id),
            MoveStep::Offer | MoveStep::Restore | MoveStep::KeepAlive => {}
            _ => return StepDisposition::refuse("the step is out of order"),
        }
        StepDisposition::Forward(Box::new(order))
    }

    fn begin_arrival(&mut self, order: StepRequest) -> StepDisposition {
        let plan = order.plan.unwrap_or_default();
        let shadow_of = self.tracer.shadows().find(|(pid, _)| *pid == plan.pid).map(|(_, task)| task);
        match plan.hop() {
            MoveKind::Home if shadow_of != plan.task => return StepDisposition::refuse("its shadow is gone"),
            MoveKind::First | MoveKind::Onward if shadow_of.is_some() => {
                return StepDisposition::refuse(
                    "its pid is held by a command that started it through another node",
                );
            }
            _ if self.moves.child_proxies.contains_key(&plan.pid) && self.procfs.stat(plan.pid).is_some() => {
                return StepDisposition::refuse("its parent has moved there, and a proxy holds its pid");
            }
            _ if self.tasks.len() >= TASKS_MAX => {
                return StepDisposition::refuse(format!("{TASKS_MAX} tasks run there already"));
            }
            _ => {}
        }
        // A new move implies that the source has abandoned any earlier move of this process, so discard those.
        let earlier =
            self.moves.arrivals.iter().filter(|(_, other)| other.plan.pid == plan.pid).map(|(id, _)| *id);
        earlier
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|id| self.take_step(0, StepRequest::new(id, MoveStep::Abort)));
        let arrival = IncomingMove {
            plan,
            threads: Vec::new(),
            state: IncomingMoveState::Building,
            due: Instant::now() + SILENCE_MAX,
            spec: order.spec.clone().unwrap_or_default(),
            stub: None,
            task: None,
            output: Vec::new(),
        };
        self.moves.arrivals.insert(order.id, arrival);
        StepDisposition::Start(Box::new(order))
    }

    fn start_stub(&mut self, id: u64) -> Result<u32, LaunchError> {
        let arrival = &self.moves.arrivals[&id];
        let cgroup_files = self.groups.prepare(arrival.plan.task.unwrap_or_default(), &arrival.spec)?;
        let ancestry = match arrival.plan.hop() {
            MoveKind::Home => TaskSpec { on_null: 0b111, ..TaskSpec::default() },
            MoveKind::First | MoveKind::Onward => arrival.spec.clone(),
        };
        let spec = TaskSpec {
            argv: vec![STUB.into()],
            cwd: "/".into(),
            credentials: Some(Credentials::default()),
            blocked_signals: u64::MAX,
            ..ancestry
        };
        self.maintain_pid_cursor();
        self.evict_proxy(spec.keep_pid);
        let (pid, launch, ancestry) = self.fork_task(&spec, cgroup_files)?;
        let pidfd = native::pidfd_open(pid).map_err(|error| LaunchError {
            errno: error.raw_os_error().unwrap_or(libc::EIO),
            what: "open the stub".into(),
        })?;
        self.hide(pid);
        if let Some(arrival) = self.moves.arrivals.get_mut(&id) {
            arrival.stub = Some(StubProcess { pid, pidfd, launch, ancestry });
        }
        Ok(pid)
    }

    /// If the pid is taken, the mover fails or, at home, finds the child itself.
    fn expect_child_proxy(&mut self, id: u64, pid: u32) {
        if self.procfs.stat(pid).is_none() {
            self.moves.child_proxies.insert(pid, id);
            self.hide(pid);
        }
    }

    /// Their parents reap proxies without notice.
    fn forget_reaped_proxies(&mut self) {
        for (pid, id) in self.moves.child_proxies.clone() {
            if !self.moves.arrivals.contains_key(&id) && self.procfs.stat(pid).is_none() {
                self.moves.child_proxies.remove(&pid);
                self.placeholder_changed(pid, true);
            }
        }
    }

    pub(super) fn make_room_for_threads(&mut self) {
        let proxies = self.moves.child_proxies.iter().filter(|(_, id)| self.moves.arrivals.contains_key(id));
        let highest = self.moves.awaited_threads().chain(proxies.map(|(pid, _)| *pid)).max();
        self.cursor.make_room_for_threads(highest.unwrap_or(0));
    }

    pub(in crate::init) fn arrival_reply(&mut self, id: u64, step: MoveStep, reply: &StepReply) {
        let Some(arrival) = self.moves.arrivals.get_mut(&id) else { return };
        arrival.due = Instant::now() + SILENCE_MAX;
        match step {
            MoveStep::Restore if reply.reasons.is_empty() && arrival.state == IncomingMoveState::Building => {
                arrival.state = IncomingMoveState::Restored
            }
            MoveStep::Resume | MoveStep::Abort => {
                if step == MoveStep::Resume && !reply.reasons.is_empty() {
                    tracing::error!(
                        "process {} was lost on arrival: {}",
                        arrival.plan.pid,
                        reply.reasons.join("; ")
                    );
                }
                self.drop_arrival(id);
            }
            _ => {}
        }
    }

    fn activate(&mut self, id: u64) -> StepDisposition {
        let Some(arrival) = self.moves.arrivals.get_mut(&id) else {
            return StepDisposition::refuse("the move was abandoned");
        };
        let lives = |stub: &StubProcess| self.procfs.stat(stub.pid).is_some_and(|stat| !stat.ended);
        let is_ready =
            arrival.state == IncomingMoveState::Restored && arrival.stub.as_ref().is_some_and(lives);
        let (plan, is_home) = (arrival.plan, arrival.plan.hop() == MoveKind::Home);
        if !(is_ready && (is_home || self.make_task(id).is_some())) {
            self.take_step(0, StepRequest::new(id, MoveStep::Abort));
            return StepDisposition::refuse("the copy has died");
        }
        if let Some(arrival) = self.moves.arrivals.get_mut(&id) {
            (arrival.state, arrival.due) = (IncomingMoveState::Activated, Instant::now() + RESUME_WITHIN);
        }
        self.moves.activated.insert(id, &plan);
        StepDisposition::answer(StepReply { activated: true, ..StepReply::default() })
    }

    fn make_task(&mut self, id: u64) -> Option<()> {
        let arrival = self.moves.arrivals.get_mut(&id)?;
        let (plan, threads, saved) = (arrival.plan, arrival.threads.clone(), arrival.task.take());
        let (mut spec, output, task_id) =
            (arrival.spec.clone(), std::mem::take(&mut arrival.output), plan.task?);
        let StubProcess { pid, launch, ancestry, .. } = arrival.stub.take()?;
        if let Some(saved) = &saved {
            let size = saved.size.clone().unwrap_or_default();
            (spec.modes, spec.rows, spec.columns) = (saved.modes.clone(), size.rows, size.columns);
        }
        let mut task = self.attach(task_id, spec.clone(), pid, launch, ancestry).ok()?;
        task.finish_launch(&self.poller).map(|key| self.sources.remove(&key));
        (task.started.from, task.started.threads, task.orphan) = (plan.source, threads, plan.orphan);
        if let Some(saved) = &saved {
            self.continue_streams(&mut task, &spec, saved, &output);
        }
        self.placeholder_changed(pid, true);
        self.pids.insert(pid, task_id);
        self.tasks.insert(task_id, task);
        self.share_terminal(task_id, Some(&spec));
        self.pending_output.insert(task_id);
        self.report_task(task_id);
        self.watch_shared_input(task_id);
        Some(())
    }

    fn continue_streams(&mut self, task: &mut Task, spec: &TaskSpec, saved: &TaskState, output: &[Chunk]) {
        (task.signals, task.earlier_changes, task.started.wide) =
            (SignalInput::resumed(saved.signals), saved.sequence, saved.wide);
        for (endpoint, state) in task.endpoints.iter_mut().zip(&saved.streams) {
            endpoint.restore(state, output, &self.procfs);
            if saved.wide {
                endpoint.widen(&self.poller);
            }
            if task.orphan {
                endpoint.detach();
            }
            if let Some(master) = endpoint.terminal().filter(|_| spec.stdio() == StdioMode::Pty)
                && let Ok(modes) = rustix::termios::tcgetattr(master)
            {
                set_modes(master, modes, spec);
                let _ = rustix::termios::tcsetwinsize(master, window_size(spec.rows, spec.columns));
            }
            let _ = endpoint.watch(&self.poller);
        }
    }

    fn report_task(&mut self, id: TaskId) {
        if let Some(state) = self.tasks.get(&id).map(Task::state) {
            self.report(id, state);
        }
    }

    fn step_after_activation(&mut self, request: u64, order: StepRequest) -> StepDisposition {
        match (order.step(), self.moves.arrivals.get(&order.id).map(|arrival| arrival.state)) {
            (MoveStep::Resume, Some(IncomingMoveState::Activated)) => {
                self.moves
                    .arrivals
                    .entry(order.id)
                    .and_modify(|arrival| arrival.state = IncomingMoveState::Resumed);
                return StepDisposition::Forward(Box::new(order));
            }
            (MoveStep::Resume, Some(_)) if self.moves.join(order.id, request).is_some() => {
                return StepDisposition::Wait;
            }
            // The task's home may have missed the first report.
            (MoveStep::Activate, _) => {
                order.plan.and_then(|plan| plan.task).into_iter().for_each(|task| self.report_task(task))
            }
            _ => {}
        }
        StepDisposition::answer(StepReply { activated: true, ..StepReply::default() })
    }

    pub(in crate::init) fn drop_arrival(&mut self, id: u64) {
        let Some(arrival) = self.moves.arrivals.remove(&id) else { return };
        if let Some(stub) = arrival.stub {
            signal::kill(stub.pidfd.as_fd());
            stub.ancestry.iter().for_each(|place| self.release_ancestry(place));
        }
        self.make_room_for_threads();
    }

    pub(in crate::init) fn check_arrivals(&mut self, now: Instant) {
        self.forget_reaped_proxies();
        let all =
            self.moves.arrivals.iter().map(|(id, arrival)| (*id, arrival.plan, arrival.state, arrival.due));
        for (id, plan, state, due) in all.collect::<Vec<_>>() {
            match (state, plan.task) {
                (IncomingMoveState::Activated, _) if now >= due => {
                    self.take_step(0, StepRequest::new(id, MoveStep::Resume))
                }
                (IncomingMoveState::Building | IncomingMoveState::Restored, _)
                    if now >= due && !self.moves.is_busy(id) =>
                {
                    self.take_step(0, StepRequest::new(id, MoveStep::Abort));
                }
                // The shadow has executed the stub, but the daemon that it notified has died.
                (IncomingMoveState::Resumed, Some(task))
                    if self.tracer.has_shadow(plan.pid) && self.procfs.is_named(plan.pid, "ssi-stub") =>
                {
                    let reports = self.tracer.release(task);
                    reports
                        .into_iter()
                        .chain([InitReport::ShadowGone(0)])
                        .for_each(|report| self.report(task, report));
                }
                _ => {}
            }
        }
    }
}
