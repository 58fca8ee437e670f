//! Records where the overwritten chunks of objects are kept. Clients copy them; see [`crate::client`]'s `keeping`.
//!
//! A *keeper* is a file without a name that has the old chunks of one object, at their own offsets. So they get copies,
//! checksums, repair and scrub like all data. Invariant: a chunk that a snapshot needs is not overwritten before it is
//! recorded here, and it is recorded only once its keeper has it durably.

use crate::host::now_ns;
use crate::model::{Error, Handle, Inode, KeptWrites, ObjectId, SnapshotId, StripePattern, record};
use crate::namespace::saved::{self, Cuts, KeptChunk, Saved, Scope};
use crate::namespace::{Namespace, Store, read_all};
use crate::rpc::{CHUNK_BYTES, CUTS_FORMAT, Chunks, Cut, SnapshotResponse};
use prost::Message;
use rustix::io::Errno;

/// How far back the lengths of a file are looked at. Beyond that a chunk is only kept for longer than it is needed.
const VERSIONS_MAX: usize = 32;

/// An object, and its latest snapshot.
struct SharedObject {
    object: ObjectId,
    file: Inode,
    snapshot: SnapshotId,
    /// Its length in that snapshot, or up to a cut. An earlier one that has more has had the rest kept by the truncation.
    length: u64,
    cuts: Cuts,
    /// Who pays for its old data.
    scope: Scope,
}

impl SharedObject {
    fn keeper_key(&self) -> Vec<u8> {
        record::object_key(saved::KEEPERS, self.object)
    }
}

impl<S: Store> Namespace<S> {
    fn shared(&self, object: ObjectId) -> Result<Option<SharedObject>, Error> {
        if self.index.snapshots.all.is_empty() {
            return Ok(None);
        }
        let Some(file) = self.inode(object.ino)?.filter(|file| file.keeps == 0 && !file.is_spare()) else {
            return Ok(None);
        };
        let Some((snapshot, then)) = self.latest_with_name(&file)? else { return Ok(None) };
        let length = then.object_length(object.stripe);
        if length == 0 {
            return Ok(None);
        }
        let cuts = Cuts::of(self.store(), object)?;
        let length = cuts.first_in(snapshot).map_or(length, |first| length.min(first * CHUNK_BYTES));
        let scope = Scope::of(&file).as_it_was_in(then.tree);
        Ok((length > 0).then_some(SharedObject { object, file, snapshot, length, cuts, scope }))
    }

    /// The latest snapshot that may need an object's data.
    pub(crate) fn sharing_snapshot(&self, object: ObjectId) -> Result<SnapshotId, Error> {
        let index = &self.index.snapshots;
        if index.is_fenced && self.inode(object.ino)?.is_some_and(|file| file.keeps == 0) {
            return Ok(index.epoch);
        }
        Ok(self.shared(object)?.map_or(SnapshotId::NONE, |shared| shared.snapshot))
    }

    /// The chunks among these that have to be kept, each with the last snapshot that has an earlier value of it.
    fn unkept_among(&self, shared: &SharedObject, numbers: &[u64]) -> Result<Vec<(u64, SnapshotId)>, Error> {
        let needed = numbers.iter().copied().filter(|number| *number < shared.length.div_ceil(CHUNK_BYTES));
        let until = |number| {
            let latest = saved::versions(self.store(), &saved::chunk_key(shared.object, number), 1)?.pop();
            let until = latest.map_or(SnapshotId::NONE, |latest| latest.until);
            Ok((number, until.max(shared.cuts.last_without(number))))
        };
        Ok(read_all(needed.map(until))?.into_iter().filter(|(_, until)| *until < shared.snapshot).collect())
    }

