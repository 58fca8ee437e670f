//! The settings of a Raft member.

use crate::ids::Member;
use std::time::Duration;

/// The settings of one [`Core`](crate::Core). All members of a log must use the same timeouts.
#[derive(Clone, Debug)]
pub struct Config {
    /// This member's identity.
    pub me: Member,
    /// The interval between a leader's heartbeats.
    pub heartbeat: Duration,
    /// The minimum election timeout. A member grants no vote for this long after a leader's message or its own start.
    pub election_min: Duration,
    /// A member campaigns after `election_min` plus a random fraction of this.
    pub election_spread: Duration,
    /// The length of the leader lease, counted from sending a message that a quorum acknowledged. Must be shorter than
    /// `election_min` by more than the clock drift over that time.
    pub lease: Duration,
    /// The seed of the randomized timeouts; must differ between members.
    pub seed: u64,
    /// The maximum bytes of entries in one message.
    pub append_bytes_max: usize,
    /// The maximum bytes of entries in flight to one follower.
    pub inflight_bytes_max: usize,
    /// The maximum number of messages with entries in flight to one follower.
    pub inflight_max: usize,
    /// The maximum size of one proposal, in bytes.
    pub proposal_bytes_max: usize,
    /// The maximum bytes proposed but not yet committed.
    pub pending_bytes_max: usize,
    /// The log size, in bytes, that triggers a snapshot.
    pub snapshot_after_bytes: usize,
    /// Bytes of log kept before a snapshot, for followers that lag slightly.
    pub keep_bytes: usize,
    /// A new voter must catch up within this time, or the reconfiguration fails.
    pub catch_up: Duration,
    /// A member whose disk completes no write for this long does not campaign. A leader resigns, if the others have committed
    /// entries that its own disk lacks.
    pub disk_timeout: Duration,
}

impl Config {
    /// Defaults for the nodes of one cluster: a failed leader is replaced within a second.
    pub fn new(me: Member, seed: u64) -> Config {
        Config {
            me,
            heartbeat: Duration::from_millis(50),
            election_min: Duration::from_millis(400),
            election_spread: Duration::from_millis(300),
            lease: Duration::from_millis(300),
            seed,
            append_bytes_max: 512 << 10,
            inflight_bytes_max: 4 << 20,
            inflight_max: 64,
            proposal_bytes_max: 1 << 20,
            pending_bytes_max: 16 << 20,
            snapshot_after_bytes: 16 << 20,
            keep_bytes: 2 << 20,
            catch_up: Duration::from_secs(30),
            disk_timeout: Duration::from_secs(5),
        }
    }
}
