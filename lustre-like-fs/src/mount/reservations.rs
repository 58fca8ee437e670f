//! Reserves quota and disk space when a hole is paged in for a mapping, so that a store that would not fit gets SIGBUS.
//!
//! FUSE sends no request for a store into a page, so the read that fills the page is the last chance to refuse it. Most such
//! pages may never be stored into. So the read takes only quota credit, which adds nothing to the usage. When a settlement
//! has voided that credit and little is left, the owner's pages are recalled: the dirty ones become usage, and the clean ones
//! are dropped. Space is allocated only
//! on a store that is nearly full.
//!
//! A page can also become writable without such a read, for example if a read-only descriptor has filled it. So no quota
//! refuses a write-back: its program could no longer be told.

use super::mapped_buffers::{may_be_reading, writable_mappings};
use super::{RequestTask, processes};
use crate::checksum::{BLOCK, ZEROS};
use crate::error::Error;
use crate::rpc::{AllocateMode, QuotaOwner, Round};
use bytes::Bytes;
use parking_lot::Mutex;
use rangemap::RangeSet;
use rustix::io::Errno;
use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::time::Duration;
use tokio::task::spawn_blocking;

/// A faulting thread can hold the lock that reading its mappings needs. After this time it is taken to have a writable one.
const MAPS_WAIT: Duration = Duration::from_secs(1);

/// By inode, the pages that have been filled through handles that are open for writing.
#[derive(Default)]
pub struct Reservations(Mutex<HashMap<u64, FilledFile>>);

#[derive(Default)]
struct FilledFile {
    handles: HashSet<u64>,
    /// What a recall has to write back and drop.
    pages: RangeSet<u64>,
    holes: Option<FilledHoles>,
    /// A write-back has exceeded a quota since the last hole was paged in.
    is_beyond_quota: bool,
}

/// The holes that have been paged in since the file's last recall.
struct FilledHoles {
    owner: QuotaOwner,
    bytes: u64,
    /// Their credit is from this round. The next settlement voids it.
    round: Round,
}

pub(super) enum Reserved {
    /// The pages may be given to the kernel.
    Done,
    /// The credit does not cover this owner's pages, so they have to be recalled. Try again after that.
    AfterRecall(QuotaOwner),
}

impl Reservations {
    /// The kernel has locked these pages until they are filled, so no recall that starts from now on may wait for them.
    pub fn begin_fill(&self, ino: u64, handle: u64, range: Range<u64>) {
        let mut files = self.0.lock();
        let file = files.entry(ino).or_default();
        file.handles.insert(handle);
        if !range.is_empty() {
            file.pages.remove(range);
        }
    }

    fn end_fill(&self, ino: u64, range: Range<u64>) {
        if let Some(file) = self.0.lock().get_mut(&ino).filter(|_| !range.is_empty()) {
            file.pages.insert(range);
        }
    }

    /// Records that a quota has no room for a write-back through `handle`, which goes on all the same.
    pub fn note_beyond_quota(&self, ino: u64, handle: u64) {
        let mut files = self.0.lock();
        let file = files.entry(ino).or_default();
        file.handles.insert(handle);
        file.is_beyond_quota = true;
    }

    /// Whether a write-back need not ask for credit after such a refusal. Each refusal costs a settlement.
    pub fn is_exempt(&self, ino: u64) -> bool {
        self.0.lock().get(&ino).is_some_and(|file| file.is_beyond_quota)
    }

    pub fn release(&self, ino: u64, handle: u64) {
        let mut files = self.0.lock();
        if files.get_mut(&ino).is_some_and(|file| file.handles.remove(&handle) && file.handles.is_empty()) {
            files.remove(&ino);
        }
    }

    /// The bytes of an owner's holes whose credit is not from this round.
    fn uncovered(&self, owner: QuotaOwner, round: Round) -> u64 {
        let files = self.0.lock();
        let holes = files.values().filter_map(|file| file.holes.as_ref());
        holes.filter(|holes| holes.owner == owner && holes.round != round).map(|holes| holes.bytes).sum()
    }

    /// Records `bytes` more holes of a file, and that all of the owner's holes have credit from `round`.
    fn cover(&self, ino: u64, owner: QuotaOwner, bytes: u64, round: Round) {
        let mut files = self.0.lock();
        if let Some(file) = files.get_mut(&ino) {
            let bytes = bytes + file.holes.as_ref().map_or(0, |holes| holes.bytes);
            (file.holes, file.is_beyond_quota) = (Some(FilledHoles { owner, bytes, round }), false);
        }
        let holes = files.values_mut().filter_map(|file| file.holes.as_mut());
        holes.filter(|holes| holes.owner == owner).for_each(|holes| holes.round = round);
    }

