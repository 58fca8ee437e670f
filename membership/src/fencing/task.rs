//! The tokio task that runs the fencer for the core, with real agents and the real clock.
//!
//! Invariant: an agent is killed as soon as the incarnation that it fences is no longer the node's latest.

use super::agent::RunningAgents;
use super::device::FencePlan;
use super::fencer::{Effect, Event, Fencer, watchdog_wait};
use crate::clock;
use crate::command::{FenceReport, NodeIncarnation};
use crate::core::Event as CoreEvent;
use crate::runtime::{Inbox, Input};
use crate::wire::{NodeState, View};
use base::{Incarnation, NodeId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// The interval between the fencer's ticks.
const TICK: Duration = Duration::from_millis(500);

/// The core's request to fence an incarnation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FenceRequest {
    pub(crate) node: NodeId,
    pub(crate) incarnation: u64,
}

/// The state of the fencing task.
pub(crate) struct FencingTask {
    fencer: Fencer,
    agents: RunningAgents,
    /// The incarnations being fenced.
    pending: BTreeMap<NodeId, u64>,
    views: watch::Receiver<Arc<View>>,
    inbox: Inbox,
}

impl FencingTask {
    /// Spawns the task on the current tokio runtime. It exits when the returned sender is dropped.
    pub(crate) fn start(
        plan: FencePlan,
        views: watch::Receiver<Arc<View>>,
        inbox: Inbox,
    ) -> mpsc::UnboundedSender<FenceRequest> {
        let (wanted, wants) = mpsc::unbounded_channel();
        let (ended, ends) = mpsc::unbounded_channel();
        let (fencer, agents) = (Fencer::new(plan), RunningAgents::new(ended));
        let guard = FencingTask { fencer, agents, pending: BTreeMap::new(), views, inbox };
        tokio::spawn(guard.run(wants, ends));
        wanted
    }

    async fn run(
        mut self,
        mut wants: mpsc::UnboundedReceiver<FenceRequest>,
        mut ends: mpsc::UnboundedReceiver<Event>,
    ) {
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut views = self.views.clone();
        loop {
            tokio::select! {
                wanted = wants.recv() => match wanted {
                    Some(wanted) => self.begin(wanted),
                    None => return,
                },
                Some(event) = ends.recv() => self.handle(event),
                changed = views.changed() => match changed {
                    Ok(()) => self.cancel_obsolete(),
                    Err(_) => return,
                },
                _ = ticks.tick(), if !self.fencer.is_idle() => self.handle(Event::Tick),
            }
        }
    }

    fn begin(&mut self, wanted: FenceRequest) {
        let FenceRequest { node, incarnation } = wanted;
        let Some(row) = self.views.borrow().node(node).cloned() else { return };
        let harmless = (row.harmless_ms > 0).then(|| watchdog_wait(Duration::from_millis(row.harmless_ms)));
        if self.fencer.can_fence(&row.name) || harmless.is_some() {
            self.pending.insert(node, incarnation);
            self.handle(Event::Fence { node, name: row.name, life: Incarnation(incarnation), harmless });
        }
    }

    /// Cancels fencing of incarnations that are no longer DOWN in the view, because a later one started or the node was removed.
    fn cancel_obsolete(&mut self) {
        let view = self.views.borrow().clone();
        let over = |node: NodeId, incarnation: u64| {
            view.node(node).is_none_or(|row| row.incarnation != incarnation || row.state() != NodeState::Down)
        };
        let settled: Vec<NodeId> = self
            .pending
            .iter()
            .filter(|(node, incarnation)| over(**node, **incarnation))
            .map(|(&node, _)| node)
            .collect();
        for node in settled {
            self.pending.remove(&node);
            self.handle(Event::Settled { node, confirmed: false });
        }
    }

    fn handle(&mut self, event: Event) {
        let mut effects = Vec::new();
        self.fencer.handle(clock::now(), event, &mut effects);
        for effect in effects {
            self.agents.carry_out(&effect);
            match effect {
                Effect::Fenced { node, life: incarnation, by, status } => {
                    tracing::info!("node {node}, incarnation {incarnation}: fenced by {by}");
                    self.report(
                        node,
                        incarnation,
                        FenceReport { done: true, by, status, ..FenceReport::default() },
                    );
                }
                Effect::Failed { node, life: incarnation, by, status, why } => {
                    tracing::error!("node {node}, incarnation {incarnation} cannot be fenced: {why}");
                    self.report(
                        node,
                        incarnation,
                        FenceReport { by, status, said: why, ..FenceReport::default() },
                    );
                }
                Effect::Run { .. } | Effect::Kill(_) => {}
            }
        }
    }

    /// Reports a result to the core. If a full inbox drops it, the core repeats its request.
    fn report(&self, node: NodeId, incarnation: Incarnation, fenced: FenceReport) {
        let incarnation = Some(NodeIncarnation { node: node.0, life: incarnation.0 });
        drop(
            self.inbox.try_send(Input::Event(CoreEvent::Fenced(FenceReport { life: incarnation, ..fenced }))),
        );
    }
}
