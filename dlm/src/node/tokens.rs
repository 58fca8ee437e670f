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

mod giving;

use super::canary::sings;
use super::hashed::Forest;
use super::values::Parked;
use super::{Node, partition};
use crate::event::{LockId, Owner, Refusal};
use crate::message::{Ask, Drop, Key, Message};
use crate::mode::Mode;
use crate::policy::Scope;
use crate::resource::Value;
use base::NodeId;

/// The contents of a master's `Granted` message.
#[derive(Clone, Copy, Debug)]
pub struct Given {
    pub lock: LockId,
    pub mode: Mode,
    pub scope: Scope,
    pub token: u64,
    pub value: Value,
}

/// A request that the master has not completed.
#[derive(Clone, Copy, Debug)]
pub struct Asked {
    pub ask: Ask,
    /// The master that has the request; `None` if it went to the directory and no reply has come.
    pub to: Option<NodeId>,
    /// The master has replied `Queued`.
    pub is_queued: bool,
    pub is_cancelled: bool,
    /// The local table's last wait number when the request was made.
    pub last_wait: u64,
}

/// This node's lock on one resource at its master, and the proxy lock that stands for the rest of the cluster in the local table.
#[derive(Clone, Debug)]
pub struct Token {
    pub ward: LockId,
    pub ward_owner: Owner,
    pub ward_mode: Mode,
    pub mode: Option<Mode>,
    pub master: Option<NodeId>,
    pub lock: Option<LockId>,
    /// The old and new master during a move. `Moved` tells which of them has the tree.
    pub moving: Option<(NodeId, NodeId)>,
    /// Boxed, because most cached locks have no outstanding request.
    pub asked: Option<Box<Asked>>,
    /// The mode of the master's pending blocking callback.
    pub called: Option<Mode>,
    /// The target of a release in progress: the proxy is converting, or has converted and the master is unknown.
    pub giving: Option<Option<Mode>>,
    /// Set while a reclaimed lock awaits its master's confirmation: the value block as its owners know it.
    pub declared: Option<Value>,
    /// Local requests kept out of the local table until the master replies.
    pub parked: Vec<Parked>,
    /// The proxy stays stronger than the cached mode requires, or a waiter would read a value older than its request.
    pub is_stale: bool,
    /// The value block's serial number at the master when last synchronized; `synced` is the local one at that time.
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
pub fn ward_for(mode: Option<Mode>) -> Mode {
    match mode {
        None | Some(Mode::NL) => Mode::EX,
        Some(Mode::CR) => Mode::PW,
        Some(Mode::PW) => Mode::CR,
        Some(Mode::EX) => Mode::NL,
        Some(same) => same,
    }
}

/// The strongest mode that `mode` covers and that is compatible with `wanted`.
fn room_for(mode: Mode, wanted: Mode) -> Mode {
    let within = Mode::ALL.into_iter().rev().filter(|kept| mode.covers(*kept));
    within.into_iter().find(|kept| kept.goes_with(wanted)).unwrap_or(Mode::NL)
}

impl Token {
    /// True if the lock needs no work, provided that no local request waits.
    fn is_quiet(&self) -> bool {
        self.called.is_none() && self.giving.is_none() && self.parked.is_empty() && !self.is_stale
    }

    pub fn covers(&self, mode: Mode) -> bool {
        self.mode.is_some_and(|held| held.covers(mode))
    }
}

impl Node {
    /// Takes a cached lock's next step: honours a callback, requests a mode, or marks the lock idle.
    pub(super) fn settle(&mut self, key: Key) {
        let Some(token) = self.tokens.get(&key) else { return };
        if token.asked.is_some() {
            return self.perhaps_cancel(key);
        }
        if token.is_quiet() && !self.users.has_pending(token.ward) {
            return self.note_idle(key);
        }
        let need = self.need(key);
        let converts = need.is_some_and(|(_, converts, _)| converts);
        let token = &self.tokens[&key];
        let need = if token.called.is_some() && !converts {
            self.give_way(key);
            self.need(key)
        } else if token.giving.is_some() && need.is_none() {
            self.finish_giving(key);
            self.need(key)
        } else {
            need
        };
        if let Some((mode, _, tries)) = need {
            self.ask(key, mode, tries);
        }
        self.note_idle(key);
    }

    pub(super) fn settle_all(&mut self) {
        // Skip the majority, for which `reconcile` would change nothing.
        let is_unsettled = |_: &Key, token: &Token| {
            let is_alone = self.users.is_alone(token.ward);
            let is_noted = is_alone == token.idle_since.is_some() && (token.mode.is_some() || !is_alone);
            token.asked.is_some() || !token.is_quiet() || self.users.has_pending(token.ward) || !is_noted
        };
        for key in self.tokens.keys_that(is_unsettled) {
            self.settle(key);
        }
    }

