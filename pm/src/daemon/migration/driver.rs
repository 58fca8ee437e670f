//! Drives one move from the source node.
//!
//! Before the commit point nothing is sent twice: any failure aborts the move, so no stale page can overtake a newer one. After it the
//! driver repeats `Activate` until the target reports whether the copy runs, and the next daemon continues if this one dies.

use super::pages::ProcessMemory;
use super::{CallError, MigrationService, MoveProgress};
use crate::batch_job::JobMark;
use crate::cgroup::{self, limits_in};
use crate::daemon::UNKNOWN;
use crate::migrate::api::{MigrationCall, MigrationCallKind, MoveRequest, MoveState, MoveStatus, Phase};
use crate::pid_space::clock;
use crate::rights::MovePolicy;
use crate::sys::kernel_file::{read_status, read_text};
use crate::wire::migration::{MoveKind, MovePlan, MoveStep, Obstacle, StepReply, StepRequest};
use crate::wire::ranges;
use crate::wire::ranges::Range;
use base::NodeId;
use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{StreamExt, stream};
use prost::Message;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The most pages in one message. With its ranges it fits in one frame of the fabric, which spares the target a copy.
const MESSAGE_BYTES: u64 = 252 << 10;
/// Several messages are read at once, because each hand-off to a thread costs two wake-ups.
const BATCH_BYTES: u64 = 4 * MESSAGE_BYTES;
const BATCH_RANGES: usize = 128;
/// So many batches are in flight, and one more for each I/O thread.
const WINDOW: usize = 5;
/// A process with less memory than this is copied while it is stopped, without pre-copy.
const PRECOPY_FROM: u64 = 4 << 20;
/// Pre-copy ends when a round is this small, no longer shrinks, or is the last.
const LAST_ROUND_BYTES: u64 = 512 << 10;
const ROUNDS_MAX: usize = 8;
/// How long the target may take for a step, and for comparing files.
const STEP_WITHIN: Duration = Duration::from_secs(15);
const COMPARE_WITHIN: Duration = Duration::from_secs(600);
/// How long a stepwise move waits before it goes on by itself.
const PAUSE_MAX: Duration = Duration::from_secs(20);
const RETRY: Duration = Duration::from_millis(50);

/// Why a move is refused or has failed. It has no reasons if the move has succeeded.
#[derive(Default)]
struct MoveFailure {
    obstacle: Obstacle,
    reasons: Vec<String>,
}

impl MoveFailure {
    fn other(reasons: Vec<String>) -> MoveFailure {
        MoveFailure { obstacle: Obstacle::Other, reasons }
    }

    /// The source's obstacle counts if it has one, because no other target would help then.
    fn add(&mut self, of_target: MoveFailure) {
        if self.reasons.is_empty() {
            self.obstacle = of_target.obstacle;
        }
        self.reasons.extend(of_target.reasons);
    }
}

impl From<CallError> for MoveFailure {
    fn from(error: CallError) -> MoveFailure {
        MoveFailure { obstacle: Obstacle::Target, reasons: vec![error.to_string()] }
    }
}

pub struct MoveDriver {
    service: Arc<MigrationService>,
    progress: Arc<MoveProgress>,
    request: MoveRequest,
    id: u64,
    plan: MovePlan,
    is_offered: bool,
    frozen_at: Option<Instant>,
}

impl MoveDriver {
    pub fn new(
        service: Arc<MigrationService>,
        progress: Arc<MoveProgress>,
        request: MoveRequest,
    ) -> MoveDriver {
        let MoveStatus { id, pid, source, target, .. } = *progress.state.borrow();
        let plan = MovePlan { pid, source, target, ..MovePlan::default() };
        MoveDriver { service, progress, request, id, plan, is_offered: false, frozen_at: None }
    }

    pub async fn run(mut self) {
        let began = Instant::now();
        let outcome = match self.prepare().await {
            Ok(()) if self.request.check => {
                self.abort().await;
                (MoveState::Movable, MoveFailure::default())
            }
            Ok(()) => self.complete().await,
            Err(failure) => {
                self.abort().await;
                (MoveState::Refused, failure)
            }
        };
        self.conclude(outcome, began);
    }

    /// Finishes a move that the previous daemon began.
    pub async fn recover(mut self, plan: MovePlan, is_committed: bool) {
        (self.plan, self.is_offered) = (plan, true);
        let began = Instant::now();
        if !is_committed {
            self.abort().await;
            let failure = MoveFailure::other(vec!["ssid was restarted during the move".into()]);
            return self.conclude((MoveState::Refused, failure), began);
        }
        let outcome = self.complete().await;
        self.conclude(outcome, began);
    }

