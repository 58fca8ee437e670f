//! Takes objects out of the table of unsynced writes without an fsync of their files: when the table is full, and for
//! sync(2). An object leaves only when its writes are known to be durable, or its file is marked as having lost one.

use super::{UnsyncedWrites, WriteSequence};
use crate::client::Client;
use crate::model::{Error, ObjectId, ObjectRef};
use crate::rpc::{MetadataCall, ObjectCall, ObjectList, WriteOutcome, WriteVerifier};
use base::limits::shrinkable;
use futures_util::future::join_all;
use parking_lot::MutexGuard;
use rustix::io::Errno;

/// Beyond this many objects, the oldest are settled in the background. By then the servers have normally synced them.
const OBJECTS_MAX: usize = 32_768;
/// How many more may gather while the servers do not answer. Beyond that, the files of the oldest count as failed.
const BACKLOG_MAX: usize = 65_536;
const OBJECTS_PER_BATCH: usize = 256;

fn objects_max() -> usize {
    #[cfg(test)]
    if crate::sim::has_smallest_table() {
        return 1;
    }
    shrinkable(OBJECTS_MAX, 1)
}

impl UnsyncedWrites {
    /// Up to `count` of the objects that were written longest ago, and not after `until`.
    fn oldest(&self, count: usize, until: WriteSequence) -> Vec<(WriteSequence, ObjectId)> {
        self.by_age.range(..=until).take(count).map(|(ticket, object)| (*ticket, *object)).collect()
    }
}

impl Client {
    /// Keeps the table within its bounds, after an insertion.
    pub(super) fn limit_unsynced(&self, mut unsynced: MutexGuard<'_, UnsyncedWrites>) {
        if unsynced.objects.len() <= objects_max() {
            return;
        }
        #[cfg(test)]
        if crate::sim::has(crate::sim::CanaryBug::ForgetsOldWrites) {
            let oldest = unsynced.oldest(1, unsynced.last);
            return self.forget_unsynced(&mut unsynced, oldest[0].1);
        }
        let excess = unsynced.objects.len().saturating_sub(objects_max() + shrinkable(BACKLOG_MAX, 256));
        for (ticket, object) in unsynced.oldest(excess, unsynced.last) {
            self.fail_unsynced(&mut unsynced, ticket, object);
        }
        if !std::mem::replace(&mut unsynced.is_shrinking, true) {
            // The task's first step runs on this thread.
            drop(unsynced);
            // One file whose stores are away must not hold up all others.
            let client = Client { waits_for_stores: false, ..self.clone() };
            self.peers.transport.spawn(client.shrink_unsynced());
        }
    }

    async fn shrink_unsynced(self) {
        loop {
            let batch = {
                let mut unsynced = self.unsynced.lock();
                if unsynced.objects.len() <= objects_max() {
                    unsynced.is_shrinking = false;
                    return;
                }
                let count = unsynced.objects.len() - objects_max().div_ceil(2);
                unsynced.oldest(count.min(OBJECTS_PER_BATCH), unsynced.last)
            };
            for (ticket, object, error) in self.settle(&batch).await {
                // The next daemon takes the table over.
                if matches!(error, Error::Stopped) {
                    return;
                }
                tracing::warn!(object.ino, %error, "cannot sync a write that this node can no longer keep track of");
                self.fail_unsynced(&mut self.unsynced.lock(), ticket, object);
            }
        }
    }

    /// Returns when each write that the servers have from this client is durable, or its loss is recorded.
    pub(in crate::client) async fn settle_all(&self) -> Result<(), Error> {
        self.settle_where(|_| true).await
    }

    /// The same for the files whose inode numbers are wanted.
    pub(super) async fn settle_where(&self, is_wanted: impl Fn(u64) -> bool) -> Result<(), Error> {
        let until = self.unsynced.lock().last;
        let mut all = self.unsynced.lock().oldest(usize::MAX, until);
        all.retain(|(_, object)| is_wanted(object.ino));
        for batch in all.chunks(OBJECTS_PER_BATCH) {
            if let Some((_, _, error)) = self.settle(batch).await.pop() {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Returns the objects that could not be synced. They stay in the table, and so do those that were written again.
    async fn settle(&self, batch: &[(WriteSequence, ObjectId)]) -> Vec<(WriteSequence, ObjectId, Error)> {
        let list = ObjectList::of(batch.iter().map(|(_, object)| ObjectRef::from(*object)));
        // An older metadata server refuses this call. Every object is then synced.
        let response = self.peers.metadata(MetadataCall::WriteOutcomes(list)).await;
        let outcomes = response.unwrap_or_default().outcomes.into_iter();
        let each = batch.iter().zip(outcomes.chain(std::iter::repeat(WriteOutcome::default())));
        let each = each.map(|(&(ticket, object), outcome)| async move {
            self.settle_object(ticket, object, outcome).await.err().map(|error| (ticket, object, error))
        });
        join_all(each).await.into_iter().flatten().collect()
    }

    async fn settle_object(
        &self,
        ticket: WriteSequence,
        object: ObjectId,
        outcome: WriteOutcome,
    ) -> Result<(), Error> {
        let is_hole = match outcome.losses {
            _ if outcome.is_removed => false,
            Some(losses) => {
                self.verify(object.ino, &[WriteVerifier { stripe: object.stripe, losses }], false);
                false
            }
            None => match self.sync_object(object).await {
                Err(Error::Errno(Errno::NOENT)) => false,
                exists => !exists? && !self.is_removed(object.ino).await?,
            },
        };
        let unsynced = &mut *self.unsynced.lock();
        if is_hole {
            self.fail_unsynced(unsynced, ticket, object);
        } else if unsynced.by_age.contains_key(&ticket) {
            self.forget_unsynced(unsynced, object);
        }
        Ok(())
    }

    /// Syncs one object, and checks its verifier. False if the object does not exist.
    async fn sync_object(&self, object: ObjectId) -> Result<bool, Error> {
        let mut file = self.file(object.ino).await?;
        // The server that orders an append may have added the object.
        if file.object(object.stripe).is_none() {
            file = self.fetch(object.ino).await?.into();
        }
        let sync = |found: ObjectRef| (found.stripe == object.stripe).then_some(ObjectCall::Sync(()));
        // Holes have no server to sync.
        Ok(self.call_objects(&file, sync).await?.iter().any(|(_, response)| response.protocol != 0))
    }

    async fn is_removed(&self, ino: u64) -> Result<bool, Error> {
        match self.fetch(ino).await {
            Err(Error::Errno(Errno::NOENT)) => Ok(true),
            file => file.map(|_| false),
        }
    }

    /// Forgets the write with this ticket and marks its file as failed, unless the object was synced or written since.
    fn fail_unsynced(&self, unsynced: &mut UnsyncedWrites, ticket: WriteSequence, object: ObjectId) {
        if unsynced.by_age.contains_key(&ticket) {
            self.report_loss(unsynced, object.ino);
            unsynced.untracked.0 += 1;
            self.forget_unsynced(unsynced, object);
        }
    }
}