    fn begin_recall(&self, owner: QuotaOwner) -> Vec<(u64, RangeSet<u64>)> {
        let mut files = self.0.lock();
        let begin = |(ino, file): (&u64, &mut FilledFile)| {
            file.holes.take_if(|holes| holes.owner == owner)?;
            Some((*ino, std::mem::take(&mut file.pages)))
        };
        files.iter_mut().filter_map(begin).collect()
    }
}

impl RequestTask {
    /// For a read that fills the pages of `range` with `pieces`, under its lock. EDQUOT or ENOSPC only if a mapping asks for
    /// a hole.
    pub(super) async fn reserve(&self, range: Range<u64>, pieces: &[Bytes]) -> Result<Reserved, Error> {
        let (client, ino) = (self.client(), self.header.nodeid);
        let filled = range.start..range.start + pieces.iter().map(|piece| piece.len() as u64).sum::<u64>();
        let reserved = match self.reserve_zeros(&filled, pieces).await {
            // A program may have written these zeros, to be safe from SIGBUS.
            Err(Error::Errno(Errno::DQUOT | Errno::NOSPC)) if !client.has_hole(ino, &filled).await? => {
                Reserved::Done
            }
            reserved => reserved?,
        };
        if matches!(reserved, Reserved::Done) {
            self.mount.reservations.end_fill(ino, range);
        }
        Ok(reserved)
    }

    /// Takes each block of zeros in a sparse file for a hole, which saves asking the stores.
    async fn reserve_zeros(&self, filled: &Range<u64>, pieces: &[Bytes]) -> Result<Reserved, Error> {
        let (client, ino, reservations) = (self.client(), self.header.nodeid, &self.mount.reservations);
        let blocks = pieces.iter().flat_map(|piece| piece.chunks(BLOCK as usize));
        let bytes = blocks.filter(|block| ZEROS.starts_with(block)).count() as u64 * BLOCK;
        if bytes > 0
            && let Some((attr, owner)) = client.sparse_file(ino).await?
        {
            if attr.blocks == 0 {
                // From now on the file is shown with a block.
                client.cache().inspect(|cache| _ = cache.notifier().invalidate_attributes(ino));
            }
            match client.charge_bytes(owner, bytes).await {
                Err(Error::Errno(Errno::DQUOT))
                    if self.is_populating().await || !self.may_be_page_fault().await =>
                {
                    return Ok(Reserved::Done);
                }
                charged => charged?,
            }
            let round = client.credits.round();
            let uncovered = reservations.uncovered(owner, round);
            // Asking the leader for this much could start a settlement, which would void the credit of other nodes' pages.
            if uncovered > 0 && !client.charge_from_credit(owner, uncovered) {
                return Ok(Reserved::AfterRecall(owner));
            }
            reservations.cover(ino, owner, bytes, round);
            if client.is_short_of_space(ino, filled).await? && self.may_be_page_fault().await {
                let mode = i32::from(AllocateMode::KeepSize).cast_unsigned();
                client.allocate_open(ino, mode, filled.start, filled.end - filled.start).await?;
            }
        }
        Ok(Reserved::Done)
    }

    /// Writes back and drops the pages of those files of `owner` that have holes paged in.
    pub(super) async fn recall_pages(&self, owner: QuotaOwner) {
        let (mount, files) = (self.mount.clone(), self.mount.reservations.begin_recall(owner));
        // A task of its own ends the recall even if the caller is killed.
        let recall = tokio::spawn(async move {
            let Some(cache) = mount.client.cache() else { return };
            for (ino, ranges) in files {
                for range in ranges {
                    cache.invalidate_pages(ino, range).await;
                }
            }
        });
        let _ = recall.await;
    }

    /// Whether the caller is in `mlock`, or maps with `MAP_POPULATE`. The kernel then repeats a refused read for ever.
    async fn is_populating(&self) -> bool {
        const CALLS: [libc::c_long; 5] =
            [libc::SYS_mmap, libc::SYS_mremap, libc::SYS_mlock, libc::SYS_mlock2, libc::SYS_mlockall];
        let call = processes::system_call(&*self.mount.processes, self.header.pid).await;
        let number = call.split(' ').next().and_then(|number| number.parse().ok());
        number.is_some_and(|number| CALLS.contains(&number))
    }

    /// False if the caller cannot store into the file through a mapping, is reading the file, or cannot be seen. A read-ahead may
    /// count as a fault: when it is refused, the kernel asks again for the page that it needs.
    async fn may_be_page_fault(&self) -> bool {
        let (access, thread, ino) = (&*self.mount.processes, self.header.pid, self.header.nodeid);
        let task = access.procfs().join(thread.to_string());
        let examined = task.clone();
        let mappings = spawn_blocking(move || writable_mappings(&examined, |mapped| mapped == ino));
        if matches!(tokio::time::timeout(MAPS_WAIT, mappings).await, Ok(Ok(mappings)) if mappings.is_empty())
        {
            return false;
        }
        let call = processes::system_call(access, thread).await;
        !call.is_empty() && !may_be_reading(&task, &call, ino)
    }
}