    fn conclude(&self, (state, failure): (MoveState, MoveFailure), began: Instant) {
        self.progress.state.send_modify(|done| {
            done.set_state(state);
            done.findings.get_or_insert_default().set_obstacle(failure.obstacle);
            (done.reasons, done.elapsed_us) = (failure.reasons, began.elapsed().as_micros() as u64);
        });
        self.service.record(&self.progress.state.borrow(), self.request.check);
    }

    fn order(&self, step: MoveStep) -> StepRequest {
        StepRequest::new(self.id, step)
    }

    fn target(&self) -> NodeId {
        NodeId(self.plan.target)
    }

    async fn enter(&self, phase: Phase) {
        self.progress
            .state
            .send_modify(|state| (state.phase, state.waiting) = (phase.into(), self.request.stepwise));
        if self.request.stepwise {
            let mut states = self.progress.state.subscribe();
            let _ = tokio::time::timeout(PAUSE_MAX, states.wait_for(|state| !state.waiting)).await;
            self.progress.state.send_modify(|state| state.waiting = false);
        }
    }

    async fn at_source(&self, order: StepRequest) -> Result<StepReply, MoveFailure> {
        let reply = self.service.shared.step(&order).await;
        if reply.reasons.is_empty() { Ok(reply) } else { Err(MoveFailure::other(reply.reasons)) }
    }

    /// Sends a step to the target node. An error means that its outcome is unknown.
    async fn request_target(&self, order: &StepRequest, limit: Duration) -> Result<StepReply, CallError> {
        let call = MigrationCall {
            order: order.encode_to_vec(),
            ..MigrationCall::of(MigrationCallKind::Step, self.id)
        };
        let outcome = self.service.call(self.target(), &call, Bytes::new(), limit).await?;
        StepReply::decode(&outcome.reply[..]).map_err(|_| CallError::Malformed(self.target()))
    }

    async fn at_target(&self, order: StepRequest) -> Result<StepReply, MoveFailure> {
        let compares = order
            .offer
            .iter()
            .flat_map(|offer| offer.required.iter().chain(&offer.mapped))
            .any(|file| !file.digest.is_empty());
        let limit = if compares { COMPARE_WITHIN } else { STEP_WITHIN };
        let reply = self.request_target(&order, limit).await?;
        if reply.reasons.is_empty() { Ok(reply) } else { Err(self.of_target(reply.reasons)) }
    }

    fn of_target(&self, reasons: Vec<String>) -> MoveFailure {
        let reasons = reasons.iter().map(|reason| format!("on node {}: {reason}", self.target())).collect();
        MoveFailure { obstacle: Obstacle::Target, reasons }
    }

