//! Notices that an open file of the cluster filesystem was rewritten although its size and time are the same.
//!
//! That happens when `cp -p` copies one file of an archive over another. A large file cannot be read whole while the
//! process is stopped, so only evenly spaced blocks of it are compared.

use crate::image::files::as_path;
use crate::wire::process_image::FileId;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Both are part of the stored format. A file of up to 1 MiB is read whole.
const BLOCKS: u64 = 16;
const BLOCK_BYTES: u64 = 64 << 10;

fn hash(file: &FileId) -> io::Result<[u8; 8]> {
    let reader = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(as_path(&file.path))?;
    let (mut hash, mut block) = (0, vec![0; BLOCK_BYTES.min(file.size) as usize]);
    let (blocks, last) = (file.size.div_ceil(BLOCK_BYTES).min(BLOCKS), file.size.saturating_sub(BLOCK_BYTES));
    let step = last.div_ceil(blocks.saturating_sub(1).max(1));
    for index in 0..blocks {
        reader.read_exact_at(&mut block, (index * step).min(last))?;
        hash = xxh3_64_with_seed(&block, hash);
    }
    Ok(hash.to_le_bytes())
}

/// Puts the hash of a shared file's sample into its `digest`. A file that cannot be read gets none.
pub fn record(file: &mut FileId) {
    if file.shared && !file.is_directory {
        file.digest = hash(file).map(Vec::from).unwrap_or_default();
    }
}

/// True if the shared file `now` has the size, the time and the sample that were recorded in `then`.
pub fn is_unchanged(then: &FileId, now: &FileId) -> bool {
    let has_sample = || match hash(now) {
        Ok(hash) => then.digest == hash,
        // Opening the file for the process then fails too, and names the real cause.
        Err(error) => error.kind() == io::ErrorKind::PermissionDenied,
    };
    (now.size, now.modified_ns) == (then.size, then.modified_ns) && (then.digest.is_empty() || has_sample())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::ffi::OsStrExt;

    #[test]
    fn every_block_of_a_small_file_counts_and_both_ends_of_a_large_one() {
        for size in [1, 65_536, 65_537, 1_000_000, 1 << 20, 5_000_000_001] {
            let file = tempfile::NamedTempFile::new().unwrap();
            file.as_file().set_len(size).unwrap();
            let path = file.path().as_os_str().as_bytes().into();
            let now = FileId { path, shared: true, size, ..FileId::default() };
            let mut then = now.clone();
            record(&mut then);
            let inner = (0..size).step_by(30_011).take_while(|_| size <= 1 << 20);
            for offset in inner.chain([0, size - 1]) {
                assert!(is_unchanged(&then, &now), "{size}");
                file.as_file().write_all_at(&[1], offset).unwrap();
                assert!(!is_unchanged(&then, &now), "{offset} of {size}");
                assert!(is_unchanged(&now, &now), "an older image has no sample");
                file.as_file().write_all_at(&[0], offset).unwrap();
            }
        }
    }
}
