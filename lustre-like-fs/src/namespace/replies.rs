//! The stored replies by which a change that is sent again happens once. Only the latest of each source are kept.

use super::{Batch, Namespace, REPLIES_PER_SOURCE_MAX, Store, read_record};
use crate::model::{Error, OperationId, record};
use crate::rpc::MetaReply;
use base::limits::shrinkable;
use prost::Message;
use rustix::io::Errno;
use std::collections::{HashMap, VecDeque};

/// The sequence numbers of one source's changes.
#[derive(Default)]
pub(super) struct KeptReplies {
    /// Those with a stored reply, oldest first.
    pub sequences: VecDeque<u64>,
    /// The highest whose reply has been dropped.
    dropped: u64,
    /// The highest that has ever had a reply.
    highest: u64,
}

/// Follows a reply in its record, so that a new leader knows [`KeptReplies::dropped`]. Older builds skip it.
#[derive(Clone, Copy, PartialEq, Message)]
struct DroppedReplies {
    #[prost(uint64, tag = "1000")]
    highest: u64,
}

/// The kept replies, by node and source.
pub(super) fn load(store: &impl Store) -> Result<HashMap<(u32, u64), KeptReplies>, Error> {
    let mut all: HashMap<(u32, u64), KeptReplies> = HashMap::new();
    for (key, value) in store.scan(record::REPLIES, record::REPLIES, usize::MAX)? {
        if let Some(operation) = record::operation_of_key(&key) {
            let kept = all.entry((operation.node, operation.source)).or_default();
            kept.sequences.push_back(operation.sequence);
            kept.highest = kept.highest.max(operation.sequence);
            kept.dropped = kept.dropped.max(DroppedReplies::decode(&value[..]).unwrap_or_default().highest);
        }
    }
    Ok(all)
}

impl<S: Store> Namespace<S> {
    pub(super) fn remembered(&self, operation: Option<&OperationId>) -> Result<Option<MetaReply>, Error> {
        let may_be_kept = |operation: &&OperationId| {
            self.kept
                .get(&(operation.node, operation.source))
                .is_some_and(|kept| operation.sequence <= kept.highest)
        };
        let Some(operation) = operation.filter(may_be_kept) else { return Ok(None) };
        read_record(&self.store, &record::reply_key(operation))
    }

    /// For a change that has been sent before: EIO if it may have been executed and its reply dropped.
    pub(crate) fn require_known_outcome(&self, operation: &OperationId) -> Result<(), Error> {
        let kept = self.kept.get(&(operation.node, operation.source));
        if kept.is_none_or(|kept| operation.sequence > kept.dropped)
            || self.remembered(Some(operation))?.is_some()
        {
            return Ok(());
        }
        tracing::error!(
            node = operation.node,
            "a change was sent again so late that it may have been executed already; it fails with EIO"
        );
        Err(Errno::IO.into())
    }

    /// Adds the reply to the batch of its change, and drops the source's oldest beyond the maximum.
    pub(super) fn keep(&mut self, operation: &OperationId, reply: &MetaReply, batch: &mut Batch) {
        let kept = self.kept.entry((operation.node, operation.source)).or_default();
        kept.sequences.push_back(operation.sequence);
        kept.highest = kept.highest.max(operation.sequence);
        if kept.sequences.len() > shrinkable(REPLIES_PER_SOURCE_MAX, 1)
            && let Some(sequence) = kept.sequences.pop_front()
        {
            kept.dropped = kept.dropped.max(sequence);
            batch.insert(record::reply_key(&OperationId { sequence, ..*operation }), None);
        }
        let mut value = reply.encode_to_vec();
        value.extend(DroppedReplies { highest: kept.dropped }.encode_to_vec());
        batch.insert(record::reply_key(operation), Some(value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::MemoryStore;

    #[test]
    fn a_repeat_whose_reply_was_dropped_is_refused_also_by_the_next_leader() {
        let mut namespace = Namespace::open(MemoryStore::default(), 0).unwrap();
        let operation = |sequence| OperationId { node: 1, source: 2, sequence };
        let last = REPLIES_PER_SOURCE_MAX as u64 + 10;
        for sequence in 1..=last {
            let mut batch = Batch::new();
            namespace.keep(&operation(sequence), &MetaReply::default(), &mut batch);
            namespace.commit(batch).unwrap();
        }
        for _ in 0..2 {
            let known = [1, 10, 11, last + 1]
                .map(|number| namespace.require_known_outcome(&operation(number)).is_ok());
            assert_eq!(known, [false, false, true, true]);
            assert_eq!(namespace.remembered(Some(&operation(last))).unwrap(), Some(MetaReply::default()));
            namespace.kept = load(&namespace.store).unwrap();
        }
    }
}
