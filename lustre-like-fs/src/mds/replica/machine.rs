//! The Raft state machine: it writes the leader's batches to this member's database.
//!
//! The database records the index of its last entry and is not synced for each: the log replays the rest. A Raft
//! snapshot is only such an index. A member whose database is behind it catches up from the others.

use super::catch_up::MemberCopy;
use super::position::AppliedPosition;
use super::sources::{Answer, PAGE_TIMEOUT, Sources};
use crate::model::Error;
use crate::peers::Peers;
use crate::rpc::GroupCall;
use base::NodeId;
use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use prost::Message;
use replog::{Handle, Index, StateMachine};
use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::runtime;
use tokio::sync::watch;

/// The outcome of an entry that was applied.
pub const ACCEPTED: &[u8] = b"y";
pub const DIVERGED: &str = "this node has synced changes that the other members of the metadata lack, because one of them has returned with older contents. \
    To keep these changes and drop the later ones, stop all nodes and run `ssi cluster recover --metadata` on this one; \
    to drop these, stop this node, move its metadata and object stores away, start it and run `ssi fs replace NODE`";

/// Checks that the log still has the last entry that a database has applied. It loses committed entries only if a voter was
/// rolled back.
#[derive(Default)]
pub struct LogReplay {
    /// The log has been followed up to this index.
    pub reached: u64,
}

impl LogReplay {
    /// False if the entry at `index` shows another history than the one that was `applied`.
    pub fn follow(&mut self, applied: AppliedPosition, index: u64, entry: &[u8]) -> bool {
        let is_passing = self.reached < applied.index && applied.index <= index;
        self.reached = self.reached.max(index);
        let is_same = |checksum| index == applied.index && checksum == crc_fast::crc32_iscsi(entry);
        !is_passing || applied.checksum.is_none_or(is_same)
    }
}

pub struct MetadataStateMachine {
    copy: MemberCopy,
    replay: LogReplay,
    sources: GroupSources,
}

impl MetadataStateMachine {
    pub fn new(copy: MemberCopy, sources: GroupSources) -> MetadataStateMachine {
        MetadataStateMachine { copy, replay: LogReplay::default(), sources }
    }

    pub fn index(&self) -> Option<u64> {
        self.copy.applied.map(|applied| applied.index)
    }

    fn catch_up(&mut self, least: u64) -> Result<(), String> {
        self.replay.reached = least;
        let result = self.copy.catch_up(&self.sources, least).map_err(|error| error.to_string());
        self.sources.link.left.lock().iter_mut().for_each(|left| *left = result.clone());
        result
    }
}

impl StateMachine for MetadataStateMachine {
    fn apply(&mut self, index: Index, command: &[u8]) -> Bytes {
        self.try_apply(index, command).unwrap_or_default()
    }

    fn snapshot(&mut self) -> Bytes {
        self.index().unwrap_or(0).encode_to_vec().into()
    }

    fn try_apply(&mut self, index: Index, command: &[u8]) -> Result<Bytes, String> {
        let Some(applied) = self.copy.applied else { return self.catch_up(index.0).map(|()| Bytes::new()) };
        if !self.replay.follow(applied, index.0, command) {
            return Err(DIVERGED.into());
        }
        let fits =
            self.copy.apply(index, Bytes::copy_from_slice(command)).map_err(|error| error.to_string())?;
        Ok(if fits { ACCEPTED.into() } else { Bytes::new() })
    }

    fn try_snapshot(&mut self) -> Result<Bytes, String> {
        self.copy.disk.persist().all().map(|()| self.snapshot()).map_err(|error| error.to_string())
    }

    fn restore(&mut self, snapshot: Bytes) -> Result<(), String> {
        self.catch_up(u64::decode(snapshot).map_err(|error| error.to_string())?)
    }
}

const RETRY_PAUSE: Duration = Duration::from_millis(50);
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mds::log::LogEntry;
    use crate::namespace::{MemoryStore, Store};
    use crate::rpc::MetadataRow;

    #[test]
    fn a_log_that_has_lost_an_applied_entry_is_noticed() {
        let entry = |previous| LogEntry { previous, rows: Vec::new() }.encode_to_vec();
        let mut applied = AppliedPosition::default();
        applied.advance(&mut MemoryStore::default(), Index(5), &entry(3)).unwrap();
        let fits = |reached, log: &[(u64, u64)]| {
            let mut replay = LogReplay { reached };
            log.iter().all(|&(index, previous)| replay.follow(applied, index, &entry(previous)))
        };
        assert!(fits(0, &[(3, 2), (5, 3), (6, 5)]) && fits(5, &[(6, 5)]));
        assert!(!fits(0, &[(3, 2), (5, 4)]) && !fits(3, &[(6, 3)]));
    }

    #[test]
    fn replayed_entries_and_those_of_a_deposed_leader_change_nothing() {
        let entry = |previous, value: u8| {
            LogEntry { previous, rows: vec![MetadataRow { key: b"k".into(), value: Some(vec![value]) }] }
                .encode_to_vec()
        };
        let (mut store, mut applied) = (MemoryStore::default(), AppliedPosition::default());
        for (index, previous, fits, value) in
            [(2, 0, true, 2), (3, 2, true, 3), (2, 0, false, 3), (5, 2, false, 3)]
        {
            assert_eq!(
                applied.advance(&mut store, Index(index), &entry(previous, index as u8)).unwrap(),
                fits
            );
            assert_eq!(store.read(b"k").unwrap(), Some(vec![value]));
        }
        assert_eq!(AppliedPosition::of(&store).unwrap().unwrap().index, 5);
    }
}
