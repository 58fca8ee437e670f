//! Offline recovery of a cluster that can never have a quorum again. All its nodes must be stopped.

use crate::bootstrap::{log_dir, remove_leftover};
use crate::table::Table;
use crate::wire::{Node, NodeState, View};
use crate::{Error, table_file};
use replog::Voters;
use std::path::Path;

/// Added to the epoch, so that it exceeds any that a lost node has seen. Fencing tokens derive from it.
const EPOCH_GAP: u64 = 1 << 20;

/// True if `newer` comes from a cluster that was recovered after the epoch `own`. The recovered node's table may have lagged behind `own`.
pub(crate) fn is_recovered_since(own: u64, newer: &View) -> bool {
    newer.epoch.saturating_sub(own) >= EPOCH_GAP / 2
}

/// Starts a new log from this node's saved table, with `local` as the only voter, at the addresses of that row. All nodes keep
/// their ids, and are DOWN. Safe to repeat.
///
/// # Errors
/// No table, one without this node, or a state directory that cannot be written.
pub fn recover_table(state_dir: &Path, local: &Node) -> Result<View, Error> {
    let (mut view, id) = (table_file::load(state_dir)?.view().clone(), local.node_id());
    let row = view.nodes.iter_mut().find(|row| row.id == local.id).ok_or(Error::NotInTable(id))?;
    (row.control_address, row.data_address) = (local.control_address.clone(), local.data_address.clone());
    view.nodes.iter_mut().filter(|row| row.is_alive()).for_each(|row| row.set_state(NodeState::Down));
    view.epoch += EPOCH_GAP;
    (view.master, view.voters, view.era) = (local.id, vec![local.id], view.epoch);
    remove_leftover(state_dir)?;
    table_file::save(state_dir, &Table::from_view(view.clone()))?;
    replog::create(&log_dir(state_dir), id, |first| Some(Voters::of([first])))?;
    Ok(view)
}

/// Removes this node's copy of the log from before another node's [`recover_table`].
///
/// # Errors
/// [`Error::Store`].
pub fn discard_log(state_dir: &Path) -> Result<(), Error> {
    remove_leftover(state_dir)
}
