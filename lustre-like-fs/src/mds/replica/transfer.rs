//! Streams a snapshot of the database from one member to another. It takes no lock, and memory for one page.

use super::machine::AppliedPosition;
use crate::error::Error;
use crate::mds::change::decode;
use crate::mds::record::APPLIED;
use crate::mds::store::{Batch, DiskStore, Snapshot, Store};
use crate::peers::Peers;
use crate::rpc::{GroupCall, GroupResponse, MetadataRow, SnapshotCursor};
use base::NodeId;
use parking_lot::Mutex;
use replog::Voters;
use rustix::io::Errno;
use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::runtime;
use tokio::sync::watch;

const PAGE_BYTES: usize = 512 << 10;
const PAGE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
const ROWS_PER_SCAN: usize = 1_024;

/// The snapshots that are being read, by the node that reads them.
#[derive(Default)]
pub struct SnapshotExports(Mutex<HashMap<NodeId, SnapshotExport>>);

#[derive(Clone)]
struct SnapshotExport {
    snapshot: Arc<Snapshot>,
    index: u64,
    used: Instant,
}

impl SnapshotExports {
    /// ESTALE if this member has no such snapshot. Blocks.
    pub fn page(
        &self,
        disk: &DiskStore,
        reader: NodeId,
        cursor: &SnapshotCursor,
    ) -> Result<GroupResponse, Error> {
        let export = if cursor.from.is_empty() {
            let snapshot = Arc::new(disk.snapshot());
            let applied: AppliedPosition = decode(APPLIED, &snapshot.read(APPLIED)?.ok_or(Errno::STALE)?)?;
            let will_do = applied.generation == cursor.generation && applied.index >= cursor.index;
            will_do.then(|| SnapshotExport { snapshot, index: applied.index, used: Instant::now() })
        } else {
            self.0.lock().remove(&reader).filter(|export| export.index == cursor.index)
        };
        let export = export.ok_or(Errno::STALE)?;
        let (rows, index) = (export.snapshot.page(&cursor.from, PAGE_BYTES)?, Some(export.index));
        if !rows.is_empty() {
            self.0.lock().insert(reader, SnapshotExport { used: Instant::now(), ..export });
        }
        let rows = rows.into_iter().map(|(key, value)| MetadataRow { key, value: Some(value) }).collect();
        Ok(GroupResponse { rows, index, ..GroupResponse::default() })
    }

    /// An abandoned snapshot would keep the database from freeing space.
    pub fn drop_idle(&self) {
        self.0.lock().retain(|_, export| export.used.elapsed() < 3 * PAGE_TIMEOUT);
    }
}

pub struct SnapshotFetcher {
    pub generation: u64,
    pub peers: Peers,
    pub runtime: runtime::Handle,
    /// The group's voters, set once the Raft log runs.
    pub voters: Arc<OnceLock<watch::Receiver<Voters>>>,
    /// Wakes when the member is being closed, which cancels the fetch.
    pub open: watch::Receiver<()>,
}

impl SnapshotFetcher {
    /// Replaces the records by another member's of at least this index, however long that takes. Blocks.
    pub fn fetch(&self, disk: &mut DiskStore, least: u64) -> Result<AppliedPosition, Error> {
        tracing::info!("fetching a copy of the metadata");
        loop {
            let members = self.voters.wait().borrow().members();
            for member in members.into_iter().filter(|member| member.node != self.peers.local()) {
                if let Some(applied) = self.fetch_from(member.node, disk, least)? {
                    tracing::info!(source = %member.node, "this node has a copy of the metadata");
                    return Ok(applied);
                }
            }
            self.until_closed(async { tokio::time::sleep(RETRY_PAUSE).await })?;
        }
    }

    /// The work runs on a task, because it cannot be polled once the runtime has shut down.
    fn until_closed<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, Error> {
        let mut open = self.open.clone();
        let task = self.runtime.spawn(async move {
            tokio::select! {
                biased;
                _ = open.changed() => None,
                result = work => Some(result),
            }
        });
        self.runtime.block_on(task).ok().flatten().ok_or(Error::Stopped)
    }

    /// Fetches a snapshot from one member; `None` if `source` cannot serve it to the end.
    fn fetch_from(
        &self,
        source: NodeId,
        disk: &mut DiskStore,
        least: u64,
    ) -> Result<Option<AppliedPosition>, Error> {
        let mut cursor = SnapshotCursor { generation: self.generation, index: least, from: Vec::new() };
        loop {
            let (peers, call) = (self.peers.clone(), GroupCall::ReadSnapshot(cursor.clone()));
            let page = self.until_closed(async move { peers.group(source, call, PAGE_TIMEOUT).await })?;
            let Ok(GroupResponse { rows, index: Some(index), .. }) = page else { return Ok(None) };
            if cursor.from.is_empty() {
                disk.commit(Batch::from([(APPLIED.to_vec(), None)]))?;
            }
            let end = rows.last().map(|row| [&row.key[..], &[0]].concat());
            remove_range(disk, cursor.from, end.as_deref())?;
            let Some(from) = end else {
                let applied = AppliedPosition { generation: self.generation, index, checksum: None };
                applied.commit(disk, Batch::new())?;
                return disk.persist().all().map(|()| Some(applied));
            };
            let rows = rows.into_iter().filter(|row| row.key != APPLIED);
            disk.commit(rows.map(|row| (row.key, row.value)).collect())?;
            cursor = SnapshotCursor { index, from, ..cursor };
        }
    }
}

fn remove_range(store: &mut impl Store, mut from: Vec<u8>, end: Option<&[u8]>) -> Result<(), Error> {
    loop {
        let keys = store.scan(&[], &from, ROWS_PER_SCAN)?.into_iter().map(|(key, _)| key);
        let removals: Batch =
            keys.take_while(|key| end.is_none_or(|end| key[..] < *end)).map(|key| (key, None)).collect();
        let Some((last, _)) = removals.last_key_value() else { return Ok(()) };
        from = last.clone();
        store.commit(removals)?;
    }
}
