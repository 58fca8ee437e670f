//! Finds the pages that the processes of a frozen container share through fork(2), and plans how a resume shares them
//! again (see `staging`).
//!
//! Only the machine's root may see which frame a page has. So processes that stem from one execve(2) are compared by
//! content, at the addresses where the page map of any of them shows a shared page. A mapping that has moved since the
//! fork is compared at the addresses of its relatives (see `moves`).

mod lineage;
mod moves;

pub use moves::Shift;

use super::manifest::{ContainerManifest, Inheritance};
use crate::image::arch::PAGE;
use crate::image::memory::PrivatePages;
use crate::image::memory::reader::PageReader;
use crate::image::process::Process;
use crate::image::{Error, ErrorContext};
use crate::wire::process_image::Mapping;
use crate::wire::ranges::{self, Range};
use lineage::{Deal, Lineage, Version};
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_128;

/// Relatives that share less, such as a shell and its subshell, are saved apart. Release 0.3 can then resume the image.
const SHARED_BYTES_MIN: u64 = 1 << 20;
const WINDOW_BYTES: u64 = 256 << 10;
const WINDOWS_PER_THREAD_MIN: usize = 64;
const THREADS_MAX: usize = 32;

/// Sets of pages, by the index of a process in the manifest.
pub type PagesByProcess = BTreeMap<usize, Vec<Range>>;
/// Sets of pages of a region, by the process that has them and the shift from its addresses to the region's.
pub type PagesBySource = BTreeMap<(usize, Shift), Vec<Range>>;

/// Which pages of the processes an image holds, and for whom.
#[derive(Default)]
pub struct SharingPlan {
    /// What each process with relatives inherits, and so need not store.
    pub inherited: PagesByProcess,
    /// By a process and a region, the pages that are staged before the process is forked, and from whom to read them.
    pub staged: BTreeMap<(usize, u32), PagesBySource>,
}

/// A mapping of a process, as a part of a region.
#[derive(Clone, Copy)]
struct Part<'a> {
    index: usize,
    mapping: &'a Mapping,
    /// Its addresses in the region. Those of one process do not overlap.
    range: Range,
    /// From the process's addresses to the region's.
    shift: Shift,
}

/// A process that has mappings in a region.
struct Member<'a> {
    index: usize,
    reader: &'a PageReader,
    /// In the order of their addresses in the region.
    parts: &'a [Part<'a>],
    pages: &'a [Range],
}

impl Member<'_> {
    /// Splits pages of the region by the parts in which they lie.
    fn split(&self, pages: &[Range]) -> Vec<(Shift, Range)> {
        let mut runs = Vec::new();
        for run in pages {
            let first = self.parts.partition_point(|part| part.range.end <= run.start);
            for Part { range, shift, .. } in
                self.parts[first..].iter().take_while(|part| part.range.start < run.end)
            {
                runs.push((*shift, Range { start: run.start.max(range.start), end: run.end.min(range.end) }));
            }
        }
        runs
    }

    /// The process's own addresses of pages of the region.
    fn own_addresses(&self, pages: &[Range]) -> Vec<Range> {
        self.split(pages).into_iter().map(|(shift, run)| shift.reversed().apply(run)).collect()
    }

    fn inheritance(&self, region: u32, surplus: &[Range]) -> Inheritance {
        let moved = self.parts.iter().filter(|part| part.shift != Shift::NONE);
        Inheritance {
            region,
            mappings: self.parts.iter().map(|part| part.range).collect(),
            surplus: self.own_addresses(surplus),
            moved: moved.map(|part| (part.range.start, part.mapping.start)).collect(),
        }
    }
}

/// The outcome of a comparison of a region's members.
#[derive(Default)]
struct Comparison {
    /// By the process that is forked next, and the one from which they are read.
    staged: BTreeMap<(usize, usize), Vec<Range>>,
    inherited: PagesByProcess,
    surplus: PagesByProcess,
}

