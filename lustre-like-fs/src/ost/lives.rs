//! Keeps a late version from a copy that a rebuild has begun to make, which would then pass for whole.
//!
//! A version names the store's run, so what began before that run need not be known.

use crate::model::{ObjectId, StoreNumber};
use crate::rpc::{OVERTAKEN, ObjectList, Placement};
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::BTreeMap;

/// The targets of rebuilds that have got no version yet, each with the number of its life.
#[derive(Default)]
pub struct NewLives(Mutex<BTreeMap<ObjectId, u64>>);

impl NewLives {
    /// To be called before the copy on `local` is changed under this placement.
    pub fn note(&self, object: ObjectId, placement: &Placement, local: StoreNumber) {
        if placement.target() == Some(local)
            && let Some(note) = placement.notes.iter().find(|note| note.store == local.0)
        {
            self.0.lock().insert(object, note.born);
        }
    }

    /// Fails if the list's version is meant for an earlier life of a copy. The copies must be open already.
    pub fn admit_version(&self, list: &ObjectList) -> Result<(), Errno> {
        #[cfg(test)]
        if crate::sim::has(crate::sim::CanaryBug::ObeysLateOrder) {
            return Ok(());
        }
        let mut born = self.0.lock();
        for (&object, lives) in list.objects.iter().zip(&list.lives).filter(|_| list.new_version != 0) {
            born.get(&object.into()).is_none_or(|born| born <= lives).then_some(()).ok_or(OVERTAKEN)?;
            born.remove(&object.into());
        }
        Ok(())
    }

    pub fn forget(&self, object: ObjectId) {
        self.0.lock().remove(&object);
    }

    pub fn begin_run(&self) {
        self.0.lock().clear();
    }
}
