//! Echoes: the master answers heartbeats with leases. So the processes of a node whose `ssid` is away go on, and those of one that was cut off do not.
//!
//! Invariant: an echo is a lease like that of a `Lead`, under the same rules (docs/design/membership.md, Leases).

use super::{Core, Effect};
use crate::heartbeat::Echo;
use base::Time;

impl Core {
    /// Answers the heartbeats that were heard last, if this master grants leases itself.
    pub(super) fn echo(&mut self, now: Time) {
        let (beats, at) = std::mem::take(&mut self.unanswered);
        let own = self.log.followed_until().unwrap_or_default();
        // They were sent before now, and count as heard at `at`, which may be earlier.
        let full = self.config.timings.lease.saturating_sub(now.since(at));
        let granted = full.min(own.since(now));
        if granted.is_zero() {
            return;
        }
        let granted = granted + self.timeouts.lease_extension();
        for heartbeat in beats {
            if self.may_be_granted(heartbeat.node, heartbeat.incarnation.0) {
                self.detector.grant(heartbeat.node, at);
                self.out.push(Effect::Echo(Echo { heartbeat, granted }));
            }
        }
    }
}
