//! The pages that the kernel has of files that a mapping can store into, and the quota credit that covers them. Pure.

use super::Reservations;
use crate::rpc::{QuotaOwner, Round, WRITING_HANDLE};
use rangemap::RangeSet;
use std::collections::{HashMap, HashSet};
use std::ops::Range;

/// The most holes of one owner that the kernel may hold without credit. It is twice what the read-ahead has in flight,
/// so that a reader gets to use its pages before they are recalled.
const UNRESERVED_BYTES_MAX: u64 = 16 << 20;
/// When an owner has stored this much into such holes, only read(2) gets more of them.
const OVERDRAFT_BYTES_MAX: u64 = 16 << 20;
/// After this many recalls with no new page in between, a file's program is making no progress.
const IDLE_RECALLS_MAX: u32 = 2;

#[derive(Default)]
pub(super) struct PageTable {
    /// By inode, the files that are open for reading and writing on this node.
    files: HashMap<u64, FilledFile>,
    /// The bytes that each owner has stored into holes without credit, since it last had credit for a hole.
    overdrafts: HashMap<QuotaOwner, u64>,
}

#[derive(Default)]
struct FilledFile {
    handles: HashSet<u64>,
    /// What a recall has to write back and drop.
    pages: RangeSet<u64>,
    /// The pages that have been filled at any time, and the recalls since the last new one.
    ever_filled: RangeSet<u64>,
    idle_recalls: u32,
    holes: Option<FilledHoles>,
    /// The holes that were paged in without credit. They outlast the start of a recall, whose write-backs count.
    unreserved: Option<(QuotaOwner, RangeSet<u64>)>,
    /// A write-back has exceeded a quota since the last hole was paged in with credit.
    is_beyond_quota: bool,
}

/// The holes that have been paged in since the file's last recall.
struct FilledHoles {
    owner: QuotaOwner,
    bytes: u64,
    /// The credit for `bytes` is from this round. The next settlement voids it.
    round: Round,
    unreserved_bytes: u64,
}

impl FilledFile {
    fn holes_of(&mut self, owner: QuotaOwner) -> &mut FilledHoles {
        let none = FilledHoles { owner, bytes: 0, round: Round::default(), unreserved_bytes: 0 };
        let holes = self.holes.get_or_insert(none);
        holes.owner = owner;
        holes
    }
}

impl PageTable {
    fn holes_of(&mut self, owner: QuotaOwner) -> impl Iterator<Item = &mut FilledHoles> {
        self.files
            .values_mut()
            .filter_map(|file| file.holes.as_mut())
            .filter(move |holes| holes.owner == owner)
    }
}

pub(super) fn length(ranges: &RangeSet<u64>) -> u64 {
    ranges.iter().map(|range| range.end - range.start).sum()
}

impl Reservations {
    /// Records a handle through which a mapping can store. True if the file has no other.
    pub(super) fn open(&self, ino: u64, handle: u64) -> bool {
        let mut table = self.pages.lock();
        let handles = &mut table.files.entry(ino).or_default().handles;
        handles.insert(handle);
        handles.len() == 1
    }

    /// Whether the file is open for reading and writing on this node.
    pub fn is_mappable(&self, ino: u64) -> bool {
        self.pages.lock().files.contains_key(&ino)
    }

    pub fn release(&self, ino: u64, handle: u64) {
        let files = &mut self.pages.lock().files;
        if files.get_mut(&ino).is_some_and(|file| file.handles.remove(&handle) && file.handles.is_empty()) {
            files.remove(&ino);
        }
    }

    /// The kernel has locked these pages until they are filled, so no recall that starts from now on may wait for them.
    /// False if no mapping can store into them, and so they need no reservation.
    pub fn begin_fill(&self, ino: u64, handle: u64, range: Range<u64>) -> bool {
        if handle & WRITING_HANDLE != 0 {
            // An earlier daemon may have opened the handle.
            self.open(ino, handle);
        }
        let mut table = self.pages.lock();
        let Some(file) = table.files.get_mut(&ino) else { return false };
        if !range.is_empty() {
            file.unreserved.iter_mut().for_each(|(_, holes)| holes.remove(range.clone()));
            file.pages.remove(range);
        }
        true
    }

