//! The file `superblock` of an object store. Writing it durably also proves that the disk works.
//!
//! ```text
//!  0            8       9   12         16   512
//!  | generation | dirty | 0 | checksum | .. | a sync has failed |    little-endian
//! ```
//!
//! The generation grows while the store is written, and the metadata server records it. So a store that returns with a
//! smaller one has been rolled back. A store that returns without `dirty` has lost no write.

use super::ObjectError;
use super::disk::DiskIo;
use super::volume::{SharedFile, Volume};
use super::watchdog::SyscallKind;
use crate::host::now_ns;
use crate::model::checksum;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::sync::Arc;
use tokio::sync::Notify;

const NAME: &str = "superblock";
const BYTES: usize = 16;
/// The offset of the flag for a failed sync. The flag only has to outlast the daemon, so it is not synced: after a reboot
/// `dirty` tells as much.
const FAILED_AT: usize = 512;

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct SuperblockRecord {
    pub generation: u64,
    /// There may be changes that are not synced.
    pub is_dirty: bool,
}

impl SuperblockRecord {
    fn encode(&self) -> [u8; BYTES] {
        let mut bytes = [0; BYTES];
        bytes[..8].copy_from_slice(&self.generation.to_le_bytes());
        bytes[8] = self.is_dirty.into();
        let own = !checksum::of_block(&bytes);
        bytes[12..].copy_from_slice(&own.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<SuperblockRecord> {
        let contents = SuperblockRecord {
            generation: u64::from_le_bytes(*bytes.first_chunk()?),
            is_dirty: *bytes.get(8)? != 0,
        };
        bytes.starts_with(&contents.encode()).then_some(contents)
    }
}

struct SuperblockState {
    /// The superblock's contents. `is_dirty` is set, and the generation raised, only once that is durable on disk.
    contents: SuperblockRecord,
    changes_begun: u64,
    changes_running: u64,
}

pub struct Superblock {
    file: SharedFile,
    disk: Arc<DiskIo>,
    state: Mutex<SuperblockState>,
    writing: tokio::sync::Mutex<()>,
    /// The store has become dirty, so the metadata server should learn its generation soon.
    pub dirtied: Notify,
    /// The [`Volume::location_of`] the file, or 0.
    pub location: u64,
}

/// A change of an object that is under way.
pub struct ChangeGuard<'a>(&'a Superblock);

impl Drop for ChangeGuard<'_> {
    fn drop(&mut self) {
        self.0.state.lock().changes_running -= 1;
    }
}

/// The number of changes at a moment when none was under way.
#[derive(Clone, Copy, PartialEq)]
pub struct IdleChangeCount(u64);

impl Superblock {
    /// Also returns whether an earlier daemon has seen a sync fail. A store of format 2 gets the file. Blocks.
    pub fn open(volume: &dyn Volume, disk: Arc<DiskIo>, is_new: bool) -> Result<(Superblock, bool), Errno> {
        let (file, mut bytes) = (volume.open(NAME, true)?.ok_or(Errno::NOENT)?, [0; FAILED_AT + 1]);
        let length = file.read_fully(0, &mut bytes)?;
        let contents =
            SuperblockRecord::decode(&bytes).unwrap_or(SuperblockRecord { generation: 0, is_dirty: !is_new });
        if length < bytes.len() {
            bytes[..BYTES].copy_from_slice(&contents.encode());
            file.write_durably(0, &bytes)?;
            volume.sync_entry(NAME)?;
        }
        let marked = file.clone();
        let _ =
            disk.watchdog.on_failure.set(Box::new(move || _ = marked.write_fully(FAILED_AT as u64, &[1])));
        let state = Mutex::new(SuperblockState { contents, changes_begun: 0, changes_running: 0 });
        let location = volume.location_of(NAME).unwrap_or(0);
        let superblock =
            Superblock { file, disk, state, writing: Default::default(), dirtied: Notify::new(), location };
        Ok((superblock, bytes[FAILED_AT] != 0))
    }

    pub fn contents(&self) -> SuperblockRecord {
        self.state.lock().contents
    }

    /// To be held during every change of an object.
    pub async fn begin_change(&self) -> Result<ChangeGuard<'_>, ObjectError> {
        let (changing, is_dirty) = {
            let mut state = self.state.lock();
            state.changes_begun += 1;
            state.changes_running += 1;
            (ChangeGuard(self), state.contents.is_dirty)
        };
        if !is_dirty {
            let _alone = self.writing.lock().await;
            if !self.contents().is_dirty {
                Box::pin(self.write(SuperblockRecord { generation: self.next_generation(), is_dirty: true }))
                    .await?;
                self.dirtied.notify_one();
            }
        }
        Ok(changing)
    }

    pub fn quiet(&self) -> Option<IdleChangeCount> {
        let state = self.state.lock();
        (state.changes_running == 0).then_some(IdleChangeCount(state.changes_begun))
    }

    /// All objects have been synced after `since`. Unless one has changed again, a crash now loses nothing.
    pub async fn mark_clean(&self, since: IdleChangeCount) -> Result<(), ObjectError> {
        let _alone = self.writing.lock().await;
        let was_dirty = {
            let mut state = self.state.lock();
            state.changes_begun == since.0 && std::mem::take(&mut state.contents.is_dirty)
        };
        if was_dirty { self.write(self.contents()).await } else { Ok(()) }
    }

    /// Makes the generation greater than it was, and than `floor`.
    pub async fn advance(&self, floor: u64) -> Result<(), ObjectError> {
        let _alone = self.writing.lock().await;
        let generation = self.next_generation().max(floor.saturating_add(1));
        self.write(SuperblockRecord { generation, ..self.contents() }).await
    }

    /// A small synced write that changes nothing.
    pub async fn probe(&self) -> Result<(), ObjectError> {
        let _alone = self.writing.lock().await;
        self.write(self.contents()).await
    }

    /// Clears the flag for a failed sync, once the metadata server knows of it.
    pub async fn forget_failure(&self) -> Result<(), ObjectError> {
        self.disk.write(&self.file, FAILED_AT as u64, vec![0].into()).await
    }

    /// The generation includes the time, so a store that goes on from a rollback soon overtakes its former generation.
    fn next_generation(&self) -> u64 {
        self.contents().generation.saturating_add(1).max(now_ns().unsigned_abs())
    }

    async fn write(&self, contents: SuperblockRecord) -> Result<(), ObjectError> {
        let (file, watchdog) = (self.file.clone(), self.disk.watchdog.clone());
        // Where an overwrite needs space, a full disk is still not a failed one.
        let write = move || match file.write_durably(0, &contents.encode()) {
            // Somebody has emptied the store's directory.
            Ok(()) if file.stat().is_ok_and(|stat| !stat.is_linked) => {
                watchdog.fail(Errno::NOENT);
                Err(Errno::NOENT.into())
            }
            Err(errno) if errno != Errno::NOSPC => Err(errno).inspect_err(|_| watchdog.fail(errno))?,
            written => Ok(written?),
        };
        self.disk.run_as(SyscallKind::Sync, write).await?;
        self.state.lock().contents = contents;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn it_round_trips_and_a_flipped_bit_is_noticed(generation: u64, is_dirty: bool, bit in 0..BYTES * 8) {
            let contents = SuperblockRecord { generation, is_dirty };
            let mut bytes = contents.encode();
            prop_assert_eq!(SuperblockRecord::decode(&bytes), Some(contents));
            bytes[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!((SuperblockRecord::decode(&bytes), SuperblockRecord::decode(&[0; BYTES])), (None, None));
        }
    }
}
