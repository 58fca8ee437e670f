//! The table of an endpoint's links: the send and receive queues, arming, and closing.
//!
//! Urgent links are always served first, and bulk links do a bounded amount of work before urgent ones are checked again. So a
//! control call waits for at most one quantum of a transfer, not for everything that the sockets would take.

use super::Engine;
use super::poll_set::PollSet;
use crate::provider::{Link, LinkError, TrafficCounters};
use crate::reactor::Token;
use crate::session::{Lane, LinkId};
use base::time::Time;
use slab::Slab;
use std::collections::VecDeque;

/// The quantum (byte budget): bytes that bulk links move in each direction before all links are checked again.
pub const BULK_BYTES: u64 = 128 << 10;

/// Which end dialled a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkOwner {
    /// This endpoint dialled the outbound peer with this index.
    Outbound(usize),
    /// The inbound peer with this index dialled this endpoint.
    Inbound(usize),
}

/// A link and its scheduling state.
pub struct LinkEntry {
    pub(super) link: Option<Box<dyn Link>>,
    pub side: LinkOwner,
    pub lane: Lane,
    token: Token,
    dirty: bool,
    receive_queued: bool,
    /// Input on the link raises no epoll event until `Link::arm` is called.
    disarmed: bool,
    /// The link's count of sent bytes when `account_traffic` last ran.
    bytes_sent: u64,
    /// The link's count of received bytes when `account_traffic` last ran.
    bytes_received: u64,
    /// In the main engine: the traffic of the shards' links on the same path.
    pub(super) routed: TrafficCounters,
    /// In a shard: the traffic that the main engine has counted.
    reported: TrafficCounters,
}

impl LinkEntry {
    /// The link, unless it is checked out by `take`.
    pub fn link(&self) -> Option<&dyn Link> {
        self.link.as_deref()
    }

    /// The traffic of the link, and of the shards' links on its path.
    pub fn traffic(&self) -> TrafficCounters {
        let mut traffic = self.link().map(|link| link.traffic()).unwrap_or_default();
        traffic += self.routed;
        traffic
    }

    /// The traffic since the last call.
    pub fn take_unreported(&mut self) -> TrafficCounters {
        let now = self.link().map_or(self.reported, |link| link.traffic());
        let before = std::mem::replace(&mut self.reported, now);
        TrafficCounters {
            frames_sent: now.frames_sent - before.frames_sent,
            frames_received: now.frames_received - before.frames_received,
            bytes_sent: now.bytes_sent - before.bytes_sent,
            bytes_received: now.bytes_received - before.bytes_received,
        }
    }

    /// False if the link certainly has no input.
    pub fn may_have_input(&self) -> bool {
        self.link().is_some_and(|link| !link.is_quiet())
    }

    /// The link's count of sent bytes when `account_traffic` last ran.
    pub fn bytes_sent(&self) -> u64 {
        self.bytes_sent
    }

    /// True if input on this link goes unnoticed until it is polled or armed.
    pub fn needs_polling(&self) -> bool {
        self.disarmed && !self.always_signals()
    }

    /// True if input always makes the link's descriptor ready.
    pub fn always_signals(&self) -> bool {
        self.link().is_none_or(|link| link.always_rings())
    }
}

/// All links of an endpoint.
#[derive(Default)]
pub struct Links {
    pub(super) links: Slab<LinkEntry>,
    /// Links that may have something to send, by lane.
    dirty: [VecDeque<LinkId>; 2],
    /// Links that may have input, by lane.
    receive_queue: [VecDeque<LinkId>; 2],
    /// Bytes that bulk links received since the last full event loop iteration.
    received: u64,
    /// Bytes that bulk links sent since the last full event loop iteration.
    sent: u64,
    /// The links that most recently received data or sent a request.
    pub poll_set: PollSet,
    disarmed: Vec<LinkId>,
    lost: Vec<LinkId>,
}

impl Links {
    pub fn insert(&mut self, link: Box<dyn Link>, side: LinkOwner, lane: Lane, token: Token) -> LinkId {
        let linked = LinkEntry {
            link: Some(link),
            side,
            lane,
            token,
            dirty: false,
            receive_queued: false,
            disarmed: false,
            bytes_sent: 0,
            bytes_received: 0,
            routed: TrafficCounters::default(),
            reported: TrafficCounters::default(),
        };
        let id = LinkId(self.links.insert(linked) as u32);
        // Read the new link once now: data that arrived with the handshake's last bytes raises no further epoll event.
        self.queue_receive(id);
        self.mark_dirty(id);
        id
    }

    /// Queues the link for receiving.
    pub fn queue_receive(&mut self, id: LinkId) {
        if let Some(linked) = self.links.get_mut(id.0 as usize)
            && !std::mem::replace(&mut linked.receive_queued, true)
        {
            self.receive_queue[linked.lane as usize].push_back(id);
        }
    }

