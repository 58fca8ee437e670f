//! Linearizable reads that write no log entry.
//!
//! This is Raft's ReadIndex: a read completes once a quorum has acknowledged a message sent after the read arrived. The leader's
//! lease is no substitute. Followers whose connections to the leader were closed elect a successor at once, which commits entries
//! while the old lease still runs.

use super::{Core, Part};
use crate::event::{Effect, Refusal};
use crate::ids::{Index, RequestId};
use base::Time;

/// The maximum number of pending reads.
const READS_MAX: usize = 65_536;

#[derive(Clone, Copy, Debug)]
pub(super) struct Read {
    pub(super) request: RequestId,
    /// The read index, and the heartbeat round that a quorum must acknowledge. `None` until this leader knows the commit index.
    since: Option<(Index, u64)>,
}

impl Core {
    /// Queues a read, or rejects it.
    pub(super) fn read(&mut self, now: Time, request: RequestId) {
        let refusal = match &mut self.part {
            Part::Leader(reign) if reign.reads.len() < READS_MAX => {
                reign.reads.push(Read { request, since: None });
                return self.answer_reads(now);
            }
            Part::Leader(_) => Refusal::Busy,
            _ => Refusal::NotLeader(self.leader),
        };
        self.out.push(Effect::Rejected { request, refusal });
    }

    /// Starts a heartbeat round for new reads, and completes those that a quorum has confirmed.
    pub(super) fn answer_reads(&mut self, now: Time) {
        let sure = self.canary.trusts_itself()
            || self.canary.reads_by_lease() && self.lease_until().is_some_and(|until| now < until);
        let Part::Leader(reign) = &mut self.part else { return };
        if reign.reads.is_empty() || self.commit < reign.first {
            return;
        }
        if reign.reads.iter().any(|read| read.since.is_none()) {
            reign.round += 1;
            reign.beat_now |= !sure;
        }
        let since = (self.commit, reign.round);
        reign.reads.iter_mut().for_each(|read| {
            read.since.get_or_insert(since);
        });
        let answered = self.log.voters().quorum_value(|member| match reign.peers.get(&member) {
            _ if member == self.config.me => u64::MAX,
            Some(progress) => progress.acked.map_or(0, |mark| mark.round),
            None => 0,
        });
        let delivered = self.delivered;
        let ready = |read: &mut Read| {
            read.since.is_some_and(|(index, round)| index <= delivered && (sure || round <= answered))
        };
        for Read { request, since } in reign.reads.extract_if(.., ready) {
            let index = since.map_or(Index(0), |(index, _)| index);
            self.out.push(Effect::ReadReady { request, index });
        }
    }
}
