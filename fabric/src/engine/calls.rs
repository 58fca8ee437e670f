//! The table of pending calls and transfers, with their deadlines and wakers.
//!
//! Invariant: each completes exactly once, and its ticket is valid only until the caller has taken the result.

use crate::session::{CallId, Lane};
use crate::{Error, Message, Priority, ServiceId};
use base::time::Time;
use slab::Slab;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// The kind of a pending operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    /// An RPC that waits for its reply.
    Call,
    /// A one-way message; no caller waits for it.
    OneWay,
    /// A one-sided transfer.
    Transfer,
}

/// A call's metadata, without its message.
#[derive(Clone, Copy, Debug)]
pub struct CallInfo {
    /// Index of the outbound peer.
    pub remote: usize,
    pub kind: CallKind,
    pub service: ServiceId,
    pub channel: Priority,
    /// The caller's timeout.
    pub timeout: Duration,
    /// When the timeout expires.
    pub deadline: Time,
}

enum CallState {
    Waiting(Option<Waker>),
    Completed(Result<Message, Error>),
}

struct PendingCall {
    generation: u32,
    info: CallInfo,
    state: CallState,
}

/// All pending calls of an endpoint.
pub struct PendingCalls {
    calls: Slab<PendingCall>,
    generation: u32,
    /// A lower bound on all deadlines.
    earliest: Option<Time>,
}

impl PendingCalls {
    pub fn new() -> PendingCalls {
        PendingCalls { calls: Slab::new(), generation: 0, earliest: None }
    }

    /// Adds a call and returns its ticket.
    pub fn open(&mut self, info: CallInfo) -> CallId {
        self.generation = self.generation.wrapping_add(1);
        let generation = self.generation;
        self.earliest = Some(self.earliest.map_or(info.deadline, |earliest| earliest.min(info.deadline)));
        let index = self.calls.insert(PendingCall { generation, info, state: CallState::Waiting(None) });
        CallId((index as u64) << 32 | u64::from(generation))
    }

    fn call(&mut self, ticket: CallId) -> Option<&mut PendingCall> {
        let call = self.calls.get_mut((ticket.0 >> 32) as usize)?;
        (call.generation == ticket.0 as u32).then_some(call)
    }

    /// The call's metadata, while it is pending.
    pub fn info(&self, ticket: CallId) -> Option<&CallInfo> {
        let call = self.calls.get((ticket.0 >> 32) as usize)?;
        let waits = call.generation == ticket.0 as u32 && matches!(call.state, CallState::Waiting(_));
        waits.then_some(&call.info)
    }

    /// Stores the call's result and queues its waker. Does nothing if the call was cancelled.
    pub fn complete(&mut self, ticket: CallId, outcome: Result<Message, Error>, wakes: &mut Vec<Waker>) {
        let Some(call) = self.call(ticket) else { return };
        if call.info.kind == CallKind::OneWay {
            self.calls.remove((ticket.0 >> 32) as usize);
            return;
        }
        if let CallState::Waiting(waker) = &mut call.state {
            wakes.extend(waker.take());
            call.state = CallState::Completed(outcome);
        }
    }

    /// Takes the call's result once it is there, which invalidates the ticket.
    pub fn poll(&mut self, ticket: CallId, context: &mut Context<'_>) -> Poll<Result<Message, Error>> {
        let Some(call) = self.call(ticket) else { return Poll::Ready(Err(Error::Closed)) };
        match &mut call.state {
            CallState::Waiting(Some(waker)) if waker.will_wake(context.waker()) => Poll::Pending,
            CallState::Waiting(waker) => {
                *waker = Some(context.waker().clone());
                Poll::Pending
            }
            CallState::Completed(_) => match self.calls.remove((ticket.0 >> 32) as usize).state {
                CallState::Completed(outcome) => Poll::Ready(outcome),
                CallState::Waiting(_) => Poll::Pending,
            },
        }
    }

    /// Removes the call. True if it was still pending.
    pub fn remove(&mut self, ticket: CallId) -> bool {
        let Some(call) = self.call(ticket) else { return false };
        let waited = matches!(call.state, CallState::Waiting(_));
        self.calls.remove((ticket.0 >> 32) as usize);
        waited
    }

