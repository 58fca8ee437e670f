//! The migration service of `ssid`: it takes requests from commands, drives the moves that leave this node, and serves those that arrive.

mod driver;
pub(super) mod movers;
mod pages;

use super::{Event, Handle, RuntimeState};
use crate::migrate::api::{
    MigrationCall, MigrationCallKind, MigrationReply, MoveRequest, MoveState, MoveStatus,
};
use crate::wire::migration::{MoveFindings, MoveKind, MoveStep, Obstacle, StepReply, StepRequest};
use base::NodeId;
use bytes::Bytes;
use driver::MoveDriver;
use fabric::{Peer, Priority, Role};
use futures_util::future::join_all;
use pages::ProcessMemory;
use parking_lot::Mutex;
use prost::Message;
use rustix::io::Errno;
use service::local::{Connection, is_administrator};
use service::numbers;
use std::collections::{HashMap, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::watch;

/// Finished moves that a node remembers, and that a listing shows.
const HISTORY_MAX: usize = 256;
/// How long `Follow` waits for progress, and the timeout for another node's reply to a command.
const FOLLOW_WITHIN: Duration = Duration::from_millis(250);
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(5);
const CAUSE_CHARS_MAX: usize = 200;
const REASONS_MAX: usize = 100;

/// What the service needs to know of the layers above.
pub trait MigrationConfig: Send + Sync + 'static {
    /// The node that a user means by a number, a name or `fast`.
    fn find_node(&self, word: &str) -> Option<NodeId>;
    /// Why this node cannot take a process with this much memory, if it cannot.
    fn refusal(&self, memory_bytes: u64) -> Option<String>;
    /// The nodes of the batch job that a process belongs to, if any. `process` is its directory in a procfs. It may block.
    fn allocation(&self, process: &Path) -> Option<Vec<NodeId>>;
}

/// The observable state of one outgoing move, and who requested it.
struct MoveProgress {
    state: watch::Sender<MoveStatus>,
    requester: Option<u32>,
}

/// A move to this node, whose pages the daemon is receiving.
struct IncomingMove {
    memory: Arc<ProcessMemory>,
    kept_alive: Instant,
}

struct MigrationService {
    shared: Arc<RuntimeState>,
    config: Box<dyn MigrationConfig>,
    /// Moves from this node, oldest first, with whether each is only a check.
    moves: Mutex<VecDeque<(Arc<MoveProgress>, bool)>>,
    arriving: Mutex<HashMap<u64, IncomingMove>>,
}

/// A shared handle to the running service.
#[derive(Clone)]
pub struct MigrationHandle(Arc<MigrationService>);

impl std::fmt::Debug for MigrationHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Migration service of node {}", self.0.shared.node)
    }
}

impl MigrationHandle {
    /// Starts the service, and finishes the moves that the previous daemon left.
    pub fn start(pm: &Handle, config: impl MigrationConfig) -> MigrationHandle {
        let shared = pm.shared.clone();
        let service = Arc::new(MigrationService {
            shared,
            config: Box::new(config),
            moves: Mutex::default(),
            arriving: Mutex::default(),
        });
        let _ = pm.shared.movers.service.set(Arc::downgrade(&service));
        pm.shared.endpoint.serve(numbers::MIGRATION, service.clone());
        pm.shared.spawn(service.clone().recover());
        MigrationHandle(service)
    }

    /// Serves a connection to [`crate::migrate::api::SERVICE`]. Only an administrator may move other users' processes.
    pub async fn serve(self, connection: Connection) {
        let requester = Some(connection.peer.uid()).filter(|uid| !is_administrator(*uid));
        connection.reply_to_each(|call| self.0.for_command(MigrationCall { requester, ..call })).await;
    }

    /// The nodes of the batch job that a process belongs to, if any. `process` is its directory in a procfs. It may block.
    pub fn allocation(&self, process: &Path) -> Option<Vec<NodeId>> {
        self.0.config.allocation(process)
    }

