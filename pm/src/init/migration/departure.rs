//! The source node's part of a migration in `ssi-init`: the commit record, and a task's streams.

use super::moves::StepDisposition;
use crate::init::server::Server;
use crate::init::streams::endpoint::StreamEndpoint;
use crate::wire::init::{InitReport, ShadowUpdate};
use crate::wire::migration::{MoveKind, MovePlan, MoveStep, StepReply, StepRequest, TaskState};
use crate::wire::modes::TerminalModes;
use crate::wire::{Chunk, StatusChange, StreamOffset, TaskId, WindowSize};
use std::collections::VecDeque;

/// Pieces of buffered output in one reply.
const CHUNKS_MAX: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OutgoingMoveState {
    Undecided,
    Aborting,
    Committed,
    Finishing,
}

/// The state of one migration from this node.
#[derive(Debug)]
pub(in crate::init) struct OutgoingMove {
    pub plan: MovePlan,
    state: OutgoingMoveState,
    /// Output that the target has not been sent.
    output: VecDeque<Chunk>,
    /// Input that the frozen task has not read.
    unread: Vec<u8>,
}

impl OutgoingMove {
    pub fn is_committed(&self) -> bool {
        matches!(self.state, OutgoingMoveState::Committed | OutgoingMoveState::Finishing)
    }

    pub fn is_ending(&self) -> bool {
        self.state == OutgoingMoveState::Finishing && self.plan.hop() != MoveKind::First
    }

    /// The id of the migrating process's task, if it runs as a task on this node.
    fn task(&self) -> Option<TaskId> {
        self.plan.task.filter(|_| self.plan.hop() != MoveKind::First)
    }
}

impl Server {
    pub(in crate::init) fn begin_departure(&mut self, mut order: StepRequest) -> StepDisposition {
        let mut plan = order.plan.unwrap_or_default();
        let pid = plan.pid;
        let Some(uid) = self.procfs.user(pid).filter(|_| !self.placeholders.contains(pid)) else {
            return StepDisposition::refuse("no such process");
        };
        if pid == 1 || self.procfs.owner(pid).is_some_and(|owner| owner.process != pid) {
            return StepDisposition::refuse("it is a thread, or the node's init");
        }
        let is_moving = self.moves.departures.values().any(|other| other.plan.pid == pid)
            || self.moves.arrivals.values().any(|other| other.plan.pid == pid);
        if is_moving {
            return StepDisposition::refuse("it is moving already");
        }
        let task = self.pids.get(&pid).and_then(|id| Some((*id, self.tasks.get(id)?)));
        match task.and_then(|(id, task)| Some((id, task, task.spec.as_ref()?))) {
            Some((_, task, _)) if task.launching.is_some() => {
                return StepDisposition::refuse("it is still starting");
            }
            Some((_, task, _)) if task.has_lost_stores => {
                return StepDisposition::refuse(crate::wire::loans::LOST_STORES);
            }
            Some((id, task, spec)) => {
                // A process that was restarted from a checkpoint has no shadow, and so no family.
                let is_return = id.home == plan.target && !task.orphan && spec.family.is_some();
                if is_return && !spec.may_return {
                    return StepDisposition::refuse(
                        "its shadow is of an older release and cannot take it back",
                    );
                }
                plan.set_hop(if is_return { MoveKind::Home } else { MoveKind::Onward });
                (plan.task, plan.orphan) = (Some(id), task.orphan);
                order.pipes = task.endpoints.iter().filter_map(StreamEndpoint::pipe).collect();
                order.spec = Some((**spec).clone());
            }
            None => plan.task = Some(TaskId { home: self.config.node.0, session: order.id, index: 0, uid }),
        }
        order.plan = Some(plan);
        let departure = OutgoingMove {
            plan,
            state: OutgoingMoveState::Undecided,
            output: VecDeque::new(),
            unread: Vec::new(),
        };
        self.moves.departures.insert(order.id, departure);
        StepDisposition::Start(Box::new(order))
    }

