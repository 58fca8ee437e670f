//! The requests that wait for cache locks. They try again in the order of their arrival, so that none starves. Pure.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use tokio::sync::Notify;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(u64);

#[derive(Default)]
pub struct WaitQueue {
    last: u64,
    wakers: BTreeMap<Ticket, Arc<Notify>>,
    /// The requests that are to try again.
    due: VecDeque<Ticket>,
    /// The requests that wait for locks to be given up.
    blocked: BTreeSet<Ticket>,
}

impl WaitQueue {
    /// Whether this request may try now. A new request has no ticket, and may try only if no queued request is due.
    pub fn is_turn_of(&self, ticket: Option<Ticket>) -> bool {
        self.due.front().copied() == ticket
    }

    /// Queues a new request: as blocked if it `has_tried`, or else as due. `waker` is notified when its turn may have come.
    pub fn join(&mut self, has_tried: bool, waker: Arc<Notify>) -> Ticket {
        self.last += 1;
        let ticket = Ticket(self.last);
        self.wakers.insert(ticket, waker);
        match has_tried {
            true => drop(self.blocked.insert(ticket)),
            false => self.due.push_back(ticket),
        }
        ticket
    }

    /// Passes the turn on, after the first request has tried.
    pub fn pass(&mut self) {
        self.blocked.extend(self.due.pop_front());
        self.wake_next();
    }

    pub fn leave(&mut self, ticket: Ticket) {
        self.wakers.remove(&ticket);
        if !self.blocked.remove(&ticket) {
            self.due.retain(|other| *other != ticket);
            self.wake_next();
        }
    }

    /// Lets all requests try again, because locks have been given up.
    pub fn retry_all(&mut self) {
        self.due.extend(std::mem::take(&mut self.blocked));
        self.wake_next();
    }

    fn wake_next(&self) {
        self.due.front().and_then(|ticket| self.wakers.get(ticket)).inspect(|waker| waker.notify_one());
    }
}

impl Drop for WaitQueue {
    fn drop(&mut self) {
        self.wakers.values().for_each(|waker| waker.notify_one());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_request_comes_after_those_that_have_waited() {
        let mut queue = WaitQueue::default();
        let [first, gone, second] = [(); 3].map(|()| queue.join(true, Arc::default()));
        assert!(queue.is_turn_of(None));
        queue.retry_all();
        assert!(!queue.is_turn_of(None));
        let late = queue.join(false, Arc::default());
        queue.leave(gone);
        for ticket in [first, second, late] {
            assert!(queue.is_turn_of(Some(ticket)));
            queue.pass();
            // Freeing locks in the middle of a round of retries must not restart the round.
            queue.retry_all();
        }
        assert!(queue.is_turn_of(Some(first)));
    }
}
