//! Lets the processes of a resume share pages again, as `sharing` has planned.
//!
//! Only fork(2) can share private pages, and the stubs fork while they still run this program. So a stub reads the
//! pages into *staging areas* at addresses that no process uses, where they are mere data. Each mapping is later moved
//! from there as a whole, because a program's own mremap(2) fails on one that consists of pieces.

use super::super::format::Reader;
use super::malformed;
use super::manifest::{ContainerManifest, SavedProcess};
use super::storage::RestoredFiles;
use crate::image::files::FileResolver;
use crate::image::memory::rebuild::{HUGE_PAGE, InheritedMemory};
use crate::image::process::Process;
use crate::image::{Error, ErrorContext, memory};
use crate::sys::staging::StagingArea;
use crate::wire::Credentials;
use crate::wire::process_image::Mapping;
use crate::wire::ranges::{self, Range};
use rustix::fs::OFlags;
use rustix::thread::{disable_transparent_huge_pages, transparent_huge_pages_are_disabled};
use std::fs::File;

/// Far from where the kernel puts programs and libraries.
const ADDRESSES: Range = Range { start: 0x3000_0000_0000, end: 0x5000_0000_0000 };
/// A stub's scratch memory, and the vDSO of another kernel, lie this near to the former's address.
const SCRATCH_REACH: u64 = 1 << 32;
const STAGING: &str = "restore memory that processes share";

/// The staging areas of the restorer or of a stub.
pub struct Staging<'a> {
    pub image: &'a Reader,
    pub files: &'a mut FileResolver,
    pub stored: &'a RestoredFiles<'a>,
    pub regions: Vec<PlacedRegion>,
}

pub struct PlacedRegion {
    region: Mapping,
    address: u64,
    /// Set once this process or an ancestor has mapped it.
    area: Option<StagingArea>,
}

/// Chooses the addresses. Each lies in its huge page as the region does, so that a move splits none.
pub fn place(manifest: &ContainerManifest) -> Result<Vec<PlacedRegion>, Error> {
    let mut used = Vec::from_iter(memory::areas(Process::own())?.iter().map(|area| area.range));
    for saved in &manifest.processes {
        used.extend(saved.image.iter().flat_map(|image| &image.mappings).map(Mapping::range));
        used.push(Range { start: saved.scratch, end: saved.scratch.saturating_add(SCRATCH_REACH) });
    }
    let mut free = ranges::subtract(&[ADDRESSES], &ranges::union(&used, &[]));
    let place = |region: &Mapping| {
        let needed = region.range().len().saturating_add(4 * HUGE_PAGE);
        let gap = free.iter_mut().find(|gap| gap.len() >= needed);
        let gap = gap
            .ok_or_else(|| Error::refused("its processes leave no addresses free for their shared pages"))?;
        let address = gap.start.next_multiple_of(HUGE_PAGE) + HUGE_PAGE + region.start % HUGE_PAGE;
        gap.start += needed;
        Ok(PlacedRegion { region: region.clone(), address, area: None })
    };
    manifest.regions.iter().map(place).collect()
}

impl Staging<'_> {
    /// Reads the pages that this process must have when it forks `child`.
    pub fn prepare_fork(&mut self, child: &SavedProcess) -> Result<(), Error> {
        for staged in &child.staged {
            let (area, start) = self.area(staged.region)?;
            let write = |address: u64, content: &[u8]| area.write(address.wrapping_sub(start), content);
            let were_disabled = transparent_huge_pages_are_disabled().context(STAGING)?;
            disable_transparent_huge_pages(true).context(STAGING)?;
            staged.sparse.iter().try_for_each(|address| write(*address, &[0])).context(STAGING)?;
            disable_transparent_huge_pages(were_disabled).context(STAGING)?;
            let mut records = self.image.section(staged.records)?;
            while let Some(record) = records.next_record()? {
                let runs = record.runs(&[Range { start: 0, end: u64::MAX }]);
                runs.into_iter()
                    .try_for_each(|(address, content)| write(address, content))
                    .context(STAGING)?;
            }
        }
        // Each child would keep a version of the read buffer.
        crate::sys::memory::trim_heap();
        Ok(())
    }

    /// The area of a region, and the address that its first page will have.
    fn area(&mut self, number: u32) -> Result<(StagingArea, u64), Error> {
        let PlacedRegion { region, address, area } =
            self.regions.get_mut(number as usize).ok_or_else(malformed)?;
        if let Some(area) = area {
            return Ok((*area, region.start));
        }
        let user = Credentials { uid: rustix::process::geteuid().as_raw(), ..Credentials::default() };
        let file = region.file.as_ref().map(|file| match file.segment {
            Some(index) => self.stored.open(index as usize, OFlags::RDONLY),
            None => self.files.open(file, OFlags::RDONLY, &user),
        });
        let file = file.transpose()?.map(File::from);
        let range = Range { start: *address, end: *address + region.range().len() };
        let source = file.as_ref().map(|file| (file, region.offset));
        let mapped = StagingArea::map(range, region.flags.cast_signed(), source, region.wants_huge_pages());
        Ok((*area.insert(mapped.context(STAGING)?), region.start))
    }

    /// Where the stub of a process has its inherited mappings.
    pub fn inherited_by(&self, saved: &SavedProcess) -> Result<InheritedMemory, Error> {
        let mut memory = InheritedMemory::default();
        for inheritance in &saved.inherited {
            let PlacedRegion { region, address, .. } =
                self.regions.get(inheritance.region as usize).ok_or_else(malformed)?;
            for mapping in &inheritance.mappings {
                if ![region.start, mapping.start, mapping.end, region.end].is_sorted() {
                    return Err(malformed());
                }
                let start = address + (mapping.start - region.start);
                let own_start = inheritance.moved.get(&mapping.start).unwrap_or(&mapping.start);
                memory.sources.insert(*own_start, Range { start, end: start + mapping.len() });
            }
            memory.surplus.extend(&inheritance.surplus);
        }
        Ok(memory)
    }
}
