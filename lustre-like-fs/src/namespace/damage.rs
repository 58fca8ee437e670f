//! The records of damage that could not be repaired. One stays until all of its range has been found whole again.

use super::{Batch, Namespace, Store};
use crate::model::{DamageRecord, Error, ObjectId, record};
use std::ops::Range;

impl<S: Store> Namespace<S> {
    /// Whether the current copies may lack something that another copy has. No copy mends the damage of a restore.
    pub(crate) fn has_damage(&self, object: ObjectId) -> bool {
        self.index.damaged.get(&object).is_some_and(|damage| damage.lost_before == 0)
    }

    /// Records damage within these bytes. An empty range at 0 stands for a copy that does not open.
    pub(crate) fn set_damage(
        &mut self,
        object: ObjectId,
        within: Range<u64>,
        what: &str,
    ) -> Result<(), Error> {
        let known = self.index.damaged.get(&object);
        let damage = DamageRecord {
            offset: known.map_or(within.start, |known| known.offset.min(within.start)),
            end: known.map_or(within.end, |known| known.end.max(known.offset).max(within.end)),
            what: what.into(),
            lost_before: 0,
        };
        if known.is_some_and(|known| *known == damage || known.lost_before != 0)
            || self.copies_of(object)?.is_none()
        {
            return Ok(());
        }
        self.put(&record::object_key(record::DAMAGE, object), &damage)
    }

    /// All current copies are the same and intact in the range `whole`.
    pub(crate) fn clear_damage(&mut self, object: ObjectId, whole: Range<u64>) -> Result<(), Error> {
        let known = self.index.damaged.get(&object).filter(|damage| whole.contains(&damage.offset));
        let (Some(damage), key) = (known.cloned(), record::object_key(record::DAMAGE, object)) else {
            return Ok(());
        };
        if whole.end < damage.end {
            return self.put(&key, &DamageRecord { offset: whole.end, ..damage });
        }
        let conflicting = self.history(object)?.stores_with(|note| note.is_conflicting);
        if self.marked_stores(object)?.iter().any(|store| conflicting.contains(store)) {
            return Ok(());
        }
        self.update_history(object, |history| conflicting.iter().for_each(|store| history.settle(*store)))?;
        self.commit(Batch::from([(key, None)]))
    }
}
