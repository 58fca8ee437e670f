//! What the namespace keeps in memory about its store. It is rebuilt at the start and follows every committed batch.

use super::file_groups::{FileCounters, FileGroup};
use super::queue::InodeWorkQueue;
use super::store::{decoded, put_or_remove, set, store};
use crate::model::undo::{ANCHORS, AnchorState};
use crate::model::{
    DamageRecord, FormerTree, Handle, InodeCounters, NodeRecord, ObjectId, QuotaRecord, ScrubRecord,
    StorageSettings, StoreIndexState, StoreNumber, Subject, Usage, record,
};
use crate::rpc::Settings;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct Index {
    /// Removed files whose objects still exist.
    pub purges: InodeWorkQueue,
    /// Files whose objects have not been seen on disk since they were last written.
    pub unsynced: InodeWorkQueue,
    /// The `unsynced` files whose last writer has just gone.
    pub closed: BTreeSet<u64>,
    /// Files with locks.
    pub locked: BTreeSet<u64>,
    /// The keys of all handles, and whether they may write.
    pub handles: BTreeMap<Vec<u8>, bool>,
    /// Time and inode of the files that a rename has replaced.
    pub replaced: BTreeSet<(u64, u64)>,
    pub stores: BTreeMap<StoreNumber, NodeRecord>,
    /// Inode numbers left in the durable reservation.
    pub unused_inos: std::ops::Range<u64>,
    pub store_index: StoreIndexState,
    /// The counters of the store index. A group without files has none.
    pub groups: BTreeMap<FileGroup, FileCounters>,
    pub settings: Settings,
    pub storage: StorageSettings,
    pub damaged: BTreeMap<ObjectId, DamageRecord>,
    pub format: u32,
    pub scrub: ScrubRecord,
    pub quotas: BTreeMap<Subject, QuotaRecord>,
    pub former_trees: BTreeMap<u64, FormerTree>,
    pub usage: BTreeMap<Subject, Usage>,
    /// The inodes below this number are in `usage`.
    pub counted: u64,
    /// The records come from a dump, and have not been compared with the stores yet.
    pub needs_audit: bool,
    pub anchors: BTreeMap<u64, AnchorState>,
    pub snapshots: super::snapshots::SnapshotIndex,
}

impl Index {
    pub const PREFIXES: [&[u8]; 23] = [
        ANCHORS,
        record::PURGES,
        record::REFRESHES,
        record::LOCKS,
        record::OPENS,
        record::NODES,
        record::COUNTERS,
        record::STORE_INDEX,
        record::FILE_COUNTERS,
        record::STORAGE_SETTINGS,
        record::SETTINGS,
        record::DAMAGE,
        record::FORMAT,
        record::SCRUB,
        record::QUOTAS,
        record::FORMER_TREES,
        record::USAGE,
        record::COUNTED,
        record::AUDIT,
        record::EPOCH,
        record::SNAPSHOTS,
        record::SNAPSHOT_POLICIES,
        record::KEPT_BYTES,
    ];

    pub fn follows(key: &[u8]) -> bool {
        Index::PREFIXES.iter().any(|prefix| prefix[0] == key[0])
    }

    /// The bound on rebuilding and scrubbing in the whole cluster, if the operator has set one.
    pub fn cluster_rebuild_mib_s(&self) -> Option<u32> {
        let rate = self.settings.rebuild_mib_s();
        (self.storage.is_rate_chosen || rate != Settings::default().rebuild_mib_s()).then_some(rate)
    }

    /// The handles of a file, and whether they may write, including the one that keeps a replaced file.
    pub fn all_handles_of(&self, ino: u64) -> impl Iterator<Item = (Handle, bool)> {
        let handles =
            self.handles.range(record::opens_prefix(ino)..record::opens_prefix(ino.saturating_add(1)));
        handles.filter_map(|(key, writes)| Some((record::open_of_key(key)?, *writes)))
    }

    /// The handles that clients have on a file.
    pub fn handles_of(&self, ino: u64) -> impl Iterator<Item = (Handle, bool)> {
        self.all_handles_of(ino).filter(|(handle, _)| handle.node != 0)
    }

    /// A record was written, or removed (`None`).
    pub fn follow(&mut self, key: &[u8], value: Option<&[u8]>) {
        let (prefix, rest) = key.split_at(1);
        let number = rest.first_chunk().copied().map_or(0, u64::from_be_bytes);
        let subject = || Subject { id: number, kind: rest.last().copied().unwrap_or(0).into() };
        match prefix {
            record::PURGES => self.purges.set(number, value.is_some()),
            record::REFRESHES => {
                self.unsynced.set(number, value.is_some());
                set(&mut self.closed, number, value == Some(record::CLOSED));
            }
            record::LOCKS => set(&mut self.locked, number, value.is_some()),
            record::OPENS => {
                if let Some(Handle { node: 0, handle, ino, .. }) = record::open_of_key(key) {
                    set(&mut self.replaced, (handle, ino), value.is_some());
                }
                put_or_remove(&mut self.handles, key.to_vec(), value.map(|value| value == record::WRITER));
            }
            record::NODES => _ = self.stores.insert(StoreNumber(number as u32), decoded(value)),
            record::COUNTERS => {
                let counters: InodeCounters = decoded(value);
                self.unused_inos = counters.next_ino..counters.reserved;
            }
            record::STORE_INDEX => self.store_index = decoded(value),
            record::FILE_COUNTERS => FileGroup::of_counters_key(key)
                .into_iter()
                .for_each(|group| store(&mut self.groups, group, value)),
            record::STORAGE_SETTINGS => self.storage = decoded(value),
            record::SETTINGS => self.settings = decoded(value),
            record::DAMAGE => {
                let object = ObjectId {
                    ino: number,
                    stripe: rest.last_chunk().copied().map_or(0, u32::from_be_bytes),
                };
                store(&mut self.damaged, object, value);
            }
            record::FORMAT => self.format = decoded(value),
            record::SCRUB => self.scrub = decoded(value),
            record::QUOTAS => store(&mut self.quotas, subject(), value),
            record::FORMER_TREES => store(&mut self.former_trees, number, value),
            record::USAGE => store(&mut self.usage, subject(), value),
            record::COUNTED => self.counted = decoded(value),
            record::EPOCH | record::SNAPSHOTS | record::SNAPSHOT_POLICIES | record::KEPT_BYTES => {
                self.snapshots.follow(key, value)
            }
            ANCHORS => {
                let state = value.and_then(|_| AnchorState::try_from(decoded::<i32>(value)).ok());
                put_or_remove(&mut self.anchors, number, state)
            }
            record::AUDIT => self.needs_audit = value.is_some(),
            _ => {}
        }
    }
}
