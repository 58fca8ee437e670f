//! Replaces the address space of a stub by that of a moving process.

use super::copies;
use super::vdso::RedirectedVdso;
use crate::image::arch::{ADDRESSES_END, PAGE};
use crate::image::process::Process;
use crate::image::rings::placement;
use crate::image::tracee::{SCRATCH_BYTES, SyscallBatch, Tracee};
use crate::image::{Error, memory};
use crate::wire::process_image::Mapping;
use crate::wire::ranges;
use crate::wire::ranges::Range;
use std::collections::BTreeMap;
use std::os::fd::{AsRawFd, OwnedFd};

/// Descriptors 0 to 2 of a stub are its streams; this one is a pidfd of the mover, from which it takes files.
pub const MOVER: u64 = 3;
const MADV_GUARD_INSTALL: u64 = 102;
const RSEQ_UNREGISTER: u64 = 1;
const MOVE_TO: u64 = (libc::MREMAP_MAYMOVE | libc::MREMAP_FIXED) as u64;
pub const HUGE_PAGE: u64 = 2 << 20;

/// One of `pages` in each huge page that they fill only in part.
///
/// The first write there could allocate the whole huge page, which would multiply the memory of a sparse array. So each
/// of these is touched while huge pages are off, and the kernel then keeps to small ones around it.
pub fn sparse_pages(pages: &[Range]) -> Vec<u64> {
    let edges = pages.iter().flat_map(|range| [(range.start, range.start), (range.end, range.end - PAGE)]);
    let mut found = Vec::from_iter(edges.filter(|(edge, _)| edge % HUGE_PAGE != 0).map(|(_, page)| page));
    found.dedup_by_key(|page| *page / HUGE_PAGE);
    found
}

/// Mappings that a stub has at other addresses already, with pages that it shares with other stubs.
#[derive(Debug, Default)]
pub struct InheritedMemory {
    /// Where each is now, by its final start. It grows to its full length as it is moved.
    pub sources: BTreeMap<u64, Range>,
    /// The final addresses of the pages that it must drop.
    pub surplus: Vec<Range>,
}

/// A traced stub process whose address space is being rebuilt.
#[derive(Debug)]
pub struct TracedStub {
    pub tracee: Tracee,
    /// For a checkpoint of another kernel.
    pub old_vdso: Option<RedirectedVdso>,
    scratch: Range,
    special: Vec<Mapping>,
    /// Memory that pre-copy has filled.
    staged: Vec<Range>,
    inherited: InheritedMemory,
}

impl TracedStub {
    /// Stops the stub, empties its address space and moves the kernel's mappings to where `special` has them.
    pub fn clear(
        process: Process,
        scratch: u64,
        special: &[Mapping],
        inherited: InheritedMemory,
    ) -> Result<TracedStub, Error> {
        let mut tracee = Tracee::stop(process, false)?;
        let own = memory::special(process)?;
        tracee.take_control(memory::vdso(&own)?)?;
        tracee.map_scratch(scratch)?;
        let scratch = Range { start: scratch, end: scratch + 2 * SCRATCH_BYTES };
        let mut calls = tracee.calls();
        if let Ok([area @ (1..), length, signature]) = crate::sys::ptrace::rseq(process.0) {
            calls.must(
                "end a restartable sequence",
                libc::SYS_rseq,
                &[area, length, RSEQ_UNREGISTER, signature],
            );
        }
        for limit in crate::sys::limits::in_text(&process.text("limits")?) {
            let raised = calls.words(&[limit.hard, limit.hard]);
            calls.may(libc::SYS_prlimit64, &[0, limit.resource.into(), raised, 0]);
        }
        calls.must("close descriptors", libc::SYS_close_range, &[MOVER, u32::MAX.into(), 0]);
        let mover = calls.must("open the mover", libc::SYS_pidfd_open, &[std::process::id().into(), 0]);
        let kept = own.iter().map(Mapping::range).chain(inherited.sources.values().copied());
        let kept = ranges::union(&Vec::from_iter(kept), &[scratch]);
        unmap(&mut calls, &ranges::subtract(&[Range { start: 0, end: ADDRESSES_END }], &kept));
        // Move through spare addresses, since one mapping's new address may be another's old one.
        let (mut spare, mut moves) = (scratch.start + SCRATCH_BYTES, [Vec::new(), Vec::new()]);
        for wanted in special {
            let fits =
                |own: &&Mapping| own.special == wanted.special && own.range().len() == wanted.range().len();
            let own = own.iter().find(fits).ok_or_else(|| Error::refused("the kernel is another build"))?;
            moves[0].push([own.start, wanted.range().len(), spare]);
            moves[1].push([spare, wanted.range().len(), wanted.start]);
            spare += wanted.range().len() + PAGE;
        }
        for [from, length, to] in moves.concat() {
            calls.must("move the vDSO", libc::SYS_mremap, &[from, length, length, MOVE_TO, to]);
        }
        if tracee.run(process.0, &calls)?[mover] != MOVER {
            return Err(Error::refused("the stub lacks a standard stream"));
        }
        tracee.vdso_moved(memory::vdso(special)?.start.wrapping_sub(memory::vdso(&own)?.start));
        Ok(TracedStub {
            tracee,
            old_vdso: None,
            scratch,
            special: special.to_vec(),
            staged: Vec::new(),
            inherited,
        })
    }

