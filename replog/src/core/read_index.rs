//! Linearizable reads that write no log entry.
//!
//! This is Raft's ReadIndex: a read completes once a quorum has acknowledged a message sent after the read arrived. The leader's
//! lease is no substitute. Followers whose connections to the leader were closed elect a successor at once, which commits entries
//! while the old lease still runs.

use super::{Core, RoleState};
use crate::event::{Effect, Refusal};
use crate::ids::{Index, RequestId};
use base::Time;

/// The maximum number of pending reads.
const READS_MAX: usize = 65_536;

#[derive(Clone, Copy, Debug)]
pub(super) struct PendingRead {
    pub(super) request: RequestId,
    /// The read index, and the heartbeat round that a quorum must acknowledge. `None` until this leader knows the commit index.
    since: Option<(Index, u64)>,
}

impl Core {
    /// Queues a read, or rejects it.
    pub(super) fn read(&mut self, now: Time, request: RequestId) {
        let refusal = match &mut self.role {
            RoleState::Leader(leader_state) if leader_state.reads.len() < READS_MAX => {
                leader_state.reads.push(PendingRead { request, since: None });
                return self.complete_reads(now);
            }
            RoleState::Leader(_) => Refusal::Busy,
            _ => Refusal::NotLeader(self.leader),
        };
        self.out.push(Effect::Rejected { request, refusal });
    }

    /// Starts a heartbeat round for new reads, and completes those that a quorum has confirmed.
    pub(super) fn complete_reads(&mut self, now: Time) {
        let sure = self.canary.reads_without_quorum()
            || self.canary.reads_by_lease() && self.lease_until().is_some_and(|until| now < until);
        let RoleState::Leader(leader_state) = &mut self.role else { return };
        if leader_state.reads.is_empty() || self.commit < leader_state.first {
            return;
        }
        if leader_state.reads.iter().any(|read| read.since.is_none()) {
            leader_state.round += 1;
            leader_state.heartbeat_now |= !sure;
        }
        let since = (self.commit, leader_state.round);
        leader_state.reads.iter_mut().for_each(|read| {
            read.since.get_or_insert(since);
        });
        let answered = self.log.voters().quorum_value(|member| match leader_state.peers.get(&member) {
            _ if member == self.config.me => u64::MAX,
            Some(progress) => progress.acked.map_or(0, |mark| mark.round),
            None => 0,
        });
        let delivered = self.delivered;
        let ready = |read: &mut PendingRead| {
            read.since.is_some_and(|(index, round)| index <= delivered && (sure || round <= answered))
        };
        for PendingRead { request, since } in leader_state.reads.extract_if(.., ready) {
            let index = since.map_or(Index(0), |(index, _)| index);
            self.out.push(Effect::ReadReady { request, index });
        }
    }
}