    pub(super) fn unkept(&self, chunks: &Chunks) -> Result<SnapshotResponse, Error> {
        let index = &self.index.snapshots;
        (!index.is_fenced).then_some(()).ok_or(Errno::AGAIN)?;
        let room = self.inode(chunks.object.ino)?.map(|file| self.index.room_for_old_data(file.tree));
        let mut response = SnapshotResponse { epoch: index.epoch.0, room, ..SnapshotResponse::default() };
        if let Some(shared) = self.shared(chunks.object.into())? {
            response.unkept.numbers =
                self.unkept_among(&shared, &chunks.numbers)?.into_iter().map(|(number, _)| number).collect();
            (response.unkept.snapshot, response.length) = (shared.snapshot.0, shared.length);
            let tree = Some(shared.file.tree).filter(|tree| *tree == shared.scope.tree());
            response.charged_room = tree.map(|tree| self.index.room_for_snapshot(tree, shared.snapshot));
        }
        Ok(response)
    }

    pub(super) fn record_cut(
        &mut self,
        Cut { object, first, epoch }: Cut,
    ) -> Result<SnapshotResponse, Error> {
        (self.index.format >= CUTS_FORMAT).then_some(()).ok_or(Errno::NOSYS)?;
        let (shared, is_fenced) = (self.shared(object.into())?, self.index.snapshots.is_fenced);
        if is_fenced || shared.as_ref().is_some_and(|shared| shared.snapshot.0 > epoch) {
            return Err(Errno::AGAIN.into());
        }
        if let Some(shared) = shared.filter(|shared| first < shared.length.div_ceil(CHUNK_BYTES)) {
            let key = saved::cut_key(shared.object, first);
            let (previous, born_after) =
                (saved::versions(self.store(), &key, 1), saved::born_after(self.store(), object.ino)?);
            let after = previous?.pop().map_or(born_after, |previous| previous.until);
            let cut = Saved::empty(key, after, shared.snapshot, Scope::of(&shared.file));
            self.commit(self.saved_rows(&[], &[cut]))?;
        }
        self.unkept(&Chunks { object, ..Chunks::default() })
    }

    /// The object, if the snapshot that the client works for is still its latest.
    fn still_shared(&self, chunks: &Chunks) -> Result<Option<SharedObject>, Error> {
        let shared = self.shared(chunks.object.into())?;
        Ok(shared.filter(|shared| shared.snapshot.0 == chunks.snapshot && !self.index.snapshots.is_fenced))
    }

    fn keeper_of(&self, shared: &SharedObject) -> Result<Option<Inode>, Error> {
        let pointer = saved::version_after(self.store(), &shared.keeper_key(), shared.snapshot.previous())?;
        let ino = pointer.map(|pointer| pointer.decoded::<u64>()).transpose()?.flatten();
        Ok(ino.map(|ino| self.inode(ino)).transpose()?.flatten())
    }

    /// EDQUOT if a directory that pays for what its snapshots keep has reached its limit, unless the change is accepted.
    pub(super) fn open_keeper(&mut self, chunks: &Chunks) -> Result<SnapshotResponse, Error> {
        let (shared, handle) = self.still_shared(chunks)?.zip(chunks.handle.as_ref()).ok_or(Errno::AGAIN)?;
        let (known, unkept) = (self.keeper_of(&shared), self.unkept_among(&shared, &chunks.numbers)?);
        (unkept.len() == chunks.numbers.len()).then_some(()).ok_or(Errno::AGAIN)?;
        (chunks.is_accepted || self.index.room_for_old_data(shared.file.tree) > 0)
            .then_some(())
            .ok_or(Errno::DQUOT)?;
        let (known, file) = (known?, &shared.file);
        let is_new = known.is_none();
        let (opened, _, mut batch) = self.attempt(now_ns(), |change| {
            let mut keeper = match known {
                Some(keeper) => keeper,
                None => {
                    let ino = change.allocate_reserved()?;
                    let new = change
                        .unnamed_file(ino, &StripePattern { stripe_count: 1, ..StripePattern::UNSET })?;
                    let kept_writes = Some(KeptWrites::default());
                    Inode {
                        copies: file.copies,
                        last_name: file.last_name.clone(),
                        keeps: 1,
                        kept_writes,
                        ..new
                    }
                }
            };
            change.add_object(&mut keeper, 0)?;
            let handle = Handle { ino: keeper.ino, ..*handle };
            if change.read(&record::open_key(&handle))?.is_none() {
                change.add_handle(&mut keeper, &handle, true);
            }
            change.put(&keeper);
            Ok(keeper)
        });
        let keeper = opened?;
        if is_new {
            let until = shared.snapshot;
            let empty = Saved::empty(shared.keeper_key(), until.previous(), until, Scope::of(file));
            batch.extend(self.saved_rows(&[], &[Saved { value: Some(keeper.ino.encode_to_vec()), ..empty }]));
        }
        self.commit(batch).map(|()| SnapshotResponse { inodes: vec![keeper], ..SnapshotResponse::default() })
    }

