//! Cached locks: this node's locks at the masters. They are requested when local owners need them, kept when idle, and released
//! on a callback.
//!
//! ```text
//!  (none) --Lookup / Ask--> requested --Granted--> held --Callback--> releasing --local owners done--> lower mode, or none
//!                                                  |   ^
//!                           local owners need more |   |
//!                                                  v   |
//!                              convert down to the mode in use, then request more
//! ```
//!
//! Invariant: nothing is released while a request is outstanding, and a release takes effect locally first. So a cached lock is
//! never converted sideways, and no conversion at a master is blocked by a mode that is not in use.

mod revocation;

use super::canary::has_bug;
use super::sorted_hash_map::ResourceMap;
use super::values::ParkedRequest;
use super::{Node, partition};
use crate::event::{LockId, Owner, Refusal};
use crate::message::{Key, LockRelease, LockRequest, Message};
use crate::mode::Mode;
use crate::policy::Scope;
use crate::resource::ValueBlock;
use base::NodeId;

/// The contents of a master's `Granted` message.
#[derive(Clone, Copy, Debug)]
pub struct MasterGrant {
    pub lock: LockId,
    pub mode: Mode,
    pub scope: Scope,
    pub token: u64,
    pub value: ValueBlock,
}

/// A request that the master has not completed.
#[derive(Clone, Copy, Debug)]
pub struct OutstandingRequest {
    pub request: LockRequest,
    /// The master that has the request; `None` if it went to the directory and no reply has come.
    pub to: Option<NodeId>,
    /// The master has replied `Queued`.
    pub is_queued: bool,
    pub is_cancelled: bool,
    /// The sequence number of the local table's latest wait at the time of this request.
    pub last_wait: u64,
}

/// This node's lock on one resource at its master, and the proxy lock that stands for the rest of the cluster in the local table.
#[derive(Clone, Debug)]
pub struct CachedLock {
    pub proxy: LockId,
    pub proxy_owner: Owner,
    pub proxy_mode: Mode,
    pub mode: Option<Mode>,
    pub master: Option<NodeId>,
    pub lock: Option<LockId>,
    /// The old and new master during a move. `Moved` tells which of them has the resource tree.
    pub moving: Option<(NodeId, NodeId)>,
    /// Boxed, because most cached locks have no outstanding request.
    pub outstanding: Option<Box<OutstandingRequest>>,
    /// The mode of the master's pending blocking callback.
    pub callback_mode: Option<Mode>,
    /// The target mode of a release in progress: the proxy lock is converting, or has converted while the master is unknown.
    pub releasing_to: Option<Option<Mode>>,
    /// Set while a reclaimed lock awaits its master's confirmation: the value block as its owners know it.
    pub reclaimed_value: Option<ValueBlock>,
    /// Local requests kept out of the local table until the master replies.
    pub parked: Vec<ParkedRequest>,
    /// The local value block is too old for a waiting reader, so the proxy lock stays stronger than the cached mode requires.
    pub is_stale: bool,
    /// The value block's serial number at the master when last synchronized; `synced` is the local serial number at that time.
    pub serial: u64,
    pub synced: u64,
    pub idle_since: Option<u64>,
}

/// The proxy lock's mode for a cached lock in `mode`. It blocks exactly the local requests that the cached mode does not cover.
///
/// ```text
///  cached  none  NL  CR  CW  PR  PW  EX
///  proxy   EX    EX  PW  CW  PR  CR  NL
/// ```
pub fn proxy_mode_for(mode: Option<Mode>) -> Mode {
    match mode {
        None | Some(Mode::NL) => Mode::EX,
        Some(Mode::CR) => Mode::PW,
        Some(Mode::PW) => Mode::CR,
        Some(Mode::EX) => Mode::NL,
        Some(same) => same,
    }
}

/// The strongest mode that `mode` covers and that is compatible with `wanted`.
fn strongest_compatible(mode: Mode, wanted: Mode) -> Mode {
    let within = Mode::ALL.into_iter().rev().filter(|kept| mode.covers(*kept));
    within.into_iter().find(|kept| kept.goes_with(wanted)).unwrap_or(Mode::NL)
}

