//! Makes one piece of an object's copies the same. Only summaries travel, and then the blocks that a copy lacks.
//!
//! Invariant: a block is overwritten only with bytes that are in hand and verified.

use super::ObjectError;
use super::copies::{ObjectReplicator, checked};
use super::store::Store;
use super::summary::{self, BlockVerdict, CopyTrust};
use crate::model::{BLOCK, Error, Extent, ObjectId, ObjectRef, StoreNumber, checksum};
use crate::peers::RemoteAccessGuard;
use crate::rpc::{
    Damage, ExtentSummary, MarkLost, OVERTAKEN, ObjectCall, ObjectList, ObjectRequest, ObjectResponse,
    Placement, RepairBasis, Summarize, TRANSFER_BYTES_MAX,
};
use bytes::Bytes;
use futures_util::future::join_all;
use rustix::io::Errno;
use std::ops::Range;

pub const PIECE_BYTES: u64 = TRANSFER_BYTES_MAX as u64;

/// A request to reconcile one piece of an object. The caller holds the piece's range lock.
pub struct ReconcileTask<'a> {
    pub object: ObjectRef,
    pub placement: &'a Placement,
    pub extent: Extent,
    /// Rewrite the bad blocks of current copies. Only the primary may.
    pub repairs: bool,
    pub primary_wins: bool,
    /// The stale copy that is to be made the same.
    pub target: Option<StoreNumber>,
}

impl ReconcileTask<'_> {
    /// An order that is valid only while the copy, or these `blocks` of the piece, are as its summary says.
    fn order(&self, copy: &CopySummary, blocks: Option<Range<usize>>, call: ObjectCall) -> ObjectRequest {
        let blocks = blocks
            .map(|blocks| Summarize { extent: self.part(&blocks), digest: copy.summary.digest_of(blocks) });
        let rebuild = self.placement.rebuild.filter(|_| self.target == Some(copy.holder));
        let basis = RepairBasis { rebuild, sequence: copy.summary.stamp.sequence, blocks };
        ObjectRequest { lives: self.placement.lives, ..ObjectRequest::repair(self.object, basis, call) }
    }

    fn part(&self, blocks: &Range<usize>) -> Extent {
        Extent {
            offset: self.extent.offset + blocks.start as u64 * BLOCK,
            length: blocks.len() as u64 * BLOCK,
        }
    }
}

#[derive(Default)]
pub struct ReconcileOutcome {
    /// The bytes of the piece that the object has.
    pub compared: u64,
    /// Where the next data is, in any copy.
    pub next: Option<u64>,
    pub damage: Vec<Damage>,
    /// Current copies that cannot be read or rewritten.
    pub broken: Vec<(StoreNumber, ObjectError)>,
    /// Some current copy could be read.
    pub has_source: bool,
    /// Some current copy could not be reached.
    pub omits_copy: bool,
}

struct CopySummary {
    holder: StoreNumber,
    trust: CopyTrust,
    summary: ExtentSummary,
}

/// How one copy's block has to be repaired.
#[derive(Clone, Copy, PartialEq)]
enum BlockRepair {
    Nothing,
    /// Take the block from the copy with this index.
    From(usize),
    Conflict,
    Lost,
}

impl ObjectReplicator {
    /// Fails if the target cannot be brought up to date.
    pub async fn reconcile(&self, task: &ReconcileTask<'_>) -> Result<ReconcileOutcome, ObjectError> {
        let (mut outcome, Extent { offset, length }) = (ReconcileOutcome::default(), task.extent);
        let mut copies = self.gather(task, &mut outcome).await?;
        let Some(first) = copies.first().filter(|first| first.trust == CopyTrust::Current) else {
            return Ok(outcome);
        };
        let end = first.summary.length.unwrap_or(u64::MAX).min(offset + length);
        outcome.next = copies.iter().filter_map(|copy| copy.summary.next_data).min();
        let (count, compared) =
            (copies.iter().map(|copy| copy.summary.blocks.len()).max().unwrap_or(0), copies.len());
        (outcome.has_source, outcome.compared) = (true, end.saturating_sub(offset).min(count as u64 * BLOCK));
        let mut verdicts = judge_all(&copies, count);
        if verdicts.contains(&BlockVerdict::Lost) {
            let others = task
                .placement
                .stale
                .iter()
                .map(|holder| StoreNumber(*holder))
                .filter(|holder| Some(*holder) != task.target);
            for holder in others {
                let summary =
                    self.summary_of(holder, ObjectId::from(task.object).into(), task.extent, None).await;
                copies.extend(
                    summary.ok().flatten().map(|summary| stale_copy(task, holder, summary, &copies[0])),
                );
            }
            verdicts = judge_all(&copies, count);
        }
        for copy in &copies[..compared] {
            let needs: Vec<BlockRepair> =
                (0..count).map(|at| need(task, &copies, copy, at, verdicts[at])).collect();
            let result =
                if task.repairs { self.restore(task, &copies, copy, &needs, end).await } else { Ok(false) };
            match result {
                _ if copy.trust != CopyTrust::Current => drop(result?),
                Ok(is_rewritten) => outcome.damage.extend(describe(copy, &needs, offset, is_rewritten)),
                Err(fault) => outcome.broken.push((copy.holder, fault)),
            }
        }
        Ok(outcome)
    }

