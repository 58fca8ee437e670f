//! Withdrawal of outstanding requests that no local owner needs any more, or that keep the node from honouring a callback.
//!
//! Invariant: a withdrawn request still gets a reply, and no new request is sent for the resource until then.

use super::Node;
use crate::message::{Key, Message};

impl Node {
    /// Withdraws the outstanding request if a callback wants a mode that no local owner uses, so that the cached lock can be
    /// lowered.
    ///
    /// Also withdraws a request for a mode that the first local waiter no longer needs. It would needlessly block others in the
    /// master's queue.
    pub(super) fn withdraw_if_needed(&mut self, key: Key) {
        if self.requests_too_much(key) {
            return self.withdraw_request(key);
        }
        let Some(token) = self.cached_locks.get_mut(&key) else { return };
        if token.mode.is_none_or(|mode| token.callback_mode.is_some_and(|called| mode.goes_with(called))) {
            token.callback_mode = None;
        }
        let (Some(called), Some(asked)) = (token.callback_mode, &token.outstanding) else { return };
        let used = self.users.joined_besides(token.proxy);
        if asked.is_cancelled || used.is_some_and(|used| !used.goes_with(called)) {
            return;
        }
        self.withdraw_request(key);
    }

    fn requests_too_much(&self, key: Key) -> bool {
        let Some(token) = self.cached_locks.get(&key) else { return false };
        let Some(asked) = token.outstanding.as_ref().filter(|asked| asked.is_queued) else { return false };
        self.need(key).is_none_or(|(mode, _, _)| {
            let wanted = token.mode.map_or(mode, |held| held.join(mode));
            !wanted.covers(asked.request.mode)
        })
    }

    fn withdraw_request(&mut self, key: Key) {
        let asked = self.cached_locks.get_mut(&key).and_then(|token| token.outstanding.as_mut());
        let Some(asked) = asked.filter(|asked| !asked.is_cancelled) else { return };
        if let Some(to) = asked.to {
            asked.is_cancelled = true;
            let tag = asked.request.tag;
            self.send(to, Message::Cancel { tag, key });
        }
    }
}
