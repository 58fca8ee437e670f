//! The tokio task that runs the fencer for the core, with real agents and the real clock.
//!
//! Invariant: an agent is killed as soon as the incarnation that it fences is no longer the node's latest.

use super::agent::Crew;
use super::device::Plan;
use super::fencer::{Effect, Event, Fencer, patience};
use crate::clock;
use crate::command::{Fenced, Life};
use crate::core::Event as CoreEvent;
use crate::shell::{Inbox, Input};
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
pub(crate) struct Wanted {
    pub(crate) node: NodeId,
    pub(crate) life: u64,
}

/// The state of the fencing task.
pub(crate) struct Guard {
    fencer: Fencer,
    crew: Crew,
    /// The incarnations being fenced.
    pending: BTreeMap<NodeId, u64>,
    views: watch::Receiver<Arc<View>>,
    inbox: Inbox,
}

impl Guard {
    /// Spawns the task on the current tokio runtime. It exits when the returned sender is dropped.
    pub(crate) fn start(
        plan: Plan,
        views: watch::Receiver<Arc<View>>,
        inbox: Inbox,
    ) -> mpsc::UnboundedSender<Wanted> {
        let (wanted, wants) = mpsc::unbounded_channel();
        let (ended, ends) = mpsc::unbounded_channel();
        let (fencer, crew) = (Fencer::new(plan), Crew::new(ended));
        let guard = Guard { fencer, crew, pending: BTreeMap::new(), views, inbox };
        tokio::spawn(guard.run(wants, ends));
        wanted
    }

    async fn run(
        mut self,
        mut wants: mpsc::UnboundedReceiver<Wanted>,
        mut ends: mpsc::UnboundedReceiver<Event>,
    ) {
        let mut ticks = tokio::time::interval(TICK);
        let mut views = self.views.clone();
        loop {
            tokio::select! {
                wanted = wants.recv() => match wanted {
                    Some(wanted) => self.begin(wanted),
                    None => return,
                },
                Some(event) = ends.recv() => self.handle(event),
                changed = views.changed() => match changed {
                    Ok(()) => self.settle(),
                    Err(_) => return,
                },
                _ = ticks.tick() => self.handle(Event::Tick),
            }
        }
    }

    fn begin(&mut self, wanted: Wanted) {
        let Wanted { node, life } = wanted;
        let Some(row) = self.views.borrow().node(node).cloned() else { return };
        let harmless = (row.harmless_ms > 0).then(|| patience(Duration::from_millis(row.harmless_ms)));
        if self.fencer.can_fence(&row.name) || harmless.is_some() {
            self.pending.insert(node, life);
            self.handle(Event::Fence { node, name: row.name, life: Incarnation(life), harmless });
        }
    }

    /// Cancels fencing of incarnations that are no longer DOWN in the view, because a later one started or the node was removed.
    fn settle(&mut self) {
        let view = self.views.borrow().clone();
        let over = |node: NodeId, life: u64| {
            view.node(node).is_none_or(|row| row.incarnation != life || row.state() != NodeState::Down)
        };
        let settled: Vec<NodeId> =
            self.pending.iter().filter(|(node, life)| over(**node, **life)).map(|(&node, _)| node).collect();
        for node in settled {
            self.pending.remove(&node);
            self.handle(Event::Settled { node, confirmed: false });
        }
    }

    fn handle(&mut self, event: Event) {
        let mut effects = Vec::new();
        self.fencer.handle(clock::now(), event, &mut effects);
        for effect in effects {
            self.crew.carry_out(&effect);
            match effect {
                Effect::Fenced { node, life, by, status } => {
                    tracing::info!("node {node}, incarnation {life}: fenced by {by}");
                    self.tell(node, life, Fenced { done: true, by, status, ..Fenced::default() });
                }
                Effect::Failed { node, life, by, status, why } => {
                    tracing::error!("node {node}, incarnation {life} cannot be fenced: {why}");
                    self.tell(node, life, Fenced { by, status, said: why, ..Fenced::default() });
                }
                Effect::Run { .. } | Effect::Kill(_) => {}
            }
        }
    }

    /// Reports a result to the core. If a full inbox drops it, the core repeats its request.
    fn tell(&self, node: NodeId, life: Incarnation, fenced: Fenced) {
        let life = Some(Life { node: node.0, life: life.0 });
        drop(self.inbox.try_send(Input::Event(CoreEvent::Fenced(Fenced { life, ..fenced }))));
    }
}
