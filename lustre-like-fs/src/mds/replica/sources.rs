//! The other members, as a member that lags or has no copy sees them, and what each of them serves. All functions
//! block.

use super::position::AppliedPosition;
use crate::mds::store::archive::Archive;
use crate::mds::store::{DiskStore, Snapshot};
use crate::model::record::APPLIED;
use crate::model::{Error, decode};
use crate::rpc::{
    ANY_GENERATION, ArchiveCursor, GroupCall, GroupResponse, KeyRange, MetadataRow, RangeCursor,
};
use base::NodeId;
use rustix::io::Errno;
use std::time::Duration;

pub const PAGE_TIMEOUT: Duration = Duration::from_secs(10);

pub type Answer = Result<GroupResponse, Error>;

/// The group, for catching up. Errors mean that this member is being closed.
pub trait Sources: Send {
    /// The other members that are alive.
    fn members(&self) -> Vec<NodeId>;
    /// Makes all calls at once.
    fn ask(&self, calls: Vec<(NodeId, GroupCall)>) -> Result<Vec<Answer>, Error>;
    fn pause(&self) -> Result<(), Error>;
    /// Stops this member's Raft log, which would keep in memory all entries that it cannot apply yet.
    fn leave_group(&self);

    fn ask_one(&self, node: NodeId, call: GroupCall) -> Result<Answer, Error> {
        self.ask(vec![(node, call)])?.pop().ok_or(Error::Stopped)
    }
}

/// ESTALE unless the snapshot is a complete database of this generation that has reached `least`.
pub fn position_in(snapshot: &Snapshot, generation: u64, least: u64) -> Result<AppliedPosition, Error> {
    let applied: AppliedPosition = decode(APPLIED, &snapshot.read(APPLIED)?.ok_or(Errno::STALE)?)?;
    Ok(([ANY_GENERATION, applied.generation].contains(&generation) && applied.index >= least)
        .then_some(applied)
        .ok_or(Errno::STALE)?)
}

/// An entry is archived before it is applied. So if the position is beyond the cursor and no entry comes, it is gone.
pub fn serve_archive(disk: &DiskStore, archive: &Archive, cursor: ArchiveCursor) -> Answer {
    let applied = position_in(&disk.snapshot(), cursor.generation, 0)?;
    let after = cursor.after.filter(|after| *after < applied.index);
    let entries = after.map(|after| archive.after(after)).unwrap_or_default();
    Ok(GroupResponse {
        index: Some(applied.index),
        checksum: applied.checksum,
        entries,
        ..Default::default()
    })
}

pub fn serve_range(disk: &DiskStore, cursor: &RangeCursor, page_bytes: usize) -> Answer {
    let (snapshot, KeyRange { from, end }) = (disk.snapshot(), &cursor.range);
    let AppliedPosition { index, checksum, .. } = position_in(&snapshot, cursor.generation, cursor.index)?;
    let rows = snapshot.page(from, end.as_deref(), page_bytes)?;
    let last_key = snapshot.last_key(from, end.as_deref())?;
    let last_key = last_key.filter(|last| rows.last().is_some_and(|(key, _)| key < last));
    let rows = rows.into_iter().map(|(key, value)| MetadataRow { key, value: Some(value) }).collect();
    Ok(GroupResponse { rows, index: Some(index), checksum, last_key, ..GroupResponse::default() })
}
