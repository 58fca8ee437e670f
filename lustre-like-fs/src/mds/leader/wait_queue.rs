//! The requests that wait for cache locks. They try again in the order of their arrival, so that none starves. Pure.

use crate::rpc::ClientId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use tokio::sync::Notify;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(u64);

/// One of the clients whose locks a request waits for, if one is known.
type Obstacle = Option<ClientId>;

#[derive(Default)]
pub struct WaitQueue {
    last: u64,
    /// Each request's waker, and its obstacle when it was last blocked.
    requests: BTreeMap<Ticket, (Arc<Notify>, Obstacle)>,
    /// The requests that are to try again.
    due: VecDeque<Ticket>,
    /// The requests that wait for locks to be given up.
    blocked: BTreeSet<(Obstacle, Ticket)>,
}

impl WaitQueue {
    /// Whether this request may try now. A new request has no ticket, and may try only if no queued request is due.
    pub fn is_turn_of(&self, ticket: Option<Ticket>) -> bool {
        self.due.front().copied() == ticket
    }

    /// Queues a new request as due. `waker` is notified when its turn may have come.
    pub fn join(&mut self, waker: Arc<Notify>) -> Ticket {
        self.last += 1;
        self.requests.insert(Ticket(self.last), (waker, None));
        self.due.push_back(Ticket(self.last));
        Ticket(self.last)
    }

    /// Passes the turn on, after the first request has tried in vain.
    pub fn block_first(&mut self, obstacle: Obstacle) {
        if let Some(ticket) = self.due.pop_front() {
            self.requests.entry(ticket).and_modify(|request| request.1 = obstacle);
            self.blocked.insert((obstacle, ticket));
        }
        self.wake_next();
    }

    fn unblock(&mut self, ticket: Ticket) -> bool {
        self.requests.get(&ticket).is_some_and(|(_, obstacle)| self.blocked.remove(&(*obstacle, ticket)))
    }

    pub fn leave(&mut self, ticket: Ticket) {
        if !self.unblock(ticket)
            && let Some(at) = self.due.iter().position(|other| *other == ticket)
        {
            self.due.remove(at);
            self.wake_next();
        }
        self.requests.remove(&ticket);
    }

    pub fn retry(&mut self, ticket: Ticket) {
        if self.unblock(ticket) {
            self.due.push_back(ticket);
        }
    }

    /// Lets the requests try again that may have been waiting for this client.
    pub fn retry_behind(&mut self, client: ClientId) {
        let behind = |obstacle| self.blocked.range((obstacle, Ticket(0))..=(obstacle, Ticket(u64::MAX)));
        self.retry_in_order(behind(None).chain(behind(Some(client))).map(|(_, ticket)| *ticket).collect());
    }

    pub fn retry_all(&mut self) {
        self.retry_in_order(self.blocked.iter().map(|(_, ticket)| *ticket).collect());
    }

    fn retry_in_order(&mut self, tickets: BTreeSet<Ticket>) {
        tickets.into_iter().for_each(|ticket| self.retry(ticket));
        self.wake_next();
    }

    fn wake_next(&self) {
        self.due
            .front()
            .and_then(|ticket| self.requests.get(ticket))
            .inspect(|(waker, _)| waker.notify_one());
    }
}

impl Drop for WaitQueue {
    fn drop(&mut self) {
        self.requests.values().for_each(|(waker, _)| waker.notify_one());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blocked(queue: &mut WaitQueue, obstacle: Obstacle) -> Ticket {
        (queue.join(Arc::default()), queue.block_first(obstacle)).0
    }

    #[test]
    fn a_new_request_comes_after_those_that_have_waited() {
        let mut queue = WaitQueue::default();
        let [first, gone, second] = [(); 3].map(|()| blocked(&mut queue, None));
        assert!(queue.is_turn_of(None));
        queue.retry_all();
        assert!(!queue.is_turn_of(None));
        let late = queue.join(Arc::default());
        queue.leave(gone);
        for ticket in [first, second, late] {
            assert!(queue.is_turn_of(Some(ticket)));
            queue.block_first(None);
            // Freeing locks in the middle of a round of retries must not restart the round.
            queue.retry_all();
        }
        assert!(queue.is_turn_of(Some(first)));
    }

    #[test]
    fn a_client_wakes_only_the_requests_that_may_wait_for_it() {
        let (mut queue, client) =
            (WaitQueue::default(), |node| ClientId { node: base::NodeId(node), incarnation: 1 });
        let [own, _, unknown] = [Some(1), Some(2), None].map(|node| blocked(&mut queue, node.map(client)));
        queue.retry_behind(client(1));
        assert!(queue.due == [own, unknown]);
    }
}
