//! Range locks, under which several clients buffer writes to one file. One is compatible only with those on other bytes.

use super::lock_table::Holder;
use super::{Coordinator, Requester};
use crate::host::RequestTime;
use crate::model::FileState;
use crate::namespace::Store;
use crate::rpc::{CACHING_HANDLE, CacheResponse, LockGrant, MetadataResponse, StridedRange, VERSIONS_FORMAT};
use dlm::Mode;

/// A lock with this many ranges is revoked before its client gets another.
const RANGES_MAX: usize = 1_024;

impl<S: Store> Coordinator<S> {
    pub(super) fn grant_range(
        &mut self,
        now: RequestTime,
        Requester { client, request }: Requester<'_>,
        ino: u64,
        range: StridedRange,
    ) -> Option<MetadataResponse> {
        let conflicts = |held: &Holder| match held.client == client {
            _ if held.excludes(FileState::Ranges) => true,
            true => held.is_being_revoked || held.ranges().len() >= RANGES_MAX,
            false => held.ranges().iter().any(|other| other.may_overlap(&range)),
        };
        self.table.clear(now.steady, ino, conflicts).then_some(())?;
        self.table.grant(ino, client, Mode::CW, request.number);
        self.table.add_range(ino, client, range);
        let grants =
            vec![LockGrant { ino, mode: Mode::CW as u32, range: Some(range), ..LockGrant::default() }];
        Some(MetadataResponse {
            cache: Some(CacheResponse { grants, ..Default::default() }),
            ..Default::default()
        })
    }

    /// The nodes that may hold a range lock. Until a new leader knows all locks, that is every writer.
    pub(super) fn buffering_nodes(&self, ino: u64) -> Vec<u32> {
        if !self.has_unknown_locks() || self.namespace.index.format < VERSIONS_FORMAT {
            return self.table.range_holders(ino).map(|client| client.node.0).collect();
        }
        let handles = self.namespace.index.handles_of(ino);
        let writers = handles.filter(|(handle, writes)| *writes && handle.handle & CACHING_HANDLE != 0);
        let mut nodes: Vec<u32> = writers.map(|(handle, _)| handle.node).collect();
        nodes.dedup();
        nodes
    }
}
