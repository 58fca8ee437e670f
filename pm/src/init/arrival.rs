//! `ssi-init`'s share of a migration to this node: it starts the stub, and makes a task of it on activation.
//!
//! Invariant: until activation the copy has not run, and may be discarded at any time. The source then learns that it was not
//! activated.

use super::children::TASKS_MAX;
use super::frame::Place;
use super::launch::{Launch, Refused, window_size};
use super::moves::Next;
use super::server::Server;
use super::signals::Inlet;
use super::task::Task;
use super::terminal::set_modes;
use crate::migrate::STUB;
use crate::migrate::protocol::{Hop, Order, Plan, Reply, Step, TaskState};
use crate::sys::{native, signal};
use crate::wire::init::Report;
use crate::wire::{Credentials, Piece, Stdio, TaskId, TaskSpec};
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

/// How long a copy is kept without a message from its source.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// How long an activated copy waits for the daemon to let it run.
const RESUME_WITHIN: Duration = Duration::from_secs(1);
/// Activations remembered for a source that retries.
const ACTIVATED_MAX: usize = 16_384;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Building,
    Restored,
    Aborting,
    Activated,
    Resumed,
}

#[derive(Debug)]
struct Stub {
    pid: u32,
    pidfd: OwnedFd,
    launch: Launch,
    place: Option<Place>,
}

#[derive(Debug)]
pub(super) struct Arrival {
    pub plan: Plan,
    /// The ids of its threads besides the leader, once a stub exists.
    pub threads: Vec<u32>,
    state: State,
    due: Instant,
    spec: TaskSpec,
    stub: Option<Stub>,
    task: Option<TaskState>,
    output: Vec<Piece>,
}

impl Server {
    pub(super) fn arrival_step(&mut self, request: u64, mut order: Order) -> Next {
        let (id, step) = (order.id, order.step());
        if self.moves.activated.contains(&id) {
            return self.step_after_activation(request, order);
        }
        if step == Step::Offer && !self.moves.has_mover(id) {
            return self.begin_arrival(order);
        }
        let Some(arrival) =
            self.moves.arrivals.get_mut(&id).filter(|arrival| arrival.state != State::Aborting)
        else {
            return Next::refuse("the move was abandoned");
        };
        arrival.due = Instant::now() + SILENCE_MAX;
        arrival.output.append(&mut order.output);
        match step {
            Step::Abort => arrival.state = State::Aborting,
            Step::Output => return Next::answer(Reply::default()),
            Step::Stage => match self.start_stub(id) {
                Ok(pid) => order.stub = pid,
                Err(Refused { errno, what }) => {
                    return Next::refuse(format!(
                        "cannot {what}: {}",
                        std::io::Error::from_raw_os_error(errno)
                    ));
                }
            },
            Step::Layout => {
                arrival.task = order.task.take();
                if let Some((task, stub)) = arrival.task.as_ref().zip(arrival.stub.as_ref())
                    && !stub
                        .launch
                        .streams()
                        .eq(task.streams.iter().map(|stream| (stream.input, stream.output)))
                {
                    return Next::refuse("it has left the terminal that its streams go through");
                }
                arrival.threads = order
                    .image
                    .iter()
                    .flat_map(|image| &image.threads)
                    .skip(1)
                    .map(|thread| thread.id)
                    .collect();
                arrival.threads.clone().into_iter().for_each(|tid| self.free_number(tid));
                self.make_room_for_threads();
            }
            Step::Activate => return self.activate(id),
            Step::Offer | Step::Restore | Step::KeepAlive => {}
            _ => return Next::refuse("the step is out of order"),
        }
        Next::Forward(Box::new(order))
    }

