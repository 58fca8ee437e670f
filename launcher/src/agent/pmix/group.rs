//! The data that the members of a new PMIx group give each other, such as Open MPI's local communicator ids.
//!
//! OpenPMIx 4 and 5 pack it into a blob for each node. Version 6 hands over an attribute list for each rank.

use super::types::{Info, Proc, RawInfo, Value, find};
use crate::protocol::PublishedValue;
use bytes::Bytes;
use prost::Message;

/// The group data of several ranks. Concatenated encodings of this message decode as one.
#[derive(Message)]
struct GroupData {
    #[prost(message, repeated, tag = "1")]
    lists: Vec<RankValues>,
}

#[derive(Message)]
struct RankValues {
    #[prost(string, tag = "1")]
    namespace: String,
    #[prost(uint32, tag = "2")]
    rank: u32,
    #[prost(message, repeated, tag = "3")]
    entries: Vec<PublishedValue>,
}

/// The state needed to turn the data of all nodes into the results of one PMIx group operation.
pub struct GroupOperation {
    members: Vec<Proc>,
    has_blob: bool,
}

impl GroupOperation {
    /// Creates the state of a group operation, and also returns this node's data for it.
    pub fn new(members: &[Proc], directives: &[RawInfo]) -> (GroupOperation, Bytes) {
        let list = |info: &RawInfo| {
            let (first, rest) = info.list().split_first()?;
            let owner = first.proc()?;
            Some(RankValues {
                namespace: owner.name().into(),
                rank: owner.rank,
                entries: rest.iter().filter_map(RawInfo::entry).collect(),
            })
        };
        let lists = directives.iter().filter(|info| info.key() == "pmix.grp.info").filter_map(list);
        let blob = find(directives, "pmix.grp.endpt").and_then(RawInfo::bytes);
        let group = GroupOperation { members: members.into(), has_blob: blob.is_some() };
        (group, blob.unwrap_or_else(|| GroupData { lists: lists.collect() }.encode_to_vec().into()))
    }

    pub fn results(self, context: u64, data: Bytes) -> Vec<Info> {
        let mut results =
            vec![(c"pmix.grp.ctxid", Value::Size(context)), (c"pmix.grp.mbrs", Value::Procs(self.members))];
        if self.has_blob {
            results.push((c"pmix.grp.endpt", Value::Blob(data)));
        } else {
            let list = |list: RankValues| Value::Entries(Proc::new(&list.namespace, list.rank), list.entries);
            let lists = GroupData::decode(data).unwrap_or_default().lists;
            results.extend(lists.into_iter().map(|one| (c"pmix.grp.info", list(one))));
        }
        results
    }
}
