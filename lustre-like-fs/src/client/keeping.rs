//! Copies the chunks of an object that a snapshot needs to their keeper, before a change overwrites them.
//!
//! Any number of clients may do that at once, without a lock. Each reads the chunks, and then hears from the leader
//! that they are still unkept. So nobody has overwritten them, and all write the same bytes. Nothing here waits for a
//! cache lock, because a revocation may be waiting for the change.
//!
//! A quota refuses old data only to a call that can still report that. Such a call keeps it before it changes anything.

mod copying;
mod knowledge;
mod quota;

pub(super) use copying::is_zero;

pub use knowledge::KeptChunks;

use super::Client;
use super::file::{File, OldData, Replacement, Stage};
use crate::model::{Error, FILE_BYTES_MAX, ObjectRef, SnapshotId};
use crate::rpc::{CHUNK_BYTES, Chunks, Cut, ObjectCall, SnapshotCall, TRANSFER_BYTES_MAX};
use knowledge::Remainder;
use rustix::io::Errno;
use std::ops::Range;
use std::time::Duration;
use tokio::time::sleep;

/// The chunks of one step are read and written together.
const STEP_BYTES: u64 = TRANSFER_BYTES_MAX as u64;
/// The pause while a snapshot is being taken.
const RETRY_PAUSE: Duration = Duration::from_millis(3);
/// Less old data is kept quickly enough for a snapshot to wait.
const AHEAD_BYTES_MIN: u64 = 8 << 20;
/// Keeping ahead of a change gives up when the file has got so many new snapshots meanwhile.
const RESTARTS_MAX: u32 = 1;

/// How far a range has been kept.
struct Progress {
    /// See [`KeptChunks::remainder`].
    since: Option<SnapshotId>,
    rest: Range<u64>,
    /// The first chunk that was skipped as a hole.
    first_hole: Option<u64>,
}

impl Client {
    /// Returns the snapshot up to which none needs these bytes of the object any more. `must_ask`: there may be a later
    /// one than this client has known.
    pub(super) async fn keep_old_data(
        &self,
        file: &File,
        old: OldData,
        mut must_ask: bool,
    ) -> Result<SnapshotId, Error> {
        let OldData { object, range, mut replacement, stage } = old;
        let range = range.start..range.end.max(range.start.saturating_add(1));
        let start = |since| Progress { since, rest: range.clone(), first_hole: None };
        let (mut progress, mut restarts) = (start(None), 0);
        loop {
            let remainder = match must_ask {
                true => Remainder::Unknown,
                false => self.kept.remainder(object.into(), progress.since, &progress.rest),
            };
            let step = match remainder {
                Remainder::Unknown => {
                    let first = progress.rest.start.min(range.end - 1);
                    self.keep_gap(file, object, first..range.end, None, stage).await
                }
                Remainder::Restart(since) => {
                    restarts += u32::from(progress.since.is_some());
                    if stage == Stage::Ahead && restarts > RESTARTS_MAX {
                        return Ok(SnapshotId::NONE);
                    }
                    progress = start(Some(since));
                    Ok(())
                }
                Remainder::Gap(gap) => match self.hole_at(file, object, &gap, replacement).await? {
                    Some(end) => {
                        progress.first_hole.get_or_insert(gap.start / CHUNK_BYTES);
                        progress.rest.start = end;
                        Ok(())
                    }
                    None => self.keep_gap(file, object, gap, progress.since, stage).await,
                },
                Remainder::Free(epoch) => match progress
                    .first_hole
                    .filter(|_| replacement == Replacement::End)
                {
                    None => return Ok(epoch),
                    Some(first) => match self.record_cut(file, Cut { object, first, epoch: epoch.0 }).await {
                        Ok(()) => return Ok(epoch),
                        // Before format 5 each hole needs a record.
                        Err(Error::Errno(Errno::NOSYS)) => {
                            (progress, replacement) = (start(progress.since), Replacement::Data);
                            Ok(())
                        }
                        failed => failed,
                    },
                },
            };
            must_ask = match step {
                Err(Error::Errno(Errno::AGAIN)) => {
                    sleep(RETRY_PAUSE).await;
                    true
                }
                step => step.map(|()| false)?,
            };
        }
    }

    /// Keeps the beginning of `gap`. With the object's `since`, it asks the leader only if another change of this node has
    /// not kept that meanwhile.
    async fn keep_gap(
        &self,
        file: &File,
        object: ObjectRef,
        gap: Range<u64>,
        since: Option<SnapshotId>,
        stage: Stage,
    ) -> Result<(), Error> {
        let step = gap.start / STEP_BYTES;
        let _turn = self.keeping.lock(object.ino ^ u64::from(object.stripe) << 48 ^ step << 24).await;
        let gap = gap.start..gap.end.min((step + 1).saturating_mul(STEP_BYTES));
        if matches!(self.kept.remainder(object.into(), since, &gap), Remainder::Free(_)) {
            return Ok(());
        }
        let numbers = (gap.start / CHUNK_BYTES..gap.end.div_ceil(CHUNK_BYTES)).collect();
        let is_accepted = stage == Stage::Accepted;
        self.keep_step(file, Chunks { object, numbers, is_accepted, ..Chunks::default() }).await
    }

