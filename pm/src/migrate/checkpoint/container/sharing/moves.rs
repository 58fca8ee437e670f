//! Finds the anonymous mappings that mremap(2) has moved since a fork, as a large realloc(3) does.
//!
//! Nothing records a move, so samples of a mapping's shared pages are looked for in the larger mappings of its relatives.
//! A wrong guess costs only memory, because all pages are compared afterwards.

use super::{Part, WINDOW_BYTES};
use crate::image::arch::{ADDRESSES_END, PAGE};
use crate::image::memory::PrivatePages;
use crate::image::memory::reader::PageReader;
use crate::image::{Error, ErrorContext};
use crate::wire::ranges::{self, Range};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use xxhash_rust::xxh3::xxh3_128;

/// The C library gives no smaller block a mapping of its own.
const MOVED_BYTES_MIN: u64 = 128 << 10;
const SAMPLES: u64 = 8;

/// The distance from one address to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Shift(u64);

impl Shift {
    pub const NONE: Shift = Shift(0);

    pub fn between(from: u64, to: u64) -> Shift {
        Shift(to.wrapping_sub(from))
    }

    pub fn reversed(self) -> Shift {
        Shift(self.0.wrapping_neg())
    }

    pub fn apply(self, range: Range) -> Range {
        Range { start: range.start.wrapping_add(self.0), end: range.end.wrapping_add(self.0) }
    }

    pub fn apply_all(self, pages: &[Range]) -> Vec<Range> {
        pages.iter().map(|range| self.apply(*range)).collect()
    }
}

/// Mappings that have the same shared pages at the same addresses. The one with the most stands for all.
struct Group<'a> {
    /// Indices of parts.
    members: Vec<usize>,
    reader: &'a PageReader,
    shared: &'a [Range],
    /// Pages from the first to the last, with their hashes.
    samples: Vec<(Range, u128)>,
}

fn hash(reader: &PageReader, page: Range) -> Result<u128, Error> {
    let mut content = Vec::new();
    reader.read_shared(&[page], &mut content).context("read a process's memory")?;
    Ok(xxh3_128(&content))
}

fn overlap(one: Range, other: Range) -> bool {
    one.start < other.end && other.start < one.end
}

impl<'a> Group<'a> {
    fn new(member: usize, reader: &'a PageReader, shared: &'a [Range]) -> Result<Group<'a>, Error> {
        let (last, mut passed, mut samples) = (ranges::bytes(shared) / PAGE - 1, 0, Vec::new());
        let mut offsets = (0..SAMPLES).map(|number| last * number / (SAMPLES - 1) * PAGE).peekable();
        for run in shared {
            while let Some(offset) = offsets.next_if(|offset| *offset < passed + run.len()) {
                let start = run.start + offset - passed;
                let page = Range { start, end: start + PAGE };
                samples.push((page, hash(reader, page)?));
            }
            passed += run.len();
        }
        Ok(Group { members: vec![member], reader, shared, samples })
    }

    /// How many of its samples `other` has, at their shifted addresses.
    fn matches(&self, other: &Group<'_>, shift: Shift) -> Result<u64, Error> {
        self.samples.iter().try_fold(0, |count, (page, wanted)| {
            let page = shift.apply(*page);
            let is_shared = !ranges::intersect(&[page], other.shared).is_empty();
            Ok(count + u64::from(is_shared && hash(other.reader, page)? == *wanted))
        })
    }

    /// The first address at which it has each of the `wanted` hashes.
    fn search(&self, wanted: &BTreeSet<u128>) -> Result<BTreeMap<u128, u64>, Error> {
        let (mut found, mut content) = (BTreeMap::new(), Vec::new());
        for run in ranges::batches(self.shared, WINDOW_BYTES, 1).concat() {
            if found.len() == wanted.len() {
                break;
            }
            content.clear();
            self.reader.read_shared(&[run], &mut content).context("read a process's memory")?;
            let pages = (run.start..).step_by(PAGE as usize).zip(content.chunks(PAGE as usize).map(xxh3_128));
            for (address, hash) in pages.filter(|(_, hash)| wanted.contains(hash)) {
                found.entry(hash).or_insert(address);
            }
        }
        Ok(found)
    }
}

