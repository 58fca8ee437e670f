//! The lock request builder: a future that a thread can also block on.

use super::lock::Lock;
use super::process_owner::LocalGrant;
use super::{Handle, parking};
use crate::event::{Event, GrantStatus, LockId, Lockspace, Refusal, Request, Transaction};
use crate::flags::Flags;
use crate::message::Key;
use crate::mode::Mode;
use crate::name::Name;
use crate::policy::Scope;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

/// A lock request. It is submitted when first polled or waited on, and cancelled when dropped.
#[must_use = "nothing is asked before it is awaited"]
pub struct LockFuture<'a> {
    handle: &'a Handle,
    key: Key,
    mode: Mode,
    flags: Flags,
    transaction: Transaction,
    /// The parent lock, and the child resource's name.
    below: Option<(LockId, Name)>,
    scope: Scope,
    within: Option<Duration>,
    tag: Option<u64>,
}

/// Flags with which a cached lock can satisfy a request.
const REUSABLE: Flags = Flags(Flags::NOQUEUE.0 | Flags::NODLCKWT.0);

impl<'a> LockFuture<'a> {
    pub(super) fn new(handle: &'a Handle, space: Lockspace, name: Name, mode: Mode, flags: Flags) -> Self {
        let key = Key::new(space, name);
        let (transaction, scope) = (Transaction(0), Scope::Plain);
        LockFuture { handle, key, mode, flags, transaction, below: None, scope, within: None, tag: None }
    }

    /// Fails with `Refusal::TimedOut` after `limit`.
    pub fn within(mut self, limit: Duration) -> Self {
        self.within = Some(limit);
        self
    }

    /// Locks part of the resource: a set of bits ([`Scope::Bits`]) or a range ([`Scope::Extent`]). Disjoint scopes do not
    /// conflict. All locks of a resource must use one policy. [`Lock::scope`] returns the granted scope.
    pub fn scope(mut self, scope: Scope) -> Self {
        self.scope = scope;
        self
    }

    /// Makes the resource a child of `parent`'s resource, in the same lockspace and with the same master. The same name under
    /// another parent is a different resource, on all nodes. `parent` should stay held; if it is released first, its child locks
    /// remain.
    pub fn below(mut self, parent: &Lock) -> Self {
        self.below = Some((parent.id(), self.key.name));
        self.key = parent.key().child(self.key.name);
        self
    }

    /// Sets the transaction, so that deadlock detection can see cycles.
    pub fn on_behalf_of(mut self, transaction: Transaction) -> Self {
        self.transaction = transaction;
        self
    }

    /// Blocks this thread until the request completes. A thread that drives the endpoint must use `Endpoint::block_on` instead.
    ///
    /// # Errors
    /// The refusal.
    pub fn wait(self) -> Result<Lock, Refusal> {
        parking::block_on(self)
    }

    /// True if a cached lock can satisfy this request.
    fn is_reusable(&self) -> bool {
        let is_plain = self.scope == Scope::Plain && self.below.is_none();
        is_plain && self.flags.0 & !REUSABLE.0 == 0 && self.transaction == Transaction(0)
    }

    fn start(&mut self) -> Option<Lock> {
        let threads = &self.handle.process_owner;
        let is_reusable = self.is_reusable();
        // Use the cache only while the node holds its lease: without it, another node may have been granted the lock, and the request must wait.
        if is_reusable
            && threads.lease.is_held()
            && let Some(slot) = threads.cache.take(&self.key, self.mode)
        {
            let (mode, scope, status, value) = (self.mode, Scope::Plain, GrantStatus::default(), None);
            let granted = LocalGrant { slot, mode, scope, status, value };
            return Some(Lock::new(self.handle.clone(), self.key, granted));
        }
        let tag = threads.request(self.key, !is_reusable);
        self.tag = Some(tag);
        let shared = &self.handle.shared;
        let deadline = self.within.map(|within| shared.now() + within);
        let timeout = if deadline.is_some() { Flags::TIMEOUT } else { Flags::NONE };
        shared.submit(Event::Request(Request {
            tag,
            owner: threads.owner(),
            transaction: self.transaction,
            lockspace: self.key.lockspace,
            parent: self.below.map(|(parent, _)| parent),
            name: self.below.map_or(self.key.name, |(_, name)| name),
            mode: self.mode,
            scope: self.scope,
            flags: self.flags | timeout,
            deadline,
        }));
        None
    }
}

impl Future for LockFuture<'_> {
    type Output = Result<Lock, Refusal>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if self.tag.is_none()
            && let Some(lock) = self.start()
        {
            return Poll::Ready(Ok(lock));
        }
        let Some(tag) = self.tag else { return Poll::Ready(Err(Refusal::NoLock)) };
        let Poll::Ready(reply) = self.handle.process_owner.poll(tag, context) else { return Poll::Pending };
        self.tag = None;
        let granted = reply.and_then(|granted| granted.ok_or(Refusal::NoLock));
        Poll::Ready(granted.map(|granted| Lock::new(self.handle.clone(), self.key, granted)))
    }
}

impl Drop for LockFuture<'_> {
    fn drop(&mut self) {
        if let Some(event) = self.tag.and_then(|tag| self.handle.process_owner.abandon(tag)) {
            self.handle.shared.submit(event);
        }
    }
}