    /// The summaries of the current copies that answer, and then the target's.
    async fn gather(
        &self,
        task: &ReconcileTask<'_>,
        outcome: &mut ReconcileOutcome,
    ) -> Result<Vec<CopySummary>, ObjectError> {
        let (object, local) = (task.placement.reference(task.object), self.peers.local_store());
        let own =
            summarize(&self.store, object, &Summarize { extent: task.extent, digest: Vec::new() }).await;
        let ask = async |holder, object| match holder == local {
            true => own.clone().map(Some),
            false => self.summary_of(holder, object, task.extent, own.as_ref().ok()).await,
        };
        let mut copies: Vec<CopySummary> = Vec::new();
        for (holder, summary) in task
            .placement
            .stores()
            .zip(join_all(task.placement.stores().map(|holder| ask(holder, object))).await)
        {
            match summary {
                Ok(Some(summary)) => copies.push(CopySummary { holder, trust: CopyTrust::Current, summary }),
                Ok(None) => outcome.omits_copy = true,
                Err(fault) => outcome.broken.push((holder, fault)),
            }
        }
        // If the object has no version, a copy whose files were emptied can be detected only by its length 0 and sequence number 0.
        if copies.iter().any(|copy| copy.summary.length > Some(0)) && !task.primary_wins {
            let emptied = copies
                .extract_if(.., |copy| copy.summary.length == Some(0) && copy.summary.stamp.sequence == 0);
            outcome.broken.extend(emptied.map(|copy| (copy.holder, ObjectError::Truncated)));
        }
        if let Some((first, others)) = copies.split_first_mut() {
            for other in others {
                self.compare_lengths(task, first, other, outcome).await;
            }
        }
        if let Some(holder) = task.target.filter(|_| !copies.is_empty()) {
            let summary = ask(holder, ObjectId::from(object).into()).await?.ok_or(Errno::NOTCONN)?;
            copies.push(stale_copy(task, holder, summary, &copies[0]));
        }
        Ok(copies)
    }

    async fn compare_lengths(
        &self,
        task: &ReconcileTask<'_>,
        first: &CopySummary,
        other: &mut CopySummary,
        outcome: &mut ReconcileOutcome,
    ) {
        let lengths =
            first.summary.length.zip(other.summary.length).filter(|(wanted, found)| wanted != found);
        // Compare lengths only in the object's last piece: while an earlier one is locked, a write may be extending both copies.
        let is_last = |length: u64| length < task.extent.offset + task.extent.length;
        let Some((wanted, found)) = lengths.filter(|(wanted, found)| is_last(*wanted) && is_last(*found))
        else {
            return;
        };
        let resize = task.order(other, None, ObjectCall::Prepare(wanted));
        let repaired = task.repairs
            && task.primary_wins
            && self.apply_on(other.holder, resize, &Bytes::new().into()).await.is_ok();
        if repaired {
            // Its last block has changed with its length.
            match self.summary_of(other.holder, task.object, task.extent, None).await {
                Ok(Some(summary)) => other.summary = summary,
                _ => other.summary.blocks.truncate(first.summary.blocks.len()),
            }
        }
        let what = format!("it has {found} bytes, and the copy on node {} has {wanted}", first.holder);
        outcome.damage.push(Damage { store: other.holder.0, what, repaired, is_conflict: !repaired });
    }

