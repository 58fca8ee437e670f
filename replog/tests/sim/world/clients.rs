//! Simulated clients. Each has one outstanding request, and retries it under the same id until it is acknowledged.
//!
//! Invariant: a request is executed once however often it is sent; a read sees every write acknowledged before it.

use super::{SimEvent, World, millis};
use crate::{ClientRequestId, Event, Index, Proposal, Refusal, RequestId};
use bytes::Bytes;
use std::collections::BTreeSet;

pub struct Client {
    pub session: u64,
    sequence: u64,
    /// The outstanding write, and the node that it was sent to.
    waiting: Option<(RequestId, u32)>,
    reading: Option<(RequestId, Index)>,
    attempt: u64,
    /// The node that got the last request.
    pub last_node: Option<u32>,
    pub busy: bool,
}

impl Client {
    pub fn new(session: u64) -> Client {
        Client { session, sequence: 0, waiting: None, reading: None, attempt: 0, last_node: None, busy: true }
    }

    fn request(&mut self) -> RequestId {
        self.attempt += 1;
        RequestId(self.session << 32 | self.attempt)
    }
}

fn client_of(request: RequestId) -> usize {
    (request.0 >> 32) as usize - 1
}

impl World {
    pub(super) fn step_client(&mut self, client: usize) {
        let pace = 2 + self.prng.below(20);
        self.schedule(millis(pace), SimEvent::ClientStep { client });
        self.send_request(client);
    }

    /// Sends a client's request to the leader, the previous node or a random node.
    fn send_request(&mut self, client: usize) {
        let nodes = u64::from(self.nodes());
        let any = 1 + self.prng.below(nodes) as u32;
        let node = match self.prng.below(4) {
            0 => any,
            1 => self.clients[client].last_node.unwrap_or(any),
            _ => self.leader().unwrap_or(any),
        };
        self.send_request_to(client, node);
    }

    /// Sends a client's read or write to `node`.
    pub(super) fn send_request_to(&mut self, client: usize, node: u32) {
        if !self.clients[client].busy
            || self.machines[&node].core.is_none()
            || self.machines[&node].paused > self.now
        {
            return;
        }
        self.clients[client].last_node = Some(node);
        match self.prng.below(3) {
            0 => self.send_read(client, node),
            _ => self.send_write(client, node),
        }
    }

    fn send_write(&mut self, client: usize, node: u32) {
        // Sometimes the client times out and retries while the first attempt is pending.
        if self.clients[client].waiting.is_some() && !self.prng.one_in(8) {
            return;
        }
        let one = &mut self.clients[client];
        if one.waiting.is_none() {
            one.sequence += 1;
        }
        let request = one.request();
        one.waiting = Some((request, node));
        let (session, sequence) = (one.session, one.sequence);
        let origin = Some(ClientRequestId { session, slot: 0, sequence });
        // The payload is derived from the request's id, so a retry is identical.
        let filler = vec![7; (sequence % 60) as usize];
        let bytes = Bytes::from([&sequence.to_le_bytes()[..], &session.to_le_bytes(), &filler].concat());
        self.deliver(node, Event::Propose(vec![Proposal { request, origin, bytes }]));
    }

    pub fn send_read(&mut self, client: usize, node: u32) {
        let floor = self.oracle.acknowledged;
        let one = &mut self.clients[client];
        let request = one.request();
        one.reading = Some((request, floor));
        self.deliver(node, Event::Read(request));
    }

    pub(super) fn acknowledged(&mut self, request: RequestId, index: Index) {
        if request.0 >> 32 == 0 {
            return;
        }
        self.oracle.acknowledge(index);
        let one = &mut self.clients[client_of(request)];
        if one.waiting.is_some_and(|(waiting, _)| waiting == request) {
            one.waiting = None;
        }
    }

    pub(super) fn rejected(&mut self, request: RequestId, refusal: &Refusal) {
        if request.0 >> 32 == 0 {
            return;
        }
        let one = &mut self.clients[client_of(request)];
        // The client's next write reuses the rejected write's sequence number.
        if one.waiting.take_if(|(waiting, _)| *waiting == request).is_some() {
            one.sequence -= 1;
        }
        self.note(|| format!("rejected {request:?} {refusal}"));
    }

    pub(super) fn read_ready(&mut self, node: u32, request: RequestId, index: Index) {
        self.oracle.reads += 1;
        let applied = self.machines[&node].state.index;
        if applied < index {
            self.oracle.fault(self.now, format!("node {node} reads at {index} and has applied {applied}"));
        }
        let one = &mut self.clients[client_of(request)];
        let Some((_, floor)) = one.reading.take_if(|(asked, _)| *asked == request) else { return };
        if applied < floor {
            self.oracle
                .fault(self.now, format!("node {node} reads at {applied} what was acknowledged at {floor}"));
        }
    }

    /// The voters, according to the current leader.
    pub fn voting(&self) -> Option<BTreeSet<crate::Member>> {
        let leader = self.leader()?;
        let core = self.machines[&leader].core.as_ref()?;
        Some(core.status().voters.voters)
    }
}
