//! Gives up copies, as far as [`may_give_up`] permits: takes them out of their inodes, and has them destroyed.

use super::Rebuilder;
use super::schedule::Delivery;
use crate::mds::leader::{FILES_PER_BATCH, FILES_PER_PAGE, LeaderStore, Work};
use crate::model::retention::{Comparison, CopyFacts, Permit, Wait, may_give_up};
use crate::model::{Error, ObjectHistory, ObjectId, StoreNumber};
use crate::namespace::Namespace;
use crate::rpc::ObjectCall;
use futures_util::future::join_all;
use rustix::io::Errno;
use std::sync::Arc;
use tokio::sync::oneshot;

pub struct GarbageCopy {
    permit: Permit,
    /// It is dropped if the copy is left.
    destroyed: oneshot::Sender<()>,
}

/// An object's records, as the rule needs them.
pub struct JudgedObject<'a> {
    pub object: ObjectId,
    pub current: Option<&'a [StoreNumber]>,
    pub history: &'a ObjectHistory,
    pub comparison: Option<&'a Comparison>,
}

impl Rebuilder {
    pub(super) fn judge(
        &self,
        namespace: &Namespace<LeaderStore>,
        &JudgedObject { object, current, history, comparison }: &JudgedObject<'_>,
        store: StoreNumber,
    ) -> Result<Permit, Wait> {
        may_give_up(&CopyFacts {
            object,
            store,
            current,
            is_store_removed: self.stores.is_removed_in(namespace, store),
            may_be_newer: history.note(store).may_be_newer(),
            has_damage: namespace.has_damage(object),
            comparison,
            runs: &self.stores.latest().runs,
        })
    }

    /// Asks the rule, and makes a new `comparison` if it wants one.
    async fn permit(
        &self,
        object: ObjectId,
        store: StoreNumber,
        comparison: &mut Option<Comparison>,
    ) -> Result<Result<Permit, Wait>, Error> {
        let mut may_compare = true;
        loop {
            let verdict = self.leader.read(|namespace| {
                let (history, copies) = (namespace.history(object), namespace.copies_of(object)?);
                let (current, comparison) =
                    (copies.as_ref().map(|copies| &copies.current[..]), comparison.as_ref());
                let judged = JudgedObject { object, current, history: &history?, comparison };
                Ok((self.judge(namespace, &judged, store), copies))
            });
            match verdict.await? {
                (Err(Wait::Uncompared), Some(copies)) if std::mem::take(&mut may_compare) => {
                    let _admission = Box::pin(self.admit(Delivery::AtOnce, &copies, store, 0)).await?;
                    *comparison = Some(Box::pin(self.scrubber.scrub_object(object)).await?);
                }
                (verdict, _) => return Ok(verdict),
            }
        }
    }

    /// Removes the copy on `store` from the inode. EUCLEAN while the object is damaged; its repair makes it due again.
    pub(super) async fn unlist(
        &self,
        object: ObjectId,
        store: StoreNumber,
        comparison: &mut Option<Comparison>,
    ) -> Result<(), Error> {
        let verdict = self.permit(object, store, comparison).await?;
        let is_current = self.leader.load_copies(object).await?.ok_or(Errno::NOENT)?.current.contains(&store);
        match verdict {
            Ok(permit) if !is_current || self.placements.mark_stale(object, &[store]).await? => {
                self.leader.run(|change| change.unlist_copy(&permit)).await
            }
            Err(Wait::Damaged) => {
                // The damage may be that of this copy alone. Once it is stale, a scrub of the others can tell.
                if is_current
                    && !self.stores.is_up(store)
                    && self.placements.mark_stale(object, &[store]).await?
                {
                    self.leader.due.suspects.add(object);
                }
                Err(Errno::UCLEAN.into())
            }
            // Only a stale copy is examined.
            Err(Wait::MayBeNewer) if is_current => {
                self.placements.mark_stale(object, &[store]).await.and(Err(Errno::AGAIN.into()))
            }
            _ => Err(Errno::AGAIN.into()),
        }
    }

    /// Destroys the object's stale copies that no inode lists. The caller holds the lock of the copies. False if that
    /// should be tried again.
    pub(super) async fn remove_garbage(
        &self,
        delivery: Delivery,
        object: ObjectId,
        comparison: &mut Option<Comparison>,
    ) -> Result<bool, Error> {
        let read = self.leader.read(|namespace| {
            let (marked, inode) = (namespace.marked_stores(object), namespace.shared_inode(object.ino)?);
            let (_, listed) = inode.and_then(|inode| inode.placed_object(object.stripe)).unwrap_or_default();
            Ok(Vec::from_iter(marked?.into_iter().filter(|store| !listed.contains(store))))
        });
        let mut is_done = true;
        for store in read.await? {
            // The lists are walked again when a store returns.
            if !self.stores.is_up(store) && !self.stores.is_removed(store)? {
                continue;
            }
            match self.permit(object, store, comparison).await? {
                Ok(permit) => {
                    let (destroyed, outcome) = oneshot::channel();
                    let copy = GarbageCopy { permit, destroyed };
                    match delivery {
                        Delivery::InPage => self.garbage.push(copy),
                        Delivery::AtOnce => Box::pin(self.destroy(vec![copy])).await?,
                    }
                    is_done &= outcome.await.is_ok();
                }
                // A drain goes by the counters of the listed copies, and has to know that it is needed.
                Err(Wait::Damaged | Wait::LastInService) => {
                    Box::pin(self.leader.run(|change| change.add_stale_copy(object, store))).await?
                }
                Err(Wait::MayBeNewer | Wait::Uncompared) => is_done = false,
            }
        }
        Ok(is_done)
    }

    pub(super) async fn destroy_page(self: Arc<Self>, mut page: Vec<GarbageCopy>) {
        let mut parts = Vec::new();
        page.sort_by_key(|copy| copy.permit.store());
        while let Some(store) = page.first().map(|copy| copy.permit.store()) {
            let count = page.partition_point(|copy| copy.permit.store() == store).min(FILES_PER_PAGE);
            parts.push(self.destroy(page.drain(..count).collect()));
        }
        join_all(parts).await.into_iter().for_each(|result| self.leader.worker(Work::Repairs).note(result));
    }

    /// For some copies on one store.
    async fn destroy(&self, mut copies: Vec<GarbageCopy>) -> Result<(), Error> {
        let store = copies[0].permit.store();
        if !self.stores.is_removed(store)? {
            let permits = Vec::from_iter(copies.iter().map(|copy| copy.permit));
            let left = self.removals.remove(&permits, ObjectCall::Destroy).await?;
            copies.retain(|copy| !left.contains(&(copy.permit.object(), store)));
        }
        for copies in copies.chunks(FILES_PER_BATCH) {
            let permits = Vec::from_iter(copies.iter().map(|copy| copy.permit));
            let damaged = self.leader.read(|namespace| namespace.forget_copies(&permits)).await?;
            damaged.into_iter().for_each(|object| self.leader.due.suspects.add(object));
        }
        copies.into_iter().for_each(|copy| _ = copy.destroyed.send(()));
        Ok(())
    }
}
