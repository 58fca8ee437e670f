//! Frees what only removed snapshots have needed. The lists of saved records are the queue, so a new leader goes on.

use super::Snapshots;
use crate::client::Client;
use crate::host::now_ns;
use crate::mds::leader::{Leader, Work};
use crate::model::record::{self, UNUSED_CHUNKS};
use crate::model::{Error, Inode, SnapshotId};
use crate::namespace::saved::{self, Saved};
use crate::namespace::{Batch, MetadataTransaction, Namespace, Store, read_all};
use crate::peers::Options;
use crate::rpc::{AllocateMode, CHUNK_BYTES, SnapshotState};
use rustix::io::Errno;
use std::time::Duration;
use tokio::time::timeout;

const ROWS_PER_PAGE: usize = 256;
/// A batch ends at this size. Each file that it destroys counts as the largest record of a purge.
const BATCH_BYTES: usize = 1 << 20;
const PURGE_BYTES_MAX: usize = 16 << 10;
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Sweeps until it is dropped.
pub async fn run(snapshots: &Snapshots) {
    let worker = snapshots.leader.worker(Work::Snapshots);
    // A store that is out of service holds up only the second.
    let (chunks_due, removed) = (tokio::sync::Notify::new(), &snapshots.removed);
    let records = async {
        loop {
            if worker.step(sweep_all(snapshots)).await {
                chunks_due.notify_one();
            }
            worker.note(snapshots.leader.namespace(|namespace| namespace.forget_former_trees()));
            let _ = timeout(RETRY_INTERVAL, removed.notified()).await;
        }
    };
    let chunks = async {
        loop {
            match snapshots.leader.worker(Work::Chunks).step(free_chunks(&snapshots.leader)).await {
                true => chunks_due.notified().await,
                false => _ = timeout(RETRY_INTERVAL, chunks_due.notified()).await,
            }
        }
    };
    tokio::join!(biased; records, chunks);
}

/// False if there was nothing to do.
async fn sweep_all(snapshots: &Snapshots) -> Result<bool, Error> {
    let removed = snapshots.leader.index(|index| index.snapshots.in_state(SnapshotState::Removed))?;
    for &(id, root) in &removed {
        // Nothing is added to the list of a removed snapshot, so it is complete once all batches are committed.
        snapshots.leader.sync().await?;
        let mut from = saved::list_prefix(id);
        loop {
            let page = snapshots.leader.scan(&saved::list_prefix(id), &from, ROWS_PER_PAGE).await?;
            let keys: Vec<Vec<u8>> = page.into_iter().map(|(key, _)| key).collect();
            let Some(last) = snapshots.leader.read(|namespace| namespace.sweep(id, &keys)).await? else {
                break;
            };
            from = [&last[..], &[0]].concat();
            snapshots.leader.sync().await?;
        }
        let _alone = snapshots.taking.lock().await;
        if !snapshots.leader.index(|index| index.snapshots.has_any(root))? {
            match snapshots.mark_root(root, false).await {
                Err(Error::Errno(Errno::NOENT)) => {}
                result => result?,
            }
        }
        snapshots.leader.namespace(|namespace| namespace.put_snapshot(id, None))?;
    }
    snapshots.leader.sync().await.map(|()| !removed.is_empty())
}

