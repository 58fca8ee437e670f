//! The cluster table as a state machine: commands in, transitions out.
//!
//! ```text
//!   Command --apply--> CommandOutcome, and at most one Transition --advance--> the next View
//!                      TableUpdate (transitions, or a whole view) --take-----> the same View, on another node
//! ```
//!
//! Invariants: a command that changes anything makes exactly one transition, numbered one more than the last; one that changes
//! nothing or is refused makes none. The same commands make the same table. The last [`HISTORY_MAX`] transitions are part of the
//! table.

mod allocation;
pub mod rules;
mod size;

pub use rules::{NAME_BYTES_MAX, check_row, initial_view, join, remove, row_after_hello};

#[doc(hidden)]
pub use crate::compat::table::*;

use crate::command::{Command, CommandOutcome, Operation, SetUserLimit};
use crate::transition::{ChangeKind, Transition};
use crate::wire::{NodeState, View};
use base::NodeId;
use prost::Message;
use size::ViewSize;
use std::collections::VecDeque;
use std::sync::Arc;

/// The number of transitions kept.
pub const HISTORY_MAX: usize = 4_096;
/// The maximum number of transitions in one update.
pub const FEED_MAX: usize = 64;

/// The current membership view and its recent transitions.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct Table {
    view: View,
    history: VecDeque<Arc<Transition>>,
}

/// What an older copy of the table needs to catch up.
#[derive(Clone, PartialEq, Message)]
pub struct TableUpdate {
    /// The next transitions, in order.
    #[prost(message, repeated, tag = "1")]
    pub steps: Vec<Transition>,
    /// The current view, if the needed transitions are no longer kept.
    #[prost(message, optional, tag = "2")]
    pub view: Option<View>,
}

/// The stored encoding of a [`Table`].
#[derive(Clone, PartialEq, Message)]
struct TableSnapshot {
    #[prost(message, optional, tag = "1")]
    view: Option<View>,
    #[prost(message, repeated, tag = "2")]
    history: Vec<Transition>,
}

/// Describes what a command changed in the next, not yet committed, view.
struct ChangeSummary {
    kind: ChangeKind,
    why: String,
    node: u32,
    granted: u32,
}

impl ChangeSummary {
    fn ok(kind: ChangeKind, node: u32, why: &str) -> Result<ChangeSummary, String> {
        Ok(ChangeSummary { kind, node, why: why.to_owned(), granted: 0 })
    }
}

impl TableUpdate {
    /// True if applying this update to `view` passes through, or may pass through, a view in observer mode.
    pub fn passes_watching(&self, view: &View) -> bool {
        let mut size = ViewSize::of(view);
        let mut steps = self.steps.iter().filter(|step| step.number > view.epoch);
        self.view.is_some() || steps.any(|step| size.advance(step).is_observer_mode())
    }

    /// True if the update carries nothing.
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty() && self.view.is_none()
    }
}

impl Table {
    /// True if the current view, or any retained earlier one, is in observer mode.
    pub fn was_watched(&self) -> bool {
        let mut size = ViewSize::of(&self.view);
        size.is_observer_mode() || self.history.iter().rev().any(|step| size.retreat(step).is_observer_mode())
    }

    /// A table that starts at `view`, with no history.
    pub fn from_view(view: View) -> Table {
        Table { view, history: VecDeque::new() }
    }

    /// The current view.
    pub fn view(&self) -> &View {
        &self.view
    }

    /// True before the cluster is created.
    pub fn is_empty(&self) -> bool {
        self.view.epoch == 0
    }

    /// The number of the oldest retained transition; one more than the epoch if there is none.
    pub fn oldest(&self) -> u64 {
        self.history.front().map_or(self.view.epoch.saturating_add(1), |step| step.number)
    }

    /// Transition `number`, if it is retained.
    pub fn transition(&self, number: u64) -> Option<&Arc<Transition>> {
        let position = usize::try_from(number.checked_sub(self.oldest())?).ok()?;
        self.history.get(position)
    }

    /// The retained transitions, oldest first.
    pub fn transitions(&self) -> impl DoubleEndedIterator<Item = &Arc<Transition>> {
        self.history.iter()
    }

    /// The view after transition `number`, if all later transitions are retained.
    pub fn view_at(&self, number: u64) -> Option<View> {
        let mut view = self.view.clone();
        for step in self.history.iter().rev() {
            if view.epoch <= number || !view.retreat(step) {
                break;
            }
        }
        (view.epoch == number).then_some(view)
    }

