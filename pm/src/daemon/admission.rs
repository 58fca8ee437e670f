//! Tells the core when this incarnation is in the membership view, and whether this daemon is the node's first.

use super::Event;
use super::runtime::RuntimeState;
use membership::{Node, NodeChange, View};
use std::sync::Arc;

pub(super) async fn run(shared: Arc<RuntimeState>, membership: membership::Handle) {
    let (local, mut views) = (membership.local(), membership.watch());
    let is_ours = |row: &Node| (row.id, row.incarnation) == (local.id, local.incarnation);
    let is_admitted = |view: &Arc<View>| view.nodes.iter().any(is_ours);
    let Ok(view) = views.wait_for(is_admitted).await.map(|view| view.clone()) else { return };
    // Only the transition proves it: the table on this node's disk may be older than an earlier run.
    let is_first_start = |change: &NodeChange| {
        change.before.as_ref().is_some_and(|row| row.incarnation == 0)
            && change.after.as_ref().is_some_and(|row| is_ours(row) && row.daemon == local.daemon)
    };
    let is_first_run =
        membership.history().table().transitions().flat_map(|step| &step.changes).any(is_first_start);
    shared.drive(Event::View(view));
    shared.drive(Event::Admitted { is_first_run });
}
