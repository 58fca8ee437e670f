//! Delivers notices to the program: fills in status blocks, and calls completion and blocking callbacks (ASTs and BASTs).
//!
//! Invariant: the status block is complete before the AST runs, and a waiting thread is woken after it.

#![allow(unsafe_code)]

use crate::space::{CallKind, Callback, CallbackArg, Callbacks, LockspaceState, OpenLockspace, PendingCall};
use dlm::client::status;
use dlm::client::wire::{BlockingNotice, Completion, Notice, NoticeKind};

impl LockspaceState {
    /// Removes the request or conversion that a forced unlock ended, which gets no completion of its own.
    fn take_superseded(
        &mut self,
        pending_call: &PendingCall,
        end: &Completion,
    ) -> Option<(u64, PendingCall)> {
        if pending_call.kind != CallKind::Unlock || end.status != status::UNLOCKED {
            return None;
        }
        let is_pending =
            |(_, other): &(&u64, &PendingCall)| other.kind == CallKind::Lock && other.lkid == end.lkid;
        let tag = *self.calls.iter().find(is_pending)?.0;
        self.calls.remove_entry(&tag)
    }
}

impl PendingCall {
    /// Stores a lock's id in its status block. Call it with the lockspace's state mutex held, and before the callback, which may free the block.
    pub(crate) fn publish_lkid(&self, lkid: u32) {
        if let Some(block) = self.callbacks.block.filter(|_| self.kind == CallKind::Lock && lkid != 0) {
            block.set_lkid(lkid);
        }
    }
}

fn call(callback: Option<Callback>, argument: CallbackArg) {
    if let Some(callback) = callback {
        // SAFETY: the program registered this function to be called with this argument on the dispatching thread.
        unsafe { callback(argument.0) };
    }
}

impl OpenLockspace {
    /// Delivers one notice and lets another thread read the notice socket.
    pub(crate) fn deliver(&self, notice: Notice) {
        match notice.told {
            Some(NoticeKind::Completion(end)) => self.complete(&end),
            Some(NoticeKind::Blocking(BlockingNotice { lkid, .. })) => {
                let state = self.state.lock();
                let callbacks = state.locks.get(&lkid).copied();
                self.end_reading(state);
                if let Some(callbacks) = callbacks {
                    call(callbacks.bast, callbacks.bast_argument);
                }
            }
            // An empty notice, or a kind that only a newer server knows.
            None => self.end_reading(self.state.lock()),
        }
    }

    fn complete(&self, end: &Completion) {
        let mut state = self.state.lock();
        let Some(pending_call) = state.calls.remove(&end.tag) else { return self.end_reading(state) };
        pending_call.publish_lkid(end.lkid);
        let overtaken = state.take_superseded(&pending_call, end);
        let callbacks = match pending_call.kind {
            CallKind::Lock => pending_call.callbacks,
            CallKind::Adopt => Callbacks { ast: None, ..pending_call.callbacks },
            CallKind::Unlock => {
                let pending = overtaken.as_ref().map(|(_, pending)| &pending.callbacks);
                unlock_callbacks(&pending_call, pending.or_else(|| state.locks.get(&end.lkid)))
            }
            CallKind::Cancel => Callbacks { block: None, ..pending_call.callbacks },
        };
        match (pending_call.kind, end.status, end.mode) {
            (CallKind::Unlock, status::UNLOCKED, _) => drop(state.locks.remove(&end.lkid)),
            // After a grant or a refused conversion, the lock exists.
            (CallKind::Lock | CallKind::Adopt, _, Some(_)) => {
                state.locks.insert(end.lkid, pending_call.callbacks);
            }
            (CallKind::Lock, ..) => drop(state.locks.remove(&end.lkid)),
            _ => {}
        }
        // Mark these calls as completing, so that a thread that awaits one does not wait on the socket for a completion that was already read.
        state.completing.extend([end.tag].into_iter().chain(overtaken.as_ref().map(|(tag, _)| *tag)));
        self.end_reading(state);
        fill(&callbacks, end);
        if let (CallKind::Cancel, status::OK, Some(block)) =
            (pending_call.kind, end.status, pending_call.callbacks.block)
        {
            block.set_status(status::CANCELLED);
        }
        call(callbacks.ast, callbacks.ast_argument);
        self.mark_completed(end.tag, &pending_call);
        if let Some((tag, pending)) = overtaken {
            fill(&pending.callbacks, end);
            self.mark_completed(tag, &pending);
        }
    }

    fn mark_completed(&self, tag: u64, pending_call: &PendingCall) {
        let mut state = self.state.lock();
        state.completing.remove(&tag);
        if pending_call.is_awaited {
            state.completed.insert(tag);
            drop(state);
            self.changed.notify_all();
        }
    }

    /// Completes all pending calls with ENOTCONN, after the lock manager is gone.
    pub(crate) fn fail_pending(&self) {
        let mut state = self.state.lock();
        state.is_broken = true;
        let calls = std::mem::take(&mut state.calls);
        state.locks.clear();
        drop(state);
        for (tag, pending_call) in calls {
            let end = Completion { tag, status: status::DISCONNECTED, ..Completion::default() };
            if pending_call.kind != CallKind::Cancel {
                fill(&pending_call.callbacks, &end);
                call(
                    pending_call.callbacks.ast.filter(|_| pending_call.kind != CallKind::Adopt),
                    pending_call.callbacks.ast_argument,
                );
            }
            self.mark_completed(tag, &pending_call);
        }
    }
}

/// The callbacks for an unlock: the lock's last AST, with the unlock's own argument and status block if given. An awaited unlock
/// calls no AST.
fn unlock_callbacks(pending_call: &PendingCall, lock: Option<&Callbacks>) -> Callbacks {
    let unlock = pending_call.callbacks;
    let Some(lock) = lock else { return unlock };
    let ast_argument = if unlock.ast_argument.0.is_null() { lock.ast_argument } else { unlock.ast_argument };
    let ast = lock.ast.filter(|_| !pending_call.is_awaited);
    Callbacks { ast, ast_argument, block: unlock.block.or(lock.block), ..*lock }
}

fn fill(callbacks: &Callbacks, end: &Completion) {
    let Some(block) = callbacks.block else { return };
    if let Ok(value) = end.value.as_slice().try_into() {
        block.set_value(value);
    }
    if end.lkid != 0 {
        block.set_lkid(end.lkid);
    }
    block.set_flags(end.flags);
    block.set_status(end.status);
}
