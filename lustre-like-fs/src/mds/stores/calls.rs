//! Asks many stores about their copies at once.

use super::Stores;
use crate::model::{Error, Inode, ObjectHistory, ObjectId, ObjectRef, ObjectStat, ObjectState, StoreNumber};
use crate::namespace::{Namespace, ObjectCopies, Store, read_all};
use crate::rpc::{ObjectCall, ObjectList, VersionStamp};
use futures_util::future::join_all;
use rustix::io::Errno;
use std::collections::{BTreeMap, HashMap};

/// What a store has reported about its copy of an object.
#[derive(Clone, Copy)]
pub struct CopyObservation {
    pub stat: ObjectStat,
    pub stamp: VersionStamp,
}

#[derive(Default)]
pub struct StoreReplies {
    seen: HashMap<(ObjectId, StoreNumber), CopyObservation>,
    /// Each object's [`ObjectHistory::lives`] when its stores were asked.
    lives: HashMap<ObjectId, u64>,
    /// The stores that have not answered, and are not known to be out of service either.
    pub silent: Vec<StoreNumber>,
}

impl StoreReplies {
    /// `None` if the store was not asked about the object, or has failed.
    pub fn get(&self, object: ObjectId, store: StoreNumber) -> Option<CopyObservation> {
        self.seen.get(&(object, store)).copied()
    }

    /// Like [`StoreReplies::get`], but `None` too if the copy has begun a new life since the store was asked. A page
    /// waits for its slowest store, and a copy can be removed and made again meanwhile.
    pub fn of_present_life(
        &self,
        object: ObjectId,
        store: StoreNumber,
        history: &ObjectHistory,
    ) -> Option<CopyObservation> {
        let is_present = history.note(store).born <= *self.lives.get(&object)?;
        #[cfg(test)]
        let is_present = is_present || crate::sim::has(crate::sim::CanaryBug::TrustsEarlierLife);
        self.get(object, store).filter(|_| is_present)
    }

    /// `None` unless the copy can be read.
    pub fn stamp(&self, object: ObjectId, store: StoreNumber) -> Option<VersionStamp> {
        self.get(object, store).filter(|_| self.has(object, store)).map(|seen| seen.stamp)
    }

    /// Whether the copy can be read.
    pub fn has(&self, object: ObjectId, store: StoreNumber) -> bool {
        self.get(object, store).is_some_and(|seen| seen.stat.state() != ObjectState::Lost)
    }
}

struct AskedCopy {
    store: StoreNumber,
    /// With the version that the copy should have.
    object: ObjectRef,
    lives: u64,
}

fn with_histories<S: Store>(
    namespace: &Namespace<S>,
    copies: impl Iterator<Item = (StoreNumber, ObjectRef)>,
) -> Result<Vec<AskedCopy>, Error> {
    read_all(copies.map(|(store, object)| {
        let ObjectHistory { version, lives, .. } = namespace.history(object.into())?;
        Ok(AskedCopy { store, object: ObjectRef { version, ..object }, lives })
    }))
}

impl Stores {
    /// Calls the stores in service about their current copies in these files.
    pub async fn ask(
        &self,
        inodes: &[Inode],
        call: impl Fn(ObjectList) -> ObjectCall,
    ) -> Result<StoreReplies, Error> {
        // Read apart, the number of a rebuild that has begun in between would let its half-made copy take a version.
        let current_copies = |namespace: &mut Namespace<_>| {
            let objects = read_all(inodes.iter().map(|inode| namespace.copies_in(inode)))?;
            let copies =
                objects.into_iter().flatten().flat_map(|ObjectCopies { object, current, .. }| {
                    current.into_iter().map(move |store| (store, object))
                });
            with_histories(namespace, copies)
        };
        let mut asked = self.leader.read(current_copies).await?;
        asked.retain(|copy| self.is_up(copy.store));
        self.call_stores(asked, None, call).await
    }

    /// EIO unless the stores still have a file that is about to replace another. Its writer may have looked long ago.
    pub async fn check_replacement(&self, ino: u64) -> Result<(), Error> {
        let Some(inode) = self.leader.load(&[ino]).await?.pop().filter(|inode| inode.awaits_name) else {
            return Ok(());
        };
        let answers = self.ask(std::slice::from_ref(&inode), ObjectCall::Stat).await?;
        let is_present = |ObjectCopies { object, current, .. }: ObjectCopies| {
            let mut seen = current.into_iter().filter_map(|store| answers.get(object.into(), store));
            seen.any(|CopyObservation { stat, .. }| {
                stat.state() != ObjectState::Lost && stat.length >= inode.object_length(object.stripe)
            })
        };
        Ok(self.leader.copies_in(&inode)?.into_iter().all(is_present).then_some(()).ok_or(Errno::IO)?)
    }

    pub async fn stat(&self, copies: Vec<(StoreNumber, ObjectRef)>) -> Result<StoreReplies, Error> {
        self.ask_stores(copies, None, ObjectCall::Stat).await
    }

    /// One RPC to each store, about copies that should have their objects' versions. `registering`: a store and its new
    /// run.
    pub async fn ask_stores(
        &self,
        copies: Vec<(StoreNumber, ObjectRef)>,
        registering: Option<(StoreNumber, u64)>,
        call: impl Fn(ObjectList) -> ObjectCall,
    ) -> Result<StoreReplies, Error> {
        let asked = self.leader.read(|namespace| with_histories(namespace, copies.iter().copied())).await?;
        self.call_stores(asked, registering, call).await
    }

    async fn call_stores(
        &self,
        asked: Vec<AskedCopy>,
        registering: Option<(StoreNumber, u64)>,
        call: impl Fn(ObjectList) -> ObjectCall,
    ) -> Result<StoreReplies, Error> {
        let (mut answers, mut lists) = (StoreReplies::default(), BTreeMap::<StoreNumber, ObjectList>::new());
        self.leader.namespace(|namespace| {
            for AskedCopy { store, object, lives } in asked {
                let list = lists.entry(store).or_default();
                list.run = registering
                    .filter(|(new, _)| *new == store)
                    .map_or(namespace.store_record(store).run, |(_, run)| run);
                list.objects.push(object);
                list.lives.push(lives);
                answers.lives.insert(object.into(), lives);
            }
            Ok(())
        })?;
        let calls: Vec<_> =
            lists.iter().map(|(store, list)| self.leader.peers.store(*store, call(list.clone()))).collect();
        for (response, (store, list)) in join_all(calls).await.into_iter().zip(lists) {
            let copies = list.objects.into_iter().map(|object| (object.into(), store));
            match response {
                Ok(response) => {
                    self.note_generation(store, list.run, response.generation)?;
                    let stamps =
                        response.stamps.into_iter().chain(std::iter::repeat(VersionStamp::default()));
                    let seen = response.stats.into_iter().zip(stamps);
                    answers
                        .seen
                        .extend(copies.zip(seen.map(|(stat, stamp)| CopyObservation { stat, stamp })));
                }
                Err(error) => {
                    tracing::debug!(%store, %error, "background work on objects failed");
                    let is_final = matches!(error, Error::Down { .. } | Error::Directory { .. });
                    answers.silent.extend((!is_final).then_some(store));
                }
            }
        }
        Ok(answers)
    }
}