/// Mappings can be cut from one staging area if this is equal.
fn kind_of(mapping: &Mapping) -> (u32, bool, Option<(&[u8], u64)>) {
    let file = mapping.file.as_ref().map(|file| (&file.path[..], mapping.start.wrapping_sub(mapping.offset)));
    (mapping.flags, mapping.wants_huge_pages(), file)
}

/// Fills in the manifest's regions, and what its processes inherit. `pages` has those of each process with an image.
pub fn plan(
    manifest: &mut ContainerManifest,
    pages: &BTreeMap<usize, &PrivatePages>,
) -> Result<SharingPlan, Error> {
    let (mut plan, lineage, mut inheritances) =
        (SharingPlan::default(), Lineage::of(&manifest.processes), Vec::new());
    // The auxiliary vector has the random addresses that execve(2) has chosen.
    let mut families = BTreeMap::<_, Vec<_>>::new();
    for index in lineage.children_first() {
        if let Some(image) = &manifest.processes[index].image {
            families.entry(&image.auxv).or_default().push((index, &image.mappings));
        }
    }
    for family in families.values() {
        let mut shared =
            family.iter().fold(Vec::new(), |all, (index, _)| ranges::union(&all, &pages[index].shared));
        if ranges::bytes(&shared) * (family.len() as u64 - 1) < SHARED_BYTES_MIN {
            continue;
        }
        let (mut kinds, mut readers) = (BTreeMap::<_, Vec<Part<'_>>>::new(), BTreeMap::new());
        for &(index, mappings) in family {
            readers.insert(index, PageReader::of(Process(manifest.processes[index].pid))?);
            let own = ranges::intersect(&shared, &pages[&index].all);
            for mapping in
                mappings.iter().filter(|mapping| !ranges::intersect(&[mapping.range()], &own).is_empty())
            {
                let part = Part { index, mapping, range: mapping.range(), shift: Shift::NONE };
                kinds.entry(kind_of(mapping)).or_default().push(part);
            }
        }
        for parts in kinds.values_mut() {
            shared = ranges::union(&shared, &moves::align(parts, pages, &readers)?);
        }
        for (region, parts) in kinds.values().flat_map(|parts| regions(parts)) {
            let members = Vec::from_iter(parts.chunk_by(|one, next| one.index == next.index).map(|parts| {
                let index = parts[0].index;
                Member { index, reader: &readers[&index], parts, pages: &pages[&index].all }
            }));
            let mut found =
                compare_in_parallel(&lineage, &members, &ranges::intersect(&[region.range()], &shared))?;
            let number = manifest.regions.len() as u32;
            manifest.regions.extend((!found.staged.is_empty()).then_some(region));
            for ((child, source), pages) in found.staged {
                let sources = plan.staged.entry((child, number)).or_default();
                let member =
                    members.iter().find(|member| member.index == source).expect("a version is a member's");
                for (shift, run) in member.split(&pages) {
                    ranges::push(sources.entry((source, shift)).or_default(), run);
                }
            }
            for member in members {
                let Some(inherited) = found.inherited.remove(&member.index) else { continue };
                plan.inherited.entry(member.index).or_default().extend(member.own_addresses(&inherited));
                let surplus = found.surplus.remove(&member.index).unwrap_or_default();
                inheritances.push((member.index, member.inheritance(number, &surplus)));
            }
        }
    }
    plan.inherited.values_mut().for_each(|pages| pages.sort_by_key(|range| range.start));
    inheritances
        .into_iter()
        .for_each(|(index, inheritance)| manifest.processes[index].inherited.push(inheritance));
    Ok(plan)
}

/// Joins the mappings of one kind that overlap. Returns each region with its parts, which keep their order.
fn regions<'a>(parts: &[Part<'a>]) -> Vec<(Mapping, Vec<Part<'a>>)> {
    let (first, all) = (parts[0].mapping, Vec::from_iter(parts.iter().map(|part| part.range)));
    let mut regions = Vec::from_iter(ranges::union(&all, &[]).into_iter().map(|Range { start, end }| {
        let offset = first.offset.wrapping_add(start).wrapping_sub(first.start);
        (Mapping { start, end, offset, guards: Vec::new(), ..first.clone() }, Vec::new())
    }));
    for part in parts {
        let place = regions.partition_point(|(region, _)| region.end <= part.range.start);
        regions[place].1.push(*part);
    }
    regions
}

