//! The checksum of all stored files: CRC-32C.

use crc_fast::{CrcAlgorithm, Digest};

pub use crc_fast::crc32_iscsi as crc32c;

/// The checksum of the bytes whose checksum is `sum`, followed by `bytes`.
pub fn crc32c_append(sum: u32, bytes: &[u8]) -> u32 {
    // The checksum is the complement of the running state.
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, u64::from(!sum));
    digest.update(bytes);
    digest.finalize() as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checksum_continues_at_any_point() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
        let bytes = Vec::from_iter((0..=250).cycle().take(2_000));
        for (head, rest) in (0..=bytes.len()).map(|at| bytes.split_at(at)) {
            assert_eq!(crc32c_append(crc32c(head), rest), crc32c(&bytes));
        }
    }
}