    /// Moves a process, and returns when that is over.
    ///
    /// # Errors
    /// The move could not begin, or its source stopped answering.
    pub async fn run(&self, request: MoveRequest) -> Result<MoveStatus, Errno> {
        let outcome = self
            .0
            .start_and_wait(MigrationCall {
                requester: request.requester,
                request: Some(request),
                ..MigrationCall::default()
            })
            .await;
        outcome.moves.first().cloned().ok_or_else(|| super::rpc::peer_errno(outcome.errno))
    }
}

impl RuntimeState {
    /// A write to `/proc/PID/goto` by the thread `writer`, whose user is `uid`.
    pub(crate) async fn goto(&self, pid: u32, word: &str, uid: u32, writer: u32) -> Result<(), Errno> {
        let service = MigrationHandle(
            self.movers.service.get().and_then(std::sync::Weak::upgrade).ok_or(Errno::AGAIN)?,
        );
        let target = service.0.config.find_node(word).ok_or(Errno::INVAL)?;
        let requester = (uid != 0).then_some(uid);
        let request =
            MoveRequest { pid, target: target.0, requester, cause: "goto".into(), ..MoveRequest::default() };
        if self
            .view_procfs()
            .and_then(|procfs| procfs.owner(writer))
            .is_some_and(|owner| owner.process == pid)
        {
            // A process that moves itself cannot be stopped inside this write, and must close the file first. So retry in the
            // background.
            self.spawn(async move {
                let is_still_open = |done: MoveStatus| done.obstacle() == Some(Obstacle::OpenGoto);
                for pause in (2..12).map(|exponent| Duration::from_millis(1 << exponent)) {
                    tokio::time::sleep(pause).await;
                    if !service.run(request.clone()).await.is_ok_and(is_still_open) {
                        break;
                    }
                }
            });
            return Ok(());
        }
        service.run(request).await?.errno().map_or(Ok(()), Err)
    }
}

/// Why a call to a node's migration service has no result. It may have taken effect.
#[derive(Debug, thiserror::Error)]
enum CallError {
    /// The node did not answer, or has declined with these words.
    #[error("{0}")]
    Failed(String),
    #[error("node {0} sent a malformed reply")]
    Malformed(NodeId),
}

impl fabric::Service for MigrationService {
    fn handle(self: Arc<Self>, from: Peer, request: fabric::Message) -> fabric::Reply {
        fabric::Reply::later(async move {
            let outcome = match MigrationCall::decode(request.head) {
                Ok(call) if from.role == Role::Control && from.node != NodeId(0) => {
                    self.handle_call(call, request.bulk).await
                }
                _ => MigrationReply::failed(Errno::INVAL, "malformed request"),
            };
            fabric::Message { head: outcome.encode_to_vec().into(), ..fabric::Message::default() }
        })
    }
}

impl MigrationService {
    fn is_alive(&self, node: NodeId) -> bool {
        self.shared.routes().nodes().is_alive(node)
    }

    async fn request(
        self: &Arc<Self>,
        node: NodeId,
        call: &MigrationCall,
        bulk: Bytes,
        limit: Duration,
    ) -> MigrationReply {
        if node == self.shared.node {
            return self.handle_call(call.clone(), bulk).await;
        }
        let (endpoint, peer, bytes) = (&self.shared.endpoint, Peer { node, role: Role::Control }, bulk.len());
        let message = fabric::Message { head: call.encode_to_vec().into(), bulk };
        // Batches of pages need no order: a round ends before the next begins, and a failed batch ends the move.
        let replied = match bytes {
            0 => endpoint.call(peer, numbers::MIGRATION, Priority::Meta, message, limit).await,
            _ => endpoint.call_unordered(peer, numbers::MIGRATION, message, bytes, limit).await,
        };
        match replied {
            Ok(reply) => MigrationReply::decode(reply.head).unwrap_or_else(|_| {
                MigrationReply::failed(Errno::PROTO, format!("node {node} sent a malformed reply"))
            }),
            Err(error) => {
                MigrationReply::failed(Errno::HOSTUNREACH, format!("node {node} did not answer: {error}"))
            }
        }
    }

