//! Scoped locks (IBITS, EXTENT). They are not cached: each owner's lock has its own lock at the master.
//!
//! ```text
//!  request --> local table: waits (AWAIT) --Ask{scoped}--> master table: all queue rules, against all nodes' locks
//!              granted  <-----Allow-----   Granted{mode, scope}: an extent grows where no node holds or requests a lock
//!  down-conversion, unlock: local table first --Drop--> master       Callback{mode, scope} --> the blocking owner
//! ```
//!
//! Invariant: the local table never grants more than the master has: a lock is lowered here first and raised there first. During
//! a conversion the holder relies only on the meet of both modes. Only the master ends a conversion, or the two could disagree on
//! its outcome.

mod master;
mod recovery;

pub use master::ScopedHolder;

use super::cached_locks::MasterGrant;
use super::{Effect as NodeEffect, Node, partition};
use crate::event::{Convert, Effect, Event, LockId, Owner, Refusal, Request, Transaction, VALUE_BYTES};
use crate::flags::Flags;
use crate::message::{Key, LockRelease, LockRequest, Message, ScopedRequest};
use crate::mode::{Mode, ValueTransfer, value_transfer};
use crate::policy::Scope;
use crate::table::check_request;
use base::{NodeId, Time};

/// The flags that the local table needs. The others are for the master.
const LOCAL_FLAGS: Flags = Flags(Flags::VALBLK.0 | Flags::GUARD.0 | Flags::NODLCKBLK.0 | Flags::NODLCKWT.0);
/// Flags refused on scoped locks, because the state that they leave could not be tracked.
const UNSUPPORTED_FLAGS: Flags =
    Flags(Flags::PERSISTENT.0 | Flags::ORPHAN.0 | Flags::CONVDEADLK.0 | Flags::AWAIT.0);
/// Flags not sent to the master: the value block travels separately, and timeouts run locally.
const UNSENT_FLAGS: Flags = Flags(Flags::VALBLK.0 | Flags::IVVALBLK.0 | Flags::TIMEOUT.0 | Flags::AWAIT.0);
/// Maximum number of cached master locations, for resource trees on which this node may hold nothing.
const HINTS_MAX: usize = 65_536;

/// The requesting node's state for one scoped lock.
#[derive(Clone, Copy, Debug)]
pub struct ScopedLock {
    key: Key,
    owner: Owner,
    transaction: Transaction,
    /// The mode granted in the local table.
    mode: Option<Mode>,
    master: Option<NodeId>,
    /// The lock's id at the master, after its first grant.
    at_master: Option<LockId>,
    wait: Option<ScopedWait>,
    /// The old and new master during a move. `Moved` tells which of them has the resource tree.
    moving: Option<(NodeId, NodeId)>,
    /// A down-conversion made while the lock had no master, with the value that it wrote.
    unsent_release: Option<ValueWrite>,
}

/// An unlock made while the resource tree was moving between two masters, with the value that it wrote.
#[derive(Clone, Copy, Debug)]
pub struct DeferredUnlock {
    between: (NodeId, NodeId),
    written: ValueWrite,
}

/// A written value block and whether it is valid, or `None` for no write.
type ValueWrite = Option<([u8; VALUE_BYTES], bool)>;

/// An outstanding request or conversion.
#[derive(Clone, Copy, Debug)]
struct ScopedWait {
    request: LockRequest,
    /// The master that has the request; `None` if it went to the directory or is unsent.
    to: Option<NodeId>,
    deadline: Option<Time>,
    /// Set once the request is being aborted.
    abort_reason: Option<Refusal>,
    /// The tag of the owner's cancel.
    cancel: Option<u64>,
}

impl Node {
    pub(super) fn is_scoped(&self, lock: LockId) -> bool {
        self.scoped.contains_key(&lock)
    }

    /// The scoped locks on a resource, for debugging.
    pub(super) fn scoped_of(&self, key: &Key) -> Vec<(LockId, ScopedLock)> {
        let locks = self.scoped.iter().filter(|(_, entry)| entry.key == *key);
        locks.map(|(lock, entry)| (*lock, *entry)).collect()
    }

    pub(super) fn request_scoped(&mut self, request: Request) {
        let admitted = self.admit_scoped(&request);
        let key = match admitted {
            Ok(key) => key,
            Err(why) => {
                let (tag, owner, lock, mode) = (request.tag, request.owner, None, None);
                return self.out.push(NodeEffect::User(Effect::Refused { tag, lock, owner, mode, why }));
            }
        };
        let flags = Flags(request.flags.0 & LOCAL_FLAGS.0) | Flags::AWAIT;
        let effects =
            self.apply_local_and_collect(Event::Request(Request { flags, deadline: None, ..request }));
        if let Some(Effect::Queued { lock, .. }) = effects.first() {
            let (owner, transaction) = (request.owner, request.transaction);
            let entry = ScopedLock {
                key,
                owner,
                transaction,
                mode: None,
                master: None,
                at_master: None,
                wait: None,
                moving: None,
                unsent_release: None,
            };
            self.scoped.insert(*lock, entry);
            self.start_scoped_request(*lock, request.mode, request.flags, request.scope, request.deadline);
        }
    }

