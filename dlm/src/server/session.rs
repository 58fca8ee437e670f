//! The state of one connection: its locks by client lock id, and its pending calls.
//!
//! ```text
//!              lock                     granted                      unlock
//!  (none) ------------> requested -----------------> has a mode ----------------> unlocking ---> (none)
//!                          | refused, cancelled          | ^
//!                          v                     convert v | granted, refused
//!                        (none)                       converting
//! ```
//!
//! Invariant: an accepted call stays in `pending_calls` until its one completion. A lock without a table id yet (`id` is `None`)
//! has at most one deferred call.

mod reclaim;

use super::completions::EffectOutcome;
use crate::client::status;
use crate::client::wire::{self, LockRow};
use crate::event::{Convert, Event, LockId, Lockspace, Owner, Request, Transaction, Unlock, VALUE_BYTES};
use crate::flags::Flags;
use crate::mode::Mode;
use crate::name::Name;
use crate::policy::Scope;
use crate::table::{check_conversion, check_request};
use base::Time;
use std::collections::BTreeMap;
use std::time::Duration;

/// Maximum locks per connection.
const LOCKS_MAX: usize = 65_536;
/// The flags that clients may pass to the table. Others are masked off.
const KNOWN: u32 = 0x7_fff9 | Flags::TRANSIENT.0;

/// The credentials of the connected client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerCredentials {
    pub pid: u32,
    pub uid: u32,
    pub gid: u32,
}

/// The kind of a pending call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    Lock,
    Convert,
    Unlock,
    Cancel,
    /// Reclaims a lock held before a daemon restart.
    Reclaim,
}

/// An accepted call that has not completed.
#[derive(Clone, Copy, Debug)]
pub struct PendingCall {
    /// The client's tag.
    pub tag: u64,
    pub lkid: u32,
    pub kind: CallKind,
    /// A forced unlock has superseded the call, so it sends no completion.
    pub is_overtaken: bool,
    /// Report a cancellation as a deadlock.
    pub as_deadlock: bool,
    /// The flags of a conversion.
    pub conversion: Flags,
}

/// A lock of a session.
#[derive(Clone, Debug)]
pub struct SessionLock {
    /// The lock's id in the local table, once assigned.
    pub id: Option<LockId>,
    pub name: Name,
    pub parent: u32,
    pub granted: Option<Mode>,
    pub wanted: Option<Mode>,
    /// The tag of the pending request or conversion.
    pub pending: Option<u64>,
    pub is_unlocking: bool,
    pub since: Time,
    pub token: u64,
    pub flags: Flags,
    /// The call to submit once the table has assigned the lock's id.
    pub deferred: Option<DeferredCall>,
}

/// A cancel or unlock that waits for its lock's table id.
#[derive(Clone, Copy, Debug)]
pub enum DeferredCall {
    Cancel(u64),
    Unlock(u64, Flags),
}

/// The server's state for one connection.
#[derive(Debug)]
pub struct Session {
    pub owner: Owner,
    pub peer: PeerCredentials,
    /// The client runs outside the cluster's process view, so its pid is a host pid.
    pub on_host: bool,
    /// The open lockspace and its name.
    pub space: Option<(Lockspace, Vec<u8>)>,
    pub(super) locks: BTreeMap<u32, SessionLock>,
    /// The number of child locks of each lock that has any.
    children: BTreeMap<u32, usize>,
    pub(super) names: BTreeMap<LockId, u32>,
    pub(super) pending_calls: BTreeMap<u64, PendingCall>,
    last_tag: u64,
    /// The ticket with which the client resumes after a daemon restart.
    pub ticket: Option<u64>,
    /// The client is reclaiming its locks.
    pub is_resuming: bool,
}

fn mode(number: u32) -> Result<Mode, u32> {
    Mode::from_number(number).ok_or(status::INVALID)
}

fn value(bytes: &[u8]) -> Result<Option<[u8; VALUE_BYTES]>, u32> {
    match bytes {
        [] => Ok(None),
        bytes => bytes.try_into().map(Some).map_err(|_| status::INVALID),
    }
}

/// Converts a call's flags and timeout into the table's flags and deadline.
fn flags_and_deadline(flags: u32, timeout_ms: u64, now: Time) -> (Flags, Option<Time>) {
    let flags = Flags(flags & KNOWN & !Flags::TIMEOUT.0);
    match timeout_ms {
        0 => (flags, None),
        ms => (flags | Flags::TIMEOUT, Some(now + Duration::from_millis(ms))),
    }
}

