//! Appends from all nodes, one after the other. The primary of a file's object 0 finds the end and writes there, as a client.
//!
//! Before it writes, it records the append's offset in an extended attribute of every copy of object 0. A resent append gets the same
//! offset, and a later one never starts before the end of a recorded one, also after a restart or failover. If that has interrupted
//! an append, later ones are refused until it has been resent, since readers would see zeros in the gap. A resent append
//! whose record may have been dropped fails, so that it is never written twice.

use super::ObjectError;
use super::copies::{ObjectReplicator, load_history};
use super::store::{OpenObject, Store};
use crate::client::{Client, WritePlan};
use crate::host::{FileMutex, until};
use crate::model::{Error, ObjectRef, OperationId};
use crate::peers::WritePayload;
use crate::rpc::{APPENDER_ENDED, Appender, MISDIRECTED, ObjectCall, ObjectRequest, ObjectResponse};
use base::NodeId;
use base::limits::shrinkable;
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::{Notify, OwnedMutexGuard};
use tokio::time::Instant;

#[doc(hidden)]
pub use crate::compat::ost_append::*;

/// A node's kernel sends one append to a file at a time, so other nodes' appends must not push its record out.
const RECORDS_PER_NODE: usize = 2;
/// This many records fit into the 4 KiB that ext4 has for extended attributes.
const RECORDS_MAX: usize = 64;
/// How long a live node has to resend an interrupted append. It never does if it has restarted since.
const RESEND_WAIT: Duration = Duration::from_secs(10);

fn records_max() -> usize {
    shrinkable(RECORDS_MAX, 1)
}

#[derive(Clone, PartialEq, Message)]
struct AppendRecord {
    #[prost(message, required, tag = "1")]
    operation: OperationId,
    #[prost(uint64, tag = "2")]
    offset: u64,
    #[prost(uint64, tag = "3")]
    length: u64,
}

/// The latest appends to a file, oldest first.
#[derive(Clone, PartialEq, Message)]
struct AppendHistory {
    #[prost(message, repeated, tag = "1")]
    records: Vec<AppendRecord>,
}

impl AppendHistory {
    /// An append that a full store has refused has no place: later ones may have taken it.
    fn offset_of(&self, operation: OperationId) -> Option<u64> {
        let placed = self.records.iter().find(|record| record.operation == operation && record.length > 0);
        placed.map(|record| record.offset)
    }

    fn end(&self) -> u64 {
        self.records.iter().map(|record| record.offset.saturating_add(record.length)).max().unwrap_or(0)
    }

    /// The first append that a file of `size` bytes does not hold in full.
    fn incomplete(&self, size: u64) -> Option<OperationId> {
        let lacks = |record: &&AppendRecord| record.length > size.saturating_sub(record.offset);
        self.records.iter().filter(lacks).min_by_key(|record| record.offset).map(|record| record.operation)
    }

    fn record(&mut self, operation: OperationId, offset: u64, length: u64) {
        self.records.retain(|record| record.operation != operation);
        self.records.push(AppendRecord { operation, offset, length });
        let own: Vec<usize> =
            (0..self.records.len()).filter(|&at| self.records[at].operation.node == operation.node).collect();
        if own.len() > RECORDS_PER_NODE {
            self.records.remove(own[0]);
        } else if self.records.len() > records_max() {
            let is_superseded = |at: &usize| {
                let node = self.records[*at].operation.node;
                self.records[at + 1..].iter().any(|later| later.operation.node == node)
            };
            let dropped = (0..self.records.len()).find(is_superseded).unwrap_or(0);
            self.records.remove(dropped);
        }
    }

    /// Whether other nodes' records may have pushed out the latest of `node`.
    fn may_have_dropped(&self, node: u32) -> bool {
        self.records.len() >= records_max() && self.records.iter().all(|record| record.operation.node != node)
    }

    /// For an append that has been sent before: fails unless the history tells whether it was placed.
    async fn require_known(
        &self,
        store: &Store,
        first: &OpenObject,
        operation: OperationId,
    ) -> Result<(), ObjectError> {
        let file = first.data.clone();
        let why = if self.may_have_dropped(operation.node) {
            "too many other nodes append to the file"
        } else if self.records.is_empty() && !store.disk.run(move || Ok(file.keeps_attribute())).await? {
            "the store's filesystem has no user extended attributes"
        } else {
            return Ok(());
        };
        Err(ObjectError::Other(format!("cannot tell whether an interrupted append was written: {why}")))
    }

    async fn load(store: &Store, first: &OpenObject) -> Result<AppendHistory, ObjectError> {
        Ok(AppendHistory::decode(&load_history(store, first).await?[..]).map_err(|_| Errno::IO)?)
    }

