//! Records where the chunks are that a job has overwritten. Their keepers are like those of snapshots: no client caches
//! them, so nothing here waits for a lock, and they count for no quota.

use crate::host::now_ns;
use crate::model::undo::{AnchorState, Obstacle, Region, RowKind};
use crate::model::{Error, Handle, Inode, KeptWrites, StripePattern, decode, record};
use crate::namespace::{Namespace, Store, read_record};
use crate::rpc::undo::{OldChunks, UndoResponse};
use prost::Message;

impl<S: Store> Namespace<S> {
    /// A mapping can still be written back after the seal.
    fn needs_old_data(&self, anchor: u64) -> bool {
        self.index.anchors.get(&anchor).is_some_and(|state| *state != AnchorState::Removed)
    }

    /// For an anchor that needs no old data, all chunks count as kept.
    fn region(&self, anchor: u64, chunks: &OldChunks) -> Result<(Vec<u8>, Region), Error> {
        let key = Region::key(anchor, chunks.ino, chunks.region.number);
        let stored: Region = read_record(self.store(), &key)?.unwrap_or_default();
        let zeros = if self.needs_old_data(anchor) { stored.zeros } else { u64::MAX };
        Ok((key, Region { number: chunks.region.number, zeros, ..stored }))
    }

    /// Opens nothing if the chunks are kept already.
    pub(super) fn open_undo_keeper(
        &mut self,
        anchor: u64,
        chunks: &OldChunks,
    ) -> Result<UndoResponse, Error> {
        let (key, mut region) = self.region(anchor, chunks)?;
        let Some(handle) = chunks.handle.as_ref().filter(|_| chunks.region.kept() & !region.kept() != 0)
        else {
            return Ok(UndoResponse { region: Some(region), ..UndoResponse::default() });
        };
        self.change(now_ns(), |change| {
            let mut keeper = match region.keeper {
                0 => {
                    let copies = change.inode(anchor)?.copies;
                    let last_name = change.stored_inode(chunks.ino)?.and_then(|file| file.last_name);
                    region.keeper = change.allocate_reserved()?;
                    change.write(key, region.encode_to_vec());
                    let pattern = StripePattern { stripe_count: 1, ..StripePattern::UNSET };
                    let new = change.unnamed_file(region.keeper, &pattern)?;
                    Inode { copies, last_name, keeps: 1, kept_writes: Some(KeptWrites::default()), ..new }
                }
                known => change.inode(known)?,
            };
            change.add_object(&mut keeper, 0)?;
            let handle = Handle { ino: keeper.ino, ..*handle };
            if change.read(&record::open_key(&handle))?.is_none() {
                change.add_handle(&mut keeper, &handle, true);
            }
            change.put(&keeper);
            Ok(UndoResponse { region: Some(region), keeper: Some(keeper), ..UndoResponse::default() })
        })
    }

    /// A chunk's first record stays, because a later sender may have read what has replaced the old data.
    pub(super) fn record_old_chunks(&mut self, anchor: u64, chunks: &OldChunks) -> Result<Region, Error> {
        let (key, old) = self.region(anchor, chunks)?;
        let (mut copied, zeros) = (chunks.region.copied & !old.kept(), chunks.region.zeros & !old.kept());
        if copied != 0 && self.inode(old.keeper)?.is_some_and(|keeper| keeper.has_given_up(chunks.receipt)) {
            copied = 0;
        }
        let new = Region { copied: old.copied | copied, zeros: old.zeros | zeros, ..old };
        self.change(now_ns(), |change| {
            if new != old {
                change.write(key, new.encode_to_vec());
            }
            if copied != 0 {
                // The chunks are synced, so from now on a missing object is damage.
                let mut keeper = change.inode(old.keeper)?;
                keeper
                    .objects
                    .iter_mut()
                    .flat_map(|map| &mut map.objects)
                    .for_each(|object| object.durable = true);
                keeper.note_kept(chunks.receipt);
                change.put(&keeper);
            }
            if let Some(handle) = &chunks.handle {
                change.close(&Handle { ino: chunks.region.keeper, ..*handle })?;
            }
            Ok(new)
        })
    }

    pub(super) fn give_up_old_data(&mut self, anchor: u64, ino: u64) -> Result<(), Error> {
        let key = RowKind::Conflict.key(anchor, ino);
        if !self.needs_old_data(anchor) || self.store().read(&key)?.is_some() {
            return Ok(());
        }
        // The sender may not have flushed the inode yet.
        let inode = self.inode(ino)?.unwrap_or(Inode { ino, ..Inode::default() });
        let mut file = inode.changed_file(Default::default());
        file.record.set_obstacle(Obstacle::OldDataLost);
        self.put(&key, &file)
    }

    pub(super) fn next_region(&self, anchor: u64, from: &OldChunks) -> Result<UndoResponse, Error> {
        let (prefix, from) =
            (RowKind::Region.key(anchor, from.ino), Region::key(anchor, from.ino, from.region.number));
        let row = self.store().scan(&prefix, &from, 1)?.pop();
        let region: Option<Region> = row.map(|(key, value)| decode(&key, &value)).transpose()?;
        let keeper = region.map(|region| self.inode(region.keeper)).transpose()?.flatten();
        Ok(UndoResponse { region, keeper, ..UndoResponse::default() })
    }
}
