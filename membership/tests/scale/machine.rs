//! A simulated machine: the heartbeat sender of `ssi-init`, and a daemon that runs the production `ObserverNode`.

use super::agenda::Message;
use base::{Incarnation, NodeId, Time};
use membership::watch::wire::Say;
use membership::watch::{Beats, Pace, Roster, Station};
use std::sync::Arc;

/// The number of datagrams that the socket of a paused daemon holds; more are dropped.
const SOCKET_MAX: usize = 512;

pub const LIFE: Incarnation = Incarnation(5);

pub struct Machine {
    pace: Pace,
    pub beats: Beats,
    /// The heartbeat targets.
    pub listeners: Vec<NodeId>,
    pub sequence: u64,
    pub station: Station,
    /// All outgoing messages are dropped.
    pub mute: bool,
    /// All incoming messages are dropped.
    pub deaf: bool,
    /// The daemon is paused.
    pub paused: bool,
    /// `ssi-init` is paused too.
    pub frozen: bool,
    pub inbox: Vec<(NodeId, Message)>,
    /// The epoch of this node's newest view; `since` is when it arrived.
    pub epoch: u64,
    pub since: Time,
    /// The number of ticks at which the lease had expired.
    pub lapsed: u32,
}

impl Machine {
    pub fn new(id: NodeId, pace: Pace, start: Time, phase: Time) -> Machine {
        Machine {
            pace,
            listeners: Vec::new(),
            beats: Beats::new(phase),
            sequence: 0,
            station: Station::new(id, LIFE, pace, start),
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

    pub fn follow(&mut self, roster: &Arc<Roster>, id: NodeId, now: Time) {
        self.listeners = roster.watchers(id).collect();
        self.beats.serve(self.listeners.len(), self.pace.heartbeat, true);
        (self.epoch, self.since) = (roster.epoch.0, now);
    }

    /// Buffers a message that arrives while the daemon is paused.
    pub fn keep(&mut self, from: NodeId, message: Message) {
        let stream = matches!(&message, Message::Note(say) if matches!(**say, Say::Beat(_) | Say::Ack(_)));
        if stream || self.inbox.len() < SOCKET_MAX {
            self.inbox.push((from, message));
        }
    }
}
