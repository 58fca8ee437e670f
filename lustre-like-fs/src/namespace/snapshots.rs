//! The snapshots that exist, which of them have an inode, and how much data they keep.

use super::saved::{Gaps, Saved, Scope};
use super::{Batch, Namespace, Store};
use crate::model::{Error, ROOT, SnapshotId, record};
use crate::rpc::{GAPS_FORMAT, Snapshot, SnapshotPolicy, SnapshotState};
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// The saved records that the same snapshots need.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Interval {
    pub scope: Scope,
    pub until: SnapshotId,
    pub after: SnapshotId,
    pub gaps: Gaps,
}

impl Interval {
    pub fn of(saved: &Saved) -> Interval {
        Interval { scope: saved.scope, until: saved.until, after: saved.after, gaps: saved.gaps.clone() }
    }

    pub fn key(&self) -> Vec<u8> {
        let words = [self.scope.0, self.until.0, self.after.0].map(u64::to_be_bytes);
        [record::KEPT_BYTES, words.as_flattened(), &self.gaps.encode()].concat()
    }

    /// Those snapshots of a set that need the records, the latest first. `latest` finds the set's last up to a number.
    pub fn needed_by(
        &self,
        latest: impl Fn(SnapshotId) -> Option<SnapshotId>,
    ) -> impl Iterator<Item = SnapshotId> {
        std::iter::successors(latest(self.until), move |id| latest(id.previous()))
            .take_while(|id| *id > self.after)
            .filter(|id| !self.gaps.contain(*id))
    }
}

/// The part of the namespace's index that is about snapshots.
#[derive(Default)]
pub struct SnapshotIndex {
    /// The latest number that was given out.
    pub epoch: SnapshotId,
    /// All records, also of snapshots whose space is still being freed.
    pub all: BTreeMap<SnapshotId, Snapshot>,
    /// Those that are not removed, by their root.
    by_root: BTreeMap<u64, BTreeSet<SnapshotId>>,
    pub policies: BTreeMap<u64, SnapshotPolicy>,
    pub(super) kept_bytes: BTreeMap<Interval, u64>,
    /// The leader is taking the snapshot `epoch`, and no object may be overwritten. It is in memory only.
    pub is_fenced: bool,
}

impl SnapshotIndex {
    /// Each with the directory that it is of.
    pub fn in_state(&self, state: SnapshotState) -> Vec<(SnapshotId, u64)> {
        let all = self.all.iter().filter(|(_, snapshot)| snapshot.state() == state);
        all.map(|(id, snapshot)| (*id, snapshot.root)).collect()
    }

    pub fn follow(&mut self, key: &[u8], value: Option<&[u8]>) {
        let word = |at: usize| key[1..].as_chunks().0.get(at).copied().map_or(0, u64::from_be_bytes);
        match &key[..1] {
            record::EPOCH => self.epoch = SnapshotId(super::store::decoded(value)),
            record::SNAPSHOT_POLICIES => super::store::store(&mut self.policies, word(0), value),
            record::KEPT_BYTES => {
                let interval = Interval {
                    scope: Scope(word(0)),
                    until: SnapshotId(word(1)),
                    after: SnapshotId(word(2)),
                    gaps: Gaps::decode(key.get(1 + 3 * 8..).unwrap_or_default()),
                };
                super::store::store(&mut self.kept_bytes, interval, value)
            }
            _ => {
                let id = SnapshotId(word(0));
                if let Some(old) = self.all.get(&id)
                    && self.by_root.get_mut(&old.root).is_some_and(|ids| ids.remove(&id) && ids.is_empty())
                {
                    self.by_root.remove(&old.root);
                }
                super::store::store(&mut self.all, id, value);
                if let Some(new) = self.all.get(&id).filter(|new| new.state() != SnapshotState::Removed) {
                    self.by_root.entry(new.root).or_default().insert(id);
                }
            }
        }
    }

    /// The snapshots of a directory that can be read, oldest first.
    pub fn ready_in(&self, root: u64) -> impl DoubleEndedIterator<Item = &Snapshot> {
        self.by_root.get(&root).into_iter().flatten().filter_map(|id| self.ready(*id))
    }

    pub fn ready(&self, id: SnapshotId) -> Option<&Snapshot> {
        self.all.get(&id).filter(|snapshot| snapshot.state() == SnapshotState::Ready)
    }