    pub(super) fn end_fill(&self, ino: u64, range: Range<u64>) {
        if let Some(file) = self.pages.lock().files.get_mut(&ino).filter(|_| !range.is_empty()) {
            if file.ever_filled.gaps(&range).next().is_some() {
                file.ever_filled.insert(range.clone());
                file.idle_recalls = 0;
            }
            file.pages.insert(range);
        }
    }

    /// Whether recalls keep dropping pages that are needed again. One instruction can need several pages at once, and
    /// would never end if the credit covered only the read-ahead of one.
    pub(super) fn is_thrashing(&self, ino: u64) -> bool {
        self.pages.lock().files.get(&ino).is_some_and(|file| file.idle_recalls > IDLE_RECALLS_MAX)
    }

    /// Records that a quota has no room for the write-back of `range` through `handle`, which goes on all the same.
    pub fn note_beyond_quota(&self, ino: u64, handle: u64, range: Range<u64>) {
        let PageTable { files, overdrafts } = &mut *self.pages.lock();
        let file = files.entry(ino).or_default();
        file.handles.insert(handle);
        file.is_beyond_quota = true;
        if let Some((owner, holes)) = file.unreserved.as_mut().filter(|(_, holes)| holes.overlaps(&range)) {
            let stored =
                holes.overlapping(&range).map(|hole| hole.end.min(range.end) - hole.start.max(range.start));
            *overdrafts.entry(*owner).or_default() += stored.sum::<u64>();
            holes.remove(range);
        }
    }

    /// Whether a write-back need not ask for credit after such a refusal. Each refusal costs a settlement.
    pub fn is_exempt(&self, ino: u64) -> bool {
        self.pages.lock().files.get(&ino).is_some_and(|file| file.is_beyond_quota)
    }

    /// Whether only read(2) gets more of this owner's holes without credit.
    pub(super) fn is_overdrawn(&self, owner: QuotaOwner) -> bool {
        self.pages.lock().overdrafts.get(&owner).is_some_and(|bytes| *bytes > OVERDRAFT_BYTES_MAX)
    }

    /// Records holes that a reader gets without credit. False if the owner's earlier ones have to be recalled first.
    pub(super) fn admit_without_credit(&self, ino: u64, owner: QuotaOwner, holes: &RangeSet<u64>) -> bool {
        let (mut table, bytes) = (self.pages.lock(), length(holes));
        let held: u64 = table.holes_of(owner).map(|holes| holes.unreserved_bytes).sum();
        if held > 0 && held + bytes > UNRESERVED_BYTES_MAX {
            return false;
        }
        if let Some(file) = table.files.get_mut(&ino) {
            file.holes_of(owner).unreserved_bytes += bytes;
            let mut unreserved = file.unreserved.take().map(|(_, earlier)| earlier).unwrap_or_default();
            unreserved.extend(holes.iter().cloned());
            file.unreserved = Some((owner, unreserved));
        }
        true
    }

    /// The bytes of an owner's holes whose credit is not from this round.
    pub(super) fn uncovered(&self, owner: QuotaOwner, round: Round) -> u64 {
        self.pages.lock().holes_of(owner).filter(|holes| holes.round != round).map(|holes| holes.bytes).sum()
    }

    /// Records `bytes` more holes of a file, and that all of the owner's holes with credit have it from `round`.
    pub(super) fn cover(&self, ino: u64, owner: QuotaOwner, bytes: u64, round: Round) {
        let mut table = self.pages.lock();
        if let Some(file) = table.files.get_mut(&ino) {
            file.holes_of(owner).bytes += bytes;
            file.is_beyond_quota = false;
        }
        table.holes_of(owner).for_each(|holes| holes.round = round);
        table.overdrafts.remove(&owner);
    }

    /// Returns the pages that have to be written back and dropped, by inode.
    pub(super) fn begin_recall(&self, owner: QuotaOwner) -> Vec<(u64, RangeSet<u64>)> {
        let begin = |(ino, file): (&u64, &mut FilledFile)| {
            file.holes.take_if(|holes| holes.owner == owner)?;
            file.idle_recalls = file.idle_recalls.saturating_add(1);
            Some((*ino, std::mem::take(&mut file.pages)))
        };
        self.pages.lock().files.iter_mut().filter_map(begin).collect()
    }
}
