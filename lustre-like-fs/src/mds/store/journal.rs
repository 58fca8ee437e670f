//! Prepares fjall's journals for opening.
//!
//! The newest is not synced for each batch, and after a power cut any of its unsynced pages may be missing. fjall cuts off an
//! incomplete last batch, but refuses a complete one with a wrong checksum. So it is cut here, and the Raft log replays the
//! rest. Version 3 of the format, little-endian:
//!
//! ```text
//!  batch  1 count:4 sequence:8, items, 3 xxh3-of-items:8 "FJL\x03"
//!  item   2 type:1 compression:1 keyspace:8 key-length:2 length:4 stored-length:4 key value
//! ```

use bytes::Buf;
use rustix::fs::{FlockOperation, SeekFrom, flock};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, Read, Seek};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const MAGIC: &[u8] = b"FJL\x03";
const CHUNK_BYTES: usize = 1 << 20;
/// Keeps what was cut off last, in case it was damage to synced data.
const CUT_FILE: &str = "journal.cut";

/// Cuts the journal after its last good batch, and makes the rest durable.
pub fn prepare(directory: &Path) -> Result<(), fjall::Error> {
    match fs::read(directory.join("version")) {
        Ok(version) if version.starts_with(MAGIC) => {}
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
        _ => return Ok(()),
    }
    let lock = File::open(directory.join("lock"))?;
    take(&lock)?;
    let prepared = prepare_locked(directory);
    // Unlock explicitly: closing would keep the lock while a forked child has a copy of the descriptor.
    flock(&lock, FlockOperation::Unlock).map_err(io::Error::from)?;
    prepared
}

/// Takes the database's file lock. Waits briefly, as fjall does, for a process that is about to end.
fn take(lock: &File) -> Result<(), fjall::Error> {
    for _ in 0..30 {
        match flock(lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(()),
            Err(Errno::WOULDBLOCK) => std::thread::park_timeout(Duration::from_millis(10)),
            Err(errno) => return Err(io::Error::from(errno).into()),
        }
    }
    Err(fjall::Error::Locked)
}

fn prepare_locked(directory: &Path) -> Result<(), fjall::Error> {
    let mut has_later_batches = false;
    for path in journals(directory)?.into_iter().rev() {
        let file = File::options().read(true).write(true).open(&path)?;
        let length = good_length(&file)?;
        if has_data_from(&file, length)? {
            // fjall would cut this journal, and replay the later ones as if nothing were missing.
            if has_later_batches {
                return Err(fjall::Error::JournalRecovery(fjall::JournalRecoveryError::ChecksumMismatch));
            }
            tracing::warn!(journal = %path.display(), "cutting off a torn or damaged end at byte {length}");
            if save_tail(&file, length, &directory.join(CUT_FILE)).is_err() {
                let _ = fs::remove_file(directory.join(CUT_FILE));
            }
        }
        file.set_len(length)?;
        rewrite(&file, length)?;
        has_later_batches |= length > 0;
    }
    Ok(())
}

/// The journal files, oldest first.
pub fn journals(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut numbered = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let number =
            entry.file_name().to_str().and_then(|name| name.strip_suffix(".jnl")?.parse::<u64>().ok());
        numbered.extend(number.map(|number| (number, entry.path())));
    }
    numbered.sort_unstable();
    Ok(numbered.into_iter().map(|(_, path)| path).collect())
}

fn good_length(file: &File) -> io::Result<u64> {
    let (mut reader, mut batch, mut length) = (BufReader::new(file), Vec::new(), 0);
    loop {
        match read_batch(&mut reader, &mut batch) {
            Ok(true) => length += batch.len() as u64,
            Err(error) if error.kind() != ErrorKind::UnexpectedEof => return Err(error),
            _ => return Ok(length),
        }
    }
}

/// False if what follows is no good batch.
fn read_batch(reader: &mut impl Read, batch: &mut Vec<u8>) -> io::Result<bool> {
    batch.clear();
    let mut start = read_more(reader, batch, 13)?;
    if start.get_u8() != 1 {
        return Ok(false);
    }
    for _ in 0..start.get_u32_le() {
        let header = read_more(reader, batch, 21)?;
        if header[0] != 2 {
            return Ok(false);
        }
        let length = u64::from((&header[11..]).get_u16_le()) + u64::from((&header[17..]).get_u32_le());
        read_more(reader, batch, length)?;
    }
    let checksum = xxhash_rust::xxh3::xxh3_64(&batch[13..]);
    let mut end = read_more(reader, batch, 13)?;
    Ok(end.get_u8() == 3 && end.get_u64_le() == checksum && end == MAGIC)
}