    /// Whether a directory has a snapshot that is not removed.
    pub fn has_any(&self, root: u64) -> bool {
        self.by_root.contains_key(&root)
    }

    pub(super) fn latest_of(
        &self,
        roots: impl IntoIterator<Item = u64>,
        up_to: SnapshotId,
    ) -> Option<SnapshotId> {
        let bounds = (Bound::Unbounded, Bound::Included(up_to));
        roots.into_iter().filter_map(|root| self.by_root.get(&root)?.range(bounds).next_back().copied()).max()
    }
}

impl<S: Store> Namespace<S> {
    /// The latest snapshot up to this one that has the inodes of a scope.
    pub(crate) fn latest_snapshot(&self, scope: Scope, up_to: SnapshotId) -> Option<SnapshotId> {
        let (index, snapshots) = (&self.index, &self.index.snapshots);
        match !scope.spans_trees() && index.knows_trees_around(scope.tree()) {
            true => {
                snapshots.latest_of(index.trees_from(scope.tree()).map(|tree| tree.id).chain([ROOT]), up_to)
            }
            false => snapshots.latest_of(snapshots.by_root.keys().copied(), up_to),
        }
    }

    /// The latest snapshot that still needs a saved record.
    pub(crate) fn latest_needing(&self, saved: &Saved) -> Option<SnapshotId> {
        Interval::of(saved).needed_by(|up_to| self.latest_snapshot(saved.scope, up_to)).next()
    }

    /// Completes a new record of old file data.
    pub(crate) fn with_gaps(&self, saved: Saved) -> Result<Saved, Error> {
        if self.index.format < GAPS_FORMAT {
            return Ok(saved);
        }
        Ok(Saved { gaps: Gaps::within(&self.store, &saved)?, ..saved })
    }

    pub(crate) fn put_snapshot(&mut self, id: SnapshotId, snapshot: Option<&Snapshot>) -> Result<(), Error> {
        self.commit(Batch::from([(
            record::key(record::SNAPSHOTS[0], id.0, &[]),
            snapshot.map(Message::encode_to_vec),
        )]))
    }

    pub(crate) fn set_snapshot_state(&mut self, id: SnapshotId, state: SnapshotState) -> Result<(), Error> {
        let old =
            self.index.snapshots.all.get(&id).filter(|old| old.state() != SnapshotState::Removed).cloned();
        old.map_or(Ok(()), |old| self.put_snapshot(id, Some(&Snapshot { state: state.into(), ..old })))
    }

    /// Removes the snapshots that an earlier leader has not finished.
    pub(crate) fn abandon_snapshots(&mut self) -> Result<(), Error> {
        let pending = self.index.snapshots.in_state(SnapshotState::Pending);
        pending.into_iter().try_for_each(|(id, _)| self.set_snapshot_state(id, SnapshotState::Removed))
    }

    /// The rows that drop and add saved records, with their counters. Nothing else may be committed before them.
    pub(crate) fn saved_rows(&self, dropped: &[Saved], added: &[Saved]) -> Batch {
        let (mut rows, mut counters) = (Batch::new(), BTreeMap::new());
        for (all, apply) in [(dropped, u64::saturating_sub as fn(_, _) -> _), (added, u64::saturating_add)] {
            for saved in all.iter().filter(|saved| saved.bytes > 0) {
                let total = counters.entry(Interval::of(saved)).or_insert_with_key(|interval| {
                    self.index.snapshots.kept_bytes.get(interval).copied().unwrap_or(0)
                });
                *total = apply(*total, saved.bytes);
            }
        }
        rows.extend(dropped.iter().flat_map(Saved::keys).map(|key| (key, None)));
        rows.extend(added.iter().flat_map(|saved| saved.keys().into_iter().zip(saved.values().map(Some))));
        rows.extend(
            counters
                .into_iter()
                .map(|(interval, total)| (interval.key(), (total > 0).then(|| total.encode_to_vec()))),
        );
        rows
    }

    /// For each snapshot, the data that no other needs.
    pub(crate) fn own_bytes(&self) -> BTreeMap<SnapshotId, u64> {
        let mut own = BTreeMap::new();
        for (interval, bytes) in &self.index.snapshots.kept_bytes {
            let mut needing = interval.needed_by(|up_to| self.latest_snapshot(interval.scope, up_to));
            if let (Some(only), None) = (needing.next(), needing.next()) {
                *own.entry(only).or_default() += bytes;
            }
        }
        own
    }
}