    pub(in crate::init) fn departure_step(&mut self, order: StepRequest) -> StepDisposition {
        let Some(departure) = self.moves.departures.get_mut(&order.id) else {
            return StepDisposition::refuse("no such move");
        };
        match (order.step(), departure.state) {
            (MoveStep::Abort | MoveStep::Finish, OutgoingMoveState::Finishing) => {
                return StepDisposition::answer(StepReply::default());
            }
            (MoveStep::Abort, _) => departure.state = OutgoingMoveState::Aborting,
            (MoveStep::Freeze, OutgoingMoveState::Undecided) => {
                let task = departure.task().and_then(|id| self.tasks.get_mut(&id));
                task.into_iter().for_each(|task| task.pause(true, &self.poller));
            }
            (MoveStep::Commit, OutgoingMoveState::Undecided) => {
                departure.state = OutgoingMoveState::Committed;
                departure.plan.incarnation = order.plan.map_or(0, |plan| plan.incarnation);
                let plan = departure.plan;
                self.announce_shadow(&plan);
            }
            (MoveStep::Finish, OutgoingMoveState::Committed) => {
                departure.state = OutgoingMoveState::Finishing;
                let (hop, unread) = (departure.plan.hop(), std::mem::take(&mut departure.unread));
                match departure.task() {
                    // The target was lost, so the original dies like any task, and its exit is reported to its home.
                    Some(id) if order.lost => self.resume_task(id),
                    Some(id) => self.hand_over_task(id, (hop == MoveKind::Home).then_some(unread)),
                    None => {}
                }
            }
            (
                MoveStep::Digest | MoveStep::Track | MoveStep::Scan | MoveStep::More,
                OutgoingMoveState::Undecided,
            ) => {}
            _ => return StepDisposition::refuse("the move was abandoned"),
        }
        StepDisposition::Forward(Box::new(order))
    }

    pub(in crate::init) fn departure_reply(&mut self, id: u64, step: MoveStep, reply: &mut StepReply) {
        let Some(departure) = self.moves.departures.get_mut(&id) else { return };
        match step {
            MoveStep::Abort => return self.undo_departure(id),
            MoveStep::Finish => {
                let plan = departure.plan;
                self.moves.departures.remove(&id);
                return self.seize_new_shadow(&plan);
            }
            MoveStep::Freeze if reply.reasons.is_empty() => {
                let input = reply.image.as_ref().and_then(|image| image.input.as_ref());
                departure.unread = input.map(|input| input.content.clone()).unwrap_or_default();
                if let Some(task) = departure.task().and_then(|id| self.tasks.get_mut(&id)) {
                    let (state, output) = save(task);
                    self.pending_output.extend(departure.task());
                    if departure.plan.hop() == MoveKind::Onward {
                        (reply.task, departure.output) = (Some(state), output);
                    }
                }
            }
            _ => {}
        }
        reply.output = departure.output.drain(..departure.output.len().min(CHUNKS_MAX)).collect();
        reply.more |= !departure.output.is_empty();
    }

    pub(in crate::init) fn undo_departure(&mut self, id: u64) {
        let Some(departure) = self.moves.departures.remove(&id) else { return };
        match (departure.task(), departure.plan.task) {
            (Some(task), _) => self.resume_task(task),
            // Withdraw the shadow that was announced at the commit point. Only a committed plan has an incarnation.
            (None, Some(task)) if departure.plan.incarnation != 0 => {
                self.report(task, InitReport::ShadowGone(0))
            }
            _ => {}
        }
    }

