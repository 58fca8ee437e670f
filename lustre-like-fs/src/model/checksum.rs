//! CRC-32C of file data, one for each 4 KiB block of an object. Pure.

use std::ops::Range;

/// Bytes that one checksum covers.
pub const BLOCK: u64 = 4_096;
/// The contents of a block that is a hole.
pub static ZEROS: [u8; BLOCK as usize] = [0; BLOCK as usize];
const CRC_OF_ZEROS: u32 = 0x98f9_4189;

/// The checksum of at most one block, padded with zeros. That of a hole is 0, so a sparse object has a sparse checksum
/// file, and extending an object changes no checksum.
pub fn of_block(bytes: &[u8]) -> u32 {
    if bytes.len() < ZEROS.len() {
        let mut padded = ZEROS;
        padded[..bytes.len()].copy_from_slice(bytes);
        return of_block(&padded);
    }
    crc_fast::crc32_iscsi(bytes) ^ CRC_OF_ZEROS
}

/// The checksums of `bytes` at `offset` of an object, as they travel: one for each block or part of a block.
pub fn of_range(offset: u64, bytes: &[u8]) -> Vec<u32> {
    let (head, rest) = bytes.split_at(bytes.len().min((offset.wrapping_neg() % BLOCK) as usize));
    let mut checksums = Vec::with_capacity(bytes.len() / ZEROS.len() + 2);
    let (groups, tail) = rest.as_chunks();
    checksums.extend(head.chunks(ZEROS.len()).map(of_block));
    groups.iter().for_each(|group| checksums.extend(of_four_blocks(group)));
    checksums.extend(tail.chunks(ZEROS.len()).map(of_block));
    checksums
}

/// [`of_range`] for bytes that come in parts.
pub(crate) struct RangeChecksums {
    /// Where `rest` begins in its block.
    offset: u64,
    /// Bytes that do not reach the end of their block.
    rest: Vec<u8>,
    checksums: Vec<u32>,
}

impl RangeChecksums {
    pub fn at(offset: u64) -> RangeChecksums {
        RangeChecksums { offset: offset % BLOCK, rest: Vec::new(), checksums: Vec::new() }
    }

    pub fn add(&mut self, bytes: &[u8]) {
        let missing = ((self.offset + self.rest.len() as u64).wrapping_neg() % BLOCK) as usize;
        let Some((head, bytes)) = bytes.split_at_checked(missing) else {
            return self.rest.extend_from_slice(bytes);
        };
        self.rest.extend_from_slice(head);
        let (blocks, tail) = bytes.split_at(bytes.len() - bytes.len() % ZEROS.len());
        self.checksums.extend(self.rest.chunks(ZEROS.len()).map(of_block));
        self.checksums.append(&mut of_range(0, blocks));
        (self.offset, self.rest) = (0, tail.to_vec());
    }

    pub fn finish(mut self) -> Vec<u32> {
        self.checksums.extend(self.rest.chunks(ZEROS.len()).map(of_block));
        self.checksums
    }
}

/// The library keeps the CRC unit busy by splitting a block, and joining the parts costs as much again. Separate blocks
/// need no joining. Starting from 0 without a final inversion is the same as subtracting [`CRC_OF_ZEROS`].
fn of_four_blocks(blocks: &[u8; 4 * BLOCK as usize]) -> [u32; 4] {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("sse4.2") {
        let mut sums = [0u32; 4];
        // SAFETY: the processor has the instruction, and the loop reads exactly the bytes of `blocks`.
        #[expect(unsafe_code, reason = "the intrinsics are very slow in a debug build")]
        unsafe {
            std::arch::asm!(
                "2:",
                "crc32 {0:r}, qword ptr [{at}]",
                "crc32 {1:r}, qword ptr [{at} + {block}]",
                "crc32 {2:r}, qword ptr [{at} + 2 * {block}]",
                "crc32 {3:r}, qword ptr [{at} + 3 * {block}]",
                "add {at}, 8",
                "cmp {at}, {end}",
                "jne 2b",
                inout(reg) sums[0],
                inout(reg) sums[1],
                inout(reg) sums[2],
                inout(reg) sums[3],
                at = inout(reg) blocks.as_ptr() => _,
                end = in(reg) blocks[ZEROS.len()..].as_ptr(),
                block = const BLOCK,
                options(readonly, nostack),
            );
        }
        return sums;
    }
    std::array::from_fn(|index| of_block(&blocks[index * ZEROS.len()..][..ZEROS.len()]))
}

/// The numbers of the blocks that these bytes touch.
pub fn blocks(bytes: &Range<u64>) -> Range<u64> {
    bytes.start / BLOCK..bytes.end.div_ceil(BLOCK)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_crc32c_and_zero_for_a_hole() {
        assert_eq!(crc_fast::crc32_iscsi(b"123456789"), 0xe306_9283);
        assert_eq!((of_block(&ZEROS), of_block(&[])), (0, 0));
        assert_eq!(of_block(b"a"), of_block(b"a\0"));
    }

    #[test]
    fn blocks_have_the_same_checksums_together_as_alone() {
        let mut random = base::Prng::new(1);
        let bytes: Vec<u8> = (0..10 * BLOCK).map(|_| random.below(256) as u8).collect();
        for part in (0..bytes.len()).step_by(2_047).map(|start| &bytes[start..]) {
            assert_eq!(of_range(0, part), Vec::from_iter(part.chunks(ZEROS.len()).map(of_block)));
        }
    }

    #[test]
    fn a_range_is_split_at_block_boundaries() {
        let bytes: Vec<u8> = (0..5_000u32).map(|at| at as u8).collect();
        assert_eq!(of_range(4_090, &bytes), [&bytes[..6], &bytes[6..4_102], &bytes[4_102..]].map(of_block));
        assert_eq!(of_range(0, &bytes).len(), 2);
        assert!(of_range(7, &[]).is_empty());
    }
}
