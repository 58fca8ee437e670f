//! The data that the members of a new PMIx group give each other, such as Open MPI's local communicator ids.
//!
//! OpenPMIx 4 and 5 pack it into a blob for each node. Version 6 hands over an attribute list for each rank.

use super::types::{Info, Proc, RawInfo, Value, find};
use crate::protocol::Entry;
use bytes::Bytes;
use prost::Message;

/// Encodings of several of these, joined, decode as one.
#[derive(Message)]
struct Lists {
    #[prost(message, repeated, tag = "1")]
    lists: Vec<List>,
}

#[derive(Message)]
struct List {
    #[prost(string, tag = "1")]
    namespace: String,
    #[prost(uint32, tag = "2")]
    rank: u32,
    #[prost(message, repeated, tag = "3")]
    entries: Vec<Entry>,
}

/// What it takes to turn the data of all nodes into the results of one group operation.
pub struct Group {
    members: Vec<Proc>,
    has_blob: bool,
}

impl Group {
    /// Also returns this node's data.
    pub fn new(members: &[Proc], directives: &[RawInfo]) -> (Group, Bytes) {
        let list = |info: &RawInfo| {
            let (first, rest) = info.list().split_first()?;
            let owner = first.proc()?;
            Some(List {
                namespace: owner.name().into(),
                rank: owner.rank,
                entries: rest.iter().filter_map(RawInfo::entry).collect(),
            })
        };
        let lists = directives.iter().filter(|info| info.key() == "pmix.grp.info").filter_map(list);
        let blob = find(directives, "pmix.grp.endpt").and_then(RawInfo::bytes);
        let group = Group { members: members.into(), has_blob: blob.is_some() };
        (group, blob.unwrap_or_else(|| Lists { lists: lists.collect() }.encode_to_vec().into()))
    }

    pub fn results(self, context: u64, data: Bytes) -> Vec<Info> {
        let mut results =
            vec![(c"pmix.grp.ctxid", Value::Size(context)), (c"pmix.grp.mbrs", Value::Procs(self.members))];
        if self.has_blob {
            results.push((c"pmix.grp.endpt", Value::Blob(data)));
        } else {
            let list = |list: List| Value::Entries(Proc::new(&list.namespace, list.rank), list.entries);
            let lists = Lists::decode(data).unwrap_or_default().lists;
            results.extend(lists.into_iter().map(|one| (c"pmix.grp.info", list(one))));
        }
        results
    }
}