    /// Runs the move's steps up to and including the commit point.
    async fn prepare(&mut self) -> Result<(), MoveFailure> {
        let MoveRequest { requester, caller, .. } = self.request;
        let begin = StepRequest { plan: Some(self.plan), requester, caller, ..self.order(MoveStep::Begin) };
        let mut found = self.service.shared.step(&begin).await;
        let findings = found.take_findings();
        let mut failure =
            MoveFailure { obstacle: findings.obstacle(), reasons: std::mem::take(&mut found.reasons) };
        let (Some(plan), Some(offer)) = (found.plan, &found.offer) else { return Err(failure) };
        self.plan = plan;
        let memory_bytes = offer.memory_bytes;
        self.progress.state.send_modify(|state| {
            (state.name, state.memory_bytes) = (offer.name.clone(), memory_bytes);
            state.warnings.clone_from(&found.warnings);
            state.findings = Some(findings);
            state.uid = plan.task.map_or(0, |task| task.uid);
        });
        if plan.target == 0 || !failure.reasons.is_empty() && !self.request.check {
            return if failure.reasons.is_empty() { Ok(()) } else { Err(failure) };
        }
        let unreadable = |error| MoveFailure::other(vec![format!("cannot open its memory: {error}")]);
        let memory = Arc::new(ProcessMemory::open(&self.service.shared, plan.pid).await.map_err(unreadable)?);
        let shares_input = found.spec.as_ref().is_some_and(|spec| spec.shares_input);
        let offered = self.offer(found, &memory).await;
        if shares_input && offered.as_ref().is_ok_and(|reply| !reply.can_share_input) {
            failure
                .add(self.of_target(vec!["an older release would take the input of other processes".into()]));
        }
        let offered = offered.map_err(|refusal| failure.add(refusal));
        let (Ok(mut accepted), true) = (offered, failure.reasons.is_empty()) else { return Err(failure) };
        if accepted.mover == 0 {
            accepted.warnings.push("an older release cannot show it the files that it leaves behind".into());
        }
        let mut warnings = self.of_target(accepted.warnings).reasons;
        if plan.hop() != MoveKind::First {
            let others =
                self.service.shared.pidfd_nodes(plan.pid).into_iter().filter(|node| *node != self.target());
            warnings.extend(
                others
                    .map(|node| format!("a pidfd of it on node {node}, if still open, will report an exit")),
            );
        }
        self.progress.state.send_modify(|state| state.warnings.extend(warnings));
        if self.request.levelled {
            // An automatic move treats warnings as a refusal, because no user would read them.
            let changes = self.progress.state.borrow().changes();
            if !changes.is_empty() {
                self.progress
                    .state
                    .send_modify(|state| state.warnings.retain(|kept| !changes.contains(kept)));
                return Err(MoveFailure::other(changes));
            }
        }
        if self.request.check {
            return Ok(());
        }
        self.enter(Phase::Stage).await;
        let mappings = match memory_bytes >= PRECOPY_FROM && !self.request.stop_and_copy {
            true => self.at_source(self.order(MoveStep::Track)).await?.mappings,
            false => Vec::new(),
        };
        let is_tracked = !mappings.is_empty();
        self.at_target(StepRequest { mappings, ..self.order(MoveStep::Stage) }).await?;
        let unsent = if is_tracked { self.precopy(&memory).await? } else { Vec::new() };
        let freeze = StepRequest {
            missing: accepted.missing,
            mover: accepted.mover,
            trims_registers: accepted.takes_trimmed_registers,
            adds_aliases: accepted.takes_aliases,
            may_have_rings: accepted.takes_rings,
            ranges: unsent,
            ..self.order(MoveStep::Freeze)
        };
        self.stop_and_copy(&memory, freeze).await?;
        self.plan.incarnation = accepted.incarnation;
        self.at_source(StepRequest { plan: Some(self.plan), ..self.order(MoveStep::Commit) }).await.map(drop)
    }

    async fn offer(&mut self, found: StepReply, memory: &ProcessMemory) -> Result<StepReply, MoveFailure> {
        self.enter(Phase::Offer).await;
        if self.plan.hop() != MoveKind::First && !self.plan.orphan {
            // The home must have settled the previous move, or it could apply the two in the wrong order.
            let until = Instant::now() + STEP_WITHIN;
            while self.runner().await != Some(self.plan.source) {
                if Instant::now() > until {
                    return Err(MoveFailure::other(vec!["its home node does not answer".into()]));
                }
                tokio::time::sleep(RETRY / 10).await;
            }
        }
        let (service, process) = (self.service.clone(), format!("/proc/{}", memory.pid));
        let allocation =
            service::task::spawn_blocking(move || service.config.allocation(process.as_ref())).await;
        let status = read_status(format!("/proc/{}/status", memory.pid));
        let job = JobMark::among(&Vec::from_iter(status.ids("Groups")));
        if allocation.ok().flatten().is_some_and(|nodes| !nodes.contains(&self.target()))
            || !self.service.shared.job_rules.allows(job, self.target())
        {
            return Err(self.of_target(vec!["it is outside the batch job's allocation".into()]));
        }
        let cgroups = read_text(format!("/proc/{}/cgroup", memory.pid)).unwrap_or_default();
        let cgroup_limits = limits_in(cgroup::ROOT.as_ref(), &cgroups);
        let order = |found: StepReply| StepRequest {
            plan: Some(self.plan),
            offer: found.offer,
            spec: found.spec.map(|spec| crate::wire::TaskSpec { allowance: cgroup_limits, ..spec }),
            ..StepRequest::new(self.id, MoveStep::Offer)
        };
        self.is_offered = true;
        let accepted = self.at_target(order(found)).await?;
        if !accepted.wants_digests {
            return Ok(accepted);
        }
        let found = self.service.shared.step(&self.order(MoveStep::Digest)).await;
        match found.offer.is_some() {
            true => self.at_target(order(found)).await,
            false => Err(MoveFailure::other(found.reasons)),
        }
    }

    /// Where the task runs according to its home, 0 if nowhere; `None` if the home cannot say now.
    async fn runner(&self) -> Option<u32> {
        let call = MigrationCall {
            task: self.plan.task,
            ..MigrationCall::of(MigrationCallKind::FindRunner, self.id)
        };
        let home = NodeId(self.plan.task?.home);
        self.service.call(home, &call, Bytes::new(), STEP_WITHIN).await.ok().map(|outcome| outcome.node)
    }