    /// Applies a command.
    pub fn apply(&mut self, command: &Command) -> CommandOutcome {
        let mut draft = self.view.clone();
        let done =
            match command.act.as_ref().map(|operation| apply_operation(&mut draft, operation, command.at_ms))
            {
                Some(Ok(done)) => done,
                Some(Err(refused)) => {
                    return CommandOutcome { refused, number: self.view.epoch, ..CommandOutcome::default() };
                }
                None => {
                    let refused = "empty command".into();
                    return CommandOutcome { refused, number: self.view.epoch, ..CommandOutcome::default() };
                }
            };
        let View { nodes, quotas, .. } = &mut draft;
        let row = |node: NodeId| nodes.binary_search_by_key(&node.0, |row| row.id);
        quotas.forget(|node| !row(node).is_ok_and(|at| nodes[at].is_alive()));
        if draft != self.view {
            // A table that is recreated from a saved view continues from that view's epoch.
            draft.epoch = if self.is_empty() { draft.epoch.max(1) } else { self.view.epoch + 1 };
            if !draft.lives().eq(self.view.lives()) {
                draft.era = draft.epoch;
            }
            let before = self.history.back().map_or(0, |step| step.at_ms);
            let at_ms = command.at_ms.max(before);
            let step = Transition::between(&self.view, &draft, done.kind, &done.why, done.node, at_ms);
            self.view = draft;
            self.remember(Arc::new(step));
        }
        CommandOutcome {
            number: self.view.epoch,
            node: done.node,
            refused: String::new(),
            granted: done.granted,
        }
    }

    /// Applies an update. Returns false if it had nothing new.
    pub fn take(&mut self, update: &TableUpdate) -> bool {
        let before = self.view.epoch;
        for step in &update.steps {
            if self.view.advance(step) {
                self.remember(Arc::new(step.clone()));
            }
        }
        if let Some(view) = update.view.as_ref().filter(|view| view.epoch > self.view.epoch) {
            self.view = view.clone();
            self.history.clear();
        }
        self.view.epoch > before
    }

    /// Catches up with a newer copy of this table, and returns the update that was applied.
    pub fn catch_up(&mut self, newer: &Table) -> Option<TableUpdate> {
        let mut whole = TableUpdate::default();
        while self.view.epoch < newer.view.epoch {
            let update = newer.feed(self.view.epoch);
            if !self.take(&update) {
                break;
            }
            whole.steps.extend(update.steps);
            whole.view = update.view.or(whole.view);
        }
        (!whole.is_empty()).then_some(whole)
    }

    /// The update for a copy at epoch `after`, with at most [`FEED_MAX`] transitions.
    pub fn feed(&self, after: u64) -> TableUpdate {
        if after >= self.view.epoch {
            return TableUpdate::default();
        }
        let first = after + 1;
        if first < self.oldest() {
            return TableUpdate { steps: Vec::new(), view: Some(self.view.clone()) };
        }
        let skipped = usize::try_from(first - self.oldest()).unwrap_or(usize::MAX);
        let steps = self.history.iter().skip(skipped).take(FEED_MAX);
        TableUpdate { steps: steps.map(|step| Transition::clone(step)).collect(), view: None }
    }

    fn remember(&mut self, step: Arc<Transition>) {
        if self.history.len() >= HISTORY_MAX {
            self.history.pop_front();
        }
        self.history.push_back(step);
    }

    /// Encodes the table with at most `most` transitions.
    pub fn encode(&self, most: usize) -> Vec<u8> {
        let skipped = self.history.len().saturating_sub(most);
        let history = self.history.iter().skip(skipped).map(|step| Transition::clone(step)).collect();
        TableSnapshot { view: Some(self.view.clone()), history }.encode_to_vec()
    }

    /// Decodes a table.
    ///
    /// # Errors
    /// A description of what is wrong with the bytes.
    pub fn decode(bytes: &[u8]) -> Result<Table, String> {
        let snapshot = TableSnapshot::decode(bytes).map_err(|error| error.to_string())?;
        let view = snapshot.view.ok_or("it holds no view")?;
        if snapshot.history.len() > HISTORY_MAX {
            return Err(format!("{} transitions; the maximum is {HISTORY_MAX}", snapshot.history.len()));
        }
        let mut number = view.epoch;
        for step in snapshot.history.iter().rev() {
            if step.number != number || number == 0 {
                return Err(format!("found transition {} where {number} was expected", step.number));
            }
            number -= 1;
        }
        let history = snapshot.history.into_iter().map(Arc::new).collect();
        Ok(Table { view, history })
    }
}