fn read_more<'a>(reader: &mut impl Read, batch: &'a mut Vec<u8>, length: u64) -> io::Result<&'a [u8]> {
    let start = batch.len();
    let read = reader.take(length).read_to_end(batch)?;
    if read as u64 == length { Ok(&batch[start..]) } else { Err(ErrorKind::UnexpectedEof.into()) }
}

/// Whether the file has data after `offset`. A new journal is a large hole.
fn has_data_from(file: &File, mut offset: u64) -> io::Result<bool> {
    let (mut chunk, zeros) = (vec![0; CHUNK_BYTES], vec![0; CHUNK_BYTES]);
    loop {
        offset = match rustix::fs::seek(file, SeekFrom::Data(offset)) {
            Err(Errno::NXIO) => return Ok(false),
            found => found?,
        };
        let read = file.read_at(&mut chunk, offset)?;
        if read == 0 || chunk[..read] != zeros[..read] {
            return Ok(read > 0);
        }
        offset += read as u64;
    }
}

fn save_tail(mut file: &File, from: u64, path: &Path) -> io::Result<()> {
    let mut end = from;
    while let Ok(data) = rustix::fs::seek(file, SeekFrom::Data(end)) {
        end = rustix::fs::seek(file, SeekFrom::Hole(data))?;
    }
    file.seek(io::SeekFrom::Start(from))?;
    io::copy(&mut file.take(end - from), &mut File::create(path)?).map(drop)
}

/// After a failed sync Linux keeps the pages in its cache and marks them clean, so a sync alone would skip them.
fn rewrite(file: &File, length: u64) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES];
    for offset in (0..length).step_by(CHUNK_BYTES) {
        let chunk = &mut buffer[..(length - offset).min(CHUNK_BYTES as u64) as usize];
        file.read_exact_at(chunk, offset)?;
        file.write_all_at(chunk, offset)?;
    }
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mds::store::DiskStore;
    use crate::namespace::{Batch, Store};
    use base::Prng;

    const BATCHES: usize = 12;

    /// Returns the journal, and the values in order. Some are compressed.
    fn fill(directory: &Path, prng: &mut Prng) -> (PathBuf, Vec<Vec<u8>>) {
        let mut disk = DiskStore::open(directory).unwrap();
        let mut commit = |number: usize| {
            let (length, range) = (prng.below(12_000), [2, 255][number % 2]);
            let value: Vec<u8> = (0..length).map(|_| 1 + prng.below(range) as u8).collect();
            let rows = [(vec![b'k', number as u8], Some(value.clone())), (b"removed".to_vec(), None)];
            disk.commit(Batch::from(rows)).unwrap();
            value
        };
        (directory.join("0.jnl"), (0..BATCHES).map(&mut commit).collect())
    }

    fn values(directory: &Path) -> Vec<Vec<u8>> {
        let rows = DiskStore::open(directory).unwrap().scan(b"k", b"k", 100).unwrap();
        rows.into_iter().map(|(_, value)| value).collect()
    }

    #[test]
    fn a_missing_sector_or_page_loses_only_the_batches_from_it_on() {
        for seed in 0..12 {
            let (directory, prng) = (tempfile::tempdir().unwrap(), &mut Prng::new(seed));
            let (path, written) = fill(directory.path(), prng);
            assert!(values(directory.path()) == written && !directory.path().join(CUT_FILE).exists());
            let (mut bytes, size) = (fs::read(&path).unwrap(), [512, 4096][seed as usize % 2]);
            let hole = prng.below((bytes.len() / size) as u64) as usize * size;
            let whole = bytes[..hole].windows(4).filter(|window| *window == MAGIC).count();
            bytes[hole..hole + size].fill(0);
            fs::write(&path, bytes).unwrap();
            assert!(values(directory.path()) == written[..whole], "seed {seed}");
            assert!(directory.path().join(CUT_FILE).exists());
        }
    }

    #[test]
    fn damage_before_a_later_journal_is_refused_and_an_open_database_is_left_alone() {
        let directory = tempfile::tempdir().unwrap();
        let (path, _) = fill(directory.path(), &mut Prng::new(1));
        let disk = DiskStore::open(directory.path()).unwrap();
        assert!(matches!(prepare(directory.path()), Err(fjall::Error::Locked)));
        drop(disk);
        let mut bytes =
            fs::copy(&path, directory.path().join("1.jnl")).and_then(|_| fs::read(&path)).unwrap();
        bytes[100] ^= 1;
        fs::write(&path, &bytes).unwrap();
        assert!(matches!(prepare(directory.path()), Err(fjall::Error::JournalRecovery(_))));
        assert!(fs::read(&path).unwrap() == bytes);
    }
}