impl CachedLock {
    /// True if the lock needs no work, provided that no local request waits.
    fn is_quiet(&self) -> bool {
        self.callback_mode.is_none()
            && self.releasing_to.is_none()
            && self.parked.is_empty()
            && !self.is_stale
    }

    pub fn covers(&self, mode: Mode) -> bool {
        self.mode.is_some_and(|held| held.covers(mode))
    }
}

impl Node {
    /// Takes a cached lock's next step: honours a callback, requests a mode, or marks the lock idle.
    pub(super) fn reconcile(&mut self, key: Key) {
        let Some(token) = self.cached_locks.get(&key) else { return };
        if token.outstanding.is_some() {
            return self.withdraw_if_needed(key);
        }
        if token.is_quiet() && !self.users.has_pending(token.proxy) {
            return self.update_idle(key);
        }
        let need = self.need(key);
        let converts = need.is_some_and(|(_, converts, _)| converts);
        let token = &self.cached_locks[&key];
        let need = if token.callback_mode.is_some() && !converts {
            self.honour_callback(key);
            self.need(key)
        } else if token.releasing_to.is_some() && need.is_none() {
            self.finish_downconvert(key);
            self.need(key)
        } else {
            need
        };
        if let Some((mode, _, tries)) = need {
            self.request_from_master(key, mode, tries);
        }
        self.update_idle(key);
    }

    pub(super) fn reconcile_all(&mut self) {
        // Skip the cached locks that `reconcile` would not change, which are the majority.
        let is_unsettled = |_: &Key, token: &CachedLock| {
            let is_alone = self.users.is_alone(token.proxy);
            let is_noted = is_alone == token.idle_since.is_some() && (token.mode.is_some() || !is_alone);
            token.outstanding.is_some()
                || !token.is_quiet()
                || self.users.has_pending(token.proxy)
                || !is_noted
        };
        for key in self.cached_locks.keys_where(is_unsettled) {
            self.reconcile(key);
        }
    }

    /// What local owners need from the master, as (mode, is a conversion, is a trylock).
    pub(super) fn need(&self, key: Key) -> Option<(Mode, bool, bool)> {
        let token = self.cached_locks.get(&key)?;
        let held_up = self.users.held_up_by(token.proxy).filter(|wait| !token.covers(wait.mode));
        if let Some(wait) = held_up.filter(|wait| wait.converts) {
            return Some((wait.mode, true, false));
        }
        if token.is_stale && !self.users.is_alone(token.proxy) {
            return token.mode.map(|mode| (mode, false, false));
        }
        if let Some(parked) = token.parked.first() {
            let (mode, tries) = Self::parked_mode(&parked.event);
            // If the cached lock already covers the mode, the request to the master only refreshes the value block.
            let mode = if token.covers(mode) { token.mode.unwrap_or(mode) } else { mode };
            return Some((mode, false, tries));
        }
        held_up.map(|wait| (wait.mode, false, false))
    }

    /// Requests a cached lock that covers `mode` and the modes in local use.
    fn request_from_master(&mut self, key: Key, mode: Mode, tries: bool) {
        let Some(token) = self.cached_locks.get(&key) else { return };
        if token.outstanding.is_some() || (token.mode.is_some() && token.master.is_none()) {
            return;
        }
        // The proxy lock cannot block an NL request, so keep the cached lock while an NL request is queued.
        let waits_null = self.users.is_wanted(token.proxy, Mode::NL).then_some(Mode::NL);
        let used = self.users.joined_besides(token.proxy).or(waits_null);
        let has_more = token.mode.is_some() && token.mode != used && token.mode != Some(mode);
        if has_more && !self.downconvert(key, used) {
            return;
        }
        let Some(token) = self.cached_locks.get_mut(&key) else { return };
        let wanted = token.mode.map_or(mode, |held| held.join(mode));
        self.last_tag += 1;
        let reads = token.is_stale
            || token.parked.iter().any(ParkedRequest::reads)
            || self.users.last_read_wait(token.proxy).is_some();
        let reads = reads && wanted < Mode::CW;
        let request = LockRequest {
            tag: self.last_tag,
            key,
            mode: wanted,
            holds: token.lock,
            tries,
            reads,
            scoped: None,
        };
        let last_wait = self.users.last_wait();
        let asked =
            OutstandingRequest { request, to: None, is_queued: false, is_cancelled: false, last_wait };
        token.outstanding = Some(Box::new(asked));
        self.send_request(key);
    }