    /// What local owners need from the master, as (mode, is a conversion, is a trylock).
    pub(super) fn need(&self, key: Key) -> Option<(Mode, bool, bool)> {
        let token = self.tokens.get(&key)?;
        let held_up = self.users.held_up_by(token.ward).filter(|wait| !token.covers(wait.mode));
        if let Some(wait) = held_up.filter(|wait| wait.converts) {
            return Some((wait.mode, true, false));
        }
        if token.is_stale && !self.users.is_alone(token.ward) {
            return token.mode.map(|mode| (mode, false, false));
        }
        if let Some(parked) = token.parked.first() {
            let (mode, tries) = Self::parked_mode(&parked.event);
            // If the mode is already covered, the request only refreshes the value block.
            let mode = if token.covers(mode) { token.mode.unwrap_or(mode) } else { mode };
            return Some((mode, false, tries));
        }
        held_up.map(|wait| (wait.mode, false, false))
    }

    /// Requests a cached lock that covers `mode` and the modes in local use.
    fn ask(&mut self, key: Key, mode: Mode, tries: bool) {
        let Some(token) = self.tokens.get(&key) else { return };
        if token.asked.is_some() || (token.mode.is_some() && token.master.is_none()) {
            return;
        }
        // The proxy cannot block an NL lock, so keep the cached lock while one is queued.
        let waits_null = self.users.is_wanted(token.ward, Mode::NL).then_some(Mode::NL);
        let used = self.users.joined_besides(token.ward).or(waits_null);
        let has_more = token.mode.is_some() && token.mode != used && token.mode != Some(mode);
        if has_more && !self.give(key, used) {
            return;
        }
        let Some(token) = self.tokens.get_mut(&key) else { return };
        let wanted = token.mode.map_or(mode, |held| held.join(mode));
        self.last_tag += 1;
        let reads = token.is_stale
            || token.parked.iter().any(Parked::reads)
            || self.users.last_read_wait(token.ward).is_some();
        let reads = reads && wanted < Mode::CW;
        let ask =
            Ask { tag: self.last_tag, key, mode: wanted, holds: token.lock, tries, reads, scoped: None };
        let last_wait = self.users.last_wait();
        let asked = Asked { ask, to: None, is_queued: false, is_cancelled: false, last_wait };
        token.asked = Some(Box::new(asked));
        self.send_ask(key);
    }

    /// Sends the outstanding request to the master if known, else to the directory.
    pub(super) fn send_ask(&mut self, key: Key) {
        // A cached lock on the root gives the master of the whole tree.
        let known = self.tokens.get(&key.root()).filter(|root| root.mode.is_some());
        let known = known.and_then(|root| root.master);
        let Some(token) = self.tokens.get_mut(&key) else { return };
        let Some(asked) = &mut token.asked else { return };
        if token.mode.is_none() {
            token.master = token.master.or(known);
        }
        asked.ask.holds = token.lock;
        let ask = asked.ask;
        asked.to = token.master;
        asked.is_queued = false;
        match (token.master, self.cluster.owner(partition(&key))) {
            (Some(master), _) => self.post(master, Message::Ask(ask)),
            (None, Some(owner)) => self.post(owner, Message::Lookup(ask)),
            (None, None) => {}
        }
    }

    /// Resends any outstanding request to this node, which has just become the master.
    pub(super) fn ask_myself(&mut self, key: Key) {
        let me = self.me();
        let Some(token) = self.tokens.get_mut(&key) else { return };
        if token.asked.as_ref().is_some_and(|asked| asked.to.is_none()) && token.mode.is_none() {
            token.master = Some(me);
            self.send_ask(key);
        }
    }

    pub(super) fn queued(&mut self, from: NodeId, tag: u64, key: Key) {
        let Some(token) = self.tokens.get_mut(&key) else { return self.scoped_queued(from, tag, key) };
        let Some(asked) = token.asked.as_mut().filter(|asked| asked.ask.tag == tag) else { return };
        asked.to = Some(from);
        asked.is_queued = true;
        token.master = Some(from);
        self.refuse_tries(key);
        self.settle(key);
    }

    pub(super) fn not_master(&mut self, from: NodeId, tag: u64, key: Key) {
        if let Some(lock) = self.scoped_asks.get(&tag).copied() {
            return self.scoped_not_master(from, lock);
        }
        let Some(token) = self.tokens.get_mut(&key) else { return };
        if token.asked.as_ref().is_none_or(|asked| asked.ask.tag != tag) || token.mode.is_some() {
            return;
        }
        if token.master == Some(from) {
            token.master = None;
        }
        self.send_ask(key);
    }