    /// The end of the whole chunks of hole with which `gap` begins, if they are many and need no keeping.
    async fn hole_at(
        &self,
        file: &File,
        object: ObjectRef,
        gap: &Range<u64>,
        replacement: Replacement,
    ) -> Result<Option<u64>, Error> {
        if replacement == Replacement::Data
            || !gap.start.is_multiple_of(CHUNK_BYTES)
            || gap.end - gap.start <= STEP_BYTES
        {
            return Ok(None);
        }
        let seek =
            |other: ObjectRef| (other.stripe == object.stripe).then_some(ObjectCall::SeekData(gap.start));
        let data = match Box::pin(self.call_objects(&file.clone().for_old_data(), seek)).await {
            Ok(mut replies) => replies.pop().ok_or(Errno::IO)?.1.offset,
            // Reading a damaged object tells what is left of it.
            Err(Error::Errno(Errno::IO)) => return Ok(None),
            Err(error) => return Err(error),
        };
        let end = data.map_or(gap.end, |data| gap.end.min(data / CHUNK_BYTES * CHUNK_BYTES));
        Ok((end >= gap.start + STEP_BYTES).then_some(end))
    }

    async fn record_cut(&self, file: &File, cut: Cut) -> Result<(), Error> {
        let reply = self.call_snapshots(SnapshotCall::Cut(cut)).await?;
        self.kept.learn(file.tree, &Chunks { object: cut.object, ..Chunks::default() }, &reply);
        Ok(())
    }

    /// False if this mount has never heard of a snapshot.
    pub(crate) fn may_have_snapshots(&self) -> bool {
        self.cache().is_none_or(|cache| cache.state().settings.may_have_snapshots)
    }

    /// For a change that takes several requests to remove these bytes of a file: if there is no room for the old data,
    /// it must fail before the first.
    pub(super) async fn keep_before_removal(&self, file: &File, range: Range<u64>) -> Result<(), Error> {
        self.keep_range(file, range.clone(), removal_of(&range), Stage::Admitted).await
    }

    /// The file, if removing this range may take long under a snapshot. The caller holds its cache lock.
    pub(crate) async fn file_to_keep_ahead(
        &self,
        ino: u64,
        range: &Range<u64>,
    ) -> Result<Option<File>, Error> {
        let size = Box::pin(self.getattr(ino)).await?.size;
        match range.end.min(size).saturating_sub(range.start) < AHEAD_BYTES_MIN {
            true => Ok(None),
            false => self.fetch(ino).await.map(Some),
        }
    }

    /// Does most of the work of [`Client::keep_before_removal`] while the change does not hold up snapshots yet.
    pub(crate) async fn keep_ahead(&self, file: &File, range: Range<u64>) -> Result<(), Error> {
        self.keep_range(file, range.clone(), removal_of(&range), Stage::Ahead).await
    }

    /// For a program's write, before it is accepted: EDQUOT if a quota has no room for its old data.
    pub(crate) async fn keep_near_quota(&self, ino: u64, range: Range<u64>) -> Result<(), Error> {
        if !self.may_have_snapshots() || self.is_unlimited() {
            return Ok(());
        }
        let file = self.file(ino).await?;
        match file.tree == 0 || self.kept.is_roomy(file.tree) {
            true => Ok(()),
            false => Box::pin(self.keep_range(&file, range, Replacement::Data, Stage::Admitted)).await,
        }
    }

    /// For pages that a mapping is about to get. No quota refuses their old data.
    pub(crate) async fn keep_before_stores(&self, ino: u64, range: Range<u64>) -> Result<(), Error> {
        let file = self.file(ino).await?;
        self.keep_range(&file, range, Replacement::Data, Stage::Accepted).await
    }

    async fn keep_range(
        &self,
        file: &File,
        range: Range<u64>,
        replacement: Replacement,
        stage: Stage,
    ) -> Result<(), Error> {
        if !self.may_have_snapshots() {
            return Ok(());
        }
        if replacement != Replacement::Data && file.tree != 0 && !self.is_unlimited() {
            Box::pin(self.require_quota_for_removal(file, &range)).await?;
        }
        for record in &file.map.objects {
            let object = record.reference(file.attr.ino);
            let range = file.layout.object_range(object.stripe, range.clone());
            if !range.is_empty() {
                let old = OldData { object, range, replacement, stage };
                match self.keep_old_data(file, old, replacement != Replacement::Data).await {
                    // The leader is of a release without snapshots.
                    Err(Error::Errno(Errno::NOSYS)) => break,
                    kept => _ = kept?,
                }
            }
        }
        Ok(())
    }
}

fn removal_of(range: &Range<u64>) -> Replacement {
    if range.end >= FILE_BYTES_MAX { Replacement::End } else { Replacement::Hole }
}
