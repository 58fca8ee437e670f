//! The oracle: safety invariants that are checked after every step.
//!
//! It trusts no member, and keeps its own record of their outputs.

use super::state::{AppliedState, hash};
use crate::{ClientRequestId, CommittedEntry, Core, Entry, Index, LogId, Member, Payload, Term};
use base::Time;
use std::collections::BTreeMap;

/// The global history against which members are checked.
#[derive(Default)]
pub struct Oracle {
    leaders: BTreeMap<Term, Member>,
    /// Every entry that was ever logged, with its predecessor and the hash of its payload.
    entries: BTreeMap<LogId, (LogId, u64)>,
    /// The entry delivered at each index.
    delivered: BTreeMap<Index, (LogId, u64)>,
    /// The state hash after each index.
    chains: BTreeMap<Index, u64>,
    done: BTreeMap<ClientRequestId, Index>,
    /// The highest index of an acknowledged request.
    pub acknowledged: Index,
    pub acknowledgements: u64,
    pub reads: u64,
    pub elections: u64,
    pub changes: u64,
    pub restores: u64,
    pub faults: Vec<String>,
}

fn payload_hash(entry: &Entry) -> u64 {
    match &entry.payload {
        Payload::Blank => 1,
        Payload::Command { origin, bytes } => hash(bytes) ^ origin.map_or(0, |origin| origin.sequence),
        Payload::Voters(voters) => hash(format!("{voters:?}").as_bytes()),
    }
}

impl Oracle {
    pub fn fault(&mut self, now: Time, what: String) {
        if self.faults.len() < 5 {
            self.faults.push(format!("at {} us: {what}", now.0 / 1_000));
        }
    }

    /// Checks election safety: one leader per term.
    pub fn leads(&mut self, now: Time, core: &Core, me: Member) {
        if !core.is_leader() {
            return;
        }
        let known = self.leaders.len();
        let leader = *self.leaders.entry(core.term()).or_insert(me);
        self.elections += (self.leaders.len() - known) as u64;
        if leader != me {
            self.fault(now, format!("term {} has two leaders: {leader} and {me}", core.term()));
        }
    }

    /// Checks log matching: two logs that share a `LogId` are identical up to it.
    pub fn logged(&mut self, now: Time, me: Member, before: Option<LogId>, entries: &[Entry]) {
        let Some(mut before) = before else { return };
        for entry in entries {
            let observed = (before, payload_hash(entry));
            let known = *self.entries.entry(entry.stamp).or_insert(observed);
            if known != observed {
                let stamp = entry.stamp;
                self.fault(
                    now,
                    format!("{me} has at {stamp:?} after {before:?} what follows {:?} elsewhere", known.0),
                );
            }
            before = entry.stamp;
        }
    }

    /// Checks that all members deliver the same entries, in order.
    pub fn committed(&mut self, now: Time, me: Member, state: &AppliedState, committed: &CommittedEntry) {
        let entry = &committed.entry;
        let index = entry.stamp.index;
        if index != state.index.next() {
            self.fault(now, format!("{me} is given entry {index} after entry {}", state.index));
        }
        let observed = (entry.stamp, payload_hash(entry));
        let fresh = !self.delivered.contains_key(&index);
        let known = *self.delivered.entry(index).or_insert(observed);
        if known != observed {
            self.fault(now, format!("{me} is given {:?} where others were given {:?}", entry.stamp, known.0));
        }
        if fresh && matches!(entry.payload, Payload::Voters(_)) {
            self.changes += 1;
        }
    }

    /// Checks that the same entries produce the same state.
    pub fn applied(&mut self, now: Time, me: Member, state: &AppliedState) {
        let known = *self.chains.entry(state.index).or_insert(state.chain);
        if known != state.chain {
            self.fault(now, format!("{me} has another state after entry {} than others", state.index));
        }
    }

    /// Checks that a request is executed once, at the same index on all members.
    pub fn executed(&mut self, now: Time, done: Option<ClientRequestId>, index: Index) {
        let Some(origin) = done else { return };
        let known = *self.done.entry(origin).or_insert(index);
        if known != index {
            self.fault(now, format!("{origin:?} is carried out at {known} and at {index}"));
        }
    }

    /// Records an acknowledged request.
    pub fn acknowledge(&mut self, index: Index) {
        self.acknowledged = self.acknowledged.max(index);
        self.acknowledgements += 1;
    }
}
