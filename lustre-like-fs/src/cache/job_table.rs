//! What a mount knows of the jobs with undo records. It is a part of the cache's log, so the next daemon has it too.

use crate::model::undo::Actor;
use crate::namespace::put_or_remove;
use crate::rpc::undo::WriterKind;
use prost::Message;
use std::collections::BTreeMap;

/// As a change, an entry with the default value removes one.
#[derive(Clone, PartialEq, Message)]
pub struct JobTable {
    /// By [`Member::id_of`].
    #[prost(btree_map = "uint64, message", tag = "1")]
    pub members: BTreeMap<u64, Member>,
    /// By the handle's number.
    #[prost(btree_map = "uint64, message", tag = "2")]
    pub handles: BTreeMap<u64, JobHandle>,
    /// The files that others may have open for writing only, each with the anchor whose record a write would void.
    #[prost(btree_map = "uint64, uint64", tag = "3")]
    pub watched: BTreeMap<u64, u64>,
    /// The FUSE generations of directories that jobs have removed while the kernel still had them.
    #[prost(btree_map = "uint64, uint64", tag = "4")]
    pub generations: BTreeMap<u64, u64>,
}

/// A container of a job, or its launcher.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Member {
    #[prost(message, required, tag = "1")]
    pub actor: Actor,
    /// Its handle on the anchor. Once that is released, the member has ended.
    #[prost(uint64, optional, tag = "2")]
    pub handle: Option<u64>,
    /// The container's first process, and in the next field its pid namespace. Both are 0 for a launcher.
    #[prost(uint32, tag = "3")]
    pub first_process: u32,
    #[prost(uint64, tag = "4")]
    pub namespace: u64,
}

impl Member {
    pub fn id_of(run: u64, first_process: u32) -> u64 {
        run.wrapping_add(first_process.into())
    }
}

/// A file that a member has open for writing.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct JobHandle {
    #[prost(fixed64, tag = "1")]
    pub member: u64,
    #[prost(uint64, tag = "2")]
    pub ino: u64,
    #[prost(uint64, tag = "3")]
    pub anchor: u64,
    /// See [`crate::rpc::undo::UndoSummary::old_size`].
    #[prost(uint64, tag = "4")]
    pub old_size: u64,
    #[prost(enumeration = "WriterKind", tag = "5")]
    pub kind: i32,
}

fn merge<V: Default + PartialEq>(table: &mut BTreeMap<u64, V>, changes: BTreeMap<u64, V>) {
    for (key, value) in changes {
        put_or_remove(table, key, Some(value).filter(|value| *value != V::default()));
    }
}

impl JobTable {
    pub fn apply(&mut self, change: JobTable) {
        merge(&mut self.members, change.members);
        merge(&mut self.handles, change.handles);
        merge(&mut self.watched, change.watched);
        merge(&mut self.generations, change.generations);
    }
}