/// The groups of the parts, the largest first. `shared` has the shared pages of each part.
fn groups<'a>(
    parts: &[Part<'_>],
    shared: &'a [Vec<Range>],
    readers: &'a BTreeMap<usize, PageReader>,
) -> Result<Vec<Group<'a>>, Error> {
    let mut order =
        Vec::from_iter((0..parts.len()).filter(|at| ranges::bytes(&shared[*at]) >= MOVED_BYTES_MIN));
    order.sort_by_cached_key(|at| Reverse(ranges::bytes(&shared[*at])));
    let mut groups = Vec::<Group<'_>>::new();
    'parts: for at in order {
        let (new, range) = (Group::new(at, &readers[&parts[at].index], &shared[at])?, parts[at].range);
        for group in groups.iter_mut().filter(|group| overlap(parts[group.members[0]].range, range)) {
            let needed = if parts[group.members[0]].range.start == range.start { 1 } else { SAMPLES };
            if new.matches(group, Shift::NONE)? >= needed {
                group.members.push(at);
                continue 'parts;
            }
        }
        groups.push(new);
    }
    Ok(groups)
}

/// Shifts a group's parts, unless one would then overlap a part of its process that has shared pages. Each is cut
/// behind its last shared page, because it may have grown over the addresses of its former neighbours.
fn try_shift(parts: &mut [Part<'_>], shared: &[Vec<Range>], members: &[usize], shift: Shift) -> bool {
    let shifted = Vec::from_iter(members.iter().map(|at| {
        let end = shared[*at].last().map_or(0, |run| run.end);
        Part { range: shift.apply(Range { end, ..parts[*at].range }), shift, ..parts[*at] }
    }));
    let fits = |new: &Part<'_>| {
        let is_in_the_way = |(at, part): (usize, &Part<'_>)| {
            part.index == new.index
                && overlap(part.range, new.range)
                && !shared[at].is_empty()
                && !members.contains(&at)
        };
        new.range.len() > 0 && new.range.end <= ADDRESSES_END && !parts.iter().enumerate().any(is_in_the_way)
    };
    let all_fit = shifted.iter().all(fits);
    if all_fit {
        members.iter().zip(shifted).for_each(|(at, part)| parts[*at] = part);
    }
    all_fit
}

/// Shifts the moved ones among the `parts` of one kind to their relatives. Returns the new addresses of their shared pages.
pub(super) fn align(
    parts: &mut Vec<Part<'_>>,
    pages: &BTreeMap<usize, &PrivatePages>,
    readers: &BTreeMap<usize, PageReader>,
) -> Result<Vec<Range>, Error> {
    if parts[0].mapping.file.is_some() || parts[0].mapping.flags & libc::MAP_GROWSDOWN as u32 != 0 {
        return Ok(Vec::new());
    }
    let shared =
        Vec::from_iter(parts.iter().map(|part| ranges::intersect(&[part.range], &pages[&part.index].shared)));
    let mut groups = groups(parts, &shared, readers)?;
    let owners = Vec::from_iter(parts.iter().map(|part| part.index));
    let processes = |group: &Group<'_>| BTreeSet::from_iter(group.members.iter().map(|at| owners[*at]));
    while !groups.is_empty() {
        let home = groups.remove(0);
        // A process that has moved pages no longer has them at home. So a family without moves is seldom searched.
        let complete = BTreeSet::from_iter(home.members.iter().filter_map(|at| {
            (ranges::bytes(home.shared) - ranges::bytes(&shared[*at]) < MOVED_BYTES_MIN)
                .then_some(owners[*at])
        }));
        let may_have_left = |group: &Group<'_>| processes(group).is_disjoint(&complete);
        let samples = groups.iter().filter(|group| may_have_left(group)).flat_map(|group| &group.samples);
        let found = home.search(&samples.map(|(_, hash)| *hash).collect())?;
        for group in std::mem::take(&mut groups) {
            let mut best = (group.matches(&home, Shift::NONE)?, Shift::NONE);
            for (page, hash) in &group.samples {
                if let Some(address) = found.get(hash).filter(|_| best.0 < SAMPLES && may_have_left(&group)) {
                    let shift = Shift::between(page.start, *address);
                    best = Some((group.matches(&home, shift)?, shift))
                        .filter(|new| new.0 > best.0)
                        .unwrap_or(best);
                }
            }
            let is_placed = best.0 > SAMPLES / 2
                && (best.1 == Shift::NONE || try_shift(parts, &shared, &group.members, best.1));
            groups.extend((!is_placed).then_some(group));
        }
    }
    let moved =
        Vec::from_iter(parts.iter().copied().zip(&shared).filter(|(part, _)| part.shift != Shift::NONE));
    // A new mapping may have taken the addresses that a moved one has left.
    parts.retain(|part| {
        part.shift != Shift::NONE
            || !moved.iter().any(|(other, _)| other.index == part.index && overlap(other.range, part.range))
    });
    for own in parts.chunk_by_mut(|one, next| one.index == next.index) {
        own.sort_by_key(|part| part.range.start);
    }
    Ok(moved.iter().flat_map(|(part, shared)| part.shift.apply_all(shared)).collect())
}