    fn begin_arrival(&mut self, order: Order) -> Next {
        let plan = order.plan.unwrap_or_default();
        let shadow_of = self.tracer.shadows().find(|(pid, _)| *pid == plan.pid).map(|(_, task)| task);
        match plan.hop() {
            Hop::Home if shadow_of != plan.task => return Next::refuse("its shadow is gone"),
            Hop::First | Hop::Onward if shadow_of.is_some() => {
                return Next::refuse("its pid is held by a command that started it through another node");
            }
            _ if self.tasks.len() >= TASKS_MAX => {
                return Next::refuse(format!("{TASKS_MAX} tasks run there already"));
            }
            _ => {}
        }
        // The source has given up any earlier move of this process.
        let earlier =
            self.moves.arrivals.iter().filter(|(_, other)| other.plan.pid == plan.pid).map(|(id, _)| *id);
        earlier.collect::<Vec<_>>().into_iter().for_each(|id| self.take_step(0, Order::new(id, Step::Abort)));
        let arrival = Arrival {
            plan,
            threads: Vec::new(),
            state: State::Building,
            due: Instant::now() + SILENCE_MAX,
            spec: order.spec.clone().unwrap_or_default(),
            stub: None,
            task: None,
            output: Vec::new(),
        };
        self.moves.arrivals.insert(order.id, arrival);
        Next::Start(Box::new(order))
    }

    fn start_stub(&mut self, id: u64) -> Result<u32, Refused> {
        let arrival = &self.moves.arrivals[&id];
        let (task, allowance) = (arrival.plan.task.unwrap_or_default(), arrival.spec.allowance);
        let place = match arrival.plan.hop() {
            Hop::Home => TaskSpec { on_null: 0b111, ..TaskSpec::default() },
            Hop::First | Hop::Onward => arrival.spec.clone(),
        };
        let spec = TaskSpec {
            argv: vec![STUB.into()],
            cwd: "/".into(),
            credentials: Some(Credentials::default()),
            blocked_signals: u64::MAX,
            ..place
        };
        let doors = self.groups.prepare(task, allowance.as_ref())?;
        self.tidy_pids();
        self.give_way(spec.keep_pid);
        let (pid, launch, place) = self.bear(&spec, doors)?;
        let pidfd = native::pidfd_open(pid).map_err(|error| Refused {
            errno: error.raw_os_error().unwrap_or(libc::EIO),
            what: "open the stub".into(),
        })?;
        self.hide(pid);
        if let Some(arrival) = self.moves.arrivals.get_mut(&id) {
            arrival.stub = Some(Stub { pid, pidfd, launch, place });
        }
        Ok(pid)
    }

    fn make_room_for_threads(&mut self) {
        let highest = self.moves.arrivals.values().flat_map(|arrival| &arrival.threads).max();
        self.cursor.make_room_for_threads(highest.copied().unwrap_or(0));
    }

