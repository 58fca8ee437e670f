//! What a client knows of the bytes that snapshots need. Pure.

use crate::model::{ObjectId, SnapshotId};
use crate::rpc::{CHUNK_BYTES, Chunks, SnapshotResponse};
use parking_lot::Mutex;
use rangemap::RangeSet;
use std::collections::{HashMap, HashSet};
use std::ops::Range;

/// Forgetting an object only costs a refused change.
const OBJECTS_MAX: usize = 16_384;
/// With this much room in its quotas, a tree's old data is kept only when a buffered write is sent.
const AMPLE_BYTES: u64 = 1 << 30;

/// The objects for which a primary has refused a change, or about which this client has asked.
#[derive(Default)]
pub struct KeptChunks {
    objects: Mutex<HashMap<ObjectId, FreeBytes>>,
    roomy_trees: Mutex<HashSet<u64>>,
}

/// The bytes of an object that no snapshot up to `epoch` needs.
#[derive(Default)]
struct FreeBytes {
    epoch: SnapshotId,
    /// The epoch at which this client has heard of the object's latest snapshot.
    since: SnapshotId,
    /// A snapshot of some directory has been taken since the last reply.
    is_outdated: bool,
    ranges: RangeSet<u64>,
}

/// Where the keeping of a range has to go on.
pub enum Remainder {
    /// The leader has to be asked about the object.
    Unknown,
    /// The object has a later snapshot, so all has to be kept again.
    Restart(SnapshotId),
    /// These bytes may be needed.
    Gap(Range<u64>),
    /// No snapshot up to this one needs any of it.
    Free(SnapshotId),
}

impl KeptChunks {
    pub fn is_shared(&self, object: ObjectId) -> bool {
        self.objects.lock().contains_key(&object)
    }

    /// For the `rest` of a range, whose earlier bytes were dealt with while the object had this `since`.
    pub fn remainder(&self, object: ObjectId, since: Option<SnapshotId>, rest: &Range<u64>) -> Remainder {
        let objects = self.objects.lock();
        match objects.get(&object).filter(|known| !known.is_outdated) {
            None => Remainder::Unknown,
            Some(known) if Some(known.since) != since => Remainder::Restart(known.since),
            Some(known) if rest.is_empty() => Remainder::Free(known.epoch),
            Some(known) => {
                known.ranges.gaps(rest).next().map_or(Remainder::Free(known.epoch), Remainder::Gap)
            }
        }
    }

    /// Takes the leader's reply about the `asked` chunks of a file in `tree`. A later snapshot of the object voids what was
    /// known, but one of another directory does not.
    pub fn learn(&self, tree: u64, asked: &Chunks, reply: &SnapshotResponse) {
        match reply.room {
            Some(AMPLE_BYTES..) => _ = self.roomy_trees.lock().insert(tree),
            Some(_) => _ = self.roomy_trees.lock().remove(&tree),
            None => {}
        }
        let (mut objects, object) = (self.objects.lock(), asked.object.into());
        if objects.len() >= base::limits::shrinkable(OBJECTS_MAX, 64) && !objects.contains_key(&object) {
            objects.clear();
        }
        let (known, epoch) = (objects.entry(object).or_default(), SnapshotId(reply.epoch));
        if SnapshotId(reply.unkept.snapshot) > known.epoch {
            *known = FreeBytes { since: epoch, ..FreeBytes::default() };
        }
        if known.epoch <= epoch {
            (known.epoch, known.is_outdated) = (epoch, false);
            known.ranges.insert(reply.length..u64::MAX);
            let free = asked.numbers.iter().filter(|number| !reply.unkept.numbers.contains(number));
            known.ranges.extend(free.map(|number| number * CHUNK_BYTES..(number + 1) * CHUNK_BYTES));
        }
    }

    /// Whether the quotas around a tree were far from their limits at the last reply.
    pub fn is_roomy(&self, tree: u64) -> bool {
        self.roomy_trees.lock().contains(&tree)
    }

    /// A limit may have changed.
    pub fn forget_room(&self) {
        self.roomy_trees.lock().clear();
    }

    /// A snapshot has been taken.
    pub fn outdate(&self) {
        self.forget_room();
        self.objects.lock().values_mut().for_each(|known| known.is_outdated = true);
    }
}
