//! Removes copies, but never on an order alone, which may be meant for an earlier life of the copy.
//!
//! The store locks the copy, and then asks the present leader. A new life needs that lock, so it cannot begin before
//! the removal has ended. Nothing has to be stored for this, so it also holds after a restart or a rollback.

use super::ObjectError;
use super::copies::{ObjectReplicator, WHOLE};
use crate::model::{Error, ObjectRef, ObjectStat, ObjectState};
use crate::rpc::{COPIES_PER_STORE, MetadataCall, ObjectList, ObjectResponse, RemovalRequest};
use futures_util::future::{join_all, try_join_all};
use rustix::io::Errno;

#[derive(Clone, Copy, PartialEq)]
pub enum Removal {
    Destroy,
    SetAside,
}

impl ObjectReplicator {
    /// A copy is left while a change is under way, which would create it again. The reply tells that by the state
    /// `Lost`, or by EAGAIN for a single copy, and the leader comes back for it.
    pub async fn remove(&self, list: ObjectList, removal: Removal) -> Result<ObjectResponse, ObjectError> {
        let results = self.remove_each(&list, removal).await;
        list.objects.iter().for_each(|object| self.placements.forget_if_idle((*object).into()));
        let results = results?;
        // After the reply the leader forgets these copies, so a power cut must not bring them back.
        match removal {
            Removal::Destroy => self.store.sync_removals(&list.objects).await?,
            Removal::SetAside => self.store.sync_disk().await?,
        }
        if results.len() == 1 || removal == Removal::SetAside {
            results.iter().cloned().collect::<Result<(), _>>()?;
        }
        let stat = |result: &Result<(), ObjectError>| match result {
            Ok(()) => ObjectStat::default(),
            Err(_) => ObjectStat { state: ObjectState::Lost.into(), ..ObjectStat::default() },
        };
        Ok(ObjectResponse { stats: results.iter().map(stat).collect(), ..ObjectResponse::default() })
    }

    async fn remove_each(
        &self,
        list: &ObjectList,
        removal: Removal,
    ) -> Result<Vec<Result<(), ObjectError>>, Error> {
        let entries =
            Vec::from_iter(list.objects.iter().map(|object| self.placements.entry((*object).into())));
        let locks =
            Vec::from_iter(entries.iter().map(|entry| (entry.try_lock(WHOLE), entry.invalidations())));
        let permitted = self.ask_leader(list, removal).await?;
        let remove = async |at: usize| {
            let (object, (lock, invalidations)) = (list.objects[at], &locks[at]);
            // A copy that is to serve again needs no write, so an invalidation announces that.
            let is_permitted =
                permitted.get(at) == Some(&true) && entries[at].invalidations() == *invalidations;
            if is_permitted {
                self.placements.invalidate(object.into());
            }
            match removal {
                _ if lock.is_none() => Err(Errno::AGAIN.into()),
                Removal::Destroy if is_permitted => self.destroy_locked(object).await,
                Removal::SetAside if is_permitted => self.store.set_aside(object).await,
                // An older primary empties its target so, for an object that was never written.
                _ => self.store.get(object).await?.map_or(Ok(()), |_| Err(Errno::AGAIN.into())),
            }
        };
        let mut results = Vec::new();
        while results.len() < entries.len() {
            results.extend(join_all((results.len()..entries.len()).take(COPIES_PER_STORE).map(remove)).await);
        }
        Ok(results)
    }

    pub(super) async fn destroy_locked(&self, object: ObjectRef) -> Result<(), ObjectError> {
        self.streams.lock().forget(object.into());
        self.store.destroy(object).await.map(|()| self.new_lives.forget(object.into()))
    }

    async fn ask_leader(&self, list: &ObjectList, removal: Removal) -> Result<Vec<bool>, Error> {
        #[cfg(test)]
        if crate::sim::has(crate::sim::CanaryBug::ObeysLateOrder) {
            return Ok(vec![true; list.objects.len()]);
        }
        let local = self.peers.local_store();
        let request = RemovalRequest { disk: self.peers.disk.0.into(), list: list.clone() };
        let is_unlisted = async |&object: &ObjectRef| {
            let placement = self.peers.placement(object.into()).await?;
            Ok(!placement.has(local)
                && placement.target() != Some(local)
                && !placement.stale.contains(&local.0))
        };
        match self.peers.metadata(MetadataCall::MayRemove(request)).await {
            // A leader of release 0.4 has no permits, and gives out no placements while it sets objects aside.
            Err(Error::Errno(Errno::NOSYS)) if removal == Removal::SetAside => {
                Ok(vec![true; list.objects.len()])
            }
            Err(Error::Errno(Errno::NOSYS)) => try_join_all(list.objects.iter().map(is_unlisted)).await,
            response => Ok(response?.permitted),
        }
    }
}