    pub(super) fn arrival_reply(&mut self, id: u64, step: Step, reply: &Reply) {
        let Some(arrival) = self.moves.arrivals.get_mut(&id) else { return };
        arrival.due = Instant::now() + SILENCE_MAX;
        match step {
            Step::Restore if reply.reasons.is_empty() && arrival.state == State::Building => {
                arrival.state = State::Restored
            }
            Step::Resume | Step::Abort => {
                if step == Step::Resume && !reply.reasons.is_empty() {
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

    fn activate(&mut self, id: u64) -> Next {
        let Some(arrival) = self.moves.arrivals.get_mut(&id) else {
            return Next::refuse("the move was abandoned");
        };
        let lives = |stub: &Stub| self.procfs.stat(stub.pid).is_some_and(|stat| !stat.ended);
        let is_ready = arrival.state == State::Restored && arrival.stub.as_ref().is_some_and(lives);
        let is_home = arrival.plan.hop() == Hop::Home;
        if !(is_ready && (is_home || self.make_task(id).is_some())) {
            self.take_step(0, Order::new(id, Step::Abort));
            return Next::refuse("the copy has died");
        }
        if let Some(arrival) = self.moves.arrivals.get_mut(&id) {
            (arrival.state, arrival.due) = (State::Activated, Instant::now() + RESUME_WITHIN);
        }
        if self.moves.activated.len() == ACTIVATED_MAX {
            self.moves.activated.pop_front();
        }
        self.moves.activated.push_back(id);
        Next::answer(Reply { activated: true, ..Reply::default() })
    }

    fn make_task(&mut self, id: u64) -> Option<()> {
        let arrival = self.moves.arrivals.get_mut(&id)?;
        let (plan, threads, saved) = (arrival.plan, arrival.threads.clone(), arrival.task.take());
        let (mut spec, output, task_id) =
            (arrival.spec.clone(), std::mem::take(&mut arrival.output), plan.task?);
        let Stub { pid, launch, place, .. } = arrival.stub.take()?;
        if let Some(saved) = &saved {
            let size = saved.size.clone().unwrap_or_default();
            (spec.modes, spec.rows, spec.columns) = (saved.modes.clone(), size.rows, size.columns);
        }
        let mut task = self.attach(task_id, spec.clone(), pid, launch, place).ok()?;
        task.settle(&self.poller).map(|key| self.sources.remove(&key));
        (task.started.from, task.started.threads, task.orphan) = (plan.source, threads, plan.orphan);
        if let Some(saved) = &saved {
            self.continue_streams(&mut task, &spec, saved, &output);
        }
        self.relative_changed(pid, true);
        self.pids.insert(pid, task_id);
        self.tasks.insert(task_id, task);
        self.share_terminal(task_id, Some(&spec));
        self.talkative.insert(task_id);
        self.report_task(task_id);
        Some(())
    }

    fn continue_streams(&mut self, task: &mut Task, spec: &TaskSpec, saved: &TaskState, output: &[Piece]) {
        (task.signals, task.earlier_changes, task.started.wide) =
            (Inlet::resumed(saved.signals), saved.sequence, saved.wide);
        for (endpoint, state) in task.endpoints.iter_mut().zip(&saved.streams) {
            endpoint.restore(state, output, &self.procfs);
            if saved.wide {
                endpoint.widen(&self.poller);
            }
            if task.orphan {
                endpoint.let_go();
            }
            if let Some(master) = endpoint.terminal().filter(|_| spec.stdio() == Stdio::Pty)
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
            self.tell(id, state);
        }
    }

    fn step_after_activation(&mut self, request: u64, order: Order) -> Next {
        match (order.step(), self.moves.arrivals.get(&order.id).map(|arrival| arrival.state)) {
            (Step::Resume, Some(State::Activated)) => {
                self.moves.arrivals.entry(order.id).and_modify(|arrival| arrival.state = State::Resumed);
                return Next::Forward(Box::new(order));
            }
            (Step::Resume, Some(_)) if self.moves.join(order.id, request).is_some() => return Next::Wait,
            // The task's home may have missed the first report.
            (Step::Activate, _) => {
                order.plan.and_then(|plan| plan.task).into_iter().for_each(|task| self.report_task(task))
            }
            _ => {}
        }
        Next::answer(Reply { activated: true, ..Reply::default() })
    }

    pub(super) fn drop_arrival(&mut self, id: u64) {
        let Some(arrival) = self.moves.arrivals.remove(&id) else { return };
        if let Some(stub) = arrival.stub {
            signal::kill(stub.pidfd.as_fd());
            stub.place.iter().for_each(|place| self.leave_family(place));
        }
        self.make_room_for_threads();
    }

    pub(super) fn tidy_arrivals(&mut self, now: Instant) {
        let all =
            self.moves.arrivals.iter().map(|(id, arrival)| (*id, arrival.plan, arrival.state, arrival.due));
        for (id, plan, state, due) in all.collect::<Vec<_>>() {
            match (state, plan.task) {
                (State::Activated, _) if now >= due => self.take_step(0, Order::new(id, Step::Resume)),
                (State::Building | State::Restored, _) if now >= due && !self.moves.is_busy(id) => {
                    self.take_step(0, Order::new(id, Step::Abort));
                }
                // The shadow has executed the stub, but the daemon that it notified has died.
                (State::Resumed, Some(task))
                    if self.tracer.has_shadow(plan.pid) && self.procfs.is_named(plan.pid, "ssi-stub") =>
                {
                    let reports = self.tracer.release(task);
                    reports
                        .into_iter()
                        .chain([Report::ShadowGone(0)])
                        .for_each(|report| self.tell(task, report));
                }
                _ => {}
            }
        }
    }
}
