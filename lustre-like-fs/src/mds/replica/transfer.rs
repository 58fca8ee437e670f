//! Streams a snapshot of the database from one member to another. It takes no lock, and memory for one page.
//!
//! This needs no archive, so it serves older releases, and members whose disks have no room for one.

use super::full_copy::remove_range;
use super::position::AppliedPosition;
use super::sources::{PAGE_TIMEOUT, Sources, position_in};
use crate::mds::store::{DiskStore, Snapshot};
use crate::model::Error;
use crate::model::record::APPLIED;
use crate::namespace::{Batch, Store};
use crate::rpc::{GroupCall, GroupResponse, MetadataRow, SnapshotCursor};
use base::NodeId;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

pub const PAGE_BYTES: usize = 512 << 10;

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
            let index = position_in(&snapshot, cursor.generation, cursor.index)?.index;
            Some(SnapshotExport { snapshot, index, used: Instant::now() })
        } else {
            self.0.lock().remove(&reader).filter(|export| export.index == cursor.index)
        };
        let export = export.ok_or(Errno::STALE)?;
        let (rows, index) = (export.snapshot.page(&cursor.from, None, PAGE_BYTES)?, Some(export.index));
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

/// Replaces the records by a snapshot of `source` that has reached `least`; `None` if it cannot serve one to the end.
/// Blocks.
pub fn fetch(
    sources: &dyn Sources,
    source: NodeId,
    disk: &mut DiskStore,
    generation: u64,
    least: u64,
) -> Result<Option<AppliedPosition>, Error> {
    let mut cursor = SnapshotCursor { generation, index: least, from: Vec::new() };
    loop {
        let page = sources.ask_one(source, GroupCall::ReadSnapshot(cursor.clone()))?;
        let Ok(GroupResponse { rows, index: Some(index), .. }) = page else { return Ok(None) };
        if cursor.from.is_empty() {
            tracing::info!(%source, "fetching a copy of the metadata");
            disk.commit(Batch::from([(APPLIED.to_vec(), None)]))?;
        }
        let end = rows.last().map(|row| [&row.key[..], &[0]].concat());
        remove_range(disk, cursor.from, end.as_deref())?;
        let Some(from) = end else {
            let applied = AppliedPosition { generation, index, checksum: None };
            return applied.commit(disk, Batch::new()).map(|()| Some(applied));
        };
        let rows = rows.into_iter().filter(|row| row.key != APPLIED);
        disk.commit(rows.map(|row| (row.key, row.value)).collect())?;
        cursor = SnapshotCursor { index, from, ..cursor };
    }
}
