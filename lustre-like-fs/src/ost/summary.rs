//! Comparing copies by summaries of their blocks, and deciding which has the right one. Pure.

use crate::model::checksum::{self, ZEROS};
use crate::rpc::{BlockChecksums, ExtentSummary};
use ring::digest::{Context, SHA256, digest};

/// The summary of a readable block, as if it had the right checksum. A short block is padded with zeros.
pub fn describe(bytes: &[u8]) -> BlockChecksums {
    if *bytes == ZEROS[..bytes.len()] {
        return BlockChecksums::default();
    }
    let mut context = Context::new(&SHA256);
    context.update(bytes);
    context.update(&ZEROS[bytes.len()..]);
    let (hash, actual) = (context.finish(), checksum::of_block(bytes));
    let word = |index: usize| u64::from_le_bytes(hash.as_ref().as_chunks().0[index]);
    BlockChecksums { stored: actual, actual, high: word(0), low: word(1), is_unreadable: false }
}

impl BlockChecksums {
    pub fn is_valid(&self) -> bool {
        !self.is_unreadable && self.stored == self.actual
    }

    pub fn has_bytes_of(&self, other: &BlockChecksums) -> bool {
        !self.is_unreadable && (self.high, self.low) == (other.high, other.low)
    }
}

impl ExtentSummary {
    /// Past the end of a copy there are holes.
    pub fn block(&self, index: usize) -> BlockChecksums {
        self.blocks.get(index).copied().unwrap_or_default()
    }

    pub fn digest(&self) -> Vec<u8> {
        self.digest_of(0..self.blocks.len())
    }

    pub fn digest_of(&self, blocks: std::ops::Range<usize>) -> Vec<u8> {
        let words = |block: BlockChecksums| {
            [block.high, block.low, block.stored.into(), block.is_unreadable.into()].map(u64::to_le_bytes)
        };
        digest(
            &SHA256,
            blocks.map(|at| words(self.block(at))).collect::<Vec<_>>().as_flattened().as_flattened(),
        )
        .as_ref()
        .to_vec()
    }
}

/// How far a copy's blocks can be trusted.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum CopyTrust {
    Current,
    /// Marked stale, but its stamp shows that it has missed nothing.
    Complete,
    /// Any of the copy's blocks may be old.
    Stale,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum BlockVerdict {
    /// The copy with this index has the right bytes.
    Right(usize),
    /// Current copies differ although each matches its checksum. The index is that of the first.
    Conflict(usize),
    Lost,
}

/// Judges one block. The current copies come first, in the order of the placement.
pub fn judge(copies: &[(CopyTrust, BlockChecksums)]) -> BlockVerdict {
    let current = || copies.iter().filter(|(trust, _)| *trust == CopyTrust::Current).map(|(_, block)| block);
    if let Some(first) =
        copies.iter().position(|(trust, block)| *trust != CopyTrust::Stale && block.is_valid())
    {
        let agree =
            current().filter(|block| block.is_valid()).all(|block| block.has_bytes_of(&copies[first].1));
        return if agree { BlockVerdict::Right(first) } else { BlockVerdict::Conflict(first) };
    }
    // Accept any block whose contents match the checksum that a current copy has stored. Not for 0, which may also be a lost checksum.
    let fits = |block: &BlockChecksums| {
        !block.is_unreadable && block.actual != 0 && current().any(|lost| lost.stored == block.actual)
    };
    copies.iter().position(|(_, block)| fits(block)).map_or(BlockVerdict::Lost, BlockVerdict::Right)
}

#[cfg(test)]
mod tests {
    use super::BlockVerdict::*;
    use super::CopyTrust::*;
    use super::*;

    #[test]
    fn a_block_comes_from_any_copy_that_provably_has_it() {
        let (old, new, hole) = (describe(b"old"), describe(b"new"), describe(&[0; 9]));
        let rotten = BlockChecksums { stored: new.stored, ..describe(b"rot") };
        let unreadable = BlockChecksums { stored: new.stored, is_unreadable: true, ..hole };
        assert_eq!(judge(&[(Current, rotten), (Current, new), (Stale, old)]), Right(1));
        assert_eq!(judge(&[(Current, unreadable), (Stale, old), (Stale, new)]), Right(2));
        assert_eq!(judge(&[(Current, rotten), (Stale, old)]), Lost);
        assert_eq!(judge(&[(Current, old), (Current, new)]), Conflict(0));
        let without_checksum = BlockChecksums { stored: 0, ..new };
        assert_eq!(judge(&[(Current, without_checksum), (Stale, hole)]), Lost);
        assert_eq!(judge(&[(Current, without_checksum), (Complete, new)]), Right(1));
    }

    #[test]
    fn blocks_that_end_in_their_own_crc_are_told_apart() {
        let [one, two] = [1, 2].map(|fill| {
            let body = [fill; 4_092];
            describe(&[&body[..], &crc_fast::crc32_iscsi(&body).to_le_bytes()].concat())
        });
        assert!(one.actual == two.actual && !one.has_bytes_of(&two));
    }
}