    async fn save(&self, copies: &ObjectReplicator, object: ObjectRef) -> Result<(), ObjectError> {
        let request = ObjectRequest::new(object, ObjectCall::RecordAppends(self.encode_to_vec()));
        copies.change(request, Bytes::new().into()).await.map(drop)
    }
}

pub async fn recorded_offset(
    store: &Store,
    first: &OpenObject,
    operation: OperationId,
) -> Result<Option<u64>, ObjectError> {
    let history = AppendHistory::load(store, first).await?;
    // A truncation asks about no append, only to wait for those that are under way.
    if operation != OperationId::default() {
        history.require_known(store, first, operation).await?;
    }
    Ok(history.offset_of(operation))
}

pub struct AppendSequencer {
    client: Client,
    files: FileMutex,
    /// Held by a request that waits for a file's appends to end.
    barriers: FileMutex,
    barrier_added: Notify,
    /// Since when later appends have been waiting for each interrupted one.
    interrupted: Mutex<BTreeMap<OperationId, Instant>>,
}

impl AppendSequencer {
    pub fn new(client: Client) -> AppendSequencer {
        let (files, barriers, barrier_added, interrupted) = Default::default();
        AppendSequencer { client, files, barriers, barrier_added, interrupted }
    }

    pub async fn append(
        &self,
        copies: &ObjectReplicator,
        from: NodeId,
        request: &ObjectRequest,
        operation: OperationId,
        payload: &WritePayload,
    ) -> Result<ObjectResponse, ObjectError> {
        let object = request.object;
        let _turn = self.files.lock(object.ino).await;
        let length = payload.len() as u64;
        let (mut history, plan) = match self.find_place(copies, request, operation, length).await {
            Err(ObjectError::System(MISDIRECTED)) => {
                let (errno, is_unplaced) = (MISDIRECTED.raw_os_error().unsigned_abs(), !request.is_resent);
                return Ok(ObjectResponse { errno, is_unplaced, ..ObjectResponse::default() });
            }
            found => found?,
        };
        // Once the sender has ended, another node gets the file's lock, and may append without this server.
        copies.peers.admit(from, request.sender)?;
        let (offset, appender) = (plan.range.start, Some(Appender { node: from.0, sender: request.sender }));
        #[cfg(test)]
        let appender = appender.filter(|_| !crate::sim::has(crate::sim::CanaryBug::OmitsAppender));
        history.record(operation, offset, length);
        history.save(copies, object).await?;
        let write = async |is_stuck: bool| {
            // A store of release 0.3 does not check this.
            copies.peers.admit(from, request.sender).map_err(|_| APPENDER_ENDED)?;
            let _stuck = is_stuck.then(|| self.client.stuck(object.ino));
            let request = ObjectRequest { appender, ..ObjectRequest::default() };
            Box::pin(self.client.write_planned(&plan, payload, request, 1)).await
        };
        let result = match write(!request.may_move).await {
            // Half an append is not sent again.
            Ok(written) if written < length && request.may_move => match write(true).await {
                Err(Error::Stopped) => Err(Error::Stopped),
                again => Ok(written.max(again.unwrap_or(0))),
            },
            result => result,
        };
        // If the first stripes were lost before the last was written, the client sends the append again.
        let verifiers = self.client.take_unsynced(object.ino).ok_or(MISDIRECTED)?;
        let written = *result.as_ref().unwrap_or(&0);
        // After a stop the next daemon finds the record and writes all of it.
        if written < length && !matches!(result, Err(Error::Stopped)) {
            history.record(operation, offset, written);
            history.save(copies, object).await?;
        }
        let length = match result {
            Err(Error::Errno(APPENDER_ENDED)) => Err(Error::Stopped),
            result => result,
        };
        Ok(ObjectResponse {
            length: length.map_err(|error| error.errno())?,
            verifiers,
            ..ObjectResponse::default()
        })
    }

    /// Does all that may wait for a cache lock, and records nothing.
    async fn find_place(
        &self,
        copies: &ObjectReplicator,
        request: &ObjectRequest,
        operation: OperationId,
        length: u64,
    ) -> Result<(AppendHistory, WritePlan), ObjectError> {
        let object = request.object;
        let known = copies.require_primary(&copies.placements.entry(object.into()), object).await?;
        let history = match copies.store.get(known.placement.reference(object)).await {
            Ok(Some(first)) => {
                let history = AppendHistory::load(&copies.store, &first).await?;
                if request.is_resent {
                    history.require_known(&copies.store, &first, operation).await?;
                }
                history
            }
            Ok(None) => AppendHistory::default(),
            // This copy cannot be opened: mark it stale, so that another copy, which has the append history, becomes the primary.
            Err(_) if copies.mark_stale(object, &[copies.peers.local_store()]).await? => {
                return Err(MISDIRECTED.into());
            }
            Err(fault) => return Err(fault),
        };
        let file = self.giving_way(object.ino, self.client.file_on_servers(object.ino)).await?;
        let size = file.attr.size;
        let recorded = history.offset_of(operation);
        if let Some(other) = history.incomplete(size).filter(|_| recorded.is_none()) {
            if self.expects_resend(other) {
                // The client retries after a pause.
                return Err(MISDIRECTED.into());
            }
            let (node, bytes) = (other.node, size..history.end());
            tracing::warn!(
                object.ino,
                node,
                ?bytes,
                "an interrupted append was not sent again; these bytes read as zeros"
            );
        }
        let offset = recorded.unwrap_or(size.max(history.end()));
        let plan = self.client.plan_write(
            file.into(),
            offset..offset.saturating_add(length),
            crate::rpc::TRANSFER_BYTES_MAX,
        );
        Ok((history, self.giving_way(object.ino, plan).await?))
    }

