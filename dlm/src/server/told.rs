//! Applies the table's effects to a session, and turns them into completions and blocking callbacks.
//!
//! Invariant: each call completes once. As libdlm programs expect, a cancellation is reported by the cancelled request's
//! completion, and a forced unlock by the unlock's.

use super::book::Page;
use super::session::{Doing, Early, Held, Kind, Session};
use crate::client::status;
use crate::client::wire::{self, Blocking, Completion, Notice};
use crate::event::{Effect, Event, Grant, LockId, Refusal, Unlock};
use crate::mode::Mode;
use base::Time;

/// The outputs of one effect.
#[derive(Debug, Default)]
pub struct Told {
    /// Notices for the client.
    pub notices: Vec<Notice>,
    /// Events for the lock manager.
    pub events: Vec<Event>,
    /// Changes for the recovery store.
    pub pages: Vec<Page>,
}

impl Told {
    fn complete(&mut self, completion: Completion) {
        self.notices.push(Notice { told: Some(wire::Told::Completion(completion)) });
    }
}

/// Applies an effect to its session.
pub fn apply(session: &mut Session, effect: Effect, now: Time) -> Told {
    let mut told = Told::default();
    match effect {
        Effect::Queued { tag, lock, .. } => name(session, tag, lock, &mut told),
        Effect::Granted(grant) => granted(session, &grant, now, &mut told),
        Effect::Refused { tag, lock, mode, why, .. } => {
            refused(session, tag, lock, (mode, why), now, &mut told)
        }
        Effect::Done { tag, .. } => done(session, tag, &mut told),
        Effect::Blocking { lock, mode, .. } => {
            if let Some(lkid) = session.names.get(&lock) {
                let blocking = Blocking { lkid: *lkid, mode: mode as u32 };
                told.notices.push(Notice { told: Some(wire::Told::Blocking(blocking)) });
            }
        }
        Effect::Purged { lock, tag, .. } => {
            if let Some(tag) = tag {
                session.doing.remove(&tag);
            }
            if let Some(lkid) = session.names.get(&lock).copied() {
                session.forget(lkid);
            }
        }
    }
    told
}

/// Records the id that the table assigned to a lock, and submits the call that waited for it.
fn name(session: &mut Session, tag: u64, lock: LockId, told: &mut Told) {
    let Some(doing) = session.doing.get(&tag) else { return };
    let (owner, lkid) = (session.owner, doing.lkid);
    let Some(held) = session.locks.get_mut(&lkid).filter(|held| held.id != Some(lock)) else { return };
    held.id = Some(lock);
    session.names.insert(lock, lkid);
    told.events.extend(held.early.take().map(|early| match early {
        Early::Cancel(tag) => Event::Cancel { tag, owner, lock },
        Early::Unlock(tag, flags) => Event::Unlock(Unlock { tag, owner, lock, flags, value: None }),
    }));
}

fn granted(session: &mut Session, grant: &Grant, now: Time, told: &mut Told) {
    name(session, grant.tag, grant.lock, told);
    let Some(doing) = session.doing.remove(&grant.tag) else { return };
    let Some(held) = session.locks.get_mut(&doing.lkid) else { return };
    (held.granted, held.wanted, held.pending) = (Some(grant.mode), None, None);
    (held.since, held.flags) = (now, held.flags.converted(doing.conversion));
    if doing.kind == Kind::Declare {
        // The client already has this grant and its fencing token.
        return;
    }
    held.token = grant.token;
    if doing.is_overtaken {
        return;
    }
    let remark = |is_so: bool, flag: u32| if is_so { flag } else { 0 };
    told.complete(Completion {
        tag: doing.tag,
        lkid: doing.lkid,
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
    told: &mut Told,
) {
    let Some(doing) = session.doing.remove(&tag) else { return };
    let Doing { lkid, .. } = doing;
    let code = match why {
        Refusal::Cancelled if doing.as_deadlock => status::DEADLOCK,
        why => status::of(why),
    };
    let mut completion = Completion {
        tag: doing.tag,
        lkid,
        status: code,
        mode: mode.map(|mode| mode as u32),
        ..Completion::default()
    };
    match doing.kind {
        Kind::Lock => {
            let early = session.locks.get_mut(&lkid).and_then(|held| held.early.take());
            session.forget(lkid);
            if !doing.is_overtaken {
                told.complete(completion);
            }
            told.notices.extend(early.and_then(|early| end_early(session, early)));
            return;
        }
        Kind::Convert => {
            if let Some(held) = session.locks.get_mut(&lkid) {
                fall_back(held, mode, now, &mut completion);
            }
        }
        Kind::Unlock => {
            let held = session.locks.get_mut(&lkid);
            let is_gone = why == Refusal::NoLock;
            match held {
                Some(_) if is_gone => session.forget(lkid),
                Some(held) => held.is_unlocking = false,
                None => {}
            }
        }
        // The lock was never granted, or another owner has it. The client finds out when it next uses the lock.
        Kind::Declare => return session.forget(lkid),
        Kind::Cancel => {}
    }
    debug_assert!(lock.is_some());
    if !doing.is_overtaken {
        told.complete(completion);
    }
}

/// After a refused conversion the lock keeps its mode, unless it was demoted to NL while waiting.
fn fall_back(held: &mut Held, mode: Option<Mode>, now: Time, completion: &mut Completion) {
    if mode == Some(Mode::NL) && held.granted != mode {
        completion.flags |= status::DEMOTED;
    }
    (held.granted, held.wanted, held.pending, held.since) = (mode.or(held.granted), None, None, now);
}

/// Completes a deferred call whose lock was refused: an unlock succeeds, and a cancel is too late.
fn end_early(session: &mut Session, early: Early) -> Option<Notice> {
    let (tag, code) = match early {
        Early::Cancel(tag) => (tag, status::BUSY),
        Early::Unlock(tag, _) => (tag, status::UNLOCKED),
    };
    let doing = session.doing.remove(&tag)?;
    let completion = Completion { tag: doing.tag, lkid: doing.lkid, status: code, ..Completion::default() };
    Some(Notice { told: Some(wire::Told::Completion(completion)) })
}

fn done(session: &mut Session, tag: u64, told: &mut Told) {
    let Some(doing) = session.doing.remove(&tag) else { return };
    let code = match doing.kind {
        Kind::Unlock => {
            // A request that the unlock superseded ends with it.
            let pending = session.locks.get(&doing.lkid).and_then(|held| held.pending);
            pending.map(|pending| session.doing.remove(&pending));
            session.forget(doing.lkid);
            status::UNLOCKED
        }
        _ => status::OK,
    };
    told.complete(Completion { tag: doing.tag, lkid: doing.lkid, status: code, ..Completion::default() });
}