    /// Sends the outstanding request to the master if known, else to the directory.
    pub(super) fn send_request(&mut self, key: Key) {
        // All resources of a tree share one master, so a cached lock on the root identifies it.
        let known = self.cached_locks.get(&key.root()).filter(|root| root.mode.is_some());
        let known = known.and_then(|root| root.master);
        let Some(token) = self.cached_locks.get_mut(&key) else { return };
        let Some(asked) = &mut token.outstanding else { return };
        if token.mode.is_none() {
            token.master = token.master.or(known);
        }
        asked.request.holds = token.lock;
        let request = asked.request;
        asked.to = token.master;
        asked.is_queued = false;
        match (token.master, self.cluster.owner(partition(&key))) {
            (Some(master), _) => self.send(master, Message::Ask(request)),
            (None, Some(owner)) => self.send(owner, Message::Lookup(request)),
            (None, None) => {}
        }
    }

    /// Resends any outstanding request to this node, which has just become the master.
    pub(super) fn request_locally(&mut self, key: Key) {
        let me = self.me();
        let Some(token) = self.cached_locks.get_mut(&key) else { return };
        if token.outstanding.as_ref().is_some_and(|asked| asked.to.is_none()) && token.mode.is_none() {
            token.master = Some(me);
            self.send_request(key);
        }
    }

    pub(super) fn on_queued(&mut self, from: NodeId, tag: u64, key: Key) {
        let Some(token) = self.cached_locks.get_mut(&key) else { return self.scoped_queued(from, tag, key) };
        let Some(asked) = token.outstanding.as_mut().filter(|asked| asked.request.tag == tag) else { return };
        asked.to = Some(from);
        asked.is_queued = true;
        token.master = Some(from);
        self.refuse_trylocks(key);
        self.reconcile(key);
    }

    pub(super) fn on_not_master(&mut self, from: NodeId, tag: u64, key: Key) {
        if let Some(lock) = self.scoped_by_tag.get(&tag).copied() {
            return self.scoped_not_master(from, lock);
        }
        let Some(token) = self.cached_locks.get_mut(&key) else { return };
        if token.outstanding.as_ref().is_none_or(|asked| asked.request.tag != tag) || token.mode.is_some() {
            return;
        }
        if token.master == Some(from) {
            token.master = None;
        }
        self.send_request(key);
    }

    pub(super) fn on_granted(&mut self, from: NodeId, tag: u64, key: Key, given: MasterGrant) {
        if let Some(lock) = self.scoped_by_tag.remove(&tag) {
            return self.scoped_granted(from, lock, given);
        }
        let Some(token) = self.cached_locks.get_mut(&key) else {
            return self.release_unexpected(from, key, given.lock);
        };
        let Some(asked) = token.outstanding.take_if(|asked| asked.request.tag == tag) else {
            let is_known = token.lock == Some(given.lock) && token.master == Some(from);
            return if is_known {
                self.resend_release(key)
            } else {
                self.release_unexpected(from, key, given.lock)
            };
        };
        let last_read = self.users.last_read_wait(token.proxy).filter(|_| given.mode < Mode::CW);
        let is_stale = last_read.is_some_and(|wait| !asked.request.reads || wait > asked.last_wait);
        let was_weak = token.mode.is_none_or(|mode| mode < Mode::CW);
        token.callback_mode = None;
        token.is_stale = is_stale;
        token.mode = Some(given.mode);
        token.master = Some(from);
        token.lock = Some(given.lock);
        if !has_bug!(self, TokensGoBack) {
            self.raise_token_floor(given.token);
        }
        self.cancel_downconvert(key);
        if was_weak {
            self.take_value(key, given.value);
        }
        if !is_stale {
            self.convert_proxy(key, proxy_mode_for(Some(given.mode)));
        }
        self.unpark(key, None, Some(asked.request));
        self.reconcile(key);
    }

