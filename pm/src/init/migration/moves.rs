//! The migrations that this node takes part in, and their movers. `departure` and `arrival` do `ssi-init`'s part of each step.
//!
//! Invariant: when the control daemon goes, every move is undone that is neither committed nor activated.

use super::arrival::{Activations, IncomingMove};
use super::departure::OutgoingMove;
use crate::init::connection::Connection;
use crate::init::poller::{EpollRegistration, Readiness};
use crate::init::server::{EventSource, Server};
use crate::migrate::mover;
use crate::sys::placeholder;
use crate::wire::TaskId;
use crate::wire::init::{FromInit, InitReport};
use crate::wire::migration::{MovePlan, MoveStep, StepReply, StepRequest};
use crate::wire::placeholder::PlaceholderEvent;
use bytes::Bytes;
use prost::Message;
use std::collections::{BTreeMap, VecDeque};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;

/// Movers at the same time on one node.
const MOVERS_MAX: usize = 32;

/// Why a step did not reach its mover.
#[derive(Debug, thiserror::Error)]
enum MoverError {
    #[error("{MOVERS_MAX} moves are under way already")]
    TooMany,
    #[error("cannot start a mover: {0}")]
    NotStarted(#[from] std::io::Error),
    #[error("its mover has died")]
    Died,
}

/// The connection to one mover process.
#[derive(Debug)]
struct MoverConnection {
    connection: Connection,
    registration: EpollRegistration,
    /// Outstanding steps and the ids of the daemon's requests for them; 0 if no reply is expected.
    waiting: VecDeque<(MoveStep, u64)>,
}

/// The migrations in progress to and from this node.
#[derive(Debug, Default)]
pub(in crate::init) struct MoveTable {
    movers: BTreeMap<u64, MoverConnection>,
    pub departures: BTreeMap<u64, OutgoingMove>,
    pub arrivals: BTreeMap<u64, IncomingMove>,
    pub restarts: Vec<super::restart::PendingRestart>,
    /// By move.
    pub(super) flushes: BTreeMap<u64, super::flushes::FlushChannel>,
    pub activated: Activations,
    /// The proxies of children whose parents have moved here, each with the move that brought it.
    pub child_proxies: BTreeMap<u32, u64>,
    /// Outgoing moves that were undone when the daemon disconnected; the next daemon notifies their target nodes.
    abandoned: Vec<(u64, MovePlan)>,
}

impl MoveTable {
    pub fn arriving_tasks(&self) -> impl Iterator<Item = TaskId> + '_ {
        self.arrivals.values().filter_map(|arrival| arrival.plan.task)
    }

    pub fn awaits_thread(&self, tid: u32) -> bool {
        self.awaited_threads().any(|awaited| awaited == tid) || self.child_proxies.contains_key(&tid)
    }

    pub fn awaited_threads(&self) -> impl Iterator<Item = u32> + '_ {
        let restarting = self.restarts.iter().flat_map(|restart| &restart.ids[1..]);
        self.arrivals.values().flat_map(|arrival| &arrival.threads).chain(restarting).copied()
    }

    /// True if the process with this pid has migrated away, and its original here is being terminated.
    pub fn has_left(&self, pid: i32) -> bool {
        self.departures
            .values()
            .any(|departure| departure.is_ending() && departure.plan.pid.cast_signed() == pid)
    }

    pub fn has_mover(&self, id: u64) -> bool {
        self.movers.contains_key(&id)
    }

    pub fn is_busy(&self, id: u64) -> bool {
        self.movers.get(&id).is_some_and(|mover| !mover.waiting.is_empty())
    }

    /// Directs the reply to the outstanding step of move `id` to the daemon's `request`; `None` if no step is outstanding.
    pub fn join(&mut self, id: u64, request: u64) -> Option<()> {
        self.movers.get_mut(&id)?.waiting.back_mut().map(|waiting| waiting.1 = request)
    }
}

/// What `ssi-init` does with a migration step after doing its own part.
pub(in crate::init) enum StepDisposition {
    /// Start a mover for the step.
    Start(Box<StepRequest>),
    Forward(Box<StepRequest>),
    Reply(Box<StepReply>),
    /// Send nothing yet: the reply to an earlier request will serve for this one.
    Wait,
}

impl StepDisposition {
    pub fn refuse(reason: impl Into<String>) -> StepDisposition {
        StepDisposition::answer(StepReply::refusal(reason))
    }

    pub fn answer(reply: StepReply) -> StepDisposition {
        StepDisposition::Reply(Box::new(reply))
    }
}

impl Server {
    pub(in crate::init) fn migration_step(&mut self, request: u64, order: Bytes) {
        match StepRequest::decode(order) {
            Ok(order) => self.take_step(request, order),
            Err(error) => {
                self.reply_to_step(request, StepReply::refusal(format!("malformed order: {error}")))
            }
        }
    }

    pub(in crate::init) fn take_step(&mut self, request: u64, order: StepRequest) {
        let (id, step) = (order.id, order.step());
        let next = match step {
            MoveStep::Begin => self.begin_departure(order),
            _ if self.moves.departures.contains_key(&id) => self.departure_step(order),
            // The previous daemon has already finished this move.
            MoveStep::Finish => StepDisposition::answer(StepReply::default()),
            _ => self.arrival_step(request, order),
        };
        let sent = match next {
            StepDisposition::Reply(reply) => return self.reply_to_step(request, *reply),
            StepDisposition::Wait => return,
            StepDisposition::Start(order) => self.start_mover(*order),
            StepDisposition::Forward(order) => {
                let mover = self.moves.movers.get_mut(&id);
                mover.map(|mover| mover.connection.send(&*order)).ok_or(MoverError::Died)
            }
        };
        match (sent, self.moves.movers.get_mut(&id)) {
            (Ok(()), Some(mover)) => mover.waiting.push_back((step, request)),
            (sent, _) => {
                let error = sent.err().unwrap_or(MoverError::Died);
                self.take_reply(id, step, request, StepReply::refusal(error.to_string()));
                self.mover_gone(id);
            }
        }
    }

