//! The single lock owner that stands for all threads and tasks of this process, with their pending operations and lock cache.
//!
//! Invariant: each awaited request, conversion and unlock completes once. An abandoned request is undone when its grant arrives.

use super::cache_lease::CacheLease;
use super::lock_cache::{CacheSlot, CoreAction, LockCache};
use crate::event::{Convert, Effect, Event, Grant, GrantStatus, LockId, Owner, Refusal, Unlock, VALUE_BYTES};
use crate::flags::Flags;
use crate::message::Key;
use crate::mode::Mode;
use crate::policy::Scope;
use crate::runtime::{EffectListener, FollowUpWork};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};

/// The tag of operations that no caller awaits.
const NO_WAITER: u64 = 0;

/// A grant as delivered to a thread or task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalGrant {
    pub slot: CacheSlot,
    pub mode: Mode,
    pub scope: Scope,
    pub status: GrantStatus,
    /// The value block, if the request read it.
    pub value: Option<[u8; VALUE_BYTES]>,
}

#[derive(Debug)]
enum WaitKind {
    Request { key: Key, is_uncached: bool },
    Convert(CacheSlot),
    Unlock,
}

#[derive(Debug)]
enum WaitState {
    Pending(Option<Waker>),
    /// The caller dropped its future.
    Abandoned,
    Done(Result<Option<LocalGrant>, Refusal>),
}

#[derive(Debug)]
struct LocalWait {
    kind: WaitKind,
    lock: Option<LockId>,
    state: WaitState,
}

/// The pending operations and cached locks of this process.
pub struct ProcessOwner {
    owner: OnceLock<Owner>,
    waits: Mutex<HashMap<u64, LocalWait, foldhash::fast::FixedState>>,
    last_tag: AtomicU64,
    pub cache: LockCache,
    /// Whether cached locks may be used.
    pub lease: CacheLease,
}

impl ProcessOwner {
    pub fn new(seed: u64) -> ProcessOwner {
        ProcessOwner {
            owner: OnceLock::new(),
            waits: Mutex::default(),
            last_tag: AtomicU64::new(NO_WAITER),
            cache: LockCache::new(seed),
            lease: CacheLease::default(),
        }
    }

    /// Sets the owner id that the lock manager core assigned. Called once.
    pub fn set_owner(&self, owner: Owner) {
        // Only `Handle::new` calls this, so the cell is empty.
        let _ = self.owner.set(owner);
    }

    pub fn owner(&self) -> Owner {
        *self.owner.get().expect("it is said before anybody can ask")
    }

    fn begin(&self, kind: WaitKind) -> u64 {
        let tag = self.last_tag.fetch_add(1, Relaxed) + 1;
        self.waits.lock().insert(tag, LocalWait { kind, lock: None, state: WaitState::Pending(None) });
        tag
    }

    /// Registers a request and returns its tag. `is_uncached`: do not cache the lock on release.
    pub fn request(&self, key: Key, is_uncached: bool) -> u64 {
        self.begin(WaitKind::Request { key, is_uncached })
    }

    /// Registers a conversion and returns its tag.
    pub fn convert(&self, place: CacheSlot) -> u64 {
        self.begin(WaitKind::Convert(place))
    }

    /// Registers an awaited unlock and returns its tag.
    pub fn unlock(&self) -> u64 {
        self.begin(WaitKind::Unlock)
    }

    /// Polls for an operation's completion.
    pub fn poll(&self, tag: u64, context: &mut Context<'_>) -> Poll<Result<Option<LocalGrant>, Refusal>> {
        let mut waits = self.waits.lock();
        let Some(wait) = waits.get_mut(&tag) else { return Poll::Ready(Err(Refusal::NoLock)) };
        match &mut wait.state {
            WaitState::Done(_) => match waits.remove(&tag).map(|wait| wait.state) {
                Some(WaitState::Done(reply)) => Poll::Ready(reply),
                _ => Poll::Ready(Err(Refusal::NoLock)),
            },
            stage => {
                *stage = WaitState::Pending(Some(context.waker().clone()));
                Poll::Pending
            }
        }
    }

