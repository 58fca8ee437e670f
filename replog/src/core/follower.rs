//! The follower's side of replication: AppendEntries and InstallSnapshot.
//!
//! Invariant: committed entries are never truncated, and acknowledged entries are durable.

use super::{Core, RoleState};
use crate::disk_op::DiskOp;
use crate::entry::{Entry, SnapshotMeta};
use crate::event::Effect;
use crate::ids::{Index, LogId, Member, Term};
use crate::log::Log;
use crate::message::{AckContext, Message};
use base::Time;
use bytes::Bytes;

/// A snapshot being received.
#[derive(Clone, Debug)]
pub(super) struct IncomingSnapshot {
    stamp: LogId,
    size: u64,
    offset: u64,
}

impl Core {
    /// Accepts `from` as the leader. Returns false if its message must be ignored.
    pub(super) fn follow(&mut self, now: Time, from: Member, term: Term, mark: AckContext) -> bool {
        if term < self.hard.term {
            // The reply carries the later term to the stale leader.
            self.send(from, Message::Mismatch { prev: Index(0), hint: LogId::default(), mark });
            return false;
        }
        if matches!(self.role, RoleState::Leader(_)) || self.leader.is_some_and(|leader| leader != from) {
            self.halt(&format!("{from} leads in term {term}, which has another leader already"));
            return false;
        }
        self.role = RoleState::Follower;
        self.leader = Some(from);
        self.note_leader_contact(now);
        self.mark =
            AckContext { sent: self.mark.sent.max(mark.sent), round: self.mark.round.max(mark.round) };
        true
    }

    /// Handles AppendEntries.
    pub(super) fn on_append_entries(
        &mut self,
        prev: LogId,
        entries: Vec<Entry>,
        commit: Index,
        mark: AckContext,
    ) {
        let Some(leader) = self.leader else { return };
        if !is_contiguous(prev, &entries, self.hard.term) {
            return;
        }
        let (known, last) = (self.commit, self.log.last().index);
        if prev.index > known && self.log.stamp(prev.index) != Some(prev) {
            let hint = self.log.last_possible_match(prev.index.before().min(last), prev.term);
            return self.send(leader, Message::Mismatch { prev: prev.index, hint, mark });
        }
        if self.log.stamp(prev.index).is_some_and(|own| own != prev) {
            return self.halt(&self.contradiction(prev.index));
        }
        let upto = entries.last().map_or(prev, |entry| entry.stamp).index;
        let new = match self.merge_entries(entries) {
            Ok(new) => new,
            Err(why) => return self.halt(&why),
        };
        self.matched = self.matched.max(upto).max(known);
        self.commit = known.max(commit.min(self.matched));
        // New entries are acknowledged once they are durable.
        if !new || self.canary.replies_before_sync() {
            self.acknowledge_to(leader);
        }
    }

    fn contradiction(&self, index: Index) -> String {
        format!("the leader of term {} {} {index}", self.hard.term, crate::CONTRADICTED)
    }

    /// Appends entries, truncating any that conflict. Returns true if any entry was new.
    fn merge_entries(&mut self, entries: Vec<Entry>) -> Result<bool, String> {
        let mut new = false;
        for entry in entries {
            let index = entry.stamp.index;
            if index <= self.log.base().index || self.log.stamp(index) == Some(entry.stamp) {
                continue;
            }
            if index <= self.commit {
                return Err(self.contradiction(index));
            }
            if index <= self.log.last().index {
                self.log.truncate(index);
                self.writes.truncated(index);
                self.unsaved.truncate = Some(index);
                self.matched = self.matched.min(index.before());
            }
            self.log.append(entry);
            self.unsaved.from.get_or_insert(index);
            new = true;
        }
        Ok(new)
    }

    /// Acknowledges the durable entries to the leader, if there is one.
    pub(super) fn acknowledge_durable(&mut self) {
        if let (RoleState::Follower, Some(leader)) = (&self.role, self.leader) {
            self.acknowledge_to(leader);
        }
    }

