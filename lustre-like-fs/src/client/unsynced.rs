//! The objects that this node has written and not synced, each with the [`WriteVerifier`] of its first such write. If a later reply
//! has another, the servers may have lost that write, and the next fsync or close has to fail.

mod own_files;
mod settle;

use super::Client;
use crate::cache::UntrackedChanges;
use crate::model::{Error, ObjectId, ObjectRef};
use crate::rpc::{ObjectCall, ObjectList, WriteVerifier};
use base::limits::shrinkable;
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// A close this soon after a reply does not check the verifiers again. Its check is only best effort, because a loss can
/// also follow the close. An fsync always checks.
const FRESH: Duration = Duration::from_secs(1);

/// Orders the replies to writes.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct WriteSequence(u64);

struct UnsyncedWrite {
    losses: u64,
    /// The sequence number of the latest write.
    ticket: WriteSequence,
    heard: Option<Instant>,
}

#[derive(Default)]
pub struct UnsyncedWrites {
    objects: BTreeMap<ObjectId, UnsyncedWrite>,
    by_age: BTreeMap<WriteSequence, ObjectId>,
    last: WriteSequence,
    untracked: UntrackedChanges,
    /// A task is settling the oldest objects.
    is_shrinking: bool,
    /// The files whose loss a client without a cache has yet to report.
    lost: BTreeSet<u64>,
}

impl UnsyncedWrites {
    fn of(&self, ino: u64) -> impl Iterator<Item = (ObjectId, &UnsyncedWrite)> {
        self.objects
            .range(ObjectId { ino, stripe: 0 }..=ObjectId { ino, stripe: u32::MAX })
            .map(|(object, entry)| (*object, entry))
    }

    fn written_until(&self, ino: u64, ticket: WriteSequence) -> Vec<ObjectId> {
        self.of(ino).filter(|(_, entry)| entry.ticket <= ticket).map(|(object, _)| object).collect()
    }

    fn insert(&mut self, object: ObjectId, losses: u64, heard: Option<Instant>) -> Option<u64> {
        self.last.0 += 1;
        self.by_age.insert(self.last, object);
        let old = self.objects.insert(object, UnsyncedWrite { losses, ticket: self.last, heard })?;
        self.by_age.remove(&old.ticket);
        Some(old.losses)
    }

    fn remove(&mut self, object: ObjectId) {
        self.objects.remove(&object).inspect(|entry| _ = self.by_age.remove(&entry.ticket));
    }
}

impl Client {
    /// Takes over the table of the last daemon.
    pub(crate) fn resume_unsynced(&self, objects: impl IntoIterator<Item = (ObjectId, u64)>) {
        let mut unsynced = self.unsynced.lock();
        objects.into_iter().for_each(|(object, losses)| _ = unsynced.insert(object, losses, None));
    }

    /// Checks the verifiers in a reply about a file's objects for lost writes.
    pub(super) fn verify(&self, ino: u64, verifiers: &[WriteVerifier], is_change: bool) {
        let mut table = self.unsynced.lock();
        let unsynced = &mut *table;
        // A server of format 2 sends no verifiers.
        unsynced.untracked.0 += u64::from(is_change && verifiers.is_empty());
        for &WriteVerifier { stripe, losses } in verifiers {
            let object = ObjectId { ino, stripe };
            let known = unsynced.objects.get(&object).map(|entry| entry.losses);
            let has_lost = known.is_some_and(|known| known < losses);
            #[cfg(test)]
            let has_lost = has_lost && !crate::sim::has(crate::sim::CanaryBug::IgnoresLostWrites);
            // A write is also lost if its reply arrives late, with a lower loss count than the one already known.
            if has_lost || (is_change && known > Some(losses)) {
                self.report_loss(unsynced, ino);
            }
            if is_change || has_lost {
                let losses = losses.max(known.unwrap_or(0));
                if unsynced.insert(object, losses, Some(Instant::now())) != Some(losses) {
                    self.log_unsynced(object, Some(losses));
                }
            }
        }
        self.limit_unsynced(table);
    }

    /// The state at the start of a sync, with the stripes that this node has changed.
    pub(super) fn begin_sync(&self, ino: u64) -> (WriteSequence, UntrackedChanges, Vec<u32>) {
        let unsynced = self.unsynced.lock();
        (unsynced.last, unsynced.untracked, unsynced.of(ino).map(|(object, _)| object.stripe).collect())
    }

