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

mod granting;
pub mod rules;
mod size;

pub use rules::{NAME_BYTES_MAX, check_row, founded, join, reborn, remove};

use crate::command::{Act, Command, LimitUser, Outcome};
use crate::transition::{ChangeKind, Transition};
use crate::wire::{NodeState, View};
use base::NodeId;
use prost::Message;
use size::Size;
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
pub struct Feed {
    /// The next transitions, in order.
    #[prost(message, repeated, tag = "1")]
    pub steps: Vec<Transition>,
    /// The current view, if the needed transitions are no longer kept.
    #[prost(message, optional, tag = "2")]
    pub view: Option<View>,
}

/// The stored encoding of a [`Table`].
#[derive(Clone, PartialEq, Message)]
struct Resting {
    #[prost(message, optional, tag = "1")]
    view: Option<View>,
    #[prost(message, repeated, tag = "2")]
    history: Vec<Transition>,
}

/// Describes what a command did to the draft view.
struct Done {
    kind: ChangeKind,
    why: String,
    node: u32,
    granted: u32,
}

impl Done {
    fn ok(kind: ChangeKind, node: u32, why: &str) -> Result<Done, String> {
        Ok(Done { kind, node, why: why.to_owned(), granted: 0 })
    }
}

impl Feed {
    /// True if any view that this update leads to from `view` is, or may be, in observer mode.
    pub fn passes_watching(&self, view: &View) -> bool {
        let mut size = Size::of(view);
        let mut steps = self.steps.iter().filter(|step| step.number > view.epoch);
        self.view.is_some() || steps.any(|step| size.advance(step).is_watched())
    }

    /// True if the update carries nothing.
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty() && self.view.is_none()
    }
}

