//! Reliable, ordered channels to all peers: messages in, batches out. Pure.
//!
//! The fabric delivers once and in order while connected, but silently loses a batch whose deadline passes during a partition. So
//! batches are numbered and acknowledged here, usually piggybacked on other traffic.
//!
//! Invariant: between two live incarnations, every message is delivered once and in the order in which it was pushed.

use super::receiver::BatchReceiver;
use super::sender::{BatchSender, RESEND_AFTER};
use crate::error::Error;
use crate::message::Message;
use crate::node::Member;
use crate::wire::{self, Header};
use base::{Epoch, Incarnation, NodeId, Time};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The period of the acknowledgement and retransmission timer, which runs only while either is pending.
const TICK: Duration = Duration::from_millis(20);
/// With more peers than this retransmissions back off, or those of a recovery would keep slow nodes from ever catching up.
const SMALL_PEERS_MAX: usize = 32;
const LARGE_RESEND_MAX: Duration = Duration::from_secs(8);
/// Maximum incarnations per node from which batches are accepted, including those not yet in a view.
const INCARNATIONS_MAX: usize = 4;

/// A batch that is to be sent.
pub type OutgoingBatch = (NodeId, Bytes);

/// The senders and receivers for all peers.
#[derive(Debug)]
pub struct PeerChannels {
    incarnation: Incarnation,
    senders: BTreeMap<NodeId, BatchSender>,
    receivers: BTreeMap<(NodeId, Incarnation), BatchReceiver>,
    /// Peers with messages to send or an urgent acknowledgement.
    ready: BTreeSet<NodeId>,
    /// Peers whose output is held back briefly, because more is about to follow.
    corked: BTreeSet<NodeId>,
    tick_at: Option<Time>,
}

impl PeerChannels {
    /// Starts without peers, for the given local incarnation.
    pub fn new(incarnation: Incarnation) -> PeerChannels {
        let (senders, receivers) = (BTreeMap::new(), BTreeMap::new());
        PeerChannels {
            incarnation,
            senders,
            receivers,
            ready: BTreeSet::new(),
            corked: BTreeSet::new(),
            tick_at: None,
        }
    }

    /// Applies a view: opens channels to new incarnations and drops the output for ended ones.
    pub fn view(&mut self, era: Epoch, members: &[Member]) {
        let life_of = |node: &NodeId| {
            let member = members.iter().find(|member| member.node == *node);
            member.filter(|member| member.state.lives()).map(|member| member.life)
        };
        self.senders.retain(|node, line| life_of(node) == Some(line.to()));
        for member in members.iter().filter(|member| member.state.lives()) {
            self.senders.entry(member.node).or_insert_with(|| {
                BatchSender::new(wire::common_version(member.speaks), self.incarnation, member.life)
            });
        }
        // Drop the receivers of a live node's other incarnations, unless they are from a later membership era.
        self.receivers.retain(|(node, incarnation), receiver| {
            self.senders.get(node).is_none_or(|line| line.to() == *incarnation) || receiver.era > era
        });
    }

    /// Queues a message for a live node.
    pub fn push(&mut self, to: NodeId, era: Epoch, message: &Message) {
        if let Some(line) = self.senders.get_mut(&to) {
            line.push(era, message);
            self.ready.insert(to);
        }
    }

    /// Accepts a batch from `from`, and returns the batches that are now deliverable, with their headers.
    ///
    /// # Errors
    /// The bytes are not a valid batch.
    pub fn received(&mut self, now: Time, from: NodeId, bytes: Bytes) -> Result<Vec<(Header, Bytes)>, Error> {
        let (header, _) = wire::header(&bytes)?;
        if header.to != self.incarnation {
            // The batch is addressed to a previous run of this daemon, whose state is gone.
            return Ok(Vec::new());
        }
        if let Some(line) = self.senders.get_mut(&from).filter(|line| line.to() == header.life) {
            line.acked(header.ack);
            if line.is_ready() {
                self.ready.insert(from);
            }
        }
        if header.number == 0 {
            return Ok(Vec::new());
        }
        let place = (from, header.life);
        if !self.receivers.contains_key(&place) {
            let known = self.receivers.range((from, Incarnation(0))..=(from, Incarnation(u64::MAX))).count();
            if known >= INCARNATIONS_MAX {
                return Err(Error::Wire("messages from too many incarnations of one node"));
            }
        }
        let receiver = self.receivers.entry(place).or_default();
        receiver.era = receiver.era.max(header.era);
        let batches = receiver.take(header.number, header.is_urgent, bytes);
        if receiver.needs_immediate_ack() {
            self.ready.insert(from);
        }
        self.arm(now);
        let with_header = |batch: Bytes| wire::header(&batch).map(|(header, _)| (header, batch));
        batches.into_iter().map(with_header).collect()
    }

    /// True if there is output for this node.
    pub fn has_output(&self, node: NodeId) -> bool {
        self.ready.contains(&node)
    }

    /// Holds back output to this node until `uncork` or the next tick.
    pub fn cork(&mut self, now: Time, node: NodeId) {
        self.corked.insert(node);
        self.arm(now);
    }

