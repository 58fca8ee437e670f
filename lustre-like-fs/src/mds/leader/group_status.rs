//! What the leader knows of the members of its Raft group, and of their space.

use crate::mds::store::reserve::{self, SpaceBudget, SpaceReserve};
use crate::rpc::admin::MetadataRole;
use base::NodeId;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Weak;
use std::time::Duration;
use tokio::time::Instant;

/// A disk with this much to spare is not measured again for so long. That would be two system calls for each request.
const AMPLE: (u64, Duration) = (2 << 30, Duration::from_millis(10));

/// The group as the leader last saw it.
#[derive(Clone, Default)]
pub struct GroupStatus {
    pub roles: BTreeMap<NodeId, MetadataRole>,
    /// The nodes that run and should be members, but whose store of the metadata is missing or has failed.
    pub refusing: Vec<NodeId>,
    pub is_complete: bool,
    /// No change is due, although members may be unreachable.
    pub is_settled: bool,
    /// The epoch of the membership view.
    pub epoch: u64,
    /// How many bytes of records each member's store may still take. Members without a complete copy, those that are
    /// down or out of service, and older daemons are left out.
    pub spare_bytes: BTreeMap<NodeId, u64>,
    /// What the leader's store had written by then.
    pub written: u64,
    /// The space budget of the fullest member, charged with the writes of the leader's store.
    pub budget: Option<SpaceBudget>,
    pub leader: Weak<SpaceReserve>,
    /// When the leader's disk was last found to have ample space.
    pub ample_at: Option<Instant>,
}

impl GroupStatus {
    /// What a member has to spare once it has applied all that the leader's store has `written`.
    pub fn expected_spare(&self, node: NodeId, written: u64) -> Option<u64> {
        Some(SpaceBudget::new(*self.spare_bytes.get(&node)?, self.written).left(written))
    }

    /// What all members can still take. `directory` has the leader's store.
    pub fn admissible_bytes(&mut self, directory: &Path) -> u64 {
        let Some(leader) = self.leader.upgrade() else { return reserve::estimate_spare_bytes(directory) };
        let fullest = self.budget.map(|budget| budget.left(leader.written_bytes()));
        let mut own = Some(AMPLE.0);
        if self.ample_at.is_none_or(|at| at.elapsed() >= AMPLE.1) {
            own = leader.spare_bytes();
            self.ample_at = (own >= Some(AMPLE.0)).then(Instant::now);
        }
        fullest.into_iter().chain(own).min().unwrap_or(u64::MAX)
    }
}