impl Table {
    /// True if the current view, or any retained earlier one, is in observer mode.
    pub fn was_watched(&self) -> bool {
        let mut size = Size::of(&self.view);
        size.is_watched() || self.history.iter().rev().any(|step| size.retreat(step).is_watched())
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
        let place = usize::try_from(number.checked_sub(self.oldest())?).ok()?;
        self.history.get(place)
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
    pub fn apply(&mut self, command: &Command) -> Outcome {
        let mut draft = self.view.clone();
        let done = match command.act.as_ref().map(|act| carry_out(&mut draft, act, command.at_ms)) {
            Some(Ok(done)) => done,
            Some(Err(refused)) => return Outcome { refused, number: self.view.epoch, ..Outcome::default() },
            None => {
                let refused = "empty command".into();
                return Outcome { refused, number: self.view.epoch, ..Outcome::default() };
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
        Outcome { number: self.view.epoch, node: done.node, refused: String::new(), granted: done.granted }
    }

    /// Applies an update. Returns false if it had nothing new.
    pub fn take(&mut self, feed: &Feed) -> bool {
        let before = self.view.epoch;
        for step in &feed.steps {
            if self.view.advance(step) {
                self.remember(Arc::new(step.clone()));
            }
        }
        if let Some(view) = feed.view.as_ref().filter(|view| view.epoch > self.view.epoch) {
            self.view = view.clone();
            self.history.clear();
        }
        self.view.epoch > before
    }

    /// Catches up with a newer copy of this table, and returns the update that was applied.
    pub fn catch_up(&mut self, newer: &Table) -> Option<Feed> {
        let mut whole = Feed::default();
        while self.view.epoch < newer.view.epoch {
            let feed = newer.feed(self.view.epoch);
            if !self.take(&feed) {
                break;
            }
            whole.steps.extend(feed.steps);
            whole.view = feed.view.or(whole.view);
        }
        (!whole.is_empty()).then_some(whole)
    }

    /// The update for a copy at epoch `after`, with at most [`FEED_MAX`] transitions.
    pub fn feed(&self, after: u64) -> Feed {
        if after >= self.view.epoch {
            return Feed::default();
        }
        let first = after + 1;
        if first < self.oldest() {
            return Feed { steps: Vec::new(), view: Some(self.view.clone()) };
        }
        let skipped = usize::try_from(first - self.oldest()).unwrap_or(usize::MAX);
        let steps = self.history.iter().skip(skipped).take(FEED_MAX);
        Feed { steps: steps.map(|step| Transition::clone(step)).collect(), view: None }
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
        Resting { view: Some(self.view.clone()), history }.encode_to_vec()
    }

    /// Decodes a table.
    ///
    /// # Errors
    /// A description of what is wrong with the bytes.
    pub fn decode(bytes: &[u8]) -> Result<Table, String> {
        let resting = Resting::decode(bytes).map_err(|error| error.to_string())?;
        let view = resting.view.ok_or("it holds no view")?;
        if resting.history.len() > HISTORY_MAX {
            return Err(format!("{} transitions; the maximum is {HISTORY_MAX}", resting.history.len()));
        }
        let mut number = view.epoch;
        for step in resting.history.iter().rev() {
            if step.number != number || number == 0 {
                return Err(format!("found transition {} where {number} was expected", step.number));
            }
            number -= 1;
        }
        let history = resting.history.into_iter().map(Arc::new).collect();
        Ok(Table { view, history })
    }
}

/// Applies an operation to the draft view.
fn carry_out(draft: &mut View, act: &Act, at_ms: u64) -> Result<Done, String> {
    use ChangeKind as Kind;
    use NodeState::{Down, Stalled, Up};
    let done = Done::ok;
    if draft.epoch == 0 && !matches!(act, Act::Found(_)) {
        return Err("there is no cluster yet".into());
    }
    match act {
        Act::Found(view) => {
            if draft.epoch > 0 {
                return Err("the cluster is already initialised".into());
            }
            *draft = view.clone();
            done(Kind::Founded, view.master, "")
        }
        Act::Join(row) => {
            let node = rules::join(draft, row)?;
            done(Kind::Joined, node.0, "")
        }
        Act::Rise(row) => {
            rules::rise(draft, row)?;
            done(Kind::Up, row.id, "")
        }
        Act::Stall(lives) => {
            rules::set_states(draft, &lives.lives, &[Up], Stalled);
            done(Kind::Stalled, 0, &lives.why)
        }
        Act::Recover(lives) => {
            rules::set_states(draft, &lives.lives, &[Stalled], Up);
            done(Kind::Recovered, 0, &lives.why)
        }
        Act::Run(runs) => {
            rules::set_runs(draft, &runs.runs);
            done(Kind::Restarted, 0, "")
        }
        Act::Down(lives) => {
            rules::set_states(draft, &lives.lives, &[Up, Stalled], Down);
            done(Kind::Down, 0, &lives.why)
        }
        Act::Fenced(fenced) => {
            rules::fenced(draft, fenced, at_ms);
            let kind = if fenced.done { Kind::Fenced } else { Kind::NotFenced };
            done(kind, fenced.life.unwrap_or_default().node, &rules::result_in_words(fenced))
        }
        Act::Leave(life) => {
            rules::leave(draft, *life);
            done(Kind::Left, life.node, "")
        }
        Act::Enter(enter) => {
            let node = rules::enter(draft, enter, at_ms / 1_000)?;
            done(Kind::Joined, node.0, "with a join token")
        }
        Act::Ticket(ticket) => {
            let id = rules::invite(draft, ticket, at_ms / 1_000)?;
            done(Kind::Invited, 0, &format!("ticket {id} for {}", ticket.uses))
        }
        Act::Revoke(id) => {
            let id = rules::revoke(draft, id)?;
            done(Kind::Revoked, 0, &format!("ticket {id}"))
        }
        act => settle(draft, act),
    }
}

/// Applies the administrative operations, which concern no incarnation.
fn settle(draft: &mut View, act: &Act) -> Result<Done, String> {
    use ChangeKind as Kind;
    let done = Done::ok;
    match act {
        Act::Remove(node) => {
            rules::remove(draft, NodeId(*node))?;
            done(Kind::Removed, *node, "")
        }
        Act::Rename(rename) => {
            rules::rename(draft, NodeId(rename.node), &rename.name)?;
            done(Kind::Renamed, rename.node, "")
        }
        Act::Drain(drain) => {
            rules::drain(draft, NodeId(drain.node), drain.drained)?;
            done(if drain.drained { Kind::Drained } else { Kind::Undrained }, drain.node, "")
        }
        Act::Describe(describe) => {
            let property = describe.property.clone().unwrap_or_default();
            rules::describe(draft, NodeId(describe.node), &property)?;
            done(Kind::Described, describe.node, &property.key)
        }
        Act::WantVoters(wanted) => {
            rules::want_voters(draft, *wanted)?;
            done(Kind::Setting, 0, "voters")
        }
        Act::Timeouts(timeouts) => {
            timeouts.check().map_err(|error| error.to_string())?;
            draft.timeouts = Some(timeouts.replacing(draft.timeouts()));
            done(Kind::Setting, 0, "timeouts")
        }
        Act::DirectMax(most) => {
            rules::set_direct_max(draft, *most)?;
            done(Kind::Setting, 0, "direct")
        }
        Act::Voters(voters) => {
            draft.voters = voters.nodes.clone();
            done(Kind::Voters, 0, "")
        }
        Act::Reign(node) => {
            draft.master = *node;
            done(Kind::Master, *node, "")
        }
        act => grant(draft, act),
    }
}

/// Applies the operations on id ranges and process limits.
fn grant(draft: &mut View, act: &Act) -> Result<Done, String> {
    let done =
        |node: u32, granted: u32, why: String| Ok(Done { kind: ChangeKind::Ranges, node, why, granted });
    match act {
        Act::TakePids(life) => {
            let block = granting::take_pids(draft, *life)?;
            let ids = block.ids();
            done(life.node, block.0, format!("takes pids {}-{}", ids.start, ids.end - 1))
        }
        Act::ReturnPids(back) => {
            granting::return_pids(draft, *back)?;
            let ids = base::PidBlock(back.block).ids();
            done(back.life.node, 0, format!("gives back pids {}-{}", ids.start, ids.end.saturating_sub(1)))
        }
        Act::TakeObjects(life) => {
            let number = granting::take_objects(draft, *life)?;
            done(life.node, number, format!("takes range {number} of object ids"))
        }
        Act::LimitUser(LimitUser { uid, processes }) => {
            draft.quotas.set_limit(*uid, *processes)?;
            let why = match processes {
                0 => format!("user {uid} has no limit"),
                _ => format!("user {uid} may have {processes} processes"),
            };
            Ok(Done { kind: ChangeKind::Limited, node: 0, why, granted: 0 })
        }
        Act::HoldShare(wanted) => {
            let granted = granting::hold_share(draft, *wanted)?;
            let why = format!("may let user {} have {granted} processes", wanted.uid);
            Ok(Done { kind: ChangeKind::Shared, node: wanted.life.node, why, granted })
        }
        _ => Err("this command needs an incarnation".into()),
    }
}

#[cfg(test)]
#[path = "table/tests.rs"]
mod tests;
