//! Which writes of a keeper anything relies on. Pure.
//!
//! A keeper's write counts only once the leader has recorded its chunks. So a copy that has the latest recorded write
//! has all that matters, whatever an interrupted write has left in the others.

use super::VersionStamp;
use super::record::{Inode, KeptWrites};

impl Inode {
    /// What a client that has opened this keeper sends for its writes up to `sequence`.
    pub(crate) fn receipt(&self, sequence: u64) -> Option<KeptWrites> {
        self.kept_writes.map(|kept| KeptWrites { sequence, ..kept })
    }

    /// Whether the writes may be missing from the copy that serves, so that their chunks must be written again.
    pub(crate) fn has_given_up(&self, receipt: Option<KeptWrites>) -> bool {
        #[cfg(test)]
        if crate::sim::has(crate::sim::CanaryBug::RecordsGivenUpWrite) {
            return false;
        }
        self.kept_writes.zip(receipt).is_some_and(|(kept, receipt)| kept.round != receipt.round)
    }

    /// Chunks of these writes are recorded. Without their sequence number, any write of this keeper may be needed.
    pub(crate) fn note_kept(&mut self, receipt: Option<KeptWrites>) {
        let known = self.kept_writes.zip(receipt.filter(|receipt| receipt.sequence != 0));
        self.kept_writes =
            known.map(|(kept, new)| KeptWrites { sequence: kept.sequence.max(new.sequence), ..kept });
    }

    /// If this is a keeper, and the copy with this stamp has all its recorded writes, gives up the others.
    pub(crate) fn give_up_unrecorded(&mut self, stamp: VersionStamp) -> bool {
        let is_complete = |kept: &&mut KeptWrites| {
            #[cfg(test)]
            if crate::sim::has(crate::sim::CanaryBug::GivesUpRecordedWrite) {
                return true;
            }
            !stamp.is_unreadable && stamp.sequence >= kept.sequence
        };
        self.kept_writes.as_mut().filter(is_complete).map(|kept| kept.round += 1).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keeper() -> Inode {
        Inode { kept_writes: Some(KeptWrites::default()), ..Inode::default() }
    }

    fn stamp(sequence: u64) -> VersionStamp {
        VersionStamp { sequence, ..VersionStamp::default() }
    }

    #[test]
    fn a_copy_needs_the_latest_write_in_whatever_order_they_are_recorded() {
        let mut keeper = keeper();
        let pending = keeper.receipt(9);
        [7, 5].into_iter().for_each(|sequence| keeper.note_kept(keeper.receipt(sequence)));
        assert!(!keeper.give_up_unrecorded(stamp(6)) && !keeper.has_given_up(pending));
        assert!(keeper.give_up_unrecorded(stamp(7)) && keeper.has_given_up(pending));
        assert!(!keeper.has_given_up(keeper.receipt(10)));
    }

    #[test]
    fn nothing_is_given_up_once_an_older_release_has_kept_a_chunk() {
        for receipt in [None, keeper().receipt(0)] {
            let mut keeper = keeper();
            keeper.note_kept(receipt);
            keeper.note_kept(Some(KeptWrites { sequence: 5, round: 0 }));
            assert!(!keeper.give_up_unrecorded(stamp(u64::MAX)));
        }
    }
}
