//! Membership's protocol intervals and timeouts.

use crate::wire::View;
use std::time::Duration;

/// The longest heartbeat interval. Even under long timeouts, a silent node is STALLED after five of these.
const INTERVAL_MAX: Duration = Duration::from_millis(400);

/// The protocol's intervals and timeouts. With the defaults a node is DOWN within one second of its last sign of life, including
/// the election of a new master.
///
/// Invariant: `lease < down_after`, and `lease < election_min` by more than the clock drift over that time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timings {
    /// The interval between UDP heartbeats, and between the master's heartbeats.
    pub interval: Duration,
    /// The interval between the core's ticks.
    pub tick: Duration,
    /// A node without UDP heartbeats for this long is DOWN, unless its `ssid` replies. No node is DOWN for silence within this
    /// time of being granted a lease.
    pub down_after: Duration,
    /// A node without UDP heartbeats for this long is DOWN even if its `ssid` replies: `ssi-init` hangs, and every process with
    /// it.
    pub hung_after: Duration,
    /// How long a reply from a node's `ssid` counts as a sign of life.
    pub witness: Duration,
    /// The length of a lease, from when the node sent the message that the master acknowledged. The master's own runs from when
    /// it sent what a quorum acknowledged.
    pub lease: Duration,
    /// A node with no master heartbeat for this long sends hellos to the voters; so does one without a lease.
    pub master_after: Duration,
    /// A node whose `ssid` is connected but has not replied to the master for this long is STALLED.
    pub stall_after: Duration,
    /// A node whose path probe has failed for this long, or for a little more than the failure timeout if that is longer, loses
    /// its lease despite its heartbeats. This leaves time to replace a hung `ssid`.
    pub stuck_after: Duration,
    /// Failures detected within this time of each other share one transition.
    pub settle: Duration,
    /// The minimum election timeout: a voter grants no vote for this long after a master's message.
    pub election_min: Duration,
    /// A voter campaigns after `election_min` plus a random fraction of this.
    pub election_spread: Duration,
    /// A voter that is DOWN for this long is replaced, if another node is available.
    pub heal_after: Duration,
    /// The base retry interval for changing the voters, and for fencing a node.
    pub again: Duration,
    /// For this long after `ssid` starts, it fences no incarnation that it has never heard from: after a power failure that
    /// machine may just be slower to boot.
    pub startup: Duration,
    /// The interval between the hellos of a node that the view does not describe correctly.
    pub hello: Duration,
    /// A gap longer than this between local events counts as a pause or overload, and is credited to the other nodes.
    pub late_after: Duration,
}

impl Timings {
    /// The timings for a cluster with this view. Under long timeouts nodes send fewer messages, so that idle ones wake less often, and wait
    /// longer for each. The times that leases and elections rely on do not change.
    #[must_use]
    pub fn for_view(self, view: &View) -> Timings {
        let direct = view.timeouts().heartbeat_interval().min(INTERVAL_MAX);
        let (interval, hello) = match view.slowdown() {
            1 if view.is_watched() || direct < self.lease / 2 => return self,
            1 => (direct, self.hello),
            factor => (self.interval * factor, self.hello * factor / 2),
        };
        Timings {
            interval,
            hello,
            tick: interval,
            late_after: self.late_after + interval * 2,
            witness: interval * 3,
            master_after: interval * 3,
            ..self
        }
    }

    /// The interval between Raft heartbeats: at least two fit into the master's own lease.
    pub(crate) fn log_interval(&self) -> Duration {
        if self.interval < self.lease / 2 { self.interval } else { self.interval / 2 }
    }

    /// A node without UDP heartbeats for this long is STALLED; a few lost ones do not suffice.
    pub(crate) fn stall_silence(&self) -> Duration {
        self.down_after.max(self.interval * 5)
    }
}

impl Default for Timings {
    fn default() -> Timings {
        let ms = Duration::from_millis;
        Timings {
            interval: ms(50),
            tick: ms(25),
            down_after: ms(600),
            hung_after: ms(3_000),
            witness: ms(300),
            lease: ms(400),
            master_after: ms(600),
            stall_after: ms(2_000),
            stuck_after: ms(18_000),
            settle: ms(50),
            election_min: ms(500),
            election_spread: ms(150),
            heal_after: ms(3_000),
            again: ms(1_000),
            startup: ms(300_000),
            hello: ms(200),
            late_after: ms(200),
        }
    }
}