    /// Maps anonymous memory for pre-copy.
    pub fn stage(&mut self, mappings: &[Mapping]) -> Result<(), Error> {
        let mut calls = self.tracee.calls();
        for mapping in mappings {
            map(&mut calls, mapping, mapping.range(), None);
            advise(&mut calls, mapping);
        }
        self.staged = ranges::union(&mappings.iter().map(Mapping::range).collect::<Vec<_>>(), &[]);
        self.check_free(&self.staged)?;
        self.tracee.run(self.tracee.leader(), &calls).map(drop)
    }

    fn check_free(&self, wanted: &[Range]) -> Result<(), Error> {
        match ranges::intersect(&[self.scratch], wanted).is_empty() {
            true => Ok(()),
            false => Err(Error::refused("its address space changed too much during the move")),
        }
    }

    /// Maps the final address space. Staged pages stay where their mapping is still tracked, except those in `discard`.
    pub fn lay_out(
        &mut self,
        mappings: &[Mapping],
        discard: &[Range],
        files: &BTreeMap<Vec<u8>, OwnedFd>,
    ) -> Result<(), Error> {
        let (special, plain): (Vec<&Mapping>, Vec<&Mapping>) =
            mappings.iter().partition(|mapping| !mapping.special.is_empty());
        if !special.iter().map(|mapping| mapping.range()).eq(self.special.iter().map(Mapping::range)) {
            return Err(Error::refused("it executed another program during the move"));
        }
        self.check_free(&mappings.iter().map(Mapping::range).collect::<Vec<_>>())?;
        let tracked: Vec<Range> =
            plain.iter().filter(|mapping| mapping.tracked).map(|mapping| mapping.range()).collect();
        let reused = ranges::intersect(&self.staged, &tracked);
        let mut calls = self.tracee.calls();
        unmap(&mut calls, &ranges::subtract(&self.staged, &reused));
        let mut fresh = Vec::new();
        for mapping in plain.iter().filter(|mapping| !mapping.is_ring()) {
            let Some(source) = self.inherited.sources.get(&mapping.start) else {
                fresh.push(mapping);
                continue;
            };
            let length = mapping.range().len();
            calls.must(
                "move memory",
                libc::SYS_mremap,
                &[source.start, source.len(), length, MOVE_TO, mapping.start],
            );
            protect(&mut calls, mapping);
        }
        for range in ranges::intersect(discard, &reused).iter().chain(&self.inherited.surplus) {
            calls.must(
                "discard pages",
                libc::SYS_madvise,
                &[range.start, range.len(), libc::MADV_DONTNEED as u64],
            );
        }
        for mapping in fresh.iter().filter(|mapping| mapping.file.is_none()) {
            for range in ranges::subtract(&[mapping.range()], &reused) {
                map(&mut calls, mapping, range, None);
            }
            if mapping.tracked {
                protect(&mut calls, mapping);
            }
        }
        // A shadow has the process's own limit on descriptors, so it takes only one file at a time.
        for (path, file) in files {
            let own =
                fresh.iter().filter(|mapping| mapping.file.as_ref().is_some_and(|file| file.path == *path));
            with_file(&mut calls, file, |calls, number| {
                own.for_each(|mapping| map_file(calls, mapping, number));
            });
        }
        plain.iter().for_each(|mapping| advise(&mut calls, mapping));
        for guard in plain.iter().flat_map(|mapping| &mapping.guards) {
            calls.must(
                "install guard pages",
                libc::SYS_madvise,
                &[guard.start, guard.len(), MADV_GUARD_INSTALL],
            );
        }
        self.tracee.run(self.tracee.leader(), &calls)?;
        placement::map(&mut self.tracee, mappings, files)?;
        self.old_vdso.iter().try_for_each(|old| self.tracee.write(old.address, &old.code))
    }

