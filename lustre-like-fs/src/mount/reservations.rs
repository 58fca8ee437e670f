//! Reserves quota and disk space when a hole is paged in for a mapping, so that a store that would not fit gets SIGBUS.
//!
//! FUSE sends no request for a store into a page, so the read that fills the page is the last chance to refuse it. Most
//! such pages may never be stored into. So the read takes only quota credit, which adds nothing to the usage. When a
//! settlement has voided that credit and little is left, the owner's pages are recalled: the dirty ones become usage,
//! and the clean ones are dropped. Space is allocated only on a store that is nearly full.
//!
//! A reader gets its holes even without credit, and a mapping can then store into those pages. No quota refuses their
//! write-back, because the program could no longer be told. Instead the kernel keeps only a few such pages, and
//! mappings get no more once too many of them have been stored into.

mod callers;
mod pages;
mod refusals;

use super::Requester;
use crate::host::has_canary;
use crate::model::checksum::ZEROS;
use crate::model::{BLOCK, Error, FILE_BYTES_MAX, INLINE_BYTES_MAX};
use crate::rpc::{AllocateMode, QuotaOwner, READING_HANDLE, WRITING_HANDLE};
use bytes::Bytes;
use rangemap::RangeSet;
use rustix::io::Errno;
use std::ops::Range;

#[derive(Default)]
pub struct Reservations {
    pages: parking_lot::Mutex<pages::PageTable>,
    pub refusals: refusals::Refusals,
}

pub(super) enum Reserved {
    /// The pages may be given to the kernel.
    Done,
    /// The kernel holds too many of this owner's pages without credit, so they have to be recalled. Try again after
    /// that.
    AfterRecall(QuotaOwner),
}

impl Reservations {
    /// Records a handle that is being opened. False if the kernel must drop the file's pages: readers may have filled
    /// its holes without a reservation, and this is the first handle through which they could be stored into.
    pub(super) fn may_keep_pages(&self, from: Requester<'_>, ino: u64, handle: u64) -> bool {
        let Some(cache) = from.client.cache().filter(|_| may_store(handle)) else { return true };
        let is_first = self.open(ino, handle);
        let attr = cache.state().attributes(ino);
        !is_first || attr.map_or_else(|| from.client.is_unlimited(), |attr| attr.blocks * 512 >= attr.size)
    }

    /// Whether an open must drop the pages that readers have filled, because a snapshot may need their old data and a
    /// store is nearly full. A mapping then gets each page by a fault, which can still be refused.
    pub(super) async fn has_unkept_pages(&self, from: Requester<'_>, ino: u64, handle: u64) -> bool {
        let client = from.client;
        let Some(cache) = client.cache().filter(|_| may_store(handle) && client.may_have_snapshots()) else {
            return false;
        };
        let size = cache.state().attributes(ino).map_or(FILE_BYTES_MAX, |attr| attr.size);
        let is_exposed = size > INLINE_BYTES_MAX && cache.state().has_pages(ino, &(0..u64::MAX));
        is_exposed && Box::pin(client.is_short_of_space(ino, &(0..size))).await.unwrap_or(true)
    }

    /// For a read that fills the pages of `range` with `pieces`, under its lock. EDQUOT only for a hole, and ENOSPC also
    /// for old data.
    pub(super) async fn reserve(
        &self,
        from: Requester<'_>,
        handle: u64,
        range: Range<u64>,
        pieces: &[Bytes],
    ) -> Result<Reserved, Error> {
        let (client, ino) = (from.client, from.header.nodeid);
        let filled = range.start..range.start + pieces.iter().map(|piece| piece.len() as u64).sum::<u64>();
        let reserved = match self.reserve_zeros(from, handle, &filled, pieces).await {
            // A program may have written these zeros, to be safe from SIGBUS.
            Err(Error::Errno(Errno::DQUOT | Errno::NOSPC)) if !client.has_hole(ino, &filled).await? => {
                Reserved::Done
            }
            reserved => reserved?,
        };
        if matches!(reserved, Reserved::Done) {
            self.reserve_old_data(from, handle, &filled).await?;
            self.end_fill(ino, range);
        }
        Ok(reserved)
    }

