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
    head.chunks(BLOCK as usize).chain(rest.chunks(BLOCK as usize)).map(of_block).collect()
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
    fn a_range_is_split_at_block_boundaries() {
        let bytes: Vec<u8> = (0..5_000u32).map(|at| at as u8).collect();
        assert_eq!(of_range(4_090, &bytes), [&bytes[..6], &bytes[6..4_102], &bytes[4_102..]].map(of_block));
        assert_eq!(of_range(0, &bytes).len(), 2);
        assert!(of_range(7, &[]).is_empty());
    }
}