    /// Ends a sync of all objects of a file that began at `ticket`. Fails once for a lost write, unless a mount reports the
    /// loss.
    pub(super) fn conclude_sync(&self, ino: u64, ticket: WriteSequence, synced: &[u32]) -> Result<(), Error> {
        let unsynced = &mut *self.unsynced.lock();
        for object in unsynced.written_until(ino, ticket) {
            // A written object that the sync did not reach has become a hole again in a power cut.
            if !synced.contains(&object.stripe) {
                self.report_loss(unsynced, ino);
            }
            self.forget_unsynced(unsynced, object);
        }
        if unsynced.lost.remove(&ino) { Err(Errno::IO.into()) } else { Ok(()) }
    }

    /// Whether a close has to wait for writes, or to check that none was lost.
    pub(crate) fn has_unsettled_writes(&self, ino: u64) -> bool {
        self.cache().is_some_and(|cache| cache.has_buffers(ino)) || !self.unheard_of(ino).is_empty()
    }

    /// Returns when the servers have the file's writes, and any loss of them is known.
    pub(crate) async fn settle_writes(&self, ino: u64) -> Result<(), Error> {
        if let Some(cache) = self.cache() {
            cache.drain_buffers(self, ino).await;
        }
        let stripes = self.unheard_of(ino);
        if stripes.is_empty() {
            return Ok(());
        }
        let stat = |object: ObjectRef| {
            stripes.contains(&object.stripe).then(|| ObjectCall::Stat(ObjectList::of([object])))
        };
        let answered = self.call_objects(&*self.file(ino).await?, stat).await?;
        let mut unsynced = self.unsynced.lock();
        for (stripe, _) in answered {
            unsynced
                .objects
                .entry(ObjectId { ino, stripe })
                .and_modify(|entry| entry.heard = Some(Instant::now()));
        }
        Ok(())
    }

    fn unheard_of(&self, ino: u64) -> Vec<u32> {
        let unsynced = self.unsynced.lock();
        let fresh = shrinkable(FRESH, Duration::ZERO);
        let old =
            unsynced.of(ino).filter(|(_, entry)| entry.heard.is_none_or(|heard| heard.elapsed() >= fresh));
        old.map(|(object, _)| object.stripe).collect()
    }

    /// Forgets the file's writes up to `ticket`, lost or not, after a truncation has discarded all its data.
    pub(super) fn discard_unsynced(&self, ino: u64, ticket: WriteSequence) {
        let unsynced = &mut *self.unsynced.lock();
        for object in unsynced.written_until(ino, ticket) {
            self.forget_unsynced(unsynced, object);
        }
        unsynced.lost.remove(&ino);
    }

    /// Hands over the writes that were made for another node, as their verifiers. `None` if one may be lost already.
    pub(crate) fn take_unsynced(&self, ino: u64) -> Option<Vec<WriteVerifier>> {
        let unsynced = &mut *self.unsynced.lock();
        let all: Vec<WriteVerifier> = unsynced
            .of(ino)
            .map(|(object, entry)| WriteVerifier { stripe: object.stripe, losses: entry.losses })
            .collect();
        all.iter()
            .for_each(|verifier| self.forget_unsynced(unsynced, ObjectId { ino, stripe: verifier.stripe }));
        unsynced.untracked.0 += all.len() as u64;
        (!unsynced.lost.remove(&ino)).then_some(all)
    }

    fn forget_unsynced(&self, unsynced: &mut UnsyncedWrites, object: ObjectId) {
        unsynced.remove(object);
        self.log_unsynced(object, None);
    }

    fn log_unsynced(&self, object: ObjectId, losses: Option<u64>) {
        self.cache().inspect(|cache| cache.state().log_unsynced(object, losses));
    }

    fn report_loss(&self, unsynced: &mut UnsyncedWrites, ino: u64) {
        tracing::error!(
            ino,
            "all copies may have lost writes that were not synced; the next fsync or close of the file fails"
        );
        match self.cache() {
            Some(cache) => {
                let mut state = cache.state();
                state.set_failure(ino, Some(Errno::IO));
                state.set_extent(ino, None);
            }
            None => drop(unsynced.lost.insert(ino)),
        }
    }
}