    fn start_mover(&mut self, first: StepRequest) -> Result<(), MoverError> {
        if self.moves.movers.len() >= MOVERS_MAX {
            return Err(MoverError::TooMany);
        }
        let (id, mount) = (first.id, self.config.fs_mount.clone());
        let start = || {
            let (ours, theirs) = UnixStream::pair()?;
            let (connection, mut registration) = (Connection::new(ours)?, self.poller.register());
            let (flushes, forwarders) = UnixStream::pair()?;
            let kept = [theirs.as_fd(), forwarders.as_fd()];
            let pid = placeholder::start(None, &kept, || mover::serve(&theirs, &forwarders, first, mount))?;
            self.open_flush_channel(id, flushes)?;
            self.poller.watch(&mut registration, &connection, Readiness::READ)?;
            Ok::<_, std::io::Error>((
                pid,
                MoverConnection { connection, registration, waiting: VecDeque::new() },
            ))
        };
        let (pid, mover) = start()?;
        self.hide(pid);
        self.sources.insert(mover.registration.key(), EventSource::Mover(id));
        self.moves.movers.insert(id, mover);
        Ok(())
    }

    /// Hides a process from /proc and from signals to groups, like a placeholder, until it ends.
    pub(in crate::init) fn hide(&mut self, pid: u32) {
        self.placeholders.pids.insert(pid);
        self.report_placeholder_event(PlaceholderEvent::Borne(pid));
    }

    pub(in crate::init) fn read_mover(&mut self, id: u64) {
        let Some(mover) = self.moves.movers.get_mut(&id) else { return };
        let Ok(replies) = mover.connection.receive::<StepReply>() else { return self.mover_gone(id) };
        let answered: Vec<_> =
            replies.into_iter().filter_map(|reply| Some((mover.waiting.pop_front()?, reply))).collect();
        for ((step, request), reply) in answered {
            self.take_reply(id, step, request, reply);
        }
    }

    fn take_reply(&mut self, id: u64, step: MoveStep, request: u64, mut reply: StepReply) {
        self.departure_reply(id, step, &mut reply);
        self.arrival_reply(id, step, &reply);
        self.reply_to_step(request, reply);
    }

    fn mover_gone(&mut self, id: u64) {
        if let Some(mut mover) = self.moves.movers.remove(&id) {
            self.sources.remove(&mover.registration.key());
            let _ = self.poller.watch(&mut mover.registration, &mover.connection, Readiness::default());
            for (step, request) in mover.waiting {
                self.take_reply(id, step, request, StepReply::refusal(MoverError::Died.to_string()));
            }
        }
        if self.moves.departures.get(&id).is_some_and(|departure| !departure.is_committed()) {
            self.undo_departure(id);
        }
        self.drop_arrival(id);
    }

    fn reply_to_step(&mut self, request_id: u64, reply: StepReply) {
        if request_id != 0 {
            self.send_step_reply(request_id, StepReply { incarnation: self.config.incarnation.0, ..reply });
        }
    }

    fn send_step_reply(&mut self, request_id: u64, reply: StepReply) {
        let report = Some(InitReport::Migration(reply.encode_to_vec().into()));
        self.send_to_control(FromInit { task: None, request_id, report });
    }

    pub(in crate::init) fn flush_movers(&mut self) {
        for mover in self.moves.movers.values_mut() {
            // A broken connection is noticed by reading.
            let _ = mover.connection.flush();
            let wanted = Readiness { read: true, write: mover.connection.is_waiting() };
            let _ = self.poller.watch(&mut mover.registration, &mover.connection, wanted);
        }
    }

    /// Undoes the moves that are neither committed nor activated, after the control daemon has disconnected.
    pub(in crate::init) fn abandon_moves(&mut self) {
        self.moves.movers.values_mut().flat_map(|mover| &mut mover.waiting).for_each(|waiting| waiting.1 = 0);
        let undecided = self.moves.departures.iter().filter(|(_, departure)| !departure.is_committed());
        let undecided: Vec<(u64, MovePlan)> =
            undecided.map(|(id, departure)| (*id, departure.plan)).collect();
        let ids: Vec<u64> =
            undecided.iter().map(|found| found.0).chain(self.moves.arrivals.keys().copied()).collect();
        self.moves.abandoned.extend(undecided);
        ids.into_iter().for_each(|id| self.take_step(0, StepRequest::new(id, MoveStep::Abort)));
    }

    /// Reports the unfinished moves to a new daemon.
    pub(in crate::init) fn report_moves(&mut self) {
        for (id, plan) in std::mem::take(&mut self.moves.abandoned) {
            self.send_step_reply(0, StepReply { id, plan: Some(plan), ..StepReply::default() });
        }
        let committed = self.moves.departures.iter().filter(|(_, departure)| departure.is_committed());
        for (id, plan) in committed.map(|(id, departure)| (*id, departure.plan)).collect::<Vec<_>>() {
            self.announce_shadow(&plan);
            self.send_step_reply(
                0,
                StepReply { id, plan: Some(plan), committed: true, ..StepReply::default() },
            );
        }
    }
}