/// Each shared page is read once for each process that has it, so the job's idle cores divide the addresses.
fn compare_in_parallel(
    lineage: &Lineage,
    members: &[Member<'_>],
    pages: &[Range],
) -> Result<Comparison, Error> {
    fn append<K: Ord>(all: &mut BTreeMap<K, Vec<Range>>, later: BTreeMap<K, Vec<Range>>) {
        later.into_iter().for_each(|(key, pages)| all.entry(key).or_default().extend(pages));
    }
    let windows = ranges::batches(pages, WINDOW_BYTES, 1).concat();
    let cores = rustix::thread::sched_getaffinity(None).map_or(1, |cores| cores.count() as usize);
    let mut parts =
        windows.chunks(windows.len().div_ceil(cores.min(THREADS_MAX)).max(WINDOWS_PER_THREAD_MIN));
    std::thread::scope(|scope| {
        let first = parts.next().unwrap_or_default();
        let start =
            |part| std::thread::Builder::new().spawn_scoped(scope, move || compare(lineage, members, part));
        let threads = parts.map(start).collect::<Result<Vec<_>, _>>().context("start a thread")?;
        let mut all = compare(lineage, members, first)?;
        for thread in threads {
            let later = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            append(&mut all.staged, later.staged);
            append(&mut all.inherited, later.inherited);
            append(&mut all.surplus, later.surplus);
        }
        Ok(all)
    })
}

fn compare(lineage: &Lineage, members: &[Member<'_>], windows: &[Range]) -> Result<Comparison, Error> {
    let (mut found, mut content) = (Comparison::default(), Vec::new());
    let indices = Vec::from_iter(members.iter().map(|member| member.index));
    for window in windows {
        let mut start = window.start;
        for run in versions_in(*window, members, &mut content)?.chunk_by(|one, next| one == next) {
            let pages = Range { start, end: start + run.len() as u64 * PAGE };
            let Deal { staged, held } = lineage.deal(&indices, &run[0]);
            for (child, Version(source)) in staged {
                ranges::push(found.staged.entry((child, source)).or_default(), pages);
            }
            for ((index, own), held) in
                indices.iter().zip(&run[0]).zip(held).filter(|(_, held)| held.is_some())
            {
                match own {
                    None => ranges::push(found.surplus.entry(*index).or_default(), pages),
                    _ if *own == held => ranges::push(found.inherited.entry(*index).or_default(), pages),
                    Some(_) => {}
                }
            }
            start = pages.end;
        }
    }
    Ok(found)
}

/// For each page of `window`, the version of each member that has one.
fn versions_in(
    window: Range,
    members: &[Member<'_>],
    content: &mut Vec<u8>,
) -> Result<Vec<Vec<Option<Version>>>, Error> {
    let count = (window.len() / PAGE) as usize;
    let (mut versions, mut known) = (vec![vec![None; members.len()]; count], vec![BTreeMap::new(); count]);
    for (place, member) in members.iter().enumerate() {
        for (shift, part) in member.split(&[window]) {
            for run in ranges::intersect(&[shift.reversed().apply(part)], member.pages) {
                content.clear();
                member.reader.read_shared(&[run], content).context("read a process's memory")?;
                let first = ((shift.apply(run).start - window.start) / PAGE) as usize;
                for (page, bytes) in (first..).zip(content.chunks(PAGE as usize)) {
                    versions[page][place] =
                        Some(*known[page].entry(xxh3_128(bytes)).or_insert(Version(member.index)));
                }
            }
        }
    }
    Ok(versions)
}
