//! A simulated machine: the heartbeat sender of `ssi-init`, and a daemon that runs the production `ObserverNode`.

use super::event_queue::Message;
use base::{Incarnation, NodeId, Time};
use membership::observers::wire::MessageBody;
use membership::observers::{HeartbeatSchedule, ObserverNode, ObserverTimings, Roster};
use std::sync::Arc;

/// The number of datagrams that the socket of a paused daemon holds; more are dropped.
const SOCKET_MAX: usize = 512;

pub const INCARNATION: Incarnation = Incarnation(5);

/// One simulated node, and the faults that currently affect it.
pub struct Machine {
    timings: ObserverTimings,
    pub(super) schedule: HeartbeatSchedule,
    /// The heartbeat targets.
    pub(super) targets: Vec<NodeId>,
    pub(super) sequence: u64,
    /// The daemon's failure detector.
    pub observer_node: ObserverNode,
    /// All outgoing messages are dropped.
    pub mute: bool,
    /// All incoming messages are dropped.
    pub deaf: bool,
    /// The daemon is paused.
    pub paused: bool,
    /// `ssi-init` is paused, so the node sends no heartbeats.
    pub frozen: bool,
    pub(super) inbox: Vec<(NodeId, Message)>,
    /// The epoch of this node's newest view.
    pub epoch: u64,
    /// When the newest view arrived.
    pub since: Time,
    /// The number of ticks at which the lease had expired.
    pub lapsed: u32,
}

impl Machine {
    pub(super) fn new(id: NodeId, timings: ObserverTimings, start: Time, phase: Time) -> Machine {
        Machine {
            timings,
            targets: Vec::new(),
            schedule: HeartbeatSchedule::new(phase),
            sequence: 0,
            observer_node: ObserverNode::new(id, INCARNATION, timings, start),
            mute: false,
            deaf: false,
            paused: false,
            frozen: false,
            inbox: Vec::new(),
            epoch: 0,
            since: start,
            lapsed: 0,
        }
    }

    pub(super) fn follow(&mut self, roster: &Arc<Roster>, id: NodeId, now: Time) {
        self.targets = roster.watchers(id).collect();
        self.schedule.serve(self.targets.len(), self.timings.heartbeat, true);
        (self.epoch, self.since) = (roster.epoch.0, now);
    }

    /// Buffers a message that arrives while the daemon is paused.
    pub(super) fn keep(&mut self, from: NodeId, message: Message) {
        let stream = matches!(&message, Message::Note(body) if matches!(**body, MessageBody::Beat(_) | MessageBody::Ack(_)));
        if stream || self.inbox.len() < SOCKET_MAX {
            self.inbox.push((from, message));
        }
    }
}