    /// Abandons an operation. Returns the cancel or unlock to submit to the lock manager core.
    pub fn abandon(&self, tag: u64) -> Option<Event> {
        let mut waits = self.waits.lock();
        let wait = waits.get_mut(&tag)?;
        let (owner, lock) = (self.owner(), wait.lock);
        if let WaitState::Done(reply) = &wait.state {
            let undone = reply.ok().flatten().filter(|_| matches!(wait.kind, WaitKind::Request { .. }));
            waits.remove(&tag);
            drop(waits);
            return undone.and_then(|granted| self.release(granted.slot));
        }
        wait.state = WaitState::Abandoned;
        // A request that has no lock id yet is cancelled later, when `Effect::Queued` supplies the id.
        let is_request = matches!(wait.kind, WaitKind::Request { .. } | WaitKind::Convert(_));
        lock.filter(|_| is_request).map(|lock| Event::Cancel { tag: NO_WAITER, owner, lock })
    }

    /// Returns a lock to the cache. Returns the unlock to submit, if any.
    pub fn release(&self, place: CacheSlot) -> Option<Event> {
        self.cache.put_back(place).map(|action| self.event(action))
    }

    fn event(&self, action: CoreAction) -> Event {
        let (tag, owner) = (NO_WAITER, self.owner());
        match action {
            CoreAction::Unlock(lock) => {
                Event::Unlock(Unlock { tag, owner, lock, flags: Flags::FORCEUNLOCK, value: None })
            }
            CoreAction::Downconvert(lock, mode) => {
                let (flags, value, scope, deadline) = (Flags::NONE, None, None, None);
                Event::Convert(Convert { tag, owner, lock, mode, scope, flags, value, deadline })
            }
        }
    }

    fn granted(&self, grant: &Grant, output: &mut FollowUpWork) {
        let mut waits = self.waits.lock();
        let Some(wait) = waits.get_mut(&grant.tag) else { return };
        let slot = match wait.kind {
            WaitKind::Request { key, is_uncached } => {
                self.cache.granted(key, grant.lock, grant.mode, grant.token, is_uncached)
            }
            WaitKind::Convert(slot) => {
                self.cache.converted(slot, grant.mode, grant.token);
                CacheSlot { token: grant.token, ..slot }
            }
            WaitKind::Unlock => return,
        };
        let value = grant.value.map(|(bytes, _)| bytes);
        let granted = LocalGrant { slot, mode: grant.mode, scope: grant.scope, status: grant.status, value };
        let is_given_up = matches!(wait.state, WaitState::Abandoned);
        let is_request = matches!(wait.kind, WaitKind::Request { .. });
        if !is_given_up {
            return end(wait, Ok(Some(granted)), output);
        }
        waits.remove(&grant.tag);
        if is_request {
            output.events.extend(self.release(slot));
        }
    }

    fn ended(&self, tag: u64, reply: Result<Option<LocalGrant>, Refusal>, output: &mut FollowUpWork) {
        let mut waits = self.waits.lock();
        let Some(wait) = waits.get_mut(&tag) else { return };
        if matches!(wait.state, WaitState::Abandoned) {
            waits.remove(&tag);
            return;
        }
        end(wait, reply, output);
    }
}

fn end(wait: &mut LocalWait, reply: Result<Option<LocalGrant>, Refusal>, output: &mut FollowUpWork) {
    if let WaitState::Pending(waker) = std::mem::replace(&mut wait.state, WaitState::Done(reply)) {
        output.wakes.extend(waker);
    }
}

impl EffectListener for ProcessOwner {
    fn on_effect(&self, effect: Effect, output: &mut FollowUpWork) {
        match effect {
            Effect::Queued { tag, lock, owner } => {
                let mut waits = self.waits.lock();
                let Some(wait) = waits.get_mut(&tag) else { return };
                wait.lock = Some(lock);
                if matches!(wait.state, WaitState::Abandoned) {
                    output.events.push(Event::Cancel { tag: NO_WAITER, owner, lock });
                }
            }
            Effect::Granted(grant) => self.granted(&grant, output),
            Effect::Refused { tag, why, .. } => self.ended(tag, Err(why), output),
            Effect::Done { tag, .. } => self.ended(tag, Ok(None), output),
            Effect::Blocking { lock, mode, .. } => {
                let (action, waker) = self.cache.on_blocking(lock, mode);
                output.events.extend(action.map(|action| self.event(action)));
                output.wakes.extend(waker);
            }
            Effect::Purged { tag, .. } => {
                if let Some(tag) = tag {
                    self.ended(tag, Err(Refusal::NoLock), output);
                }
            }
        }
    }
}
