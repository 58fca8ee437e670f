//! Reserved disk space: for changes that are under way, and for clients that acknowledge writes before they are stored. Pure.
//!
//! A client buffers only while its grant is valid, and never more than it asked for. Other changes leave that much free.

use crate::rpc::GrantRequest;
use std::collections::BTreeMap;
use std::time::Duration;

/// With less space than this nothing is granted. It leaves time to notice other programs that fill the disk.
const ROOM_BYTES: u64 = 1 << 30;
/// How long granted space is kept: longer than a client trusts its grant, by the time that its last writes may take.
const HELD: Duration = Duration::from_secs(20);

#[derive(Default)]
pub struct SpaceGrants {
    /// Bytes claimed by changes that are under way.
    pub claimed: u64,
    /// The sum of all claims that have ended. It wraps around.
    pub ended: u64,
    /// Bytes and expiry, by node.
    held: BTreeMap<u32, (u64, Duration)>,
}

impl SpaceGrants {
    /// How much of the `usable` space a change may take, unless its space was granted.
    pub fn room(&mut self, now: Duration, usable: u64) -> u64 {
        self.held.retain(|_, (_, until)| now < *until);
        let granted = self.held.values().map(|(bytes, _)| bytes).sum();
        usable.saturating_sub(self.claimed).saturating_sub(granted)
    }

    pub fn end_claim(&mut self, bytes: u64) {
        self.claimed -= bytes;
        self.ended = self.ended.wrapping_add(bytes);
    }

    /// Whether the client may go on buffering.
    pub fn renew(&mut self, now: Duration, usable: u64, request: GrantRequest) -> bool {
        // Reserve twice the amount: replies can be reordered, so a client may fill its buffers once more after a refusal.
        let bytes = request.bytes.saturating_mul(2);
        let has_room = self.room(now, usable) >= ROOM_BYTES.saturating_add(bytes);
        if has_room && bytes > 0 {
            self.held.insert(request.node, (bytes, now + base::limits::shrinkable(HELD, Duration::ZERO)));
        }
        has_room
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn granted_space_is_kept_for_buffered_writes_until_it_expires() {
        let (mut grants, usable, now) = (SpaceGrants::default(), ROOM_BYTES + 300, Duration::ZERO);
        let request = |node| GrantRequest { node, bytes: 100, is_buffered: false };
        assert!(grants.renew(now, usable, request(1)) && !grants.renew(now, usable, request(2)));
        grants.claimed = ROOM_BYTES;
        assert_eq!(grants.room(now, usable), 100);
        assert_eq!(grants.room(HELD, usable), 300);
    }
}