impl Session {
    /// A session with no lockspace open.
    pub fn new(owner: Owner, peer: PeerCredentials) -> Session {
        Session {
            owner,
            peer,
            on_host: true,
            space: None,
            locks: BTreeMap::new(),
            children: BTreeMap::new(),
            names: BTreeMap::new(),
            pending_calls: BTreeMap::new(),
            last_tag: 0,
            ticket: None,
            is_resuming: false,
        }
    }

    /// True if the session has granted or waiting locks.
    pub fn has_locks(&self) -> bool {
        !self.locks.is_empty()
    }

    /// The number of granted and waiting locks.
    pub fn locks(&self) -> usize {
        self.locks.len()
    }

    pub fn has_lock(&self, lkid: u32) -> bool {
        self.locks.contains_key(&lkid)
    }

    fn begin(&mut self, tag: u64, lkid: u32, kind: CallKind) -> u64 {
        self.last_tag += 1;
        let call =
            PendingCall { tag, lkid, kind, is_overtaken: false, as_deadlock: false, conversion: Flags::NONE };
        self.pending_calls.insert(self.last_tag, call);
        self.last_tag
    }

    /// Starts a request for a new lock with the client lock id `lkid`.
    ///
    /// # Errors
    /// A status code; the session is unchanged.
    pub fn lock(&mut self, tag: u64, lkid: u32, call: &wire::Lock, now: Time) -> Result<Event, u32> {
        let (lockspace, _) = *self.space.as_ref().ok_or(status::INVALID)?;
        let (mode, name) = (mode(call.mode)?, Name::new(&call.name).map_err(|_| status::INVALID)?);
        let (flags, deadline) = flags_and_deadline(call.flags, call.timeout_ms, now);
        check_request(flags, mode, deadline.is_some()).map_err(status::from_refusal)?;
        if self.locks.len() >= LOCKS_MAX {
            return Err(status::LIMIT_REACHED);
        }
        let parent = match call.parent {
            0 => None,
            above => {
                let above = self.locks.get(&above).filter(|held| held.granted.is_some());
                Some(above.and_then(|held| held.id).ok_or(status::INVALID)?)
            }
        };
        let tag = self.begin(tag, lkid, CallKind::Lock);
        let held = SessionLock {
            id: None,
            name,
            parent: call.parent,
            granted: None,
            wanted: Some(mode),
            pending: Some(tag),
            is_unlocking: false,
            since: now,
            token: 0,
            flags,
            deferred: None,
        };
        if held.parent != 0 {
            *self.children.entry(held.parent).or_default() += 1;
        }
        self.locks.insert(lkid, held);
        // Without a transaction it is unknown whether this wait blocks the whole client, so deadlock detection treats the lock as
        // a transaction of its own.
        let alone = 1 << 63 | u64::from(self.owner.node.0) << 32 | u64::from(lkid);
        let transaction = Transaction(if call.transaction == 0 { alone } else { call.transaction });
        Ok(Event::Request(Request {
            tag,
            owner: self.owner,
            transaction,
            lockspace,
            parent,
            name,
            mode,
            scope: Scope::Plain,
            flags,
            deadline,
        }))
    }

    /// Starts a conversion.
    ///
    /// # Errors
    /// A status code; the session is unchanged.
    pub fn convert(&mut self, tag: u64, call: &wire::Convert, now: Time) -> Result<Event, u32> {
        let (mode, value) = (mode(call.mode)?, value(&call.value)?);
        let (flags, deadline) = flags_and_deadline(call.flags, call.timeout_ms, now);
        let held = self.locks.get(&call.lkid).ok_or(status::NOT_FOUND)?;
        let (Some(granted), Some(lock), None, false) =
            (held.granted, held.id, held.pending, held.is_unlocking)
        else {
            return Err(status::BUSY);
        };
        check_conversion(flags, granted, mode, deadline.is_some()).map_err(status::from_refusal)?;
        let tag = self.begin(tag, call.lkid, CallKind::Convert);
        self.pending_calls.entry(tag).and_modify(|doing| doing.conversion = flags);
        if let Some(held) = self.locks.get_mut(&call.lkid) {
            (held.pending, held.wanted, held.since) = (Some(tag), Some(mode), now);
        }
        let owner = self.owner;
        Ok(Event::Convert(Convert { tag, owner, lock, mode, scope: None, flags, value, deadline }))
    }

    /// Removes a lock from the session.
    pub(super) fn forget(&mut self, lkid: u32) {
        let Some(held) = self.locks.remove(&lkid) else { return };
        if let Some(id) = held.id {
            self.names.remove(&id);
        }
        if let Some(count) = self.children.get_mut(&held.parent) {
            *count -= 1;
            if *count == 0 {
                self.children.remove(&held.parent);
            }
        }
    }

