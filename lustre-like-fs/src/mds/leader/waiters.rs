//! Processes that wait for file locks: whom to wake, and deadlock detection. In memory only, because clients renew their
//! waits every few seconds.

use crate::model::{FileLock, LockOwner};
use crate::namespace::ops::locks::conflict;
use rustix::io::Errno;
use std::collections::HashMap;
use tokio::sync::oneshot;

struct LockWaiter {
    wanted: FileLock,
    blocked_by: LockOwner,
    /// Dropping this sender wakes the waiter.
    wake: oneshot::Sender<()>,
}

/// The processes that wait for file locks, by inode number, oldest first.
#[derive(Default)]
pub struct LockWaiters(HashMap<u64, Vec<LockWaiter>>);

impl LockWaiters {
    /// The result ends when the lock is worth trying again. EDEADLK if it never would be.
    pub fn add(&mut self, wanted: FileLock, blocked_by: LockOwner) -> Result<oneshot::Receiver<()>, Errno> {
        let waits_for = |owner| {
            let waiting =
                self.0.values().flatten().filter(|waiter| !waiter.wanted.flock && !waiter.wake.is_closed());
            waiting.filter(|waiter| waiter.wanted.owner == owner).map(|waiter| waiter.blocked_by).collect()
        };
        if !wanted.flock && dlm::posix::is_deadlock(wanted.owner, blocked_by, waits_for) {
            return Err(Errno::DEADLK);
        }
        let (wake, woken) = oneshot::channel();
        self.0.entry(wanted.ino).or_default().push(LockWaiter { wanted, blocked_by, wake });
        Ok(woken)
    }

    pub fn cancel(&mut self, wanted: &FileLock) {
        self.0.entry(wanted.ino).and_modify(|waiters| waiters.retain(|waiter| waiter.wanted != *wanted));
    }

    pub fn any_on(&self, ino: u64) -> bool {
        self.0.contains_key(&ino)
    }

    /// Wakes the oldest waiters that can all succeed beside the `granted` locks.
    pub fn wake(&mut self, ino: u64, granted: &[FileLock]) {
        let (mut waiters, mut woken) = (self.0.remove(&ino).unwrap_or_default(), Vec::new());
        waiters.retain(|waiter| !waiter.wake.is_closed());
        waiters.retain_mut(|waiter| {
            if let Some(held) = granted.iter().find(|held| conflict(held, &waiter.wanted)) {
                waiter.blocked_by = held.owner;
                return true;
            }
            // No lock blocks the woken waiter yet, so it is part of no cycle.
            waiter.blocked_by = waiter.wanted.owner;
            let stays = woken.iter().any(|earlier| conflict(earlier, &waiter.wanted));
            woken.extend((!stays).then_some(waiter.wanted));
            stays
        });
        if !waiters.is_empty() {
            self.0.insert(ino, waiters);
        }
    }
}