    fn admit_scoped(&self, request: &Request) -> Result<Key, Refusal> {
        check_request(request.flags, request.mode, request.deadline.is_some())?;
        if request.flags.has_any(UNSUPPORTED_FLAGS) {
            return Err(Refusal::Invalid("PERSISTENT, ORPHAN or CONVDEADLK with a scope"));
        }
        self.key_for(request).map(|(key, _)| key)
    }

    /// Handles an owner's conversion, cancel or unlock of a scoped lock.
    pub(super) fn on_scoped_event(&mut self, lock: LockId, event: Event) {
        let Some(entry) = self.scoped.get(&lock).copied() else { return };
        match event {
            Event::Convert(convert) => self.convert_scoped(&entry, &convert),
            Event::Cancel { tag, owner, .. } if entry.mode.is_some() && owner == entry.owner => {
                self.cancel_scoped_conversion(lock, tag);
            }
            Event::Unlock(unlock) => {
                self.apply_local(event);
                self.release_scoped(lock, written(entry.mode, unlock.flags, unlock.value));
            }
            Event::Cancel { .. } => {
                self.apply_local(event);
                self.release_scoped(lock, None);
            }
            _ => {}
        }
    }

    fn convert_scoped(&mut self, entry: &ScopedLock, convert: &Convert) {
        let (lock, flags) = (convert.lock, convert.flags);
        let covers = entry.mode.is_some_and(|mode| mode.covers(convert.mode));
        let reads =
            value_transfer(entry.mode, convert.mode) == ValueTransfer::Read && flags.has(Flags::VALBLK);
        if (covers && !reads) || entry.wait.is_some() || flags.has_any(UNSUPPORTED_FLAGS) {
            // This conversion does not need the master: the local table grants or refuses it immediately.
            let flags = flags.without(Flags::AWAIT);
            let effects = self.apply_local_and_collect(Event::Convert(Convert { flags, ..*convert }));
            if let Some(Effect::Granted(grant)) = effects.first() {
                let value = written(entry.mode, flags, convert.value);
                self.scoped_lowered(lock, grant.mode, grant.scope, value);
            }
            return;
        }
        let kept = Flags(flags.0 & LOCAL_FLAGS.0) | Flags::AWAIT;
        let effects =
            self.apply_local_and_collect(Event::Convert(Convert { flags: kept, deadline: None, ..*convert }));
        if let Some(Effect::Queued { .. }) = effects.first() {
            let had = self.users.scope_of(lock).unwrap_or(Scope::Plain);
            let scope = convert.scope.unwrap_or(had);
            self.start_scoped_request(lock, convert.mode, flags, scope, convert.deadline);
        }
    }

    /// Reports a down-conversion or a value write to the master, or saves it until there is one.
    fn scoped_lowered(
        &mut self,
        lock: LockId,
        mode: Mode,
        scope: Scope,
        value: Option<([u8; VALUE_BYTES], bool)>,
    ) {
        let floor = self.users.last_token();
        let Some(entry) = self.scoped.get_mut(&lock) else { return };
        entry.mode = Some(mode);
        let (Some(master), Some(at_master)) = (entry.master, entry.at_master) else {
            let earlier = entry.unsent_release.flatten();
            entry.unsent_release = Some(value.or(earlier));
            return;
        };
        let (key, mode, scope) = (entry.key, Some(mode), Some(scope));
        self.send(master, Message::Drop(LockRelease { key, lock: at_master, mode, scope, value, floor }));
    }

    /// If the lock has left the local table, cancels or releases it at the master.
    pub(super) fn release_scoped(&mut self, lock: LockId, value: Option<([u8; VALUE_BYTES], bool)>) {
        if self.users.key_of(lock).is_some() {
            return;
        }
        let Some(entry) = self.scoped.remove(&lock) else { return };
        let key = entry.key;
        if let Some(wait) = entry.wait {
            self.scoped_by_tag.remove(&wait.request.tag);
            self.forget_deadline(lock, &wait);
            if let (Some(to), None) = (wait.to, entry.mode) {
                self.send(to, Message::Cancel { tag: wait.request.tag, key });
            }
        }
        if let (Some(master), Some(at_master)) = (entry.master, entry.at_master) {
            self.scoped_by_master_id.remove(&(master, at_master));
            let floor = self.users.last_token();
            let (mode, scope) = (None, None);
            self.send(master, Message::Drop(LockRelease { key, lock: at_master, mode, scope, value, floor }));
        } else if let Some(moving) = entry.moving {
            // The resource tree is moving: release the lock once the next master sends its lock id. If a master dies instead, the
            // value is invalid anyway.
            let written = value.or(entry.unsent_release.flatten());
            self.deferred_unlocks.insert(lock, DeferredUnlock { between: moving, written });
        }
    }

