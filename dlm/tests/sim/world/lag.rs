//! Nodes that fall behind membership, and then learn of several transitions at once.
//!
//! Invariant: views carry their era, as membership's do, so nodes that skip different views agree on it.

use super::World;
use crate::node::{Event, Member};
use crate::runtime::missed_views;
use base::{Epoch, NodeId};

/// The longest time for which a node gets no view.
const LAG_MAX: u64 = 15_000;

/// The views that a node's core gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Views {
    Every,
    /// The newest one, after those that the runtime replays.
    Required,
    /// Only the newest one, which is a bug.
    Newest,
}

impl World {
    /// Records the view of the current epoch.
    pub(super) fn record_view(&mut self, members: &[Member]) {
        let live = |member: &Member| member.state.lives().then_some((member.node, member.life));
        let era = match self.published.values().next_back() {
            Some((era, last)) if last.iter().filter_map(live).eq(members.iter().filter_map(live)) => *era,
            _ => self.epoch,
        };
        self.published.insert(self.epoch, (era, members.to_vec()));
    }

    /// The extra delay of one view on its way to one node.
    pub(super) fn lag(&mut self) -> u64 {
        if self.plan.views != Views::Every && self.prng.one_in(8) { self.prng.below(LAG_MAX) } else { 0 }
    }

    /// Brings a node to the newest view, unless it already has the one of `epoch`.
    pub(super) fn catch_up(&mut self, node: NodeId, epoch: Epoch) -> Result<(), String> {
        let machine = self.machines.get_mut(&node).unwrap();
        if machine.epoch >= epoch || !machine.runs {
            return Ok(());
        }
        let last = std::mem::replace(&mut machine.epoch, self.epoch);
        let later = self.published.range(last.next()..).map(|(_, view)| view.clone());
        let mut views = match self.published.get(&last) {
            Some(last) if self.plan.views == Views::Required => missed_views::required(last.clone(), later),
            _ => Vec::new(),
        };
        self.replayed += views.len() as u64;
        self.skipped += self.epoch.0 - epoch.0 - views.len() as u64;
        self.disturbed = self.disturbed.max(self.now);
        views.push(self.published[&self.epoch].clone());
        views.into_iter().try_for_each(|(epoch, members)| {
            self.log(|| format!("{node} applies a view of era {epoch}"));
            self.apply_event(node, Event::View { epoch, members })
        })
    }
}