    pub fn uncork(&mut self, node: NodeId) {
        self.corked.remove(&node);
    }

    /// The batches to send now.
    pub fn due(&mut self, now: Time) -> Vec<OutgoingBatch> {
        let mut out = Vec::new();
        if self.ready.is_empty() {
            return out;
        }
        let waits: BTreeSet<NodeId> = self.ready.intersection(&self.corked).copied().collect();
        self.ready.retain(|node| !waits.contains(node));
        while let Some(node) = self.ready.pop_first() {
            let said = self.flush(now, node, &mut out);
            if !said {
                self.send_acks(node, BatchReceiver::needs_immediate_ack, &mut out);
            }
        }
        self.ready = waits;
        if !out.is_empty() {
            self.arm(now);
        }
        out
    }

    /// Emits as many batches as the window allows. Returns true if there were any.
    fn flush(&mut self, now: Time, node: NodeId, out: &mut Vec<OutgoingBatch>) -> bool {
        let Some(line) = self.senders.get_mut(&node) else { return false };
        let before = out.len();
        while line.is_ready() {
            let receiver = self.receivers.get_mut(&(node, line.to()));
            let ack = receiver.map_or(0, BatchReceiver::acknowledge);
            out.extend(line.next(now, ack).map(|batch| (node, batch)));
        }
        out.len() > before
    }

    /// Emits a bare acknowledgement for each of the node's receivers that satisfies `must`.
    fn send_acks(
        &mut self,
        node: NodeId,
        must: impl Fn(&BatchReceiver) -> bool,
        out: &mut Vec<OutgoingBatch>,
    ) {
        let version = self.senders.get(&node).map_or(wire::common_version(0), BatchSender::version);
        let incarnations = (node, Incarnation(0))..=(node, Incarnation(u64::MAX));
        for ((_, to), receiver) in
            self.receivers.range_mut(incarnations).filter(|(_, receiver)| must(receiver))
        {
            let (incarnation, to, ack) = (self.incarnation, *to, receiver.acknowledge());
            let header =
                Header { version, life: incarnation, to, era: Epoch(0), number: 0, ack, is_urgent: false };
            out.push((node, header.alone()));
        }
    }

    /// A bare acknowledgement, for the reply to a request when there are no messages to return.
    pub fn acknowledgement(&mut self, node: NodeId) -> Option<Bytes> {
        let mut out = Vec::new();
        self.send_acks(node, BatchReceiver::has_unacked, &mut out);
        out.pop().map(|(_, batch)| batch)
    }

    fn is_large(&self) -> bool {
        self.senders.len() > SMALL_PEERS_MAX
    }

    fn arm(&mut self, now: Time) {
        if self.tick_at.is_none_or(|at| at > now + TICK) {
            self.tick_at = Some(now + TICK);
        }
    }

    /// When the next `tick` is due.
    pub fn next_deadline(&self) -> Option<Time> {
        self.tick_at
    }

