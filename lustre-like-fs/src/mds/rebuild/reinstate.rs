//! Makes a stale copy current again when no current copy can be read and the stale one has missed no change. That happens when
//! a store was started from a snapshot by mistake, and its newer contents are put back.

use super::Rebuilder;
use crate::model::{Error, ObjectId, StoreNumber};
use crate::namespace::{Namespace, ObjectCopies, Store};

impl Rebuilder {
    /// Makes a stale copy current again, if it has missed no change and no current copy can be read. The caller holds
    /// the object's lock.
    pub(super) async fn reinstate(&self, object: ObjectId) -> Result<(), Error> {
        let Some((copies, store, version)) =
            self.leader.read(|namespace| unchanged_copy(namespace, object)).await?
        else {
            return Ok(());
        };
        let serving = copies.current.iter().chain([&store]).filter(|store| self.stores.is_up(**store));
        let asked = serving.map(|store| (*store, copies.object)).collect();
        // A copy opens only if it has the object's version.
        let answers = self.stores.stat(asked).await?;
        if !answers.has(object, store) || copies.current.iter().any(|current| answers.has(object, *current)) {
            return Ok(());
        }
        let _file = self.placements.lock_placement(object).await?;
        self.leader.namespace(|namespace| {
            if unchanged_copy(namespace, object)?
                .is_some_and(|(_, now, since)| (now, since) == (store, version))
            {
                tracing::info!(
                    object.ino, object.stripe, %store, "a stale copy has missed no change, and serves again"
                );
                namespace.unmark(object, store)?;
                self.leader.due.suspects.add(object);
            }
            Ok(())
        })
    }
}

/// The object's copies, the node of a stale one that has missed no change, and the object's version.
fn unchanged_copy(
    namespace: &Namespace<impl Store>,
    object: ObjectId,
) -> Result<Option<(ObjectCopies, StoreNumber, u64)>, Error> {
    let history = namespace.history(object)?;
    // If the object has no version, a copy that is still rolled back cannot be detected.
    let is_known = history.version != 0 && !namespace.index.unsynced.contains(object.ino);
    #[cfg(test)]
    let is_known = is_known || crate::sim::has(crate::sim::CanaryBug::ReinstatesChanged);
    let store = history.unchanged_on.map(StoreNumber).filter(|_| is_known);
    if store.is_none() {
        return Ok(None);
    }
    let found = namespace.copies_of(object)?.zip(store);
    let stale =
        found.filter(|(copies, store)| copies.listed.contains(store) && !copies.current.contains(store));
    Ok(stale.map(|(copies, store)| (copies, store, history.version)))
}
