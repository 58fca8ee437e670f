//! The RAII guard of a granted lock.

use super::lock_cache::CacheSlot;
use super::process_owner::LocalGrant;
use super::{Handle, parking};
use crate::event::{Convert, Event, GrantStatus, LockId, Refusal, Unlock, VALUE_BYTES};
use crate::flags::Flags;
use crate::message::Key;
use crate::mode::Mode;
use crate::policy::Scope;
use std::future::poll_fn;
use std::task::Waker;

/// A granted lock. While it lives, no owner in the cluster has an incompatible mode on the resource. When dropped, the lock stays
/// cached in this process until another owner needs it, so reacquiring it costs no message and no thread switch.
#[must_use = "the lock goes with this"]
pub struct Lock {
    handle: Handle,
    key: Key,
    slot: CacheSlot,
    mode: Mode,
    scope: Scope,
    status: GrantStatus,
    value: Option<[u8; VALUE_BYTES]>,
    is_unlocked: bool,
}

impl std::fmt::Debug for Lock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Lock({:?}, token {:#x})", self.mode, self.slot.token)
    }
}

impl Lock {
    pub(super) fn new(handle: Handle, key: Key, granted: LocalGrant) -> Lock {
        let LocalGrant { slot, mode, scope, status, value } = granted;
        Lock { handle, key, slot, mode, scope, status, value, is_unlocked: false }
    }

    pub(super) fn key(&self) -> Key {
        self.key
    }

    pub(super) fn id(&self) -> LockId {
        self.slot.lock
    }

    /// The granted mode.
    pub fn mode(&self) -> Mode {
        self.mode
    }

    /// The granted scope. An extent may have grown towards the desired range.
    pub fn scope(&self) -> Scope {
        self.scope
    }

    /// The fencing token, with which storage can reject older holders. A lock reacquired from the cache keeps its token.
    pub fn token(&self) -> u64 {
        self.slot.token
    }

    /// The flags of the last grant.
    pub fn status(&self) -> GrantStatus {
        self.status
    }

    /// The value block, if the request read it (VALBLK).
    pub fn value(&self) -> Option<&[u8; VALUE_BYTES]> {
        self.value.as_ref()
    }

    /// Waits for a blocking callback and returns the blocked request's mode. Releasing the lock then unblocks that request.
    pub async fn wanted(&self) -> Mode {
        let holds = &self.handle.process_owner.cache;
        poll_fn(|context| match holds.poll_wanted(self.slot, context.waker()) {
            Some(mode) => std::task::Poll::Ready(mode),
            None => std::task::Poll::Pending,
        })
        .await
    }

    /// The mode of a request that this lock blocks now, if any.
    pub fn is_wanted(&self) -> Option<Mode> {
        self.handle.process_owner.cache.poll_wanted(self.slot, Waker::noop())
    }

    /// Converts the lock to `mode`. With VALBLK, a down-conversion from PW or EX writes `value` and an up-conversion reads the
    /// value block. A refusal leaves the lock unchanged.
    ///
    /// # Errors
    /// The refusal. Dropping the future cancels the conversion, but it may already have been granted.
    pub async fn convert(
        &mut self,
        mode: Mode,
        flags: Flags,
        value: Option<[u8; VALUE_BYTES]>,
    ) -> Result<(), Refusal> {
        self.change(mode, None, flags, value).await
    }

    /// Narrows the lock to a subset of its bits or range. Waiters may then be granted the rest.
    ///
    /// # Errors
    /// Refused if `scope` is not within the granted scope.
    pub async fn narrow(&mut self, scope: Scope) -> Result<(), Refusal> {
        self.change(self.mode, Some(scope), Flags::NONE, None).await
    }

    async fn change(
        &mut self,
        mode: Mode,
        scope: Option<Scope>,
        flags: Flags,
        value: Option<[u8; VALUE_BYTES]>,
    ) -> Result<(), Refusal> {
        let threads = &self.handle.process_owner;
        // A converted lock may carry flags that the next requester did not ask for, so do not cache it.
        threads.cache.set_uncached(self.slot);
        let tag = threads.convert(self.slot);
        let (owner, lock, deadline) = (threads.owner(), self.slot.lock, None);
        let waiting = ReplyGuard { handle: &self.handle, tag };
        let event = Event::Convert(Convert { tag, owner, lock, mode, scope, flags, value, deadline });
        self.handle.shared.submit(event);
        let granted = waiting.reply().await?.ok_or(Refusal::NoLock)?;
        (self.slot, self.mode, self.status) = (granted.slot, granted.mode, granted.status);
        self.scope = granted.scope;
        self.value = granted.value;
        Ok(())
    }

    /// The blocking form of [`Lock::convert`].
    ///
    /// # Errors
    /// As `convert`.
    pub fn convert_wait(
        &mut self,
        mode: Mode,
        flags: Flags,
        value: Option<[u8; VALUE_BYTES]>,
    ) -> Result<(), Refusal> {
        parking::block_on(self.convert(mode, flags, value))
    }

    /// Releases the lock. From PW or EX, writes `value` to the value block.
    ///
    /// # Errors
    /// [`Refusal::NoLock`] if the lock was already lost.
    pub async fn unlock(mut self, value: Option<[u8; VALUE_BYTES]>) -> Result<(), Refusal> {
        let threads = &self.handle.process_owner;
        let tag = threads.unlock();
        let (owner, lock) = (threads.owner(), self.slot.lock);
        let written = if value.is_some() { Flags::VALBLK } else { Flags::NONE };
        let flags = written | Flags::FORCEUNLOCK;
        let waiting = ReplyGuard { handle: &self.handle, tag };
        threads.cache.take_out(self.slot);
        self.handle.shared.submit(Event::Unlock(Unlock { tag, owner, lock, flags, value }));
        let ended = waiting.reply().await;
        self.is_unlocked = true;
        ended.map(drop)
    }

    /// The blocking form of [`Lock::unlock`].
    ///
    /// # Errors
    /// As `unlock`.
    pub fn unlock_wait(self, value: Option<[u8; VALUE_BYTES]>) -> Result<(), Refusal> {
        parking::block_on(self.unlock(value))
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if !self.is_unlocked
            && let Some(event) = self.handle.process_owner.release(self.slot)
        {
            self.handle.shared.submit(event);
        }
    }
}

/// Awaits an operation's completion, and abandons the operation on drop.
struct ReplyGuard<'a> {
    handle: &'a Handle,
    tag: u64,
}

impl ReplyGuard<'_> {
    async fn reply(&self) -> Result<Option<LocalGrant>, Refusal> {
        poll_fn(|context| self.handle.process_owner.poll(self.tag, context)).await
    }
}

impl Drop for ReplyGuard<'_> {
    fn drop(&mut self) {
        if let Some(event) = self.handle.process_owner.abandon(self.tag) {
            self.handle.shared.submit(event);
        }
    }
}
