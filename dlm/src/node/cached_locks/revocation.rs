//! Revocation of a cached lock: on a blocking callback, local holders are notified and the unused mode is returned to the master.
//!
//! Invariant: the node lowers its cached mode before it tells the master.

use super::{proxy_mode_for, strongest_compatible};
use crate::event::LockId;
use crate::message::{Key, LockRelease, Message};
use crate::mode::Mode;
use crate::node::Node;
use base::NodeId;

impl Node {
    /// Handles a blocking callback. It replaces the previous one, and NL withdraws it.
    pub(in crate::node) fn on_callback(
        &mut self,
        from: NodeId,
        key: Key,
        lock: LockId,
        mode: Mode,
        tries: bool,
    ) {
        let Some(token) = self.cached_locks.get_mut(&key) else { return };
        let is_in_the_way = token.mode.is_some_and(|held| !held.goes_with(mode));
        if token.lock != Some(lock) || token.master != Some(from) {
            return;
        }
        if !is_in_the_way {
            self.clear_callback(key);
            self.reconcile(key);
            if mode != Mode::NL {
                self.resend_release(key);
            }
            return;
        }
        // A trylock's blocking callback adds to the pending callback instead of replacing it, since that one may be for other requests too.
        let called = token.callback_mode.filter(|_| tries);
        token.callback_mode = Some(called.map_or(mode, |called| called.join(mode)));
        self.reconcile(key);
        let still = self.cached_locks.get(&key).and_then(|token| token.mode);
        if tries && still.is_some_and(|held| !held.goes_with(mode)) {
            self.send(from, Message::InUse { key, mode });
        }
    }

    /// Lowers the cached lock as the callback requires, now or once its local holders release.
    pub(super) fn honour_callback(&mut self, key: Key) {
        let Some(token) = self.cached_locks.get_mut(&key) else { return };
        let (Some(called), Some(mode)) = (token.callback_mode, token.mode) else {
            token.callback_mode = None;
            return;
        };
        if mode.goes_with(called) {
            token.callback_mode = None;
            return;
        }
        // Release the unused part of the cached mode at once. That may satisfy a remote waiter, which must not wait for local
        // holders that do not conflict with it.
        let used = self.users.joined_besides(token.proxy).filter(|used| !used.goes_with(called));
        let mode = match used.filter(|used| *used != mode && mode.covers(*used)) {
            Some(used) if self.downconvert(key, Some(used)) => used,
            _ => mode,
        };
        let Some(token) = self.cached_locks.get(&key) else { return };
        let kept = strongest_compatible(mode, called);
        let nobody = kept == Mode::NL && self.users.is_alone(token.proxy) && token.parked.is_empty();
        self.downconvert(key, if nobody { None } else { Some(kept) });
    }

    /// Starts lowering the cached lock to `kept`. Returns true if that finished immediately.
    pub(in crate::node) fn downconvert(&mut self, key: Key, kept: Option<Mode>) -> bool {
        let Some(token) = self.cached_locks.get_mut(&key) else { return false };
        let proxy = proxy_mode_for(kept);
        if token.releasing_to.is_some() && token.releasing_to != Some(kept) {
            self.cancel_downconvert(key);
        }
        let Some(token) = self.cached_locks.get_mut(&key) else { return false };
        let waits = token.releasing_to == Some(kept) && token.proxy_mode != proxy;
        token.releasing_to = Some(kept);
        if !waits {
            self.convert_proxy(key, proxy);
        }
        self.finish_downconvert(key)
    }

    /// Clears a callback that was withdrawn, or whose master is gone; a new master sends its own. Otherwise the proxy lock would block
    /// new local requests needlessly.
    pub(in crate::node) fn clear_callback(&mut self, key: Key) {
        let Some(token) = self.cached_locks.get_mut(&key) else { return };
        token.callback_mode = None;
        if token.releasing_to.is_some_and(|kept| token.proxy_mode != proxy_mode_for(kept)) {
            self.cancel_downconvert(key);
        }
    }

    /// Sends `Drop` to the master once the proxy lock has converted. Returns true if no release remains in progress.
    pub(in crate::node) fn finish_downconvert(&mut self, key: Key) -> bool {
        let Some(token) = self.cached_locks.get_mut(&key) else { return true };
        let Some(kept) = token.releasing_to else { return true };
        if token.outstanding.is_some() {
            return false;
        }
        let (Some(master), Some(lock)) = (token.master, token.lock) else { return false };
        if token.proxy_mode != proxy_mode_for(kept) {
            return false;
        }
        token.releasing_to = None;
        token.is_stale = false;
        token.mode = kept;
        if kept.is_none() {
            token.lock = None;
        }
        if token.callback_mode.is_some_and(|called| kept.is_none_or(|kept| kept.goes_with(called))) {
            token.callback_mode = None;
        }
        let value = self.changed_value(key);
        if kept.is_none_or(|kept| !kept.writes_value()) {
            self.unjournal_value(&key);
        }
        let floor = self.users.last_token();
        self.send(master, Message::Drop(LockRelease { key, lock, mode: kept, scope: None, value, floor }));
        true
    }
}
