//! The master's lease replies to UDP heartbeats. They keep a node's processes running while its `ssid` is absent, but not while
//! the node is partitioned.
//!
//! Invariant: these leases follow the same rules as those in a `MasterHeartbeat` (docs/design/membership.md, Leases).

use super::{Core, Effect};
use crate::heartbeat::LeaseReply;
use base::Time;

impl Core {
    /// Replies to the last batch of heartbeats, if this master grants leases directly.
    pub(super) fn send_lease_replies(&mut self, now: Time) {
        let (heartbeats, at) = std::mem::take(&mut self.unreplied_heartbeats);
        let own = self.log.followed_until().unwrap_or_default();
        // The nodes sent these heartbeats no later than now, but the master records them as received at `at`. Shorten the lease by the
        // difference.
        let full = self.config.timings.lease.saturating_sub(now.since(at));
        let granted = full.min(own.since(now));
        if granted.is_zero() {
            return;
        }
        let granted = granted + self.timeouts.lease_extension();
        for heartbeat in heartbeats {
            if self.may_be_granted(heartbeat.node, heartbeat.incarnation.0) {
                self.detector.grant(heartbeat.node, at);
                self.out.push(Effect::Echo(LeaseReply { heartbeat, granted }));
            }
        }
    }
}