    /// Releases an unexpected grant, caused by a request sent twice around a view change.
    fn release_unexpected(&mut self, from: NodeId, key: Key, lock: LockId) {
        // This run has requested nothing before it has settled, so a master of an older release is replying to the
        // previous run. A client may be reclaiming that lock; otherwise `Settled` purges it.
        if !self.is_settled() {
            return;
        }
        let floor = self.users.last_token();
        self.send(
            from,
            Message::Drop(LockRelease { key, lock, mode: None, scope: None, value: None, floor }),
        );
    }

    /// Resends the cached mode, because the master seems to assume a stronger one.
    fn resend_release(&mut self, key: Key) {
        let floor = self.users.last_token();
        let Some(token) = self.cached_locks.get(&key).filter(|token| token.outstanding.is_none()) else {
            return;
        };
        let (Some(master), Some(lock), mode) = (token.master, token.lock, token.mode) else { return };
        self.send(master, Message::Drop(LockRelease { key, lock, mode, scope: None, value: None, floor }));
    }

    pub(super) fn on_denied(&mut self, tag: u64, key: Key, why: Refusal) {
        if let Some(lock) = self.scoped_by_tag.remove(&tag) {
            return self.scoped_denied(lock, why);
        }
        let Some(token) = self.cached_locks.get_mut(&key) else { return };
        let Some(asked) = token.outstanding.take_if(|asked| asked.request.tag == tag) else { return };
        match why {
            Refusal::Cancelled => {}
            // The local trylock that caused this request was already refused. Other parked requests will send their own request to the master.
            Refusal::Again if asked.is_cancelled => {}
            // The denied request was sent for the first trylock that awaits the master's reply, possibly in a stronger mode than that trylock needs.
            Refusal::Again => {
                let tried = self.cached_locks.get(&key).and_then(|token| token.parked.first());
                let mode = tried.map(|parked| Self::parked_mode(&parked.event).0);
                self.unpark(key, mode.or(Some(asked.request.mode)), None);
            }
            why => self.refuse_users(key, why),
        }
        self.reconcile(key);
    }

    fn is_idle_since(tokens: &ResourceMap<CachedLock>, number: u64, key: &Key) -> bool {
        tokens.get(key).is_some_and(|token| token.idle_since == Some(number))
    }

    /// Updates the idle list, and evicts the oldest cached lock if there are too many.
    pub(super) fn update_idle(&mut self, key: Key) {
        let Some(token) = self.cached_locks.get_mut(&key) else { return };
        let is_idle =
            token.outstanding.is_none() && token.parked.is_empty() && self.users.is_alone(token.proxy);
        if is_idle && token.mode.is_none() {
            return self.remove_cached_lock(key);
        }
        match (is_idle, token.idle_since) {
            (true, None) => {
                self.last_idle += 1;
                token.idle_since = Some(self.last_idle);
                let tokens = &self.cached_locks;
                self.idle.enter(self.last_idle, key, |number, key| Self::is_idle_since(tokens, number, key));
            }
            (false, Some(_)) => {
                token.idle_since = None;
                self.idle.leave();
            }
            _ => {}
        }
        if self.idle.len() > self.config.tokens_idle_max {
            let tokens = &self.cached_locks;
            let may_go = |key: &Key| tokens.get(key).is_some_and(|token| token.master.is_some());
            let oldest = self.idle.oldest(|number, key| Self::is_idle_since(tokens, number, key), may_go);
            if let Some(key) = oldest.filter(|key| self.downconvert(*key, None)) {
                self.remove_cached_lock(key);
            }
        }
    }
}
