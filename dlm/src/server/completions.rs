//! Applies the table's effects to a session, and turns them into completions and blocking callbacks.
//!
//! Invariant: each call completes once. As libdlm programs expect, a cancellation is reported by the cancelled request's
//! completion, and a forced unlock by the unlock's.

use super::recovery_state::StateChange;
use super::session::{CallKind, DeferredCall, PendingCall, Session, SessionLock};
use crate::client::status;
use crate::client::wire::{self, BlockingNotice, Completion, Notice};
use crate::event::{Effect, Event, Grant, LockId, Refusal, Unlock};
use crate::mode::Mode;
use base::Time;

/// The outputs of one effect.
#[derive(Debug, Default)]
pub struct EffectOutcome {
    /// Notices for the client.
    pub notices: Vec<Notice>,
    /// Events for the lock manager.
    pub events: Vec<Event>,
    /// Changes for the recovery store.
    pub changes: Vec<StateChange>,
}

impl EffectOutcome {
    fn complete(&mut self, completion: Completion) {
        self.notices.push(Notice { told: Some(wire::NoticeKind::Completion(completion)) });
    }
}

/// Applies an effect to its session.
pub fn apply(session: &mut Session, effect: Effect, now: Time) -> EffectOutcome {
    let mut output = EffectOutcome::default();
    match effect {
        Effect::Queued { tag, lock, .. } => bind_lock_id(session, tag, lock, &mut output),
        Effect::Granted(grant) => granted(session, &grant, now, &mut output),
        Effect::Refused { tag, lock, mode, why, .. } => {
            refused(session, tag, lock, (mode, why), now, &mut output)
        }
        Effect::Done { tag, .. } => done(session, tag, &mut output),
        Effect::Blocking { lock, mode, .. } => {
            if let Some(lkid) = session.names.get(&lock) {
                let blocking = BlockingNotice { lkid: *lkid, mode: mode as u32 };
                output.notices.push(Notice { told: Some(wire::NoticeKind::Blocking(blocking)) });
            }
        }
        Effect::Purged { lock, tag, .. } => {
            if let Some(tag) = tag {
                session.pending_calls.remove(&tag);
            }
            if let Some(lkid) = session.names.get(&lock).copied() {
                session.forget(lkid);
            }
        }
    }
    output
}

/// Records the id that the table assigned to a lock, and submits the call that waited for it.
fn bind_lock_id(session: &mut Session, tag: u64, lock: LockId, output: &mut EffectOutcome) {
    let Some(call) = session.pending_calls.get(&tag) else { return };
    let (owner, lkid) = (session.owner, call.lkid);
    let Some(held) = session.locks.get_mut(&lkid).filter(|held| held.id != Some(lock)) else { return };
    held.id = Some(lock);
    session.names.insert(lock, lkid);
    output.events.extend(held.deferred.take().map(|early| match early {
        DeferredCall::Cancel(tag) => Event::Cancel { tag, owner, lock },
        DeferredCall::Unlock(tag, flags) => Event::Unlock(Unlock { tag, owner, lock, flags, value: None }),
    }));
}

fn granted(session: &mut Session, grant: &Grant, now: Time, output: &mut EffectOutcome) {
    bind_lock_id(session, grant.tag, grant.lock, output);
    let Some(call) = session.pending_calls.remove(&grant.tag) else { return };
    let Some(held) = session.locks.get_mut(&call.lkid) else { return };
    (held.granted, held.wanted, held.pending) = (Some(grant.mode), None, None);
    (held.since, held.flags) = (now, held.flags.converted(call.conversion));
    if call.kind == CallKind::Reclaim {
        // Send no completion for a reclaimed lock: the client got the grant and its fencing token before the daemon restarted.
        return;
    }
    held.token = grant.token;
    if call.is_overtaken {
        return;
    }
    let remark = |is_so: bool, flag: u32| if is_so { flag } else { 0 };
    output.complete(Completion {
        tag: call.tag,
        lkid: call.lkid,
        status: status::OK,
        flags: remark(grant.status.was_demoted, status::DEMOTED)
            | remark(grant.status.value_not_valid, status::VALUE_NOT_VALID)
            | remark(grant.status.is_other_mode, status::OTHER_MODE),
        mode: Some(grant.mode as u32),
        token: grant.token,
        value: grant.value.map(|(value, _)| value.to_vec()).unwrap_or_default(),
    });
}

