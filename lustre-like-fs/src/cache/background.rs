//! A cache's start and end, and its periodic work: flushing, eviction, spare files, forgetting expired names.

use super::revoke::CallbackService;
use super::state::{CacheState, LockDemand};
use super::{Backend, Cache, InstalledReply, checked, now};
use crate::model::{Error, StoreNumber};
use crate::peers::must_retry;
use crate::rpc::{
    CALLBACKS, CacheRequest, IoAccessMode, MetadataCall, ObjectCall, ObjectList, RequestNumber,
};
use base::limits::shrinkable;
use fuse::RetainedWrite;
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// For how long changes and small writes are gathered.
const GATHER: Duration = Duration::from_millis(100);
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);

impl Cache {
    /// Takes over from the last daemon, then works until it is dropped.
    pub async fn run(self: Arc<Self>, client: impl Backend, writes: Vec<RetainedWrite>) {
        self.peers
            .transport
            .serve(CALLBACKS, Arc::new(CallbackService(client.clone(), self.clone(), Default::default())));
        let unsynced = self.state().log.contents.unsynced.clone();
        client.inherit_unsynced(unsynced);
        let started = now().steady.as_nanos() as RequestNumber;
        let has_predecessor =
            !self.state().log.is_unused() || self.predecessor.has_cached() || !writes.is_empty();
        if has_predecessor && let Err(error) = self.resume(&client, writes).await {
            return tracing::error!(%error, "cannot take over the file cache of the last daemon");
        }
        if has_predecessor {
            client.on_resumed();
        }
        let _ = self.predecessor.resumed.set(());
        let release = async {
            if has_predecessor {
                self.predecessor.outlive().await;
                let request = CacheRequest { number: started - 1, ..CacheRequest::default() };
                // If this call fails, the server revokes the previous daemon's locks one by one.
                let _ = self.peers.send_metadata(MetadataCall::ReleaseAll(()), Some(request), false).await;
            }
        };
        tokio::join!(release, self.flush_periodically(&client), self.evict(&client), self.keep_spares());
    }

    async fn resume(
        self: &Arc<Self>,
        client: &impl Backend,
        mut writes: Vec<RetainedWrite>,
    ) -> Result<(), Error> {
        let buffered: Vec<_> = writes.iter().map(|write| (write.ino(), write.range())).collect();
        let locks = self.state().inherited_locks(&buffered);
        let call = locks.request().map(MetadataCall::Resume);
        let take_over = |state: &mut CacheState, InstalledReply { response, .. }| {
            checked(response).map(|_| state.resume_locks(&locks, &buffered))
        };
        loop {
            let result = match (self.flush().await, &call) {
                (Ok(()), Some(call)) => self.exchange(call, take_over).await.and_then(|result| result),
                (flushed, _) => flushed,
            };
            if !must_retry(&result).await {
                break result?;
            }
        }
        #[cfg(test)]
        writes.retain(|_| !crate::sim::has(crate::sim::CanaryBug::DropsInheritedWrites));
        // Resend in time order: the last write gives the file its mtime.
        writes.sort_by_key(RetainedWrite::time);
        for mut write in writes {
            let last = write.last_unique();
            if self.predecessor.has_read(last) && !self.was_executed(last) {
                write = write.roll_back();
            }
            let need = LockDemand::new(now().steady, write.ino(), IoAccessMode::Write);
            match self.try_io(&LockDemand { is_urgent: true, bytes: Some(write.range()), ..need }) {
                _ if write.range().is_empty() => write.finish(),
                Some(lock) => self.resend(client, lock, write),
                // The server no longer has the file's handle.
                None => {
                    self.state().set_failure(write.ino(), Some(Errno::IO));
                    write.finish();
                }
            }
        }
        let times = self.state().resume_times(now());
        times.into_iter().for_each(|ino| self.start_recording_time(client, ino));
        Ok(())
    }

    async fn flush_periodically(self: &Arc<Self>, client: &impl Backend) {
        let (mut next_sweep, mut next_writes) = (Duration::ZERO, Duration::ZERO);
        loop {
            self.due.flush_soon.notified().await;
            let _ = timeout(shrinkable(GATHER, GATHER / 100), self.due.flush_now.notified()).await;
            if now().steady >= next_writes {
                next_writes = now().steady + GATHER;
                self.start_gathered_writes(client, GATHER);
            }
            let may_lower = self.state().lower_idle_locks(now().steady);
            let has_releases = self.state().requests.has_releases();
            let flushed = self.send_changes(has_releases).await;
            let has_names = now().steady < next_sweep || {
                next_sweep = now().steady + SWEEP_INTERVAL;
                self.state().sweep(now().steady)
            };
            if must_retry(&flushed).await || has_names || may_lower || self.writeback.bytes() > 0 {
                self.due.flush_soon.notify_one();
            }
        }
    }

    async fn keep_spares(&self) {
        loop {
            self.due.spares.notified().await;
            if !self.is_serving() || self.is_leaving.load(Relaxed) {
                continue;
            }
            let spares = self.state().create_spares(now());
            if spares.is_empty() || self.flush().await.is_err() {
                continue;
            }
            self.state().add_spares(&spares);
            let mut lists = BTreeMap::<StoreNumber, ObjectList>::new();
            for (object, stores) in spares.iter().filter_map(|inode| inode.placed_object(0)) {
                stores.into_iter().for_each(|store| lists.entry(store).or_default().objects.push(object));
            }
            let hints =
                lists.into_iter().map(|(store, list)| self.peers.store(store, ObjectCall::Prefetch(list)));
            let _ = timeout(GATHER, futures_util::future::join_all(hints)).await;
        }
    }

    async fn evict(self: &Arc<Self>, client: &impl Backend) {
        self.predecessor.outlive().await;
        loop {
            self.due.eviction.notified().await;
            let inos = self.state().begin_eviction(self.bytes_max / 8 * 7);
            if inos.is_empty() || self.give_up(client, inos, true).await.is_err() {
                sleep(GATHER).await;
            }
            self.due.flush_soon.notify_one();
        }
    }

    /// Sends everything to the servers and gives up all locks for good, so that nobody waits for this node after its end.
    pub async fn leave(self: &Arc<Self>, client: &impl Backend) -> Result<(), Error> {
        // Only the first call does the work: after it the node may be DOWN already.
        if self.is_leaving.swap(true, Relaxed) {
            return Ok(());
        }
        self.predecessor.resumed.wait().await;
        self.drain_all(client).await;
        self.revoke_all(client, false, false).await?;
        self.exchange(&MetadataCall::Leave(()), |_, reply| checked(reply.response).map(drop)).await?
    }
}
