//! The API of a running member.

use super::applier::{ReadCallback, ReplySender};
use super::{Input, Request};
use crate::core::Status;
use crate::entry::ClientRequestId;
use crate::error::Error;
use crate::event::{Event, Refusal};
use crate::ids::{Index, Member, Term};
use crate::voters::Voters;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError};
use tokio::sync::{oneshot, watch};

/// The result of an applied proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApplyResult {
    /// The entry's log index; for a retry, the index of the retry.
    pub index: Index,
    /// The state machine's result.
    pub bytes: Bytes,
}

/// The leader and term known to this member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Leadership {
    /// The leader, if known.
    pub leader: Option<Member>,
    /// The current term.
    pub term: Term,
}

/// Watch channels for the state that a running member publishes.
#[derive(Clone)]
pub(super) struct StateWatchers {
    pub(super) leadership: watch::Receiver<Leadership>,
    pub(super) voters: watch::Receiver<Voters>,
    pub(super) ended: watch::Receiver<Option<String>>,
}

/// A handle to a running member with state machine `S`. Clones share the member, which runs until [`Handle::stop`].
pub struct Handle<S> {
    me: Member,
    inbox: SyncSender<Input>,
    watches: StateWatchers,
    stopping: Arc<AtomicBool>,
    machine: PhantomData<fn() -> S>,
}

impl<S> Clone for Handle<S> {
    fn clone(&self) -> Handle<S> {
        Handle {
            me: self.me,
            inbox: self.inbox.clone(),
            watches: self.watches.clone(),
            stopping: self.stopping.clone(),
            machine: PhantomData,
        }
    }
}

impl<S: 'static> Handle<S> {
    pub(super) fn new(
        me: Member,
        inbox: SyncSender<Input>,
        watches: StateWatchers,
        stopping: Arc<AtomicBool>,
    ) -> Handle<S> {
        Handle { me, inbox, watches, stopping, machine: PhantomData }
    }

    /// This member's identity: its node and its store.
    pub fn member(&self) -> Member {
        self.me
    }

    /// Proposes a command, and waits until it is committed, and durable and applied on this member. Leader only.
    ///
    /// # Errors
    /// [`Error::Refused`], [`Error::Ended`]. After [`Refusal::Unknown`] the command may still be executed: retry at the next
    /// leader with the same `origin`, to get the result of whichever copy came first.
    pub async fn propose(
        &self,
        origin: Option<ClientRequestId>,
        command: Bytes,
    ) -> Result<ApplyResult, Error> {
        self.request(|waiter| Request::Propose { origin, bytes: command, waiter }).await
    }

    /// A linearizable read: runs `look` once the state machine holds everything acknowledged to any client before this call.
    /// Leader only; costs one quorum round.
    ///
    /// # Errors
    /// [`Error::Refused`], [`Error::Ended`].
    pub async fn read<R: Send + 'static>(
        &self,
        look: impl FnOnce(&S) -> R + Send + 'static,
    ) -> Result<R, Error> {
        self.query(look, Request::Read).await
    }

    /// Reads the local state machine, which may be stale.
    ///
    /// # Errors
    /// [`Error::Ended`].
    pub async fn look<R: Send + 'static>(
        &self,
        look: impl FnOnce(&S) -> R + Send + 'static,
    ) -> Result<R, Error> {
        self.query(look, Request::LocalRead).await
    }

    /// Changes the configuration. New voters first catch up as learners; a voter whose disk was wiped must be named by its new
    /// identity. Leader only.
    ///
    /// # Errors
    /// [`Error::Refused`], [`Error::Ended`].
    pub async fn change_voters(
        &self,
        voters: BTreeSet<Member>,
        learners: BTreeSet<Member>,
    ) -> Result<(), Error> {
        self.request(|waiter| Request::ChangeVoters { voters, learners, waiter }).await.map(|_| ())
    }

    /// Transfers leadership to `to`, or to the most up-to-date voter. Does nothing unless this member leads.
    pub fn transfer(&self, to: Option<Member>) {
        // If the inbox is full, the caller must retry.
        let _ = self.inbox.try_send(Input::Event(Event::Transfer(to)));
    }

    /// Returns a copy of this member's Raft state.
    ///
    /// # Errors
    /// [`Error::Ended`].
    pub async fn status(&self) -> Result<Status, Error> {
        let (reply, status) = oneshot::channel();
        self.put(Input::Request(Request::Status(reply)))?;
        status.await.map_err(|_| self.stopped_error())
    }

    /// Watches the leader and term.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.watches.leadership.clone()
    }

    /// Watches the latest configuration in this member's log, committed or not.
    pub fn voters(&self) -> watch::Receiver<Voters> {
        self.watches.voters.clone()
    }

    /// Watches why this member has exited, after a stop or a disk failure. Once there is a reason, its directory is
    /// unlocked.
    pub fn ended(&self) -> watch::Receiver<Option<String>> {
        self.watches.ended.clone()
    }

    /// Stops this member abruptly, as a crash would.
    pub fn stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
        // If the inbox is full, the thread wakes anyway.
        let _ = self.inbox.try_send(Input::Wake);
    }

    async fn request(&self, request: impl FnOnce(ReplySender) -> Request) -> Result<ApplyResult, Error> {
        let (waiter, outcome) = oneshot::channel();
        self.put(Input::Request(request(waiter)))?;
        outcome.await.unwrap_or_else(|_| Err(self.stopped_error()))
    }

    async fn query<R: Send + 'static>(
        &self,
        look: impl FnOnce(&S) -> R + Send + 'static,
        request: fn(ReadCallback) -> Request,
    ) -> Result<R, Error> {
        let (reply, seen) = oneshot::channel();
        let query: ReadCallback = Box::new(move |state| {
            let state = state.map(|state| state.downcast_ref::<S>());
            let seen = match state {
                Ok(Some(state)) => Ok(look(state)),
                Ok(None) => Err(Error::Ended("state machine type mismatch".into())),
                Err(error) => Err(error),
            };
            // The caller may have stopped waiting.
            let _ = reply.send(seen);
        });
        self.put(Input::Request(request(query)))?;
        seen.await.unwrap_or_else(|_| Err(self.stopped_error()))
    }

    fn put(&self, input: Input) -> Result<(), Error> {
        self.inbox.try_send(input).map_err(|error| match error {
            TrySendError::Full(_) => Error::Refused(Refusal::Busy),
            TrySendError::Disconnected(_) => self.stopped_error(),
        })
    }

    fn stopped_error(&self) -> Error {
        Error::Ended(self.watches.ended.borrow().clone().unwrap_or_else(|| "it was stopped".into()))
    }
}