fn refused(
    session: &mut Session,
    tag: u64,
    lock: Option<LockId>,
    (mode, why): (Option<Mode>, Refusal),
    now: Time,
    output: &mut EffectOutcome,
) {
    let Some(call) = session.pending_calls.remove(&tag) else { return };
    let PendingCall { lkid, .. } = call;
    let code = match why {
        Refusal::Cancelled if call.as_deadlock => status::DEADLOCK,
        why => status::from_refusal(why),
    };
    let mut completion = Completion {
        tag: call.tag,
        lkid,
        status: code,
        mode: mode.map(|mode| mode as u32),
        ..Completion::default()
    };
    match call.kind {
        CallKind::Lock => {
            let early = session.locks.get_mut(&lkid).and_then(|held| held.deferred.take());
            session.forget(lkid);
            if !call.is_overtaken {
                output.complete(completion);
            }
            output.notices.extend(early.and_then(|early| complete_deferred(session, early)));
            return;
        }
        CallKind::Convert => {
            if let Some(held) = session.locks.get_mut(&lkid) {
                fall_back(held, mode, now, &mut completion);
            }
        }
        CallKind::Unlock => {
            let held = session.locks.get_mut(&lkid);
            let is_gone = why == Refusal::NoLock;
            match held {
                Some(_) if is_gone => session.forget(lkid),
                Some(held) => held.is_unlocking = false,
                None => {}
            }
        }
        // The reclaim was refused: the lock was never granted, or another owner now has it. The client finds out when it next uses the lock.
        CallKind::Reclaim => return session.forget(lkid),
        CallKind::Cancel => {}
    }
    base::dev_assert!(lock.is_some());
    if !call.is_overtaken {
        output.complete(completion);
    }
}

/// After a refused conversion the lock keeps its mode, unless it was demoted to NL while waiting.
fn fall_back(held: &mut SessionLock, mode: Option<Mode>, now: Time, completion: &mut Completion) {
    if mode == Some(Mode::NL) && held.granted != mode {
        completion.flags |= status::DEMOTED;
    }
    (held.granted, held.wanted, held.pending, held.since) = (mode.or(held.granted), None, None, now);
}

/// Completes a deferred call whose lock was refused: an unlock succeeds, and a cancel is too late.
fn complete_deferred(session: &mut Session, early: DeferredCall) -> Option<Notice> {
    let (tag, code) = match early {
        DeferredCall::Cancel(tag) => (tag, status::BUSY),
        DeferredCall::Unlock(tag, _) => (tag, status::UNLOCKED),
    };
    let call = session.pending_calls.remove(&tag)?;
    let completion = Completion { tag: call.tag, lkid: call.lkid, status: code, ..Completion::default() };
    Some(Notice { told: Some(wire::NoticeKind::Completion(completion)) })
}

fn done(session: &mut Session, tag: u64, output: &mut EffectOutcome) {
    let Some(call) = session.pending_calls.remove(&tag) else { return };
    let code = match call.kind {
        CallKind::Unlock => {
            // A request that the unlock superseded ends with it.
            let pending = session.locks.get(&call.lkid).and_then(|held| held.pending);
            pending.map(|pending| session.pending_calls.remove(&pending));
            session.forget(call.lkid);
            status::UNLOCKED
        }
        _ => status::OK,
    };
    output.complete(Completion { tag: call.tag, lkid: call.lkid, status: code, ..Completion::default() });
}
