//! Destroys the stale copies that no inode lists.

use super::Rebuilder;
use super::schedule::Delivery;
use crate::mds::leader::{FILES_PER_BATCH, logged};
use crate::mds::stores::by_store;
use crate::model::{Error, ObjectId, StoreNumber, record};
use crate::namespace::ObjectCopies;
use crate::rpc::{ObjectCall, ObjectList, ObjectRequest};
use futures_util::future::join_all;
use std::sync::Arc;
use tokio::sync::oneshot;

pub struct GarbageCopy {
    object: ObjectId,
    /// It is dropped if the copy is left.
    destroyed: oneshot::Sender<()>,
}

impl Rebuilder {
    /// Destroys the object's stale copies that no inode lists. The caller holds the object's lock. False if one is left
    /// on a store that is in service.
    pub(super) async fn remove_garbage(&self, delivery: Delivery, object: ObjectId) -> Result<bool, Error> {
        let read = self.leader.read(|namespace| {
            let (marks, inode) = (namespace.marks_of(object.ino), namespace.shared_inode(object.ino)?);
            let (marks, placed) = (marks?, inode.and_then(|inode| inode.placed_object(object.stripe)));
            let copies = placed.map(|placed| ObjectCopies::of(placed, &marks));
            Ok((marks, copies))
        });
        let ((marks, copies), mut is_done) = (read.await?, true);
        // An unlisted copy may be all that is left of the object. The lists are walked again when a store returns.
        let is_spare = copies.as_ref().is_none_or(|copies| self.stores.latest().serving(copies) > 0);
        let listed = copies.map(|copies| copies.listed).unwrap_or_default();
        for (marked, store) in marks.into_keys() {
            let is_garbage = marked == object && !listed.contains(&store);
            if is_garbage && (self.stores.is_removed(store)? || (is_spare && self.stores.is_up(store))) {
                let (destroyed, outcome) = oneshot::channel();
                let copy = GarbageCopy { object, destroyed };
                match delivery {
                    Delivery::InPage => self.garbage.push((store, copy)),
                    Delivery::AtOnce => Box::pin(self.destroy(store, vec![copy])).await?,
                }
                is_done &= outcome.await.is_ok();
            }
        }
        Ok(is_done)
    }

    pub(super) async fn destroy_page(self: Arc<Self>, page: Vec<(StoreNumber, GarbageCopy)>) {
        let stores = by_store(page).into_iter().map(|(store, copies)| self.destroy(store, copies));
        join_all(stores).await.into_iter().for_each(logged);
    }

    async fn destroy(&self, store: StoreNumber, mut copies: Vec<GarbageCopy>) -> Result<(), Error> {
        self.leader.sync().await?;
        if !self.stores.is_removed(store)? {
            let destroy = |copy: &GarbageCopy| {
                let object = copy.object.into();
                ObjectRequest::new(object, ObjectCall::Destroy(ObjectList::of([object])))
            };
            let destroyed = self.stores.call_each([(store, copies)].into(), destroy).await;
            copies = destroyed.into_iter().map(|(copy, _)| copy).collect();
        }
        for copies in copies.chunks(FILES_PER_BATCH) {
            let rows = || copies.iter().map(|copy| (record::stale_key(copy.object, store), None)).collect();
            self.leader.read(|namespace| namespace.commit(rows())).await?;
        }
        copies.into_iter().for_each(|copy| _ = copy.destroyed.send(()));
        Ok(())
    }
}