    /// The summary of one store's copy; `None` if its store is out of service.
    async fn summary_of(
        &self,
        holder: StoreNumber,
        object: ObjectRef,
        extent: Extent,
        own: Option<&ExtentSummary>,
    ) -> Result<Option<ExtentSummary>, ObjectError> {
        let summarize = Summarize { extent, digest: own.map(ExtentSummary::digest).unwrap_or_default() };
        let summary = match self.read_from(holder, object, ObjectCall::Summarize(summarize)).await {
            Err(ObjectError::OutOfService(_)) => return Ok(None),
            // That server runs format 2, which lacks this call.
            Err(ObjectError::System(Errno::NOSYS)) => {
                let (response, bytes) = self.read_from(holder, object, ObjectCall::Read(extent)).await?;
                let blocks = bytes.chunks(BLOCK as usize).map(summary::describe).zip(response.checksums);
                ExtentSummary {
                    blocks: blocks
                        .map(|(block, stored)| crate::rpc::BlockChecksums { stored, ..block })
                        .collect(),
                    ..ExtentSummary::default()
                }
            }
            reply => reply?.0.summary.unwrap_or_default(),
        };
        Ok(Some(match own.filter(|_| summary.is_same) {
            Some(own) => ExtentSummary { blocks: own.blocks.clone(), ..summary },
            None => summary,
        }))
    }

