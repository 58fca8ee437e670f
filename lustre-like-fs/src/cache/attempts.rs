//! Decides when a descriptor of a shared file asks for more than its I/O needs: a stronger lock, or a turn. Pure.
//!
//! The only writer can buffer until another node looks, and a reader can read ahead until another node writes.

use super::records::LockGeneration;

/// How many calls go to the stores before an attempt: at least, and at most. They give the other node time to finish.
const PAUSE: [u64; 2] = [4, 4_096];
/// The pause of a new descriptor, so that a program that makes a few calls and ends takes no lock from the others.
const FIRST_PAUSE: u64 = 16;

/// The pause doubles with each attempt, and is reset by a lock that has paid for itself.
pub struct LockAttempts {
    pause: u64,
    /// The calls since the last attempt, without the lock and with it.
    through: u64,
    served: u64,
    last_read_under: Option<LockGeneration>,
}

impl Default for LockAttempts {
    fn default() -> LockAttempts {
        LockAttempts { pause: FIRST_PAUSE, through: 0, served: 0, last_read_under: None }
    }
}

impl LockAttempts {
    /// Records a write. True if it should ask for the exclusive lock.
    pub fn advance(&mut self, permission: WritePermission) -> bool {
        // A reader that fills pages takes even the shared lock away. Each write of a pause then costs a handover, as
        // an attempt does, so a few such writes end it.
        let calls = if permission == WritePermission::None { self.pause / PAUSE[0] } else { 1 };
        self.count(calls, permission == WritePermission::Buffered)
    }

    /// Records a read whose lock conflicts with that of a writer or of writable pages. Without turns each such read
    /// could cost a revocation. True if it begins one: the third lock does, and three more reads pay for it.
    pub fn begins_turn(&mut self, lock: LockGeneration) -> bool {
        let has_lasted = self.last_read_under.replace(lock) == Some(lock);
        self.count(if has_lasted { USEFUL_CALLS } else { FIRST_PAUSE }.div_ceil(3), has_lasted)
    }

    /// Records so many calls. True if an attempt is due.
    pub fn count(&mut self, calls: u64, has_lock: bool) -> bool {
        if has_lock {
            self.served += calls;
            if self.served >= USEFUL_CALLS {
                (self.pause, self.through) = (PAUSE[0], 0);
            }
            return false;
        }
        (self.through, self.served) = (self.through + calls, 0);
        let is_due = self.through >= self.pause;
        if is_due {
            (self.pause, self.through) = (PAUSE[1].min(2 * self.pause), 0);
        }
        is_due
    }
}

/// A lock has paid for itself after this many reads or writes.
pub const USEFUL_CALLS: u64 = 32;

/// What the node's lock allows a write.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum WritePermission {
    Buffered,
    Through,
    None,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::records::CachedInode;
    use std::time::Duration;

    /// The writes that go through, and the attempts, if each lock lasts for this many writes.
    fn costs(lasts: u64) -> (u64, u64) {
        let (mut attempts, mut left, mut costs) = (LockAttempts::default(), 0, (0, 0));
        for _ in 0..10_000 {
            if left > 0 {
                assert!(!attempts.advance(WritePermission::Buffered));
                left -= 1;
            } else if attempts.advance(WritePermission::Through) {
                (left, costs.1) = (lasts, costs.1 + 1);
            } else {
                costs.0 += 1;
            }
        }
        costs
    }

    #[test]
    fn a_rare_reader_costs_few_writes_and_a_busy_one_few_attempts() {
        assert_eq!(costs(996), (42, 10));
        assert_eq!(costs(0), (9_991, 9));
    }

    /// How many of 1,000 locks get a turn, if a turn serves this many reads.
    fn turns(reads: u32) -> usize {
        let mut turns = LockAttempts::default();
        let locks = (0..1_000).map(|number| CachedInode::new(Duration::ZERO, number).generation);
        locks.filter(|lock| turns.begins_turn(*lock) && (1..reads).all(|_| !turns.begins_turn(*lock))).count()
    }

    #[test]
    fn busy_readers_always_get_turns_and_single_reads_seldom() {
        assert_eq!([turns(4), turns(1)], [998, 8]);
    }

    #[test]
    fn a_writer_that_loses_every_lock_keeps_trying() {
        let mut attempts = LockAttempts::default();
        assert_eq!((0..10_000).filter(|_| attempts.advance(WritePermission::None)).count(), 2_500);
    }
}