    /// Releases a lock that was purged with its owner.
    pub(super) fn scoped_purged(&mut self, lock: LockId) {
        let mode = self.scoped.get(&lock).and_then(|entry| entry.mode);
        self.release_scoped(lock, written(mode, Flags::IVVALBLK, None));
    }

    /// Cancels a conversion. The master decides the outcome.
    fn cancel_scoped_conversion(&mut self, lock: LockId, tag: u64) {
        let Some(entry) = self.scoped.get_mut(&lock) else { return };
        let owner = entry.owner;
        match &mut entry.wait {
            Some(wait) if wait.cancel.is_none() => {
                wait.cancel = Some(tag);
                self.end_wait(lock, Refusal::Cancelled);
            }
            _ => {
                let (mode, why) = (entry.mode, Refusal::NotPending);
                self.out.push(NodeEffect::User(Effect::Refused { tag, lock: Some(lock), owner, mode, why }));
            }
        }
    }

    fn end_wait(&mut self, lock: LockId, why: Refusal) {
        let Some(entry) = self.scoped.get_mut(&lock) else { return };
        let key = entry.key;
        let Some(wait) = entry.wait.as_mut().filter(|wait| wait.abort_reason.is_none()) else { return };
        wait.abort_reason = Some(why);
        let tag = wait.request.tag;
        if let Some(to) = wait.to {
            self.send(to, Message::Cancel { tag, key });
        }
    }

    fn forget_deadline(&mut self, lock: LockId, wait: &ScopedWait) {
        if let Some(deadline) = wait.deadline {
            self.scoped_deadlines.remove(&(deadline, lock));
        }
    }

    pub(super) fn scoped_tick(&mut self) {
        let now = self.now;
        while let Some((due, lock)) = self.scoped_deadlines.first().copied().filter(|(due, _)| *due <= now) {
            self.scoped_deadlines.remove(&(due, lock));
            let Some(entry) = self.scoped.get(&lock) else { continue };
            let asked = entry.wait.and_then(|wait| wait.request.scoped);
            let why =
                super::trylocks::timeout_refusal(asked.is_some_and(|asked| asked.flags.has(Flags::NOQUEUE)));
            if entry.mode.is_some() {
                self.end_wait(lock, why);
            } else {
                self.apply_local(Event::Deny { lock, why });
                self.release_scoped(lock, None);
            }
        }
    }

    fn start_scoped_request(
        &mut self,
        lock: LockId,
        mode: Mode,
        flags: Flags,
        scope: Scope,
        deadline: Option<Time>,
    ) {
        let deadline = [deadline, self.trylock_deadline(flags)].into_iter().flatten().min();
        let Some(entry) = self.scoped.get_mut(&lock) else { return };
        self.last_tag += 1;
        let flags = flags.without(UNSENT_FLAGS);
        let (holder, transaction) = (entry.owner.holder, entry.transaction);
        let scoped = Some(ScopedRequest { lock, holder, transaction, flags, scope });
        let (tag, key, holds) = (self.last_tag, entry.key, entry.at_master);
        let request = LockRequest { tag, key, mode, holds, tries: false, reads: false, scoped };
        entry.wait = Some(ScopedWait { request, to: None, deadline, abort_reason: None, cancel: None });
        self.scoped_by_tag.insert(tag, lock);
        self.scoped_deadlines.extend(deadline.map(|deadline| (deadline, lock)));
        self.send_scoped(lock);
    }

    /// Sends the outstanding request to the master if known, else to the directory. A conversion without a master waits for the
    /// new one.
    fn send_scoped(&mut self, lock: LockId) {
        let Some(entry) = self.scoped.get_mut(&lock) else { return };
        let Some(wait) = &mut entry.wait else { return };
        let hint = self.master_hints.get(&entry.key.root()).copied();
        let master = entry.master.or(hint.filter(|_| entry.mode.is_none()));
        wait.request.holds = entry.at_master;
        wait.to = master;
        let (request, is_new) = (wait.request, entry.mode.is_none());
        match (master, self.cluster.owner(partition(&request.key))) {
            (Some(master), _) => self.send(master, Message::Ask(request)),
            (None, Some(owner)) if is_new => self.send(owner, Message::Lookup(request)),
            _ => {}
        }
    }