    async fn read_from(
        &self,
        holder: StoreNumber,
        object: ObjectRef,
        call: ObjectCall,
    ) -> Result<(ObjectResponse, Bytes), ObjectError> {
        let request = ObjectRequest { is_direct: true, ..ObjectRequest::new(object, call) };
        match self.peers.object(holder, request, Bytes::new(), &RemoteAccessGuard::default()).await {
            Ok((response, bytes)) => Ok((checked(response)?, bytes)),
            Err(error @ (Error::Down { .. } | Error::Unreachable { .. })) => {
                Err(ObjectError::OutOfService(error.to_string()))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Gives a copy what it `needs`, up to the offset `end`. False if some source has failed.
    async fn restore(
        &self,
        task: &ReconcileTask<'_>,
        copies: &[CopySummary],
        copy: &CopySummary,
        needs: &[BlockRepair],
        end: u64,
    ) -> Result<bool, ObjectError> {
        let (nothing, is_target) = (Bytes::new().into(), copy.trust != CopyTrust::Current);
        let (mut at, mut time, mut is_complete) = (0, None, true);
        for run in needs.chunk_by(BlockRepair::eq) {
            let (blocks, offset) = (at..at + run.len(), task.extent.offset + at as u64 * BLOCK);
            at = blocks.end;
            match run[0] {
                BlockRepair::From(source) if offset < end => {
                    let mut bytes = match self.fetch(task, &copies[source], blocks.clone()).await {
                        Err(_) if !is_target => {
                            is_complete = false;
                            continue;
                        }
                        fetched => fetched?,
                    };
                    bytes.truncate((end - offset) as usize);
                    if time.is_none() {
                        time = Some(self.time_of(copies[0].holder, task.object).await?);
                    }
                    let (checksums, time) = (checksum::of_range(offset, &bytes), time.unwrap_or(0));
                    let write = ObjectRequest {
                        checksums,
                        time,
                        is_repair: true,
                        ..task.order(copy, Some(blocks), ObjectCall::Write(offset))
                    };
                    match self.apply_on(copy.holder, write, &bytes.into()).await {
                        // An earlier attempt at this order may have done it.
                        Err(ObjectError::System(OVERTAKEN)) if !is_target => is_complete = false,
                        written => drop(written?),
                    }
                }
                BlockRepair::Lost if is_target => {
                    let unfit = |at| match copies[0].summary.block(at).stored {
                        stored if stored == copy.summary.block(at).actual => !stored,
                        stored => stored,
                    };
                    let lost = MarkLost {
                        first_block: offset / BLOCK,
                        checksums: blocks.clone().map(unfit).collect(),
                    };
                    self.apply_on(
                        copy.holder,
                        task.order(copy, Some(blocks), ObjectCall::MarkLost(lost)),
                        &nothing,
                    )
                    .await?;
                }
                _ => {}
            }
        }
        if time.is_some() && !is_target {
            self.peers.store(copy.holder, ObjectCall::SyncAndStat(ObjectList::of([task.object]))).await?;
        }
        Ok(is_complete)
    }

    /// Whole blocks of the piece, which must be what the summary says.
    async fn fetch(
        &self,
        task: &ReconcileTask<'_>,
        source: &CopySummary,
        blocks: Range<usize>,
    ) -> Result<Bytes, ObjectError> {
        let extent = task.part(&blocks);
        let (_, mut bytes) = self
            .read_from(source.holder, ObjectId::from(task.object).into(), ObjectCall::Read(extent))
            .await?;
        if (bytes.len() as u64) < extent.length {
            bytes = [&bytes[..], &vec![0; extent.length as usize - bytes.len()]].concat().into();
        }
        let expected = blocks.map(|at| source.summary.block(at).actual);
        if checksum::of_range(0, &bytes).into_iter().eq(expected) {
            Ok(bytes)
        } else {
            Err(ObjectError::CorruptInTransit)
        }
    }

    /// The mtime of the copy on `holder`, which a repair has to preserve.
    async fn time_of(&self, holder: StoreNumber, object: ObjectRef) -> Result<i64, ObjectError> {
        let (response, _) =
            self.read_from(holder, object, ObjectCall::Stat(ObjectList::of([object]))).await?;
        Ok(response.stats.first().map_or(0, |stat| stat.mtime))
    }
}

/// The summary of this server's copy.
pub async fn summarize(
    store: &Store,
    object: ObjectRef,
    Summarize { extent, digest }: &Summarize,
) -> Result<ExtentSummary, ObjectError> {
    if extent.length > PIECE_BYTES || !(extent.offset | extent.length).is_multiple_of(BLOCK) {
        return Err(Errno::INVAL.into());
    }
    let summary = match store.get(object).await? {
        Some(open) => {
            let summary = open.summarize(extent.offset..extent.offset.saturating_add(extent.length)).await?;
            Box::pin(store.sync_repairs(open)).await.map(|()| summary)?
        }
        None => ExtentSummary { length: Some(0), ..ExtentSummary::default() },
    };
    let is_same = !digest.is_empty() && summary.digest() == *digest;
    Ok(if is_same { ExtentSummary { is_same, blocks: Vec::new(), ..summary } } else { summary })
}

fn stale_copy(
    task: &ReconcileTask<'_>,
    holder: StoreNumber,
    summary: ExtentSummary,
    current: &CopySummary,
) -> CopySummary {
    let stamp = summary.stamp;
    let (theirs, note) =
        (current.summary.stamp, task.placement.notes.iter().find(|note| note.store == holder.0));
    // A file that was only opened gets a new version too.
    let has_version = (stamp.version == theirs.version && !theirs.is_changed)
        || note
            .and_then(|note| note.intact)
            .is_some_and(|intact| stamp.version >= intact.version && stamp.sequence != 0);
    let is_complete =
        has_version && stamp.sequence == theirs.sequence && stamp.version != 0 && !stamp.is_changed;
    CopySummary { holder, trust: if is_complete { CopyTrust::Complete } else { CopyTrust::Stale }, summary }
}

fn judge_all(copies: &[CopySummary], count: usize) -> Vec<BlockVerdict> {
    let block = |at| copies.iter().map(|copy| (copy.trust, copy.summary.block(at))).collect::<Vec<_>>();
    (0..count).map(|at| summary::judge(&block(at))).collect()
}

fn need(
    task: &ReconcileTask<'_>,
    copies: &[CopySummary],
    copy: &CopySummary,
    at: usize,
    verdict: BlockVerdict,
) -> BlockRepair {
    let (BlockVerdict::Right(source) | BlockVerdict::Conflict(source)) = verdict else {
        return BlockRepair::Lost;
    };
    let own = copy.summary.block(at);
    match own.is_valid() {
        true if own.has_bytes_of(&copies[source].summary.block(at)) => BlockRepair::Nothing,
        true if copy.trust == CopyTrust::Current && !task.primary_wins => BlockRepair::Conflict,
        _ => BlockRepair::From(source),
    }
}

/// The worst that is wrong with a current copy.
fn describe(copy: &CopySummary, needs: &[BlockRepair], offset: u64, is_rewritten: bool) -> Option<Damage> {
    let find = |wanted: fn(&BlockRepair) -> bool| needs.iter().position(wanted);
    let at = find(|need| *need == BlockRepair::Conflict)
        .or(find(|need| *need == BlockRepair::Lost))
        .or(find(|need| *need != BlockRepair::Nothing))?;
    let (block, place) =
        (copy.summary.block(at), format!("at offset {} of the object", offset + at as u64 * BLOCK));
    let what = match needs[at] {
        BlockRepair::Conflict => {
            format!("differs from the first copy {place}, and nothing tells which is newer, so both are kept")
        }
        _ if block.is_valid() => {
            format!("differs from the first copy {place} by a write that was never acknowledged")
        }
        _ if block.is_unreadable => format!("cannot be read {place}"),
        _ => format!("checksum mismatch {place}"),
    };
    let repaired = is_rewritten && matches!(needs[at], BlockRepair::From(_));
    Some(Damage { store: copy.holder.0, what, repaired, is_conflict: needs[at] == BlockRepair::Conflict })
}