    fn resume_task(&mut self, id: TaskId) {
        let Some(task) = self.tasks.get_mut(&id).filter(|task| task.paused) else { return };
        task.pause(false, &self.poller);
        let keys: Vec<_> = task.endpoints.iter().map(|endpoint| endpoint.registration().key()).collect();
        // End of input may have arrived while the task was paused, and no poll event would announce it.
        keys.into_iter().for_each(|key| {
            self.endpoint_ready(id, key, crate::init::poller::Readiness { read: false, write: true })
        });
        self.deliver_signals(id);
    }

    /// Ends a task on this node after it has migrated. If it returns home, `unread` is its unread input, and the client takes the rest of its
    /// output.
    fn hand_over_task(&mut self, id: TaskId, unread: Option<Vec<u8>>) {
        let Some(task) = self.tasks.get_mut(&id) else { return };
        let outputs =
            task.endpoints.iter().filter(|end| !end.is_channel()).filter_map(|end| end.output.as_ref());
        let change = StatusChange {
            ended: true,
            sequence: task.change.as_ref().map_or(task.earlier_changes, |last| last.sequence) + 1,
            written: outputs
                .map(|output| StreamOffset { stream: output.number(), offset: output.length() })
                .collect(),
            taken: task.endpoints.iter().find_map(StreamEndpoint::taken),
            returned: unread.map(Into::into),
            ..StatusChange::default()
        };
        // Close without sending end of stream, because the process keeps writing on its new node.
        task.close(&self.poller);
        task.change = Some(change.clone());
        self.pids.remove(&task.started.pid);
        self.share_terminal(id, None);
        self.take_terminal(id);
        if change.returned.is_some() {
            self.report(id, InitReport::Changed(change));
        } else {
            self.drop_task(id);
            self.report(id, InitReport::Left(()));
        }
    }

    /// From the commit point on, the daemon treats a process that leaves its home as a shadow whose client is yet to connect.
    pub(in crate::init) fn announce_shadow(&mut self, plan: &MovePlan) {
        if let Some(task) = plan.task.filter(|_| plan.hop() == MoveKind::First) {
            self.report(
                task,
                InitReport::Shadow(ShadowUpdate {
                    pid: plan.pid,
                    node: plan.target,
                    ..ShadowUpdate::default()
                }),
            );
        }
    }

    fn seize_new_shadow(&mut self, plan: &MovePlan) {
        let Some(task) =
            plan.task.filter(|_| plan.hop() == MoveKind::First && !self.tracer.has_shadow(plan.pid))
        else {
            return;
        };
        let shadow = ShadowUpdate { pid: plan.pid, node: plan.target, ..ShadowUpdate::default() };
        let reports = match self.procfs.stat(plan.pid).filter(|stat| !stat.ended) {
            Some(stat) => self.tracer.seize_unclaimed(task, &shadow, stat.parent),
            None => vec![InitReport::ShadowGone(libc::SIGKILL as u32)],
        };
        reports.into_iter().for_each(|report| self.report(task, report));
    }
}

fn save(task: &mut crate::init::tasks::task::Task) -> (TaskState, VecDeque<Chunk>) {
    let terminal = task.endpoints.iter().find_map(StreamEndpoint::terminal);
    let size = terminal.and_then(|terminal| rustix::termios::tcgetwinsize(terminal).ok());
    let mut state = TaskState {
        signals: task.signals.mark().offset,
        sequence: task.change.as_ref().map_or(task.earlier_changes, |last| last.sequence),
        wide: task.started.wide,
        modes: terminal
            .and_then(|terminal| rustix::termios::tcgetattr(terminal).ok())
            .as_ref()
            .map(TerminalModes::of),
        size: size.map(|size| WindowSize {
            rows: size.ws_row.into(),
            columns: size.ws_col.into(),
            foreground: false,
        }),
        streams: Vec::new(),
    };
    let mut output = VecDeque::new();
    for endpoint in task.endpoints.iter_mut().filter(|endpoint| !endpoint.is_channel()) {
        let (stream, chunks) = endpoint.save();
        state.streams.push(stream);
        output.extend(chunks);
    }
    (state, output)
}