    /// The outbound peer and lane of each call that has been pending for at least the given time.
    pub fn waiting_since(&self, now: Time, timeout: Duration) -> impl Iterator<Item = (usize, Lane)> {
        let is_old = move |info: &CallInfo| info.deadline + timeout <= now + info.timeout;
        self.waiting()
            .filter(move |(_, info)| is_old(info))
            .map(|(_, info)| (info.remote, Lane::of(info.channel)))
    }

    /// The outbound peer of each pending call.
    pub fn remotes(&self) -> impl Iterator<Item = usize> {
        self.waiting().map(|(_, info)| info.remote)
    }

    /// The outbound peer of each pending call to `service`.
    pub fn remotes_of(&self, service: ServiceId) -> impl Iterator<Item = usize> {
        self.waiting().filter(move |(_, info)| info.service == service).map(|(_, info)| info.remote)
    }

    /// The pending calls to one outbound peer.
    pub fn to_peer(&self, remote: usize) -> Vec<(CallId, CallInfo)> {
        self.waiting().filter(|(_, info)| info.remote == remote).collect()
    }

    /// The number of pending calls to one outbound peer.
    pub fn count(&self, remote: usize) -> usize {
        self.waiting().filter(|(_, info)| info.remote == remote).count()
    }

    /// The pending calls whose deadline has passed.
    pub fn due(&mut self, now: Time) -> Vec<(CallId, CallInfo)> {
        if self.earliest.is_none_or(|earliest| now < earliest) {
            return Vec::new();
        }
        let due = self.waiting().filter(|(_, info)| info.deadline <= now).collect();
        // The new earliest deadline leaves out the expired calls, because the caller of this function completes them.
        self.earliest =
            self.waiting().map(|(_, info)| info.deadline).filter(|deadline| *deadline > now).min();
        due
    }

    /// Makes [`PendingCalls::earliest`] exact.
    pub fn refresh_earliest(&mut self) {
        self.earliest = self.waiting().map(|(_, info)| info.deadline).min();
    }

    /// No call is due before this.
    pub fn earliest(&self) -> Option<Time> {
        self.earliest
    }

    fn waiting(&self) -> impl Iterator<Item = (CallId, CallInfo)> + '_ {
        self.calls
            .iter()
            .filter(|(_, call)| matches!(call.state, CallState::Waiting(_)))
            .map(|(index, call)| (CallId((index as u64) << 32 | u64::from(call.generation)), call.info))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn about(deadline: u64) -> CallInfo {
        CallInfo {
            remote: 3,
            kind: CallKind::Call,
            service: ServiceId(1),
            channel: Priority::Meta,
            timeout: Duration::ZERO,
            deadline: Time(deadline),
        }
    }

    #[test]
    fn a_call_is_settled_once_and_taken_once() {
        let (mut calls, mut wakes) = (PendingCalls::new(), Vec::new());
        let mut context = Context::from_waker(Waker::noop());
        let ticket = calls.open(about(9));
        assert!(calls.poll(ticket, &mut context).is_pending());
        calls.complete(ticket, Ok(Message::default()), &mut wakes);
        calls.complete(ticket, Err(Error::Closed), &mut wakes);
        assert_eq!(wakes.len(), 1);
        assert!(matches!(calls.poll(ticket, &mut context), Poll::Ready(Ok(_))));
        let next = calls.open(about(9));
        assert_ne!(ticket, next);
        assert!(!calls.remove(ticket) && calls.remove(next));
    }

    #[test]
    fn only_what_is_due_is_due() {
        let mut calls = PendingCalls::new();
        let (early, late) = (calls.open(about(5)), calls.open(about(9)));
        assert!(calls.due(Time(4)).is_empty());
        assert_eq!(calls.due(Time(5)).iter().map(|(ticket, _)| *ticket).collect::<Vec<_>>(), [early]);
        assert_eq!(calls.earliest(), Some(Time(9)));
        assert_eq!((calls.count(3), calls.count(4)), (2, 0));
        assert!(calls.remove(late));
    }
}
