//! The receive path: urgent links are read whenever they are ready, bulk links up to a byte budget per event loop iteration.
//!
//! Invariant: a link that was reported ready is either read until it is empty, or stays in the receive queue.

use super::dispatch::{InboundSink, OutboundSink};
use super::links::{BULK_BYTES, LinkEntry, LinkOwner};
use super::poll_set::PollSet;
use super::{Engine, IncomingRequest};
use crate::provider::LinkError;
use crate::session::{Lane, LinkId, ReadyRequest};
use base::time::Time;

impl Engine {
    /// Reads from a link into its session. True if anything arrived.
    pub(super) fn receive(&mut self, id: LinkId, now: Time) -> bool {
        let Some((mut link, side, lane)) = self.links.take(id) else { return false };
        let full = link.room() == 0;
        let most = if lane == Lane::Bulk { BULK_BYTES as usize } else { usize::MAX };
        let (mut had_input, mut goodbye) = (false, false);
        let outcome = match side {
            LinkOwner::Outbound(at) => {
                let remote = &mut self.outbound[at];
                let mut sink = OutboundSink {
                    link: id,
                    caller: &mut remote.caller,
                    initiator: &mut remote.initiator,
                    completed: &mut self.completed,
                    received: &mut had_input,
                    goodbye: &mut goodbye,
                };
                link.receive(&mut self.reactor, &mut sink, most)
            }
            LinkOwner::Inbound(at) => match self.inbound.at(at) {
                Some(inbound) => {
                    let mut sink = InboundSink {
                        link: id,
                        callee: &mut inbound.callee,
                        target: &mut inbound.target,
                        regions: &self.regions,
                        starts: &mut self.starts,
                        received: &mut had_input,
                        goodbye: &mut goodbye,
                    };
                    link.receive(&mut self.reactor, &mut sink, most)
                }
                None => Ok(false),
            },
        };
        if had_input {
            self.links.account_traffic(id, &*link);
        }
        let drained = full && link.room() > 0;
        self.links.put_back(id, link);
        if drained {
            self.links.mark_dirty(id);
        }
        if had_input {
            self.links.poll_set.note_input(id);
            self.links.poll_set.touch(id);
            self.after_receive(id, side, lane);
        }
        self.links.disarm(id);
        match outcome {
            _ if goodbye => {
                self.link_lost(id, &LinkError::from(std::io::Error::other("the other end closed")), now)
            }
            Ok(true) => self.links.queue_receive(id),
            Ok(false) => {}
            Err(error) => self.link_lost(id, &error, now),
        }
        had_input
    }

    /// Acts on the completions and requests that the received frames produced.
    fn after_receive(&mut self, id: LinkId, side: LinkOwner, lane: Lane) {
        match side {
            LinkOwner::Outbound(at) => {
                self.complete_calls(at);
                // Requests unblocked by a reply go on the primary link, and transfers on any active link, not only on the
                // reply's link.
                let remote = &self.outbound[at];
                if let Some(primary) = remote.primary[lane as usize].filter(|primary| *primary != id) {
                    self.links.mark_dirty(primary);
                }
                if lane == Lane::Bulk && remote.initiator.has_next() {
                    self.mark_active_links(at, lane);
                }
            }
            LinkOwner::Inbound(at) => {
                let Some(inbound) = self.inbound.at(at) else { return };
                let (incarnation, from) = (inbound.incarnation, inbound.peer);
                while let Some(stuck) = inbound.target.given_up() {
                    self.links.queue_close(stuck);
                }
                for ReadyRequest { turn: handle, service, message, .. } in self.starts.drain(..) {
                    self.deferred.inbox.push(IncomingRequest {
                        inbound: at,
                        incarnation,
                        handle,
                        from,
                        service,
                        message,
                    });
                }
                self.share_reads(at);
            }
        }
        self.links.mark_dirty(id);
    }

    /// Reads the queued links: every urgent one once, then bulk ones while their byte budget lasts. True if work remains.
    pub(super) fn receive_ready(&mut self, now: Time) -> bool {
        for _ in 0..self.links.receive_queue_len(Lane::Urgent) {
            let Some(id) = self.links.next_to_receive(Lane::Urgent) else { break };
            self.receive(id, now);
        }
        for _ in 0..self.links.receive_queue_len(Lane::Bulk) {
            if self.links.may_receive() == 0 {
                break;
            }
            let Some(id) = self.links.next_to_receive(Lane::Bulk) else { break };
            self.receive(id, now);
        }
        self.links.are_busy()
    }

    /// Reads the links of the poll set, urgent ones first. True if any had input.
    pub(super) fn receive_recent(&mut self, now: Time) -> bool {
        let mut had_input = false;
        let beside = self.links.poll_set.begin_poll();
        for lane in [Lane::Urgent, Lane::Bulk] {
            for at in 0..PollSet::MAX {
                let Some(id) = self.links.poll_set.at(at) else { break };
                if lane == Lane::Bulk && self.links.may_receive() == 0 {
                    // Stop polling: the next event loop iteration is a full one, which checks all links.
                    return true;
                }
                let is_asked = at == 0 || at == beside;
                let worth = |linked: &LinkEntry| {
                    linked.lane == lane && linked.may_have_input() && (is_asked || !linked.always_signals())
                };
                had_input |= self.links.at(id).is_some_and(worth) && self.receive(id, now);
            }
        }
        self.links.poll_set.end_poll();
        had_input
    }

    /// Queues the links of the poll set whose input would not make a descriptor ready.
    pub(super) fn queue_unarmed(&mut self) {
        for at in 0..PollSet::MAX {
            let Some(id) = self.links.poll_set.at(at) else { break };
            if self.links.at(id).is_some_and(|linked| linked.needs_polling() && linked.may_have_input()) {
                self.links.queue_receive(id);
            }
        }
        self.links.poll_set.end_poll();
    }
}
