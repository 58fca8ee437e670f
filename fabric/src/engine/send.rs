//! The send path: pulls frames from the sessions into links, and posts RDMA operations.
//!
//! Invariant: while a peer's best links are up, transfers use only those; pieces that a device can move itself are not sent as
//! frames.

use super::Engine;
use super::inbound::InboundPeer;
use super::links::{BULK_BYTES, LinkEntry, LinkOwner};
use super::outbound::OutboundPeer;
use crate::provider::{Link, LinkError, Provider};
use crate::session::{Lane, LinkId};
use crate::transfer::LARGE_PIECE_BYTES;
use base::time::Time;

impl Engine {
    /// Sends on all dirty links, urgent ones first. Bulk links send a bounded amount; the rest stay dirty.
    pub fn pump(&mut self, now: Time) {
        if !self.arrival_waiters.is_empty() {
            self.wake_arrival_waiters();
        }
        while let Some(id) = self.links.next_lost() {
            self.link_lost(id, &LinkError::from(std::io::Error::other("the request was cancelled")), now);
        }
        while let Some(id) = self.links.next_dirty(Lane::Urgent) {
            self.fill(id, now);
        }
        while self.links.may_send() > 0
            && let Some(id) = self.links.next_dirty(Lane::Bulk)
        {
            self.fill(id, now);
        }
    }

    /// Pushes one batch of frames into a link and flushes it.
    fn fill(&mut self, id: LinkId, now: Time) {
        let Some((mut link, side, lane)) = self.links.take(id) else { return };
        let most = if self.main.is_some() && link.provider() == Provider::Tcp {
            LARGE_PIECE_BYTES
        } else {
            BULK_BYTES
        };
        let filled = match side {
            LinkOwner::Outbound(at) => fill_out(&mut *link, &mut self.outbound[at], lane, id, most),
            LinkOwner::Inbound(at) => {
                Ok(self.inbound.at(at).is_some_and(|inbound| fill_in(&mut *link, inbound, lane, id, most)))
            }
        };
        let flushed = filled.and_then(|more| link.flush(&mut self.reactor).map(|()| more));
        let posted = link.one_sided().is_some_and(|device| device.is_busy());
        let before = self.links.at(id).map(LinkEntry::bytes_sent);
        if posted {
            self.start_stall_timer(now);
        }
        self.links.account_traffic(id, &*link);
        if matches!(side, LinkOwner::Outbound(_)) && self.links.at(id).map(LinkEntry::bytes_sent) != before {
            // A reply is likely to arrive on this link soon.
            self.links.poll_set.touch(id);
        }
        // If the transport took everything, no writable event will follow, so the link must be marked dirty again.
        let open = link.room() > 0;
        self.links.put_back(id, link);
        match flushed {
            Err(error) => self.link_lost(id, &error, now),
            Ok(more) if more && open => self.links.mark_dirty(id),
            Ok(_) => {}
        }
    }
}

/// Pushes about `most` bytes into an outbound link. True if there may be more to send.
fn fill_out(
    link: &mut dyn Link,
    remote: &mut OutboundPeer,
    lane: Lane,
    id: LinkId,
    most: u64,
) -> Result<bool, LinkError> {
    let primary = remote.primary[lane as usize] == Some(id);
    let carries =
        lane == Lane::Bulk && remote.initiator.count() > 0 && remote.active_links(lane).any(|up| up == id);
    let rail = if carries { post_out(link, remote, id)? } else { None };
    remote.initiator.cut_at(most);
    let mut pushed = 0;
    while link.room() > 0 && pushed < most {
        let call = if primary { remote.caller.next(lane, id) } else { remote.caller.next_rest(lane, id) };
        let frame = match call {
            None if carries => remote.initiator.next_beside(id, rail),
            call => call,
        };
        let Some(frame) = frame else { return Ok(false) };
        pushed += frame.header.carried() as u64;
        link.push(frame);
    }
    Ok(true)
}

/// Posts as many RDMA operations as the link's device has room for. Returns the peer's rail number, if the link has a device.
fn post_out(link: &mut dyn Link, remote: &mut OutboundPeer, id: LinkId) -> Result<Option<u8>, LinkError> {
    let Some(device) = link.one_sided() else { return Ok(None) };
    let rail = device.rail();
    while device.room() > 0 {
        let Some(piece) = remote.initiator.take_native(id, rail) else { break };
        if piece.write {
            device.write(piece.work, &piece.span, piece.remote, None)?;
        } else {
            device.read(piece.work, piece.remote, &piece.span)?;
        }
    }
    Ok(Some(rail))
}

/// Pushes about `most` bytes into an inbound link. True if there may be more to send.
fn fill_in(link: &mut dyn Link, inbound: &mut InboundPeer, lane: Lane, id: LinkId, most: u64) -> bool {
    inbound.target.cut_at(most);
    let mut pushed = 0;
    while link.room() > 0 && pushed < most {
        let frame = match inbound.callee.next(lane, id) {
            None if lane == Lane::Bulk => inbound.target.next(id),
            reply => reply,
        };
        let Some(frame) = frame else { return false };
        pushed += frame.header.carried() as u64;
        link.push(frame);
    }
    true
}