    async fn call(
        self: &Arc<Self>,
        node: NodeId,
        call: &MigrationCall,
        bulk: Bytes,
        limit: Duration,
    ) -> Result<MigrationReply, CallError> {
        let outcome = self.request(node, call, bulk, limit).await;
        if outcome.error.is_empty() { Ok(outcome) } else { Err(CallError::Failed(outcome.error)) }
    }

    /// Passes a command's request to the node that it concerns.
    async fn for_command(self: &Arc<Self>, call: MigrationCall) -> MigrationReply {
        match call.kind() {
            MigrationCallKind::Start
                if call.request.as_ref().is_some_and(|request| request.caller.is_some()) =>
            {
                self.start_and_wait(call).await
            }
            MigrationCallKind::Start => self.start_anywhere(&call).await,
            MigrationCallKind::Follow | MigrationCallKind::Proceed => {
                self.request(NodeId(call.node), &call, Bytes::new(), REPLY_TIMEOUT).await
            }
            MigrationCallKind::History => {
                let nodes: Vec<NodeId> = self.shared.routes().nodes().alive().collect();
                let outcomes = join_all(
                    nodes.into_iter().map(|node| self.request(node, &call, Bytes::new(), FOLLOW_WITHIN * 4)),
                )
                .await;
                let mut moves: Vec<MoveStatus> =
                    outcomes.into_iter().flat_map(|outcome| outcome.moves).collect();
                moves.sort_by_key(|found| found.began_ms);
                MigrationReply {
                    moves: moves.split_off(moves.len().saturating_sub(HISTORY_MAX)),
                    ..MigrationReply::default()
                }
            }
            MigrationCallKind::Step | MigrationCallKind::Pages | MigrationCallKind::FindRunner => {
                MigrationReply::failed(Errno::PERM, "only daemons may ask this")
            }
        }
    }

    async fn start_anywhere(self: &Arc<Self>, call: &MigrationCall) -> MigrationReply {
        let pid = call.request.as_ref().map_or(0, |request| request.pid);
        match self.shared.where_pid(pid).await {
            Ok(node) => self.request(node, call, Bytes::new(), REPLY_TIMEOUT).await,
            Err(Errno::SRCH) => MigrationReply::failed(Errno::SRCH, "no such process"),
            Err(_) => MigrationReply::failed(Errno::HOSTUNREACH, "its node does not answer"),
        }
    }

    async fn start_and_wait(self: &Arc<Self>, call: MigrationCall) -> MigrationReply {
        let mut outcome = self.start_anywhere(&call).await;
        while let Some(known) = outcome.moves.first().filter(|known| known.state() == MoveState::Moving) {
            let follow = MigrationCall {
                requester: call.requester,
                ..MigrationCall::of(MigrationCallKind::Follow, known.id)
            };
            outcome = self.request(NodeId(known.source), &follow, Bytes::new(), REPLY_TIMEOUT).await;
        }
        outcome
    }