    /// Bytes that bulk links may still receive in this event loop iteration.
    pub fn may_receive(&self) -> u64 {
        BULK_BYTES.saturating_sub(self.received)
    }

    /// Bytes that bulk links may still send in this event loop iteration.
    pub fn may_send(&self) -> u64 {
        BULK_BYTES.saturating_sub(self.sent)
    }

    /// Resets the bulk links' byte budget at the start of a full event loop iteration.
    pub fn begin_turn(&mut self) {
        (self.received, self.sent) = (0, 0);
        self.poll_set.full_turn();
    }

    /// Accounts for the bytes that a link has moved since `take` removed it from the table.
    pub fn account_traffic(&mut self, id: LinkId, link: &dyn Link) {
        let Some(linked) = self.links.get_mut(id.0 as usize) else { return };
        let TrafficCounters { bytes_sent, bytes_received, .. } = link.traffic();
        let sent = bytes_sent - std::mem::replace(&mut linked.bytes_sent, bytes_sent);
        let received = bytes_received - std::mem::replace(&mut linked.bytes_received, bytes_received);
        if linked.lane == Lane::Bulk {
            self.sent += sent;
            self.received += received;
        }
    }

    /// As [`Links::mark_dirty`], if it is a link of this lane.
    pub fn mark_lane(&mut self, id: LinkId, lane: Lane) {
        if self.at(id).is_some_and(|linked| linked.lane == lane) {
            self.mark_dirty(id);
        }
    }

    /// True if any link may have something to send.
    pub fn are_dirty(&self) -> bool {
        self.dirty.iter().any(|lane| !lane.is_empty())
    }

    /// True if any link is queued for receiving.
    pub fn have_more(&self) -> bool {
        self.receive_queue.iter().any(|lane| !lane.is_empty())
    }

    /// True if any link may have something to send or to receive.
    pub fn are_busy(&self) -> bool {
        self.are_dirty() || self.have_more()
    }

    /// Marks the link dirty: it may have something to send.
    pub fn mark_dirty(&mut self, id: LinkId) {
        if let Some(linked) = self.links.get_mut(id.0 as usize)
            && !std::mem::replace(&mut linked.dirty, true)
        {
            self.dirty[linked.lane as usize].push_back(id);
        }
    }

    /// Queues all links for receiving and sending.
    pub fn queue_all(&mut self) {
        for id in self.ids() {
            self.queue_receive(id);
            self.mark_dirty(id);
        }
    }

    /// Queues the link to be closed at the next opportunity.
    pub fn queue_close(&mut self, id: LinkId) {
        self.lost.push(id);
    }

    pub fn at(&self, id: LinkId) -> Option<&LinkEntry> {
        self.links.get(id.0 as usize)
    }

    pub fn ids(&self) -> Vec<LinkId> {
        self.links.iter().map(|(at, _)| LinkId(at as u32)).collect()
    }

    /// Stops all inbound links from writing into a local region. On outbound links, region numbers are the peer's.
    pub fn detach_region(&mut self, region: u64) {
        for (_, linked) in &mut self.links {
            if let (LinkOwner::Inbound(_), Some(link)) = (linked.side, &mut linked.link) {
                link.forsake(region);
            }
        }
    }

    /// The number of a lane's links that are queued for receiving.
    pub fn receive_queue_len(&self, lane: Lane) -> usize {
        self.receive_queue[lane as usize].len()
    }

    /// Dequeues a lane's next link that may have input.
    pub fn next_to_receive(&mut self, lane: Lane) -> Option<LinkId> {
        let id = self.receive_queue[lane as usize].pop_front()?;
        if let Some(linked) = self.links.get_mut(id.0 as usize) {
            linked.receive_queued = false;
        }
        Some(id)
    }

    /// Dequeues a lane's next link that may have something to send.
    pub fn next_dirty(&mut self, lane: Lane) -> Option<LinkId> {
        let id = self.dirty[lane as usize].pop_front()?;
        if let Some(linked) = self.links.get_mut(id.0 as usize) {
            linked.dirty = false;
        }
        Some(id)
    }

    /// Dequeues the next link to be closed.
    pub fn next_lost(&mut self) -> Option<LinkId> {
        self.lost.pop()
    }

    /// Records that the link's wake-up must be enabled again (`Link::arm`) before the event loop sleeps.
    pub fn disarm(&mut self, id: LinkId) {
        if let Some(linked) = self.links.get_mut(id.0 as usize)
            && !std::mem::replace(&mut linked.disarmed, true)
        {
            self.disarmed.push(id);
        }
    }