    /// Returns the pages of the last round that could not be read.
    async fn precopy(&self, memory: &Arc<ProcessMemory>) -> Result<Vec<Range>, MoveFailure> {
        self.enter(Phase::Precopy).await;
        let (mut unsent, mut previous) = (Vec::new(), u64::MAX);
        for _ in 0..ROUNDS_MAX {
            let scanned =
                self.at_source(StepRequest { ranges: unsent, ..self.order(MoveStep::Scan) }).await?;
            let bytes;
            (bytes, unsent) = self.send_all(memory, scanned).await?;
            if bytes <= LAST_ROUND_BYTES || bytes > previous / 4 * 3 {
                break;
            }
            previous = bytes;
        }
        Ok(unsent)
    }

    async fn stop_and_copy(
        &mut self,
        memory: &Arc<ProcessMemory>,
        freeze: StepRequest,
    ) -> Result<(), MoveFailure> {
        self.enter(Phase::Freeze).await;
        self.frozen_at = Some(Instant::now());
        let mut frozen = self.at_source(freeze).await?;
        let (mut clocks, read_at) = (frozen.clocks.take(), Instant::now());
        let limits = frozen.image.iter_mut().flat_map(|image| &mut image.limits);
        limits.filter(|_| self.request.levelled).for_each(MovePolicy::opt_in);
        self.enter(Phase::Layout).await;
        let (ranges, output) = (std::mem::take(&mut frozen.discard), std::mem::take(&mut frozen.output));
        self.at_target(StepRequest {
            image: frozen.image.take(),
            task: frozen.task.take(),
            ranges,
            output,
            ..self.order(MoveStep::Layout)
        })
        .await?;
        self.enter(Phase::Copy).await;
        if let Some(first) = self.send_all(memory, frozen).await?.1.first() {
            return Err(MoveFailure::other(vec![format!("cannot read its memory near {:#x}", first.start)]));
        }
        self.enter(Phase::Restore).await;
        clocks.iter_mut().for_each(|clocks| clock::advance(clocks, read_at.elapsed()));
        self.at_target(StepRequest { clocks, ..self.order(MoveStep::Restore) }).await.map(drop)
    }

    /// Sends the pages and output of `reply` and its continuations. Returns the bytes of pages, and ranges that cover those it could not read.
    async fn send_all(
        &self,
        memory: &Arc<ProcessMemory>,
        mut reply: StepReply,
    ) -> Result<(u64, Vec<Range>), MoveFailure> {
        crate::sys::memory::keep_for_streams();
        let window = WINDOW + self.service.shared.endpoint.io_threads();
        let (mut bytes, mut unsent) = (0, Vec::new());
        loop {
            bytes += ranges::bytes(&reply.pages);
            let batches = stream::iter(interleaved_batches(&reply.pages, window));
            let mut sending =
                batches.map(|pages| self.send_batch(memory.clone(), pages)).buffer_unordered(window);
            while let Some(outcome) = sending.next().await {
                unsent.extend(outcome?);
            }
            if !reply.output.is_empty() {
                self.at_target(StepRequest { output: reply.output, ..self.order(MoveStep::Output) }).await?;
            }
            if !reply.more {
                return Ok((bytes, unsent));
            }
            reply = self.at_source(self.order(MoveStep::More)).await?;
        }
    }

    async fn send_batch(
        &self,
        memory: Arc<ProcessMemory>,
        pages: Vec<Range>,
    ) -> Result<Option<Range>, MoveFailure> {
        let span = Range { start: pages[0].start, end: pages[pages.len() - 1].end };
        let read =
            service::task::spawn_blocking(move || memory.read(&pages).map(|content| (pages, content))).await;
        // The pages are unreadable: the running process may have unmapped them.
        let Ok(Ok((pages, content))) = read else { return Ok(Some(span)) };
        let (length, mut content) = (content.len() as u64, Bytes::from(content));
        let calls = ranges::batches(&pages, MESSAGE_BYTES, BATCH_RANGES).into_iter().map(|pages| {
            let part = content.split_to(ranges::bytes(&pages) as usize);
            let call = MigrationCall { pages, ..MigrationCall::of(MigrationCallKind::Pages, self.id) };
            async move { self.service.call(self.target(), &call, part, STEP_WITHIN).await }
        });
        try_join_all(calls).await?;
        self.progress.state.send_if_modified(|state| {
            state.sent_bytes += length;
            false
        });
        Ok(None)
    }

