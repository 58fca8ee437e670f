//! Reclaiming a session's locks after a daemon restart.
//!
//! Invariant: a reclaimed lock keeps the lock id that its client knows.

use super::{CallKind, Session, value};
use crate::client::status;
use crate::client::wire;
use crate::event::{Event, Reclaim};
use crate::lock::STICKY_FLAGS;
use base::Time;

impl Session {
    /// Reclaims a granted lock, or requeues a waiting one.
    ///
    /// # Errors
    /// A status code; the session is unchanged.
    pub fn reclaim(&mut self, tag: u64, call: &wire::Reclaim, now: Time) -> Result<Event, u32> {
        let asked = call.lock.as_ref().ok_or(status::INVALID)?;
        if !call.granted {
            return self.lock(tag, call.lkid, asked, now);
        }
        let value = value(&call.value)?;
        let lasting = wire::Lock { flags: asked.flags & STICKY_FLAGS.0, timeout_ms: 0, ..asked.clone() };
        let Event::Request(request) = self.lock(tag, call.lkid, &lasting, now)? else {
            return Err(status::INVALID);
        };
        if let Some(doing) = self.pending_calls.get_mut(&request.tag) {
            doing.kind = CallKind::Reclaim;
        }
        if let Some(held) = self.locks.get_mut(&call.lkid) {
            held.token = call.token;
        }
        Ok(Event::Declare(Reclaim { request, value, token: call.token }))
    }
}
