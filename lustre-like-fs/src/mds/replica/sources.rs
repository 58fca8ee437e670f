//! The other members, as a member that lags or has no copy sees them, and what each of them serves. All functions
//! block.

use super::archive::Archive;
use super::machine::{AppliedPosition, MetadataStateMachine};
use crate::error::Error;
use crate::mds::change::decode;
use crate::mds::record::APPLIED;
use crate::mds::store::{DiskStore, Snapshot};
use crate::peers::Peers;
use crate::rpc::{
    ANY_GENERATION, ArchiveCursor, GroupCall, GroupResponse, KeyRange, MetadataRow, RangeCursor,
};
use base::NodeId;
use futures_util::future::join_all;
use parking_lot::Mutex;
use replog::Handle;
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::runtime;
use tokio::sync::watch;

pub const PAGE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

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

/// What a member's state machine and its owner share.
#[derive(Default)]
pub struct MemberLink {
    pub log: OnceLock<Handle<MetadataStateMachine>>,
    /// The last leader that asked this node to join. A new member's log does not name it yet.
    pub leader: Mutex<Option<NodeId>>,
    /// Present once the log was stopped for a full copy; the error is why that failed.
    pub left: Mutex<Option<Result<(), String>>>,
}

pub struct GroupSources {
    pub peers: Peers,
    pub runtime: runtime::Handle,
    pub link: Arc<MemberLink>,
    /// Wakes when the member is being closed, which cancels all calls.
    pub open: watch::Receiver<()>,
}

impl GroupSources {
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
}

impl Sources for GroupSources {
    fn members(&self) -> Vec<NodeId> {
        let members = self.link.log.wait().voters().borrow().members();
        let nodes: BTreeSet<_> =
            members.iter().map(|member| member.node).chain(*self.link.leader.lock()).collect();
        nodes.into_iter().filter(|node| *node != self.peers.local() && self.peers.is_alive(*node)).collect()
    }

    fn ask(&self, calls: Vec<(NodeId, GroupCall)>) -> Result<Vec<Answer>, Error> {
        let peers = self.peers.clone();
        self.until_closed(async move {
            join_all(calls.into_iter().map(|(node, call)| peers.group(node, call, PAGE_TIMEOUT))).await
        })
    }

    fn pause(&self) -> Result<(), Error> {
        self.until_closed(async { tokio::time::sleep(RETRY_PAUSE).await })
    }

    fn leave_group(&self) {
        self.link.left.lock().get_or_insert(Ok(()));
        self.link.log.wait().stop();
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