    fn acknowledge_to(&mut self, leader: Member) {
        let durable = if self.canary.replies_before_sync() { self.matched } else { self.writes.durable() };
        let matched = self.matched.min(durable);
        self.send(leader, Message::Appended { matched, mark: self.mark });
    }

    /// Handles one InstallSnapshot chunk.
    pub(super) fn on_install_snapshot(
        &mut self,
        meta: SnapshotMeta,
        offset: u64,
        bytes: Bytes,
        size: u64,
        mark: AckContext,
    ) {
        let Some(leader) = self.leader else { return };
        let stamp = meta.stamp;
        if stamp.index <= self.commit || self.log.stamp(stamp.index) == Some(stamp) {
            self.commit = self.commit.max(stamp.index);
            self.matched = self.matched.max(self.commit);
            return self.acknowledge_to(leader);
        }
        if self.restoring.is_some() {
            return;
        }
        let same = |incoming: &&IncomingSnapshot| incoming.stamp == stamp && incoming.size == size;
        let known = self.incoming.as_ref().filter(same).map_or(0, |incoming| incoming.offset);
        let end = offset.saturating_add(u64::try_from(bytes.len()).unwrap_or(u64::MAX));
        if (offset != known && offset != 0) || end > size {
            return self.send(leader, Message::ChunkTaken { stamp, offset: known, mark });
        }
        self.incoming = Some(IncomingSnapshot { stamp, size, offset: end });
        self.out.push(Effect::Disk(DiskOp::TakeChunk { meta: meta.clone(), offset, bytes, size }));
        if end == size {
            self.install(meta);
        } else {
            self.send(leader, Message::ChunkTaken { stamp, offset: end, mark });
        }
    }

    /// Replaces the log by the fully received snapshot.
    fn install(&mut self, meta: SnapshotMeta) {
        self.issue_write();
        let index = meta.stamp.index;
        self.writes.truncated(self.commit.next());
        self.log = Log::new(&meta, Vec::new());
        let ticket = self.writes.issue(index);
        self.commit = index;
        self.matched = index;
        self.incoming = None;
        self.making_snapshot = false;
        self.snapshot = meta.clone();
        self.restoring = Some((ticket, meta.clone()));
        self.out.push(Effect::Disk(DiskOp::Install { ticket, meta }));
    }
}

/// True if the entries follow `prev` without a gap, and their terms never decrease.
fn is_contiguous(prev: LogId, entries: &[Entry], term: Term) -> bool {
    let mut before = prev;
    for entry in entries {
        if entry.stamp.index != before.index.next() || entry.stamp.term < before.term {
            return false;
        }
        before = entry.stamp;
    }
    before.term <= term
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, DiskId, Envelope, Event, HardState, Payload, RecoveredState, Voters};
    use base::NodeId;

    #[test]
    fn a_heartbeat_of_a_leader_with_another_committed_history_halts_the_follower() {
        let [me, leader] = [1, 2].map(|node| Member { node: NodeId(node), disk: DiskId(1) });
        let id = |term, index| LogId { term: Term(term), index: Index(index) };
        let halted = |prev| {
            let recovered = RecoveredState {
                hard: HardState { term: Term(1), vote: None, commit: Index(3) },
                snapshot: SnapshotMeta { voters: Voters::of([me, leader]), ..SnapshotMeta::default() },
                entries: (1..=3)
                    .map(|index| Entry { stamp: id(1, index), payload: Payload::Blank })
                    .collect(),
            };
            let mut core = Core::new(Time(0), Config::new(me, 1), recovered);
            let body = Message::Append {
                prev,
                entries: Vec::new(),
                commit: prev.index,
                mark: AckContext::default(),
            };
            core.handle(
                Time(1),
                Event::Message(Envelope { from: leader, to: me, term: Term(2), body }),
                &mut Vec::new(),
            );
            core.halted()
        };
        assert_eq!([halted(id(1, 2)), halted(id(2, 4))], [None, None]);
        assert_eq!(halted(id(2, 2)).unwrap(), "the leader of term 2 contradicts committed entry 2");
    }
}