    /// On a store that is nearly full, keeps what snapshots need of these pages while a fault can still be refused.
    async fn reserve_old_data(
        &self,
        from: Requester<'_>,
        handle: u64,
        filled: &Range<u64>,
    ) -> Result<(), Error> {
        let (client, ino) = (from.client, from.header.nodeid);
        if client.may_have_snapshots()
            && !has_canary!(KeepsOldDataLate)
            && self.may_be_page_fault(from, handle).await
            && client.is_short_of_space(ino, filled).await?
        {
            Box::pin(client.keep_before_stores(ino, filled.clone())).await?;
        }
        Ok(())
    }

    /// Takes each block of zeros in a sparse file for a hole, which saves asking the stores.
    async fn reserve_zeros(
        &self,
        from: Requester<'_>,
        handle: u64,
        filled: &Range<u64>,
        pieces: &[Bytes],
    ) -> Result<Reserved, Error> {
        let (client, ino) = (from.client, from.header.nodeid);
        let zeros = zero_blocks(filled.start, pieces);
        if zeros.is_empty() {
            return Ok(Reserved::Done);
        }
        let Some((attr, owner)) = client.sparse_file(ino).await? else { return Ok(Reserved::Done) };
        if attr.blocks == 0 {
            // From now on the file is shown with a block.
            client.cache().inspect(|cache| _ = cache.notifier().invalidate_attributes(ino));
        }
        let bytes = pages::length(&zeros);
        let without_credit = || match self.admit_without_credit(ino, owner, &zeros) {
            true => Reserved::Done,
            false => Reserved::AfterRecall(owner),
        };
        match client.charge_bytes(owner, bytes).await {
            Err(Error::Errno(Errno::DQUOT)) if self.may_go_without_credit(from, owner, handle).await => {
                return Ok(without_credit());
            }
            charged => charged?,
        }
        let round = client.credits.round();
        let uncovered = self.uncovered(owner, round);
        // Asking the leader for this much could start a settlement, which would void the credit of other nodes' pages.
        if uncovered == 0 || client.charge_from_credit(owner, uncovered) {
            self.cover(ino, owner, bytes, round);
        } else if (!self.is_thrashing(ino) && self.may_be_page_fault(from, handle).await)
            || matches!(without_credit(), Reserved::AfterRecall(_))
        {
            return Ok(Reserved::AfterRecall(owner));
        }
        if handle & WRITING_HANDLE != 0
            && client.is_short_of_space(ino, filled).await?
            && self.may_be_page_fault(from, handle).await
        {
            let mode = i32::from(AllocateMode::KeepSize).cast_unsigned();
            // A revocation may be waiting for these pages, so the file cannot move.
            let _stuck = client.stuck(ino);
            client.allocate_open(ino, mode, filled.start, filled.end - filled.start).await?;
        }
        Ok(Reserved::Done)
    }

    /// read(2) never fails for a hole. Other callers that do not store are served until the owner is overdrawn.
    async fn may_go_without_credit(&self, from: Requester<'_>, owner: QuotaOwner, handle: u64) -> bool {
        match self.is_overdrawn(owner) {
            true => from.may_be_in_read().await,
            false => from.is_populating().await || !self.may_be_page_fault(from, handle).await,
        }
    }

    /// Writes back and drops the pages of those files of `owner` that have holes paged in.
    pub(super) async fn recall_pages(&self, from: Requester<'_>, owner: QuotaOwner) {
        let Some(cache) = from.client.cache().cloned() else { return };
        let files = self.begin_recall(owner);
        // A task of its own ends the recall even if the caller is killed.
        let recall = service::task::spawn(async move {
            for (ino, ranges) in files {
                for range in ranges {
                    cache.kernel.invalidate_pages(ino, range).await;
                }
            }
        });
        let _ = recall.await;
    }
}

fn may_store(handle: u64) -> bool {
    handle & READING_HANDLE != 0 && handle & WRITING_HANDLE != 0
}

/// The blocks that hold only zeros in `pieces`, which begin at `offset`.
fn zero_blocks(offset: u64, pieces: &[Bytes]) -> RangeSet<u64> {
    let (mut zeros, mut start) = (RangeSet::new(), offset);
    for block in pieces.iter().flat_map(|piece| piece.chunks(BLOCK as usize)) {
        if ZEROS.starts_with(block) {
            zeros.insert(start..start + BLOCK);
        }
        start += block.len() as u64;
    }
    zeros
}
