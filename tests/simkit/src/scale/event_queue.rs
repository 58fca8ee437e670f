//! The simulation's event queue, ordered by time and then by insertion.

use base::{NodeId, Time};
use membership::Heartbeat;
use membership::observers::wire::MessageBody;
use std::cmp::Ordering;
use std::collections::BinaryHeap;

/// A message between two nodes.
#[derive(Clone, Debug)]
pub enum Message {
    Heartbeat(Heartbeat),
    Note(Box<MessageBody>),
}

/// A scheduled simulation event.
pub enum SimEvent {
    /// A daemon's timer tick.
    Tick(NodeId),
    /// A node's next UDP heartbeat is due.
    HeartbeatDue(NodeId),
    Arrive {
        from: NodeId,
        to: NodeId,
        message: Message,
    },
    /// The voters have committed that these nodes are DOWN.
    Committed(Vec<NodeId>),
    Resume(NodeId),
}

struct ScheduledEvent {
    at: Time,
    order: u64,
    what: SimEvent,
}

impl Ord for ScheduledEvent {
    fn cmp(&self, other: &ScheduledEvent) -> Ordering {
        (other.at, other.order).cmp(&(self.at, self.order))
    }
}

impl PartialOrd for ScheduledEvent {
    fn partial_cmp(&self, other: &ScheduledEvent) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ScheduledEvent {
    fn eq(&self, other: &ScheduledEvent) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for ScheduledEvent {}

#[derive(Default)]
pub struct EventQueue {
    planned: BinaryHeap<ScheduledEvent>,
    order: u64,
}

impl EventQueue {
    pub fn schedule(&mut self, at: Time, what: SimEvent) {
        self.order += 1;
        self.planned.push(ScheduledEvent { at, order: self.order, what });
    }

    /// Pops the next event, if it is due before `end`.
    pub fn take_before(&mut self, end: Time) -> Option<(Time, SimEvent)> {
        if self.planned.peek()?.at >= end {
            return None;
        }
        self.planned.pop().map(|plan| (plan.at, plan.what))
    }

    /// The number of events scheduled so far.
    pub fn count(&self) -> u64 {
        self.order
    }
}