    /// It only closes the handle if the snapshots have changed meanwhile, or the write has been given up. The reply is
    /// that of [`Namespace::unkept`].
    pub(super) fn record_kept(&mut self, chunks: &Chunks) -> Result<SnapshotResponse, Error> {
        let (mut added, keeper) = (Vec::new(), chunks.handle.as_ref().map(|handle| handle.ino));
        if let Some(shared) = self.still_shared(chunks)? {
            let SharedObject { object, snapshot: until, length, .. } = shared;
            let versions = saved::versions(self.store(), &record::inode_key(object.ino), VERSIONS_MAX);
            let (born_after, unkept) =
                (saved::born_after(self.store(), object.ino), self.unkept_among(&shared, &chunks.numbers)?);
            let length_in = |saved: Saved| {
                Ok((
                    saved.until,
                    saved.decoded::<Inode>()?.map_or(0, |then| then.object_length(object.stripe)),
                ))
            };
            let (lengths, born_after) = (read_all(versions?.into_iter().map(length_in))?, born_after?);
            for (number, earlier) in unkept {
                let start = number * CHUNK_BYTES;
                let shorter = lengths
                    .iter()
                    .find(|(last, length)| *last < until && *length <= start)
                    .map_or(born_after, |(last, _)| *last);
                let kept = KeptChunk { keeper: keeper.unwrap_or(0), lost_blocks: chunks.lost_blocks };
                let key = saved::chunk_key(object, number);
                let value = (kept != KeptChunk::default()).then(|| kept.encode_to_vec());
                let bytes = keeper.map_or(0, |_| CHUNK_BYTES.min(length - start));
                let empty = Saved::empty(key, earlier.max(shorter), until, shared.scope);
                added.push(Saved { bytes, value, ..empty });
            }
            added = read_all(added.into_iter().map(|saved| self.with_gaps(saved)))?;
        }
        let (closed, _, mut batch) = self.attempt(now_ns(), |change| {
            let Some(handle) = &chunks.handle else { return Ok(true) };
            // A request that is sent again finds its handle closed, and its keeper may have been destroyed since.
            let is_open = change.read(&record::open_key(handle))?.is_some();
            if let Some(mut keeper) = change.stored_inode(handle.ino)?.filter(|_| is_open) {
                if keeper.has_given_up(chunks.receipt) {
                    added.clear();
                }
                if !added.is_empty() {
                    keeper.note_kept(chunks.receipt);
                }
                // The chunks are synced, so from now on a missing object is damage, and not one that was never written.
                if let Some(object) = keeper.objects.as_mut().and_then(|map| map.get_mut(0)) {
                    object.durable |= !added.is_empty();
                }
                change.put(&Inode { keeps: keeper.keeps + added.len() as u64, ..keeper });
                change.close(handle)?;
            }
            Ok(is_open)
        });
        if closed? {
            batch.extend(self.saved_rows(&[], &added));
        }
        self.commit(batch)?;
        self.unkept(chunks)
    }
}