impl<S: Store> Namespace<S> {
    /// Hands some listed records of a removed snapshot to the one before it, or drops those that no other needs.
    /// Returns the last that it has dealt with.
    fn sweep(&mut self, id: SnapshotId, listed: &[Vec<u8>]) -> Result<Option<Vec<u8>>, Error> {
        let read = |listed: &Vec<u8>| {
            let (_, _, key) = saved::parse_listed(listed).ok_or(Errno::IO)?;
            self.store().read(&key)?.map(|value| Saved::decode(&key, &value)).transpose()
        };
        let (mut dropped, mut added, mut unused, mut bytes, mut last) =
            (Vec::new(), Vec::new(), Vec::new(), 0, None);
        for (listed, saved) in listed.iter().zip(read_all(listed.iter().map(read))?) {
            // A batch may have cancelled it meanwhile.
            if let Some(saved) = saved.filter(|saved| saved.until == id) {
                bytes += saved.value.as_ref().map_or(0, Vec::len)
                    + if saved.key.starts_with(saved::OBJECTS) { PURGE_BYTES_MAX } else { 0 };
                match self.latest_needing(&saved) {
                    Some(until) => added.push(Saved { until, ..saved.clone() }),
                    None => unused.push(saved.clone()),
                }
                dropped.push(saved);
            }
            last = Some(listed.clone());
            if bytes >= BATCH_BYTES {
                break;
            }
        }
        let (released, _, mut batch) =
            self.attempt(now_ns(), |change| read_all(unused.iter().map(|saved| change.release_saved(saved))));
        released?;
        batch.extend(self.saved_rows(&dropped, &added));
        self.commit(batch).map(|()| last)
    }
}

impl<S: Store> MetadataTransaction<'_, S> {
    /// Frees the data that a saved record has kept.
    fn release_saved(&mut self, saved: &Saved) -> Result<(), Error> {
        let ino = match &saved.key[..1] {
            saved::OBJECTS => Some(saved::owner_of(&saved.key)),
            saved::CHUNKS | saved::KEEPERS => saved.decoded()?,
            _ => None,
        };
        let Some(inode) =
            ino.map(|ino| self.stored_inode(ino)).transpose()?.flatten().filter(Inode::is_for_snapshots)
        else {
            return Ok(());
        };
        if inode.keeps > 1 {
            if saved.key.starts_with(saved::CHUNKS) {
                self.write(
                    record::key(UNUSED_CHUNKS[0], inode.ino, &record::cookie_of(&saved.key).to_be_bytes()),
                    Vec::new(),
                );
            }
            self.put(&Inode { keeps: inode.keeps - 1, ..inode });
            return Ok(());
        }
        #[cfg(test)]
        if inode.keeps > 0 && crate::sim::has(crate::sim::CanaryBug::LeaksKeepers) {
            return Ok(());
        }
        // A daemon that has died while it kept a chunk leaves its handle behind.
        let handles = record::opens_prefix(inode.ino);
        self.scan(&handles, &handles, usize::MAX)?.into_iter().for_each(|(key, _)| self.erase(key));
        self.destroy(&inode)
    }
}

/// Punches the unused chunks out of the keepers that are still needed. False if some are left.
async fn free_chunks(leader: &Leader) -> Result<bool, Error> {
    let (mut from, mut is_done) = (UNUSED_CHUNKS.to_vec(), true);
    loop {
        let page = leader.scan(UNUSED_CHUNKS, &from, ROWS_PER_PAGE).await?;
        let Some((last, _)) = page.last() else { return Ok(is_done) };
        from = [&last[..], &[0]].concat();
        let (client, place) = (Client::over(leader.peers.clone(), &Options::default()), |key: &[u8]| {
            (saved::owner_of(key), record::cookie_of(key))
        });
        for run in page.chunk_by(|(one, _), (next, _)| (place(one).0, place(one).1 + 1) == place(next)) {
            let (keeper, first) = place(&run[0].0);
            let punch = client.allocate(
                keeper,
                AllocateMode::PunchHole as u32,
                first * CHUNK_BYTES,
                run.len() as u64 * CHUNK_BYTES,
            );
            let punched =
                if leader.load(&[keeper]).await?.is_empty() { Ok(()) } else { Box::pin(punch).await };
            match punched {
                Ok(()) => leader.namespace(|namespace| {
                    namespace.commit(Batch::from_iter(run.iter().map(|(key, _)| (key.clone(), None))))
                })?,
                Err(error) => {
                    tracing::warn!(keeper, %error, "cannot free data of a removed snapshot; it is tried again later");
                    is_done = false;
                }
            }
        }
    }
}