    async fn handle_call(self: &Arc<Self>, call: MigrationCall, bulk: Bytes) -> MigrationReply {
        self.shared.until_known().await;
        let may_see =
            |progress: &MoveProgress| call.requester.is_none_or(|uid| progress.requester == Some(uid));
        match call.kind() {
            MigrationCallKind::Start => {
                self.start(MoveRequest { requester: call.requester, ..call.request.unwrap_or_default() })
            }
            MigrationCallKind::Follow | MigrationCallKind::Proceed => {
                let found = self
                    .moves
                    .lock()
                    .iter()
                    .find(|(known, _)| known.state.borrow().id == call.id && may_see(known))
                    .cloned();
                let Some((progress, _)) = found else {
                    return MigrationReply::failed(Errno::STALE, "ssid was restarted during the move");
                };
                if call.kind() == MigrationCallKind::Proceed {
                    progress.state.send_modify(|state| state.waiting = false);
                }
                let mut states = progress.state.subscribe();
                let _ = tokio::time::timeout(
                    FOLLOW_WITHIN,
                    states.wait_for(|state| state.waiting || state.state() != MoveState::Moving),
                )
                .await;
                MigrationReply {
                    moves: vec![brief(&progress.state.borrow(), REASONS_MAX)],
                    ..MigrationReply::default()
                }
            }
            MigrationCallKind::History => {
                let moves = self.moves.lock();
                let moves = moves
                    .iter()
                    .filter(|(_, is_check)| !is_check)
                    .map(|(known, _)| brief(&known.state.borrow(), 1));
                MigrationReply {
                    moves: moves.filter(|found| call.requester.is_none_or(|uid| found.uid == uid)).collect(),
                    ..MigrationReply::default()
                }
            }
            MigrationCallKind::Step => match StepRequest::decode(&call.order[..]) {
                Ok(order) => MigrationReply {
                    reply: self.arrival_step(order).await.encode_to_vec(),
                    ..MigrationReply::default()
                },
                Err(_) => MigrationReply::failed(Errno::INVAL, "malformed order"),
            },
            MigrationCallKind::Pages => self.take_pages(call, bulk).await,
            MigrationCallKind::FindRunner => {
                match self.shared.drive(Event::FindRunner(call.task.unwrap_or_default())) {
                    Some(reply) if reply.errno == 0 => {
                        MigrationReply { node: reply.node, ..MigrationReply::default() }
                    }
                    _ => MigrationReply::failed(Errno::AGAIN, "the task's shadow has not reconnected"),
                }
            }
        }
    }

    fn start(self: &Arc<Self>, request: MoveRequest) -> MigrationReply {
        let (routes, target) = (self.shared.routes(), NodeId(request.target));
        if let Some(refusal) =
            routes.nodes().refusal(target).filter(|_| request.target != 0 || !request.check)
        {
            return MigrationReply::failed(refusal.reason(), refusal.what);
        }
        if routes.origin(request.pid).is_none() {
            return MigrationReply::failed(Errno::OPNOTSUPP, "its pid is node-local");
        }
        let mut id = [0; 8];
        if let Err(errno) = rustix::rand::getrandom(&mut id, rustix::rand::GetRandomFlags::empty()) {
            return MigrationReply::failed(errno, "no random numbers");
        }
        let progress = self.register(u64::from_ne_bytes(id).max(1), &request);
        if target == self.shared.node {
            progress.state.send_modify(|state| {
                state.set_state(if request.check { MoveState::Movable } else { MoveState::Moved })
            });
            self.moves.lock().retain(|(known, _)| !Arc::ptr_eq(known, &progress));
        } else {
            self.shared.spawn(MoveDriver::new(self.clone(), progress.clone(), request).run());
        }
        MigrationReply { moves: vec![progress.state.borrow().clone()], ..MigrationReply::default() }
    }

    fn register(&self, id: u64, request: &MoveRequest) -> Arc<MoveProgress> {
        let state = MoveStatus {
            id,
            pid: request.pid,
            source: self.shared.node.0,
            target: request.target,
            cause: request
                .cause
                .chars()
                .filter(|letter| !letter.is_control())
                .take(CAUSE_CHARS_MAX)
                .collect(),
            findings: Some(MoveFindings::default()),
            began_ms: SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64,
            ..MoveStatus::default()
        };
        let progress =
            Arc::new(MoveProgress { state: watch::Sender::new(state), requester: request.requester });
        let mut moves = self.moves.lock();
        if moves.len() >= HISTORY_MAX
            && let Some(oldest) =
                moves.iter().position(|(known, _)| known.state.borrow().state() != MoveState::Moving)
        {
            moves.remove(oldest);
        }
        moves.push_back((progress.clone(), request.check));
        progress
    }

    fn record(&self, done: &MoveStatus, is_check: bool) {
        let MoveStatus { pid, name, target, cause, .. } = done;
        let reasons = done.reasons.iter().take(3).cloned().collect::<Vec<_>>().join("; ");
        match done.state() {
            _ if is_check => {}
            MoveState::Moved => tracing::info!(
                "moved process {pid} ({name}) to node {target} ({cause}): {} KiB sent, frozen for {} ms",
                done.sent_bytes >> 10,
                done.frozen_us / 1_000
            ),
            MoveState::Lost => tracing::error!(
                "process {pid} ({name}) was lost on its way to node {target} ({cause}): {reasons}"
            ),
            _ => tracing::info!("process {pid} ({name}) did not move to node {target} ({cause}): {reasons}"),
        }
    }