/// Applies an operation to the draft view.
fn apply_operation(draft: &mut View, operation: &Operation, at_ms: u64) -> Result<ChangeSummary, String> {
    use ChangeKind as Kind;
    use NodeState::{Down, Stalled, Up};
    let done = ChangeSummary::ok;
    if draft.epoch == 0 && !matches!(operation, Operation::Found(_)) {
        return Err("there is no cluster yet".into());
    }
    match operation {
        Operation::Found(view) => {
            if draft.epoch > 0 {
                return Err("the cluster is already initialised".into());
            }
            *draft = view.clone();
            done(Kind::Founded, view.master, "")
        }
        Operation::Join(row) => {
            let node = rules::join(draft, row)?;
            done(Kind::Joined, node.0, "")
        }
        Operation::Rise(row) => {
            rules::start_incarnation(draft, row)?;
            done(Kind::Up, row.id, "")
        }
        Operation::Stall(incarnations) => {
            rules::set_states(draft, &incarnations.lives, &[Up], Stalled);
            done(Kind::Stalled, 0, &incarnations.why)
        }
        Operation::Recover(incarnations) => {
            rules::set_states(draft, &incarnations.lives, &[Stalled], Up);
            done(Kind::Recovered, 0, &incarnations.why)
        }
        Operation::Run(runs) => {
            rules::set_runs(draft, &runs.runs);
            done(Kind::Restarted, 0, "")
        }
        Operation::Down(incarnations) => {
            rules::set_states(draft, &incarnations.lives, &[Up, Stalled], Down);
            done(Kind::Down, 0, &incarnations.why)
        }
        Operation::Fenced(fenced) => {
            rules::fenced(draft, fenced, at_ms);
            let kind = if fenced.done { Kind::Fenced } else { Kind::NotFenced };
            done(kind, fenced.life.unwrap_or_default().node, &rules::describe_fence_result(fenced))
        }
        Operation::Leave(incarnation) => {
            rules::leave(draft, *incarnation);
            done(Kind::Left, incarnation.node, "")
        }
        Operation::Enter(enter) => {
            let node = rules::join_with_ticket(draft, enter, at_ms / 1_000)?;
            done(Kind::Joined, node.0, "with a join token")
        }
        Operation::Ticket(ticket) => {
            let id = rules::add_ticket(draft, ticket, at_ms / 1_000)?;
            done(Kind::Invited, 0, &format!("ticket {id} for {}", ticket.uses))
        }
        Operation::Revoke(id) => {
            let id = rules::revoke(draft, id)?;
            done(Kind::Revoked, 0, &format!("ticket {id}"))
        }
        operation => apply_admin_operation(draft, operation),
    }
}

/// Applies the administrative operations, which concern no incarnation.
fn apply_admin_operation(draft: &mut View, operation: &Operation) -> Result<ChangeSummary, String> {
    use ChangeKind as Kind;
    let done = ChangeSummary::ok;
    match operation {
        Operation::Remove(node) => {
            rules::remove(draft, NodeId(*node))?;
            done(Kind::Removed, *node, "")
        }
        Operation::Rename(rename) => {
            rules::rename(draft, NodeId(rename.node), &rename.name)?;
            done(Kind::Renamed, rename.node, "")
        }
        Operation::Drain(drain) => {
            rules::drain(draft, NodeId(drain.node), drain.drained)?;
            done(if drain.drained { Kind::Drained } else { Kind::Undrained }, drain.node, "")
        }
        Operation::Describe(describe) => {
            let property = describe.property.clone().unwrap_or_default();
            rules::set_property(draft, NodeId(describe.node), &property)?;
            done(Kind::Described, describe.node, &property.key)
        }
        Operation::WantVoters(wanted) => {
            rules::want_voters(draft, *wanted)?;
            done(Kind::Setting, 0, "voters")
        }
        Operation::Timeouts(timeouts) => {
            timeouts.check().map_err(|error| error.to_string())?;
            draft.timeouts = Some(timeouts.replacing(draft.timeouts()));
            done(Kind::Setting, 0, "timeouts")
        }
        Operation::DirectMax(most) => {
            rules::set_direct_max(draft, *most)?;
            done(Kind::Setting, 0, "direct")
        }
        Operation::Voters(voters) => {
            draft.voters = voters.nodes.clone();
            done(Kind::Voters, 0, "")
        }
        Operation::Reign(node) => {
            draft.master = *node;
            done(Kind::Master, *node, "")
        }
        operation => apply_allocation(draft, operation),
    }
}

/// Applies the operations on id ranges and process limits.
fn apply_allocation(draft: &mut View, operation: &Operation) -> Result<ChangeSummary, String> {
    let done = |node: u32, granted: u32, why: String| {
        Ok(ChangeSummary { kind: ChangeKind::Ranges, node, why, granted })
    };
    match operation {
        Operation::TakePids(incarnation) => {
            let block = allocation::take_pids(draft, *incarnation)?;
            let ids = block.ids();
            done(incarnation.node, block.0, format!("takes pids {}-{}", ids.start, ids.end - 1))
        }
        Operation::ReturnPids(back) => {
            allocation::return_pids(draft, *back)?;
            let ids = base::PidBlock(back.block).ids();
            done(back.life.node, 0, format!("gives back pids {}-{}", ids.start, ids.end.saturating_sub(1)))
        }
        Operation::TakeObjects(incarnation) => {
            let number = allocation::take_objects(draft, *incarnation)?;
            done(incarnation.node, number, format!("takes range {number} of object ids"))
        }
        Operation::LimitUser(SetUserLimit { uid, processes }) => {
            draft.quotas.set_limit(*uid, *processes)?;
            let why = match processes {
                0 => format!("user {uid} has no limit"),
                _ => format!("user {uid} may have {processes} processes"),
            };
            Ok(ChangeSummary { kind: ChangeKind::Limited, node: 0, why, granted: 0 })
        }
        Operation::HoldShare(wanted) => {
            let granted = allocation::hold_share(draft, *wanted)?;
            let why = format!("may let user {} have {granted} processes", wanted.uid);
            Ok(ChangeSummary { kind: ChangeKind::Shared, node: wanted.life.node, why, granted })
        }
        _ => Err("this command needs an incarnation".into()),
    }
}

#[cfg(test)]
#[path = "table/tests.rs"]
mod tests;
