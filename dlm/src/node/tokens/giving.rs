//! Revocation of a cached lock: on a blocking callback, local holders are notified and the unused mode is returned to the master.
//!
//! Invariant: the node lowers its cached mode before it tells the master.

use super::{room_for, ward_for};
use crate::event::LockId;
use crate::message::{Drop, Key, Message};
use crate::mode::Mode;
use crate::node::Node;
use base::NodeId;

impl Node {
    /// Handles a blocking callback. It replaces the previous one, and NL withdraws it.
    pub(in crate::node) fn callback(
        &mut self,
        from: NodeId,
        key: Key,
        lock: LockId,
        mode: Mode,
        tries: bool,
    ) {
        let Some(token) = self.tokens.get_mut(&key) else { return };
        let is_in_the_way = token.mode.is_some_and(|held| !held.goes_with(mode));
        if token.lock != Some(lock) || token.master != Some(from) {
            return;
        }
        if !is_in_the_way {
            self.forget_call(key);
            self.settle(key);
            if mode != Mode::NL {
                self.say_again(key);
            }
            return;
        }
        // A trylock's callback adds to the previous one, which may cover other requests too.
        let called = token.called.filter(|_| tries);
        token.called = Some(called.map_or(mode, |called| called.join(mode)));
        self.settle(key);
        let still = self.tokens.get(&key).and_then(|token| token.mode);
        if tries && still.is_some_and(|held| !held.goes_with(mode)) {
            self.post(from, Message::InUse { key, mode });
        }
    }

    /// Lowers the cached lock as the callback requires, now or once its local holders release.
    pub(super) fn give_way(&mut self, key: Key) {
        let Some(token) = self.tokens.get_mut(&key) else { return };
        let (Some(called), Some(mode)) = (token.called, token.mode) else {
            token.called = None;
            return;
        };
        if mode.goes_with(called) {
            token.called = None;
            return;
        }
        // Release the unused part at once. It may satisfy a waiter, which must not wait for local holders that do not conflict
        // with it.
        let used = self.users.joined_besides(token.ward).filter(|used| !used.goes_with(called));
        let mode = match used.filter(|used| *used != mode && mode.covers(*used)) {
            Some(used) if self.give(key, Some(used)) => used,
            _ => mode,
        };
        let Some(token) = self.tokens.get(&key) else { return };
        let kept = room_for(mode, called);
        let nobody = kept == Mode::NL && self.users.is_alone(token.ward) && token.parked.is_empty();
        self.give(key, if nobody { None } else { Some(kept) });
    }

    /// Starts lowering the cached lock to `kept`. Returns true if that finished immediately.
    pub(in crate::node) fn give(&mut self, key: Key, kept: Option<Mode>) -> bool {
        let Some(token) = self.tokens.get_mut(&key) else { return false };
        let ward = ward_for(kept);
        if token.giving.is_some() && token.giving != Some(kept) {
            self.stop_giving(key);
        }
        let Some(token) = self.tokens.get_mut(&key) else { return false };
        let waits = token.giving == Some(kept) && token.ward_mode != ward;
        token.giving = Some(kept);
        if !waits {
            self.convert_ward(key, ward);
        }
        self.finish_giving(key)
    }

    /// Clears a callback that was withdrawn, or whose master is gone; a new master sends its own. Otherwise the proxy would block
    /// new local requests needlessly.
    pub(in crate::node) fn forget_call(&mut self, key: Key) {
        let Some(token) = self.tokens.get_mut(&key) else { return };
        token.called = None;
        if token.giving.is_some_and(|kept| token.ward_mode != ward_for(kept)) {
            self.stop_giving(key);
        }
    }

    /// Sends `Drop` to the master once the proxy has converted. Returns true if no release remains in progress.
    pub(in crate::node) fn finish_giving(&mut self, key: Key) -> bool {
        let Some(token) = self.tokens.get_mut(&key) else { return true };
        let Some(kept) = token.giving else { return true };
        if token.asked.is_some() {
            return false;
        }
        let (Some(master), Some(lock)) = (token.master, token.lock) else { return false };
        if token.ward_mode != ward_for(kept) {
            return false;
        }
        token.giving = None;
        token.is_stale = false;
        token.mode = kept;
        if kept.is_none() {
            token.lock = None;
        }
        if token.called.is_some_and(|called| kept.is_none_or(|kept| kept.goes_with(called))) {
            token.called = None;
        }
        let value = self.changed_value(key);
        if kept.is_none_or(|kept| !kept.writes_value()) {
            self.forget_note(&key);
        }
        let floor = self.users.last_token();
        self.post(master, Message::Drop(Drop { key, lock, mode: kept, scope: None, value, floor }));
        true
    }
}
