//! Finds the pages that the processes of a frozen container share through fork(2), and plans how a resume shares them
//! again (see `staging`).
//!
//! Only the machine's root may see which frame a page has. So processes that stem from one execve(2) are compared by
//! content, at the addresses where the page map of any of them shows a shared page.

mod lineage;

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

/// Which pages of the processes an image holds, and for whom.
#[derive(Default)]
pub struct SharingPlan {
    /// What each process with relatives inherits, and so need not store.
    pub inherited: PagesByProcess,
    /// By a process and a region, the pages that are staged before the process is forked, and from whom to read them.
    pub staged: BTreeMap<(usize, u32), PagesByProcess>,
}

/// A process that has mappings in a region.
struct Member<'a> {
    index: usize,
    reader: &'a PageReader,
    mappings: Vec<Range>,
    pages: &'a [Range],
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
        let shared =
            family.iter().fold(Vec::new(), |all, (index, _)| ranges::union(&all, &pages[index].shared));
        if ranges::bytes(&shared) * (family.len() as u64 - 1) < SHARED_BYTES_MIN {
            continue;
        }
        let (mut kinds, mut readers) = (BTreeMap::<_, Vec<(usize, &Mapping)>>::new(), BTreeMap::new());
        for &(index, mappings) in family {
            readers.insert(index, PageReader::of(Process(manifest.processes[index].pid))?);
            let own = ranges::intersect(&shared, &pages[&index].all);
            for mapping in
                mappings.iter().filter(|mapping| !ranges::intersect(&[mapping.range()], &own).is_empty())
            {
                kinds.entry(kind_of(mapping)).or_default().push((index, mapping));
            }
        }
        for (region, parts) in kinds.values().flat_map(|mappings| regions(mappings)) {
            let members = Vec::from_iter(parts.chunk_by(|one, next| one.0 == next.0).map(|own| Member {
                index: own[0].0,
                reader: &readers[&own[0].0],
                mappings: own.iter().map(|part| part.1).collect(),
                pages: &pages[&own[0].0].all,
            }));
            let mut found =
                compare_in_parallel(&lineage, &members, &ranges::intersect(&[region.range()], &shared))?;
            let number = manifest.regions.len() as u32;
            manifest.regions.extend((!found.staged.is_empty()).then_some(region));
            for ((child, source), pages) in found.staged {
                plan.staged.entry((child, number)).or_default().insert(source, pages);
            }
            for Member { index, mappings, .. } in members {
                let Some(inherited) = found.inherited.remove(&index) else { continue };
                plan.inherited.entry(index).or_default().extend(inherited);
                let surplus = ranges::intersect(&found.surplus.remove(&index).unwrap_or_default(), &mappings);
                inheritances.push((index, Inheritance { region: number, mappings, surplus }));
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
fn regions(mappings: &[(usize, &Mapping)]) -> Vec<(Mapping, Vec<(usize, Range)>)> {
    let (first, all) = (mappings[0].1, Vec::from_iter(mappings.iter().map(|(_, mapping)| mapping.range())));
    let mut regions = Vec::from_iter(ranges::union(&all, &[]).into_iter().map(|Range { start, end }| {
        let offset = first.offset.wrapping_add(start).wrapping_sub(first.start);
        (Mapping { start, end, offset, guards: Vec::new(), ..first.clone() }, Vec::new())
    }));
    for (index, mapping) in mappings {
        let place = regions.partition_point(|(region, _)| region.end <= mapping.start);
        regions[place].1.push((*index, mapping.range()));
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
        for run in ranges::intersect(&ranges::intersect(&[window], &member.mappings), member.pages) {
            content.clear();
            member.reader.read_shared(&[run], content).context("read a process's memory")?;
            for (page, bytes) in
                (((run.start - window.start) / PAGE) as usize..).zip(content.chunks(PAGE as usize))
            {
                versions[page][place] =
                    Some(*known[page].entry(xxh3_128(bytes)).or_insert(Version(member.index)));
            }
        }
    }
    Ok(versions)
}