    fn note_thaw(&self) {
        let frozen_us = self.frozen_at.map_or(0, |at| at.elapsed().as_micros() as u64);
        self.progress.state.send_modify(|state| state.frozen_us = frozen_us);
    }

    async fn abort(&self) {
        self.service.shared.step(&self.order(MoveStep::Abort)).await;
        self.note_thaw();
        if self.is_offered {
            // A target that misses this discards its copy after a timeout.
            let _ = self.request_target(&self.order(MoveStep::Abort), STEP_WITHIN / 5).await;
        }
    }

    /// Repeats `Activate` until the target replies. `None` if its processes have ended since the commit point.
    async fn activate(&self) -> Option<StepReply> {
        let order = StepRequest { plan: Some(self.plan), ..self.order(MoveStep::Activate) };
        loop {
            match self.request_target(&order, STEP_WITHIN).await {
                Ok(reply) => return (reply.incarnation == self.plan.incarnation).then_some(reply),
                Err(_) if !self.service.is_alive(self.target()) => return None,
                Err(_) => tokio::time::sleep(RETRY).await,
            }
        }
    }

    /// Runs the move's steps after the commit point.
    async fn complete(&self) -> (MoveState, MoveFailure) {
        self.enter(Phase::Activate).await;
        let hop = self.plan.hop();
        let went_down = MoveFailure {
            obstacle: Obstacle::Target,
            reasons: vec![format!("node {} went down", self.target())],
        };
        let (lost, mut reasons) = match self.activate().await {
            Some(reply) if reply.activated => (false, self.of_target(reply.reasons).reasons),
            // The target went down. A copy that returns home runs only after `Finish`; any other may already have run, so the process is lost.
            None if hop != MoveKind::Home => (true, Vec::new()),
            answer => {
                self.abort().await;
                return (MoveState::Refused, answer.map_or(went_down, |reply| self.of_target(reply.reasons)));
            }
        };
        self.note_thaw();
        self.enter(Phase::Finish).await;
        let lost = lost || hop == MoveKind::Onward && !self.plan.orphan && !self.await_home().await;
        let finish = StepRequest { lost, ..self.order(MoveStep::Finish) };
        // A process that returns home need not wait until the original has freed its memory.
        let (finished, failures) = tokio::join!(self.service.shared.step(&finish), self.resume_at_home());
        if lost {
            return (MoveState::Lost, went_down);
        }
        reasons.extend(finished.reasons.into_iter().chain(failures));
        'signals: for signal in finished.late {
            for _ in 0..20 {
                if self.service.shared.kill(signal.clone()).await != UNKNOWN.raw_os_error().cast_unsigned() {
                    continue 'signals;
                }
            }
            let warning = format!("signal {}, which it got during the move, may be lost", signal.number);
            self.progress.state.send_modify(|state| state.warnings.push(warning));
        }
        (if reasons.is_empty() { MoveState::Moved } else { MoveState::Lost }, MoveFailure::other(reasons))
    }

    async fn resume_at_home(&self) -> Vec<String> {
        if self.plan.hop() != MoveKind::Home {
            return Vec::new();
        }
        // This may outlast the timeout, because the shadow first writes all output.
        let reply = self.request_target(&self.order(MoveStep::Resume), STEP_WITHIN).await.unwrap_or_default();
        self.note_thaw();
        self.progress
            .state
            .send_modify(|state| state.frozen_us = state.frozen_us.saturating_sub(reply.running_us));
        reply.reasons
    }

    /// Waits until the task's home node has recorded the move to the target, or is down. False if the target goes down first.
    async fn await_home(&self) -> bool {
        let home = NodeId(self.plan.task.map_or(0, |task| task.home));
        let mut pause = Duration::from_millis(1);
        while self.service.is_alive(home) && self.runner().await.is_none_or(|node| node == self.plan.source) {
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(RETRY * 10);
            if pause > RETRY && self.activate().await.is_none() {
                return false;
            }
        }
        true
    }
}

/// Cuts pages into batches, of which any `window` consecutive ones lie far apart. Threads that fill neighbouring pages
/// would contend for their page table, and each would clear a huge page of which only one is kept.
fn interleaved_batches(pages: &[Range], window: usize) -> Vec<Vec<Range>> {
    let mut batches =
        Vec::from_iter(ranges::batches(pages, BATCH_BYTES, BATCH_RANGES).into_iter().enumerate());
    let stride = batches.len().div_ceil(window);
    batches.sort_by_key(|(index, _)| index % stride);
    batches.into_iter().map(|(_, batch)| batch).collect()
}