    pub(super) fn granted(&mut self, from: NodeId, tag: u64, key: Key, given: Given) {
        if let Some(lock) = self.scoped_asks.remove(&tag) {
            return self.scoped_granted(from, lock, given);
        }
        let Some(token) = self.tokens.get_mut(&key) else { return self.give_back(from, key, given.lock) };
        let Some(asked) = token.asked.take_if(|asked| asked.ask.tag == tag) else {
            let is_known = token.lock == Some(given.lock) && token.master == Some(from);
            return if is_known { self.say_again(key) } else { self.give_back(from, key, given.lock) };
        };
        let last_read = self.users.last_read_wait(token.ward).filter(|_| given.mode < Mode::CW);
        let is_stale = last_read.is_some_and(|wait| !asked.ask.reads || wait > asked.last_wait);
        let was_weak = token.mode.is_none_or(|mode| mode < Mode::CW);
        token.called = None;
        token.is_stale = is_stale;
        token.mode = Some(given.mode);
        token.master = Some(from);
        token.lock = Some(given.lock);
        if !sings!(self, TokensGoBack) {
            self.lift(given.token);
        }
        self.stop_giving(key);
        if was_weak {
            self.take_value(key, given.value);
        }
        if !is_stale {
            self.convert_ward(key, ward_for(Some(given.mode)));
        }
        self.unpark(key, None, Some(asked.ask));
        self.settle(key);
    }

    /// Releases an unexpected grant, caused by a request sent twice around a view change.
    fn give_back(&mut self, from: NodeId, key: Key, lock: LockId) {
        let floor = self.users.last_token();
        self.post(from, Message::Drop(Drop { key, lock, mode: None, scope: None, value: None, floor }));
    }

    /// Resends the cached mode, because the master seems to assume a stronger one.
    fn say_again(&mut self, key: Key) {
        let floor = self.users.last_token();
        let Some(token) = self.tokens.get(&key).filter(|token| token.asked.is_none()) else { return };
        let (Some(master), Some(lock), mode) = (token.master, token.lock, token.mode) else { return };
        self.post(master, Message::Drop(Drop { key, lock, mode, scope: None, value: None, floor }));
    }

    pub(super) fn denied(&mut self, tag: u64, key: Key, why: Refusal) {
        if let Some(lock) = self.scoped_asks.remove(&tag) {
            return self.scoped_denied(lock, why);
        }
        let Some(token) = self.tokens.get_mut(&key) else { return };
        let Some(asked) = token.asked.take_if(|asked| asked.ask.tag == tag) else { return };
        match why {
            Refusal::Cancelled => {}
            // Its trylock was already refused. Other parked requests will send their own.
            Refusal::Again if asked.is_cancelled => {}
            // The request was for the first parked trylock, possibly in a stronger mode than that needed.
            Refusal::Again => {
                let tried = self.tokens.get(&key).and_then(|token| token.parked.first());
                let mode = tried.map(|parked| Self::parked_mode(&parked.event).0);
                self.unpark(key, mode.or(Some(asked.ask.mode)), None);
            }
            why => self.refuse_users(key, why),
        }
        self.settle(key);
    }

    fn is_idle_since(tokens: &Forest<Token>, number: u64, key: &Key) -> bool {
        tokens.get(key).is_some_and(|token| token.idle_since == Some(number))
    }

    /// Updates the idle list, and evicts the oldest cached lock if there are too many.
    pub(super) fn note_idle(&mut self, key: Key) {
        let Some(token) = self.tokens.get_mut(&key) else { return };
        let is_idle = token.asked.is_none() && token.parked.is_empty() && self.users.is_alone(token.ward);
        if is_idle && token.mode.is_none() {
            return self.forget_token(key);
        }
        match (is_idle, token.idle_since) {
            (true, None) => {
                self.last_idle += 1;
                token.idle_since = Some(self.last_idle);
                let tokens = &self.tokens;
                self.idle.enter(self.last_idle, key, |number, key| Self::is_idle_since(tokens, number, key));
            }
            (false, Some(_)) => {
                token.idle_since = None;
                self.idle.leave();
            }
            _ => {}
        }
        if self.idle.len() > self.config.tokens_idle_max {
            let tokens = &self.tokens;
            let may_go = |key: &Key| tokens.get(key).is_some_and(|token| token.master.is_some());
            let oldest = self.idle.oldest(|number, key| Self::is_idle_since(tokens, number, key), may_go);
            if let Some(key) = oldest.filter(|key| self.give(*key, None)) {
                self.forget_token(key);
            }
        }
    }
}
