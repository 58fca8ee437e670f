//! Gives a rebuilt copy space wherever its source has some, and nowhere else. A rebuild sends no zeros, but programs
//! reserve space with them, and with fallocate(2). A stale copy may have space that a program has freed since.

use super::ObjectError;
use super::copies::{ObjectReplicator, WHOLE};
use super::placement::PlacementEntry;
use super::store::OpenObject;
use crate::model::{BLOCK, Extent, FILE_BYTES_MAX, ObjectId, ObjectRef, StoreNumber};
use crate::rpc::{
    Allocate, AllocateMode, EXTENTS_MAX, ExtentList, ObjectCall, ObjectList, ObjectRequest, RebuildAttempt,
};
use bytes::Bytes;
use rangemap::RangeSet;
use rustix::io::Errno;
use std::ops::Range;

/// Programs wait while so many pieces are allocated.
const PIECES_PER_LOCK: usize = 32;
/// XFS and ZFS want free space for all of a call's range, even where it is allocated already.
const PIECE_BYTES_MAX: u64 = 64 << 20;

async fn allocated_pieces(source: &OpenObject, within: Range<u64>) -> Result<Vec<Extent>, ObjectError> {
    let pieces = |Range { start, end }: Range<u64>| {
        let offsets = (start..end).step_by(PIECE_BYTES_MAX as usize);
        offsets.map(move |offset| Extent { offset, length: PIECE_BYTES_MAX.min(end - offset) })
    };
    Ok(source.allocation(within).await?.into_iter().flat_map(pieces).collect())
}

/// The first extents from `offset` on. The search widens step by step, so that no call maps all of a fragmented file.
pub async fn next_extents(source: &OpenObject, offset: u64) -> Result<Vec<Extent>, ObjectError> {
    let mut length = PIECE_BYTES_MAX;
    loop {
        let end = offset.saturating_add(length).min(FILE_BYTES_MAX);
        let mut extents = allocated_pieces(source, offset.min(end)..end).await?;
        extents.truncate(EXTENTS_MAX);
        if !extents.is_empty() || end == FILE_BYTES_MAX {
            return Ok(extents);
        }
        length = length.saturating_mul(1 << 10);
    }
}

impl ObjectReplicator {
    async fn copy_holes(
        &self,
        entry: &PlacementEntry,
        object: ObjectRef,
        rebuild: RebuildAttempt,
        source: &OpenObject,
    ) -> Result<(), ObjectError> {
        let holes_in = async |range: Range<u64>| {
            let allocated = RangeSet::from_iter(source.allocation(range.clone()).await?);
            Ok::<_, ObjectError>(Vec::from_iter(allocated.gaps(&range)))
        };
        let length = source.length().await.next_multiple_of(BLOCK);
        for holes in holes_in(0..length).await?.chunks(EXTENTS_MAX) {
            let _lock = entry.lock(WHOLE).await;
            self.require_rebuild(entry, object, rebuild).await?;
            // A program may have reserved some of it meanwhile.
            let holes = holes_in(holes[0].start..holes[holes.len() - 1].end).await?;
            let extents = holes
                .iter()
                .map(|hole| Extent { offset: hole.start, length: hole.end - hole.start })
                .collect();
            let order = rebuild.order(object.into(), u64::MAX, ObjectCall::Release(ExtentList { extents }));
            let order = ObjectRequest { time: source.stat(object.stripe).await?.mtime, ..order };
            match self.apply_on(StoreNumber(rebuild.target), order, &Bytes::new().into()).await {
                // The target runs release 0.4, or its filesystem cannot punch the holes.
                Err(ObjectError::System(Errno::NOSYS | Errno::OPNOTSUPP | Errno::NOSPC)) => break,
                released => released?,
            };
        }
        Ok(())
    }

    /// For a target that has all data, and has synced it.
    pub(super) async fn copy_allocation(
        &self,
        entry: &PlacementEntry,
        object: ObjectRef,
        rebuild: RebuildAttempt,
        source: &OpenObject,
    ) -> Result<(), ObjectError> {
        let (target, nothing) = (StoreNumber(rebuild.target), Bytes::new().into());
        let request = |call| ObjectRequest::new(ObjectId::from(object).into(), call);
        let ask = |call| self.apply_on(target, request(call), &nothing);
        let own = source.stat(object.stripe).await?;
        let blocks = async || {
            let stat =
                ask(ObjectCall::Stat(ObjectList::of([ObjectId::from(object).into()]))).await?.stats.pop();
            Ok::<_, ObjectError>(stat.unwrap_or_default().blocks)
        };
        let mut theirs = blocks().await?;
        if theirs > own.blocks || own.blocks * 512 < own.length {
            self.copy_holes(entry, object, rebuild, source).await?;
            theirs = blocks().await?;
        }
        let lacking = own.blocks.saturating_sub(theirs) * 512;
        // A sparse copy that was stale can have as many blocks, in other places.
        if lacking == 0 && own.blocks * 512 >= own.length {
            return Ok(());
        }
        // A part of the space would only fill the store.
        if lacking > 0 && ask(ObjectCall::Statfs(())).await?.room.is_some_and(|room| room < lacking) {
            return Err(Errno::NOSPC.into());
        }
        for pieces in allocated_pieces(source, 0..FILE_BYTES_MAX).await?.chunks(PIECES_PER_LOCK) {
            let (offset, last) = (pieces[0].offset, pieces[pieces.len() - 1]);
            let length = last.offset + last.length - offset;
            let holes = length - pieces.iter().map(|piece| piece.length).sum::<u64>();
            match ask(ObjectCall::Unallocated(Extent { offset, length })).await {
                // A store of release 0.3 would need a call for each extent, and the step could time out for ever.
                Err(ObjectError::System(Errno::NOSYS)) if lacking == 0 => return Ok(()),
                Err(ObjectError::System(Errno::NOSYS)) => return Err(Errno::OPNOTSUPP.into()),
                Ok(theirs) if theirs.unallocated == holes => continue,
                _ => {}
            }
            let _lock = entry.lock(WHOLE).await;
            self.require_rebuild(entry, object, rebuild).await?;
            let time = source.stat(object.stripe).await?.mtime;
            // A program may have freed some of it meanwhile.
            for extent in allocated_pieces(source, offset..offset + length).await? {
                let allocate = Allocate { mode: AllocateMode::KeepSize.into(), extent, keeps_space: false };
                let request = ObjectRequest {
                    time,
                    ..rebuild.order(object.into(), u64::MAX, ObjectCall::Allocate(allocate))
                };
                self.apply_on(target, request, &nothing).await?;
            }
        }
        ask(ObjectCall::Sync(())).await.map(drop)
    }
}
