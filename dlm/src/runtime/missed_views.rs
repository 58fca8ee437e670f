//! Finds the views that the core must still apply when membership has advanced by several transitions at once.
//!
//! Each applied era costs a report to every node, so as many as possible are skipped.
//!
//! Invariant: between two applied views each node starts, ends or is removed at most once, and a restart is applied in its own era.

use super::views::{EraView, era_view};
use crate::node::Member;
use base::{Incarnation, NodeId};
use membership::{History, HistoryError, View};
use std::collections::{BTreeMap, BTreeSet};

/// The views to apply after `last` and before `newest`.
///
/// # Errors
/// [`HistoryError::TooOld`] if some may be needed, and `history` does not have them.
pub fn between(history: &History, last: &View, newest: &View) -> Result<Vec<EraView>, HistoryError> {
    if newest.era == last.era || newest.epoch == last.epoch + 1 {
        return Ok(Vec::new());
    }
    let (table, mut view) = (history.table(), last.clone());
    let later = (last.epoch + 1..=newest.epoch)
        .map_while(|number| view.advance(table.transition(number)?).then(|| era_view(&view)));
    let views = required(era_view(last), later);
    if view.epoch == newest.epoch { Ok(views) } else { Err(HistoryError::TooOld { oldest: table.oldest() }) }
}

/// Of the consecutive views after `last`, those that must be applied before the final one.
pub fn required(mut last: EraView, later: impl Iterator<Item = EraView>) -> Vec<EraView> {
    let (mut views, mut unapplied) = (Vec::new(), Changes::default());
    for view in later {
        let step = Changes::between(&last.1, &view.1);
        if unapplied.must_precede(&step) {
            views.push(last);
            unapplied = Changes::default();
        }
        unapplied.nodes.extend(step.nodes);
        unapplied.has_restart |= step.has_restart;
        last = view;
    }
    views
}

#[derive(Default)]
struct Changes {
    /// The nodes that started, restarted, ended or were removed.
    nodes: BTreeSet<NodeId>,
    has_restart: bool,
}

impl Changes {
    fn between(before: &[Member], after: &[Member]) -> Changes {
        let lives = |members: &[Member]| -> BTreeMap<NodeId, Option<Incarnation>> {
            members.iter().map(|member| (member.node, member.state.lives().then_some(member.life))).collect()
        };
        let (before, after) = (lives(before), lives(after));
        let all = before.keys().chain(after.keys()).copied();
        let nodes: BTreeSet<NodeId> = all.filter(|node| before.get(node) != after.get(node)).collect();
        let has_restart = nodes
            .iter()
            .any(|node| matches!((before.get(node), after.get(node)), (Some(Some(_)), Some(Some(_)))));
        Changes { nodes, has_restart }
    }

    /// A node's second change would hide its first. A restart's era tells which run owns the locks in a tree in transit.
    fn must_precede(&self, next: &Changes) -> bool {
        next.nodes.iter().any(|node| self.has_restart || self.nodes.contains(node))
    }
}

#[cfg(test)]
mod tests;