    /// Maps the [`copies`] as the process is to have them, once their pages have arrived.
    pub fn settle_copies(
        &mut self,
        mappings: &mut Vec<Mapping>,
        files: &BTreeMap<Vec<u8>, OwnedFd>,
    ) -> Result<(), Error> {
        let mut calls = self.tracee.calls();
        unmap(&mut calls, &Vec::from_iter(copies::settle(mappings).iter().map(Mapping::range)));
        for mapping in mappings.iter().filter(|mapping| mapping.copied_inode != 0) {
            let file = mapping.file.as_ref().and_then(|file| files.get(&file.path));
            let file = file.ok_or_else(|| Error::refused("the image is malformed"))?;
            // One with an alias is private already, and has its changed pages.
            let replaced =
                if mapping.alias == 0 { Some(mapping.clone()) } else { copies::part_beyond_end(mapping) };
            if let Some(replaced) = replaced {
                with_file(&mut calls, file, |calls, number| map_file(calls, &replaced, number));
            }
            protect(&mut calls, mapping);
            advise(&mut calls, mapping);
        }
        self.tracee.run(self.tracee.leader(), &calls).map(drop)
    }

    /// Touches the [`sparse_pages`] of those that are about to be written.
    pub fn keep_sparse(&mut self, pages: &[u64]) -> Result<(), Error> {
        let switch_off = |tracee: &mut Tracee, is_off: bool| {
            let arguments = [libc::PR_SET_THP_DISABLE as u64, is_off.into(), 0, 0, 0, 0];
            tracee.call("switch huge pages", libc::SYS_prctl, arguments).map(drop)
        };
        switch_off(&mut self.tracee, true)?;
        pages.iter().try_for_each(|page| self.tracee.write(*page, &[0]))?;
        switch_off(&mut self.tracee, false)
    }

    /// The private pages that the stub has in these mappings.
    pub fn pages(&self, mappings: &[Mapping]) -> Result<Vec<Range>, Error> {
        let areas = memory::areas(self.tracee.process)?;
        let found: Vec<Mapping> =
            areas.iter().map(|area| Mapping { file: Some(Default::default()), ..area.mapping() }).collect();
        let wanted: Vec<Range> = mappings.iter().map(Mapping::range).collect();
        Ok(ranges::intersect(&memory::pages(self.tracee.process, &areas, &found)?.all, &wanted))
    }

    /// Moves pages from `other`, which has the same layout, a few at a time.
    pub fn take_pages(&mut self, other: &mut TracedStub, pages: &[Range]) -> Result<(), Error> {
        for batch in ranges::batches(pages, 16 << 20, 1_024) {
            for part in ranges::batches(&batch, 256 << 10, 1).concat() {
                self.tracee.write(part.start, &other.tracee.read(part.start, part.len() as usize)?)?;
            }
            other.discard(&batch)?;
        }
        Ok(())
    }

    pub fn discard(&mut self, pages: &[Range]) -> Result<(), Error> {
        let mut calls = self.tracee.calls();
        for range in pages {
            calls.may(libc::SYS_madvise, &[range.start, range.len(), libc::MADV_DONTNEED as u64]);
        }
        self.tracee.run(self.tracee.leader(), &calls).map(drop)
    }
}

/// Gives the stub one of the mover's files for the duration of `work`.
pub fn with_file(calls: &mut SyscallBatch, file: &impl AsRawFd, work: impl FnOnce(&mut SyscallBatch, u64)) {
    calls.must("take a file", libc::SYS_pidfd_getfd, &[MOVER, file.as_raw_fd() as u64, 0]);
    work(calls, MOVER + 1);
    calls.may(libc::SYS_close, &[MOVER + 1]);
}

fn unmap(calls: &mut SyscallBatch, set: &[Range]) {
    for range in set {
        calls.must("unmap memory", libc::SYS_munmap, &[range.start, range.len()]);
    }
}

fn map_file(calls: &mut SyscallBatch, mapping: &Mapping, file: u64) {
    for part in [mapping].into_iter().chain(&copies::part_beyond_end(mapping)) {
        map(calls, part, part.range(), Some(file));
    }
}

fn map(calls: &mut SyscallBatch, mapping: &Mapping, range: Range, file: Option<u64>) {
    let flags = u64::from(mapping.flags) | libc::MAP_FIXED as u64;
    let (flags, number, offset) = match file {
        Some(number) => (flags, number, mapping.offset),
        None => (flags | libc::MAP_ANONYMOUS as u64, u64::MAX, 0),
    };
    let protection =
        if mapping.is_segment() { (libc::PROT_READ | libc::PROT_WRITE) as u32 } else { mapping.protection };
    calls.must(
        "map memory",
        libc::SYS_mmap,
        &[range.start, range.len(), protection.into(), flags, number, offset],
    );
}

pub(super) fn protect(calls: &mut SyscallBatch, mapping: &Mapping) {
    let arguments = [mapping.start, mapping.range().len(), mapping.protection.into()];
    calls.must("protect memory", libc::SYS_mprotect, &arguments);
}

pub(crate) fn advise(calls: &mut SyscallBatch, mapping: &Mapping) {
    for advice in &mapping.advice {
        calls.may(libc::SYS_madvise, &[mapping.start, mapping.range().len(), (*advice).into()]);
    }
}