    /// Resends waiting requests to this node, which has just become their master.
    pub(super) fn request_scoped_locally(&mut self, key: Key) {
        let me = self.me();
        let waits = |entry: &ScopedLock| {
            entry.key == key && entry.mode.is_none() && entry.wait.is_some_and(|wait| wait.to.is_none())
        };
        let locks = self.scoped.iter().filter(|(_, entry)| waits(entry)).map(|(lock, _)| *lock);
        for lock in locks.collect::<Vec<_>>() {
            self.set_master_hint(&key, me);
            self.send_scoped(lock);
        }
    }

    fn set_master_hint(&mut self, key: &Key, master: NodeId) {
        if self.master_hints.len() >= HINTS_MAX {
            self.master_hints.clear();
        }
        self.master_hints.insert(key.root(), master);
    }

    /// Handles `Queued`. Cancels the request if its owner has abandoned it.
    pub(super) fn scoped_queued(&mut self, from: NodeId, tag: u64, key: Key) {
        self.set_master_hint(&key, from);
        let lock = self.scoped_by_tag.get(&tag);
        match lock.and_then(|lock| self.scoped.get_mut(lock)).and_then(|entry| entry.wait.as_mut()) {
            Some(wait) => wait.to = Some(from),
            None => self.send(from, Message::Cancel { tag, key }),
        }
    }

    pub(super) fn scoped_not_master(&mut self, from: NodeId, lock: LockId) {
        let Some(entry) = self.scoped.get(&lock).filter(|entry| entry.mode.is_none()) else { return };
        let root = entry.key.root();
        if self.master_hints.get(&root) == Some(&from) {
            self.master_hints.remove(&root);
        }
        self.send_scoped(lock);
    }

    pub(super) fn scoped_granted(&mut self, from: NodeId, lock: LockId, given: MasterGrant) {
        let Some(entry) = self.scoped.get_mut(&lock) else { return };
        let Some(wait) = entry.wait.take() else { return };
        (entry.master, entry.at_master, entry.mode) = (Some(from), Some(given.lock), Some(given.mode));
        let (key, owner) = (entry.key, entry.owner);
        self.scoped_by_master_id.insert((from, given.lock), lock);
        self.set_master_hint(&key, from);
        self.forget_deadline(lock, &wait);
        let MasterGrant { mode, scope, token, value, .. } = given;
        self.apply_local(Event::Allow { lock, mode, scope, token, value });
        self.raise_token_floor(token);
        if let Some(tag) = wait.cancel {
            let (lock, mode, why) = (Some(lock), Some(mode), Refusal::NotPending);
            self.out.push(NodeEffect::User(Effect::Refused { tag, lock, owner, mode, why }));
        }
    }

    pub(super) fn scoped_denied(&mut self, lock: LockId, why: Refusal) {
        let Some(entry) = self.scoped.get_mut(&lock) else { return };
        let Some(wait) = entry.wait.take() else { return };
        let owner = entry.owner;
        self.forget_deadline(lock, &wait);
        if let Some(tag) = wait.cancel {
            self.out.push(NodeEffect::User(Effect::Done { tag, lock, owner }));
        }
        self.apply_local(Event::Deny { lock, why: wait.abort_reason.unwrap_or(why) });
        self.release_scoped(lock, None);
    }

    /// Delivers a blocking callback to the lock's owner.
    pub(super) fn scoped_callback(&mut self, from: NodeId, at_master: LockId, mode: Mode, scope: Scope) {
        let Some(lock) = self.scoped_by_master_id.get(&(from, at_master)).copied() else { return };
        if let Some(ScopedLock { owner, .. }) = self.scoped.get(&lock).copied() {
            self.out.push(NodeEffect::User(Effect::Blocking { lock, owner, mode, scope }));
        }
    }

    /// Applies an event to the local table, delivers its effects, and also returns them.
    fn apply_local_and_collect(&mut self, event: Event) -> Vec<Effect> {
        let mut effects = Vec::new();
        self.users.handle(self.now, event, &mut effects);
        self.deliver_local_effects(effects.clone());
        effects
    }
}

/// The value that an unlock or a conversion from `mode` writes.
fn written(
    mode: Option<Mode>,
    flags: Flags,
    value: Option<[u8; VALUE_BYTES]>,
) -> Option<([u8; VALUE_BYTES], bool)> {
    if !mode.is_some_and(Mode::writes_value) {
        return None;
    }
    match (flags.has(Flags::IVVALBLK), flags.has(Flags::VALBLK)) {
        (true, _) => Some(([0; VALUE_BYTES], false)),
        (false, true) => value.map(|value| (value, true)),
        (false, false) => None,
    }
}