    /// Starts an unlock. With FORCEUNLOCK it also ends the lock's pending request.
    ///
    /// # Errors
    /// A status code; the session is unchanged.
    pub fn unlock(&mut self, tag: u64, call: &wire::Unlock) -> Result<Option<Event>, u32> {
        let value = value(&call.value)?;
        let flags = Flags(call.flags & KNOWN);
        let is_parent = self.children.contains_key(&call.lkid);
        let held = self.locks.get(&call.lkid).ok_or(status::NOT_FOUND)?;
        let is_forced = flags.has(Flags::FORCEUNLOCK);
        if held.is_unlocking {
            return Err(status::UNLOCKING);
        }
        if held.pending.is_some() && !is_forced || held.deferred.is_some() {
            return Err(status::BUSY);
        }
        if is_parent && !is_forced {
            return Err(status::HAS_CHILDREN);
        }
        let (id, pending) = (held.id, held.pending);
        let tag = self.begin(tag, call.lkid, CallKind::Unlock);
        if let Some(doing) = pending.and_then(|pending| self.pending_calls.get_mut(&pending)) {
            doing.is_overtaken = true;
        }
        if let Some(held) = self.locks.get_mut(&call.lkid) {
            held.is_unlocking = true;
            held.deferred = id.is_none().then_some(DeferredCall::Unlock(tag, flags));
        }
        Ok(id.map(|lock| Event::Unlock(Unlock { tag, owner: self.owner, lock, flags, value })))
    }

    /// Starts cancelling a lock's pending request or conversion.
    ///
    /// # Errors
    /// A status code: there is nothing to cancel.
    pub fn cancel(&mut self, tag: u64, lkid: u32, as_deadlock: bool) -> Result<Option<Event>, u32> {
        let held = self.locks.get(&lkid).ok_or(status::NOT_FOUND)?;
        let Some(pending) = held.pending.filter(|_| !held.is_unlocking && held.deferred.is_none()) else {
            return Err(status::BUSY);
        };
        let id = held.id;
        if let Some(call) = self.pending_calls.get_mut(&pending) {
            call.as_deadlock = as_deadlock;
        }
        let tag = self.begin(tag, lkid, CallKind::Cancel);
        if let Some(held) = self.locks.get_mut(&lkid) {
            held.deferred = id.is_none().then_some(DeferredCall::Cancel(tag));
        }
        Ok(id.map(|lock| Event::Cancel { tag, owner: self.owner, lock }))
    }

    /// Forgets all locks and calls without sending completions.
    pub fn clear(&mut self) {
        self.locks.clear();
        self.children.clear();
        self.names.clear();
        self.pending_calls.clear();
    }

    /// A listing row for each lock.
    pub fn rows(&self, now: Time) -> impl Iterator<Item = LockRow> {
        let space = self.space.as_ref().map(|(_, name)| name.clone()).unwrap_or_default();
        self.locks.iter().map(move |(lkid, held)| self.row(*lkid, held, &space, now))
    }

    fn row(&self, lkid: u32, held: &SessionLock, space: &[u8], now: Time) -> LockRow {
        LockRow {
            space: space.to_vec(),
            name: held.name.as_bytes().to_vec(),
            node: self.owner.node.0,
            pid: self.peer.pid,
            uid: self.peer.uid,
            lkid,
            granted: held.granted.map(|mode| mode as u32),
            wanted: held.wanted.map(|mode| mode as u32),
            since_ms: u64::try_from(now.since(held.since).as_millis()).unwrap_or(u64::MAX),
            token: held.token,
            orphan: false,
            parent: held.parent,
            on_host: self.on_host,
            lock: held.id.map_or(0, |lock| lock.0),
        }
    }

    /// The granted PERSISTENT locks, which become orphans, with their table ids.
    pub fn persistent_locks(&self, now: Time) -> Vec<(LockId, LockRow)> {
        let space = self.space.as_ref().map(|(_, name)| name.clone()).unwrap_or_default();
        let lasting = self.locks.iter().filter(|(_, held)| {
            held.flags.has(Flags::PERSISTENT) && held.granted.is_some() && !held.is_unlocking
        });
        let as_orphan = |(lkid, held): (&u32, &SessionLock)| {
            Some((held.id?, LockRow { orphan: true, wanted: None, ..self.row(*lkid, held, &space, now) }))
        };
        lasting.filter_map(as_orphan).collect()
    }

    /// Applies an effect and returns the resulting notices and events.
    pub fn effect(&mut self, effect: crate::event::Effect, now: Time) -> EffectOutcome {
        super::completions::apply(self, effect, now)
    }
}