    /// Gives a call to the leader up when a request comes for [`AppendSequencer::turn_after_appends`].
    async fn giving_way<T>(
        &self,
        ino: u64,
        call: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Errno> {
        tokio::select! {
            biased;
            result = call => result.map_err(|error| error.errno()),
            () = until(&self.barrier_added, || self.barriers.is_locked(ino)) => Err(MISDIRECTED),
        }
    }

    fn expects_resend(&self, operation: OperationId) -> bool {
        let mut interrupted = self.interrupted.lock();
        let since = *interrupted.entry(operation).or_insert_with(Instant::now);
        interrupted.retain(|other, since| *other == operation || since.elapsed() < 2 * RESEND_WAIT);
        since.elapsed() < RESEND_WAIT && self.client.peers.is_alive(NodeId(operation.node))
    }

    /// Returns when the appends to a file that are under way or waiting have ended.
    ///
    /// The client that asks keeps the file's exclusive lock meanwhile, and the leader then answers nobody else. So the
    /// appends that have no place yet give way. Their senders try again, unless they were killed.
    pub async fn turn_after_appends(&self, ino: u64) -> OwnedMutexGuard<()> {
        let _barrier = self.barriers.lock(ino).await;
        self.barrier_added.notify_waiters();
        self.files.lock(ino).await
    }

    /// Truncates an object between two appends, and forgets the earlier ones.
    pub async fn truncate(
        &self,
        copies: &ObjectReplicator,
        request: ObjectRequest,
    ) -> Result<ObjectResponse, ObjectError> {
        let _turn = self.turn_after_appends(request.object.ino).await;
        copies.change(request, Bytes::new().into()).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_append_is_incomplete_until_the_file_reaches_its_end() {
        let operation = |node| OperationId { node, source: 2, sequence: 1 };
        let mut history = AppendHistory::default();
        history.record(operation(1), 0, 10);
        history.record(operation(2), 10, 10);
        // A full disk has refused this one.
        history.record(operation(3), 30, 0);
        let incomplete = [0, 9, 10, 19, 20].map(|size| history.incomplete(size).map(|found| found.node));
        assert_eq!(incomplete, [Some(1), Some(1), Some(2), Some(2), None]);
        assert_eq!([2, 3].map(|node| history.offset_of(operation(node))), [Some(10), None]);
    }

    #[test]
    fn a_busy_node_does_not_push_out_the_record_of_another() {
        let operation = |node, sequence| OperationId { node, source: 2, sequence };
        let mut history = AppendHistory::default();
        history.record(operation(1, 0), 0, 10);
        for sequence in 1..=100 {
            history.record(operation(2, sequence), sequence * 10, 10);
        }
        assert_eq!((history.offset_of(operation(1, 0)), history.offset_of(operation(2, 1))), (Some(0), None));
        history.record(operation(2, 100), 1_000, 3);
        assert_eq!((history.records.len(), history.end()), (3, 1_003));
        (3..1_000).for_each(|node| history.record(operation(node, u64::MAX), u64::MAX, 4 << 20));
        assert!(history.encoded_len() < 3_500);
    }

    #[test]
    fn the_latest_append_of_a_node_has_a_record_or_is_known_to_be_in_doubt() {
        let (mut history, mut random, mut latest) =
            (AppendHistory::default(), base::Prng::new(1), BTreeMap::new());
        for sequence in 0..2_000 {
            let nodes = if sequence < 1_000 { RECORDS_MAX as u64 } else { 100 };
            let operation = OperationId { node: random.below(nodes) as u32, source: 2, sequence };
            history.record(operation, sequence, 1);
            latest.insert(operation.node, operation);
            for (node, operation) in &latest {
                assert_eq!(history.offset_of(*operation).is_none(), history.may_have_dropped(*node));
                assert!(sequence >= 1_000 || !history.may_have_dropped(*node));
            }
        }
    }
}