    /// Checks a link out of the table until `put_back`.
    pub fn take(&mut self, id: LinkId) -> Option<(Box<dyn Link>, LinkOwner, Lane)> {
        let linked = self.links.get_mut(id.0 as usize)?;
        Some((linked.link.take()?, linked.side, linked.lane))
    }

    /// Returns a checked-out link.
    pub fn put_back(&mut self, id: LinkId, link: Box<dyn Link>) {
        if let Some(linked) = self.links.get_mut(id.0 as usize) {
            linked.link = Some(link);
        }
    }
}

impl Engine {
    /// True if the next `pump` will close a link.
    pub fn has_links_to_close(&self) -> bool {
        !self.links.lost.is_empty()
    }

    /// Enables the wake-up (`Link::arm`) of every link that lacks it. True if work arrived meanwhile.
    pub(super) fn arm(&mut self, now: Time) -> bool {
        if self.links.are_busy() {
            return true;
        }
        let mut came = false;
        while let Some(id) = self.links.disarmed.pop() {
            came |= self.arm_link(id, now);
        }
        came
    }

    /// Enables the wake-up (`Link::arm`) of the links outside the poll set, which a spinning thread does not poll.
    pub(super) fn arm_quiet(&mut self, now: Time) {
        let mut at = 0;
        while let Some(id) = self.links.disarmed.get(at).copied() {
            if self.links.poll_set.has(id) {
                at += 1;
            } else {
                self.links.disarmed.swap_remove(at);
                self.arm_link(id, now);
            }
        }
    }

    fn arm_link(&mut self, id: LinkId, now: Time) -> bool {
        let Some((mut link, ..)) = self.links.take(id) else { return false };
        let full = link.room() == 0;
        let armed = link.arm(&mut self.reactor);
        // `Link::arm` may have drained a full send buffer. No event would then refill it, so the link must be marked dirty.
        let drained = full && link.room() > 0;
        self.links.put_back(id, link);
        if drained {
            self.links.mark_dirty(id);
        }
        if let Some(linked) = self.links.links.get_mut(id.0 as usize) {
            linked.disarmed = false;
        }
        match armed {
            Ok(false) => return drained,
            Ok(true) => self.links.queue_receive(id),
            Err(error) => self.link_lost(id, &error, now),
        }
        true
    }

    /// Closes a failed link; its session continues without it.
    pub(super) fn link_lost(&mut self, id: LinkId, error: &LinkError, now: Time) {
        let Some(side) = self.links.at(id).map(|linked| linked.side) else { return };
        if let (LinkError::Wire(error), Some(peer)) = (error, self.peer_of(side)) {
            tracing::warn!(%peer, %error, "link closed");
            match &self.main {
                Some(main) => main.lock().acceptor.count(crate::Refusal::Garbage),
                None => self.acceptor.count(crate::Refusal::Garbage),
            }
        }
        self.drop_link(id, false);
        match side {
            LinkOwner::Outbound(at) => self.outbound_link_lost(at, id, error, now),
            LinkOwner::Inbound(at) => self.inbound_link_lost(at, id, now),
        }
    }

    /// The peer at the other end.
    pub(super) fn peer_of(&mut self, side: LinkOwner) -> Option<crate::Peer> {
        match side {
            LinkOwner::Outbound(at) => self.outbound.get(at).and_then(|remote| remote.peer),
            LinkOwner::Inbound(at) => self.inbound.at(at).map(|inbound| inbound.peer),
        }
    }

    /// Closes a link, first sending `Goodbye` if the close is deliberate.
    pub(super) fn drop_link(&mut self, id: LinkId, goodbye: bool) {
        self.report_traffic(id);
        let Some(mut linked) = self.links.links.try_remove(id.0 as usize) else { return };
        if let Some(link) = &mut linked.link {
            if goodbye {
                let header =
                    crate::frame::Header::new(crate::frame::FrameKind::Goodbye, crate::Priority::Control);
                link.push(crate::provider::Frame { header, body: crate::provider::FrameBody::Empty });
                // If the flush fails, the peer still sees the close.
                let _ = link.flush(&mut self.reactor);
            }
            link.close(&mut self.reactor);
            if let LinkOwner::Outbound(at) = linked.side
                && let Some(remote) = self.outbound.get_mut(at)
            {
                remote.closed_traffic += linked.traffic();
            }
        }
        self.release(linked.token);
        self.links.disarmed.retain(|other| *other != id);
        self.links.lost.retain(|other| *other != id);
        for list in self.links.dirty.iter_mut().chain(&mut self.links.receive_queue) {
            list.retain(|other| *other != id);
        }
        self.links.poll_set.forget(id);
    }
}

#[cfg(test)]
#[path = "links_tests.rs"]
mod tests;