    async fn recover(self: Arc<Self>) {
        loop {
            let StepReply { id, plan, committed, .. } = self.shared.movers.next_interrupted().await;
            // Wait for the membership view, without which a live target would look DOWN.
            self.shared.until_known().await;
            let plan = plan.unwrap_or_default();
            let request = MoveRequest {
                pid: plan.pid,
                target: plan.target,
                cause: "begun before a restart".into(),
                ..MoveRequest::default()
            };
            let progress = self.register(id, &request);
            self.shared.spawn(MoveDriver::new(self.clone(), progress, request).recover(plan, committed));
        }
    }

    async fn arrival_step(&self, order: StepRequest) -> StepReply {
        let (id, step) = (order.id, order.step());
        if let Some(reason) = order.offer.as_ref().and_then(|offer| self.config.refusal(offer.memory_bytes)) {
            return StepReply::refusal(reason);
        }
        if matches!(step, MoveStep::Restore | MoveStep::Abort) {
            self.arriving.lock().remove(&id);
        }
        if step == MoveStep::Activate {
            // Check that the mover is alive, since its death kills the copy. Found out now, that still lets the original resume.
            self.shared.step(&StepRequest::new(id, MoveStep::KeepAlive)).await;
        }
        let mut reply = self.shared.step(&order).await;
        if step == MoveStep::Stage && reply.reasons.is_empty() {
            let memory = match ProcessMemory::open(&self.shared, reply.stub).await {
                Ok(memory) => Arc::new(memory),
                Err(error) => return StepReply::refusal(format!("cannot open the stub's memory: {error}")),
            };
            let mut arriving = self.arriving.lock();
            arriving.retain(|_, other| other.memory.is_alive());
            arriving.insert(id, IncomingMove { memory, kept_alive: Instant::now() });
        }
        // Resume the copy only after activation, when this daemon knows of it and so routes the signals that it sends to itself correctly.
        if step == MoveStep::Activate
            && reply.activated
            && order.plan.is_some_and(|plan| plan.hop() != MoveKind::Home)
        {
            reply.reasons = self.shared.step(&StepRequest::new(id, MoveStep::Resume)).await.reasons;
        }
        reply
    }

    async fn take_pages(&self, call: MigrationCall, content: Bytes) -> MigrationReply {
        let found = self.arriving.lock().get_mut(&call.id).map(|arriving| {
            let is_due = arriving.kept_alive.elapsed() >= KEEP_ALIVE_EVERY;
            if is_due {
                arriving.kept_alive = Instant::now();
            }
            (arriving.memory.clone(), is_due)
        });
        let node = self.shared.node;
        let Some((memory, is_due)) = found else {
            return MigrationReply::failed(Errno::STALE, format!("on node {node}: the move was abandoned"));
        };
        if is_due {
            self.shared.step(&StepRequest::new(call.id, MoveStep::KeepAlive)).await;
        }
        crate::sys::memory::keep_for_streams();
        let written = service::task::spawn_blocking(move || memory.write(&call.pages, &content)).await;
        match written.unwrap_or_else(|error| Err(error.into())) {
            Ok(()) => MigrationReply::default(),
            Err(error) => MigrationReply::failed(
                Errno::NOMEM,
                format!("on node {node}: cannot write its memory: {error}"),
            ),
        }
    }
}

/// A copy of the move with at most `reasons_max` reasons.
fn brief(whole: &MoveStatus, reasons_max: usize) -> MoveStatus {
    let mut brief = whole.clone();
    if brief.reasons.len() > reasons_max {
        brief.reasons.truncate(reasons_max);
        brief.reasons.push(format!("and {} more", whole.reasons.len() - reasons_max));
    }
    brief
}
