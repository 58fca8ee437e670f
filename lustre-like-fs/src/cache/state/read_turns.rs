//! Decides when a node that reads a file, and has it open for writing, keeps a new lock for a turn.
//!
//! The pages of such a node need the exclusive lock, because a mapping can store into them without a request. So its
//! reads conflict with those of every other node, and without turns each would cost a revocation.

use crate::cache::records::LockGeneration;

/// A turn has paid for itself after this many reads.
const USEFUL_READS: u32 = 4;
/// So many locks come before the first turn, so that a rare conflict waits for none.
const FIRST_PAUSE: u32 = 3;
const PAUSE_MAX: u32 = 256;

/// The pause between turns doubles with each that is wasted, as by nodes that pass one page back and forth.
pub struct ReadTurns {
    lock: Option<LockGeneration>,
    /// The reads under that lock.
    reads: u32,
    pause: u32,
    /// How many locks are left before the next turn; 0 if this lock has had one.
    left: u32,
}

impl Default for ReadTurns {
    fn default() -> ReadTurns {
        ReadTurns { lock: None, reads: 0, pause: 0, left: FIRST_PAUSE }
    }
}

impl ReadTurns {
    /// Records a read under `lock`. True if it is the first, and begins a turn.
    pub fn advance(&mut self, lock: LockGeneration) -> bool {
        if self.lock.replace(lock) == Some(lock) {
            self.reads = self.reads.saturating_add(1);
            return false;
        }
        let is_useful = std::mem::replace(&mut self.reads, 1) >= USEFUL_READS;
        if self.left > 0 {
            self.left -= 1;
        } else {
            self.pause = if is_useful { 0 } else { PAUSE_MAX.min(2 * self.pause + 1) };
            self.left = self.pause;
        }
        self.left == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::records::CachedInode;
    use std::time::Duration;

    /// How many of 1,000 locks get a turn, if a turn serves this many reads.
    fn turns(reads: u32) -> usize {
        let mut turns = ReadTurns::default();
        let locks =
            (0..1_000).map(|number| CachedInode::new(dlm::Mode::CR, Duration::ZERO, number).generation);
        locks.filter(|lock| turns.advance(*lock) && (1..reads).all(|_| !turns.advance(*lock))).count()
    }

    #[test]
    fn busy_readers_always_get_turns_and_single_reads_seldom() {
        assert_eq!([turns(USEFUL_READS), turns(1)], [998, 10]);
    }
}