    /// Sends delayed acknowledgements and retransmissions.
    pub fn tick(&mut self, now: Time) -> Vec<OutgoingBatch> {
        if self.tick_at.is_none_or(|at| at > now) {
            return Vec::new();
        }
        self.tick_at = None;
        self.corked.clear();
        let mut out = Vec::new();
        let late =
            self.receivers.iter_mut().filter_map(|((node, _), receiver)| receiver.tick().then_some(*node));
        for node in late.collect::<BTreeSet<_>>() {
            self.send_acks(node, BatchReceiver::has_unacked, &mut out);
        }
        let longest = if self.is_large() { LARGE_RESEND_MAX } else { RESEND_AFTER };
        for (node, line) in &mut self.senders {
            out.extend(line.retransmissions(now, longest).into_iter().map(|batch| (*node, batch)));
        }
        if self.receivers.values().any(BatchReceiver::has_unacked) {
            self.arm(now);
        } else if self.senders.values().any(BatchSender::has_in_flight) {
            self.tick_at = Some(now + if self.is_large() { RESEND_AFTER / 2 } else { TICK });
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::Lockspace;
    use crate::message::Key;
    use crate::name::Name;
    use crate::node::MemberState;
    use proptest::collection::vec;
    use proptest::prelude::*;

    const ONE: (NodeId, Incarnation) = (NodeId(1), Incarnation(10));
    const TWO: (NodeId, Incarnation) = (NodeId(2), Incarnation(20));

    fn members(incarnations: &[(NodeId, Incarnation)]) -> Vec<Member> {
        let member = |(node, incarnation): &(NodeId, Incarnation)| Member {
            node: *node,
            life: *incarnation,
            state: MemberState::Alive,
            speaks: 0,
        };
        incarnations.iter().map(member).collect()
    }

    fn pair() -> (PeerChannels, PeerChannels) {
        let (mut one, mut two) = (PeerChannels::new(ONE.1), PeerChannels::new(TWO.1));
        one.view(Epoch(1), &members(&[ONE, TWO]));
        two.view(Epoch(1), &members(&[ONE, TWO]));
        (one, two)
    }

    fn message(tag: u64) -> Message {
        let key = Key::new(Lockspace(1), Name::new(b"x").unwrap());
        Message::Queued { tag, key }
    }

    fn tags(batches: &[(Header, Bytes)]) -> Vec<u64> {
        let all = batches.iter().flat_map(|(_, batch)| wire::messages(batch).unwrap());
        all.map(|message| match message {
            Message::Queued { tag, .. } => tag,
            other => panic!("{other:?}"),
        })
        .collect()
    }

    #[test]
    fn a_busy_line_gathers_what_is_said_meanwhile() {
        let (mut one, mut two) = pair();
        for tag in 0..20 {
            one.push(NodeId(2), Epoch(1), &message(tag));
            let sent = one.due(Time(1));
            assert_eq!(sent.len(), usize::from(tag < super::super::sender::WINDOW as u64), "{tag}");
            for (_, batch) in sent {
                two.received(Time(1), NodeId(1), batch).unwrap();
            }
        }
        // The batch that fills the window requests an immediate acknowledgement, which releases the rest as one batch.
        let answers = two.due(Time(2));
        assert_eq!(answers.len(), 1);
        one.received(Time(2), NodeId(2), answers[0].1.clone()).unwrap();
        let rest = one.due(Time(2));
        assert_eq!(rest.len(), 1);
        let read = two.received(Time(3), NodeId(1), rest[0].1.clone()).unwrap();
        assert_eq!(tags(&read), (4..20).collect::<Vec<_>>());
    }

    /// Regression: the reply to a callback and the holder's follow-up messages went out in separate batches.
    #[test]
    fn what_is_held_goes_in_one_batch() {
        let (mut one, mut two) = pair();
        let mut said = 0;
        let mut say = |one: &mut PeerChannels, now: u64| {
            said += 1;
            one.push(NodeId(2), Epoch(1), &message(said));
            one.due(Time(now)).len()
        };
        one.cork(Time(1), NodeId(2));
        assert_eq!((say(&mut one, 1), say(&mut one, 1)), (0, 0));
        one.uncork(NodeId(2));
        let sent = one.due(Time(2));
        assert_eq!(sent.len(), 1);
        assert_eq!(tags(&two.received(Time(2), NodeId(1), sent[0].1.clone()).unwrap()), [1, 2]);
        // Corked output is held back only until the next tick.
        one.cork(Time(2), NodeId(2));
        assert_eq!(say(&mut one, 2), 0);
        let later = one.next_deadline().unwrap();
        assert!(one.tick(later).is_empty(), "nothing is late");
        assert_eq!(one.due(later).len(), 1);
    }

    #[test]
    fn what_was_for_an_earlier_run_is_not_heard() {
        let (mut one, _) = pair();
        one.push(NodeId(2), Epoch(1), &message(1));
        let sent = one.due(Time(1));
        let mut again = PeerChannels::new(Incarnation(21));
        again.view(Epoch(2), &members(&[ONE, (NodeId(2), Incarnation(21))]));
        assert!(again.received(Time(2), NodeId(1), sent[0].1.clone()).unwrap().is_empty());
        // A peer that learns of the new incarnation opens a fresh channel to it.
        one.view(Epoch(2), &members(&[ONE, (NodeId(2), Incarnation(21))]));
        one.push(NodeId(2), Epoch(2), &message(2));
        let sent = one.due(Time(3));
        assert_eq!(tags(&again.received(Time(3), NodeId(1), sent[0].1.clone()).unwrap()), [2]);
    }

    proptest! {
        /// The network loses, duplicates and reorders batches.
        #[test]
        fn all_comes_once_and_in_order(fates in vec(0u8..8, 0..200)) {
            let (mut one, mut two) = pair();
            let mut now = Time(1);
            let mut wire: Vec<(NodeId, Bytes)> = Vec::new();
            let (mut said, mut heard) = (0u64, Vec::new());
            for fate in fates.into_iter().chain(std::iter::repeat_n(7, 600)) {
                now = now + Duration::from_millis(30);
                if said < 40 {
                    said += 1;
                    one.push(NodeId(2), Epoch(said / 10), &message(said));
                }
                wire.extend(one.due(now).into_iter().chain(one.tick(now)));
                wire.extend(two.due(now).into_iter().chain(two.tick(now)));
                match fate {
                    0 => wire.clear(),
                    1 => wire.reverse(),
                    2 => wire.extend(wire.clone()),
                    3 => continue,
                    _ => {}
                }
                for (to, batch) in std::mem::take(&mut wire) {
                    if to == NodeId(2) {
                        heard.extend(tags(&two.received(now, NodeId(1), batch).unwrap()));
                    } else {
                        one.received(now, NodeId(2), batch).unwrap();
                    }
                }
            }
            prop_assert_eq!(heard, (1..=said).collect::<Vec<_>>());
            prop_assert!(one.next_deadline().is_none() && two.next_deadline().is_none(), "they come to rest");
        }
    }
}
