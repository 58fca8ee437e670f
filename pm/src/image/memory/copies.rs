//! Private mappings of a file that the target lacks, whose content therefore travels with the memory.
//!
//! In anonymous memory, a page that the process discards with `MADV_DONTNEED` would come back as zeros. So each file
//! gets segments. Its mappings are shared while the pages arrive, and become private before the process runs.
//!
//! A mapping with changed pages is private from the start. The file's content then travels through an *alias*, a second
//! mapping that exists only while the process is stopped.

use super::MemoryArea;
use crate::image::Error;
use crate::image::arch::ADDRESSES_END;
use crate::image::tracee::Tracee;
use crate::wire::process_image::{FileId, Image, Mapping, Segment};
use std::collections::{HashMap, HashSet};

/// Gives an alias to each copy with changed pages. `mappings` correspond to `areas`, also afterwards.
pub fn add_aliases(
    tracee: &mut Tracee,
    areas: &mut Vec<MemoryArea>,
    mappings: &mut Vec<Mapping>,
) -> Result<(), Error> {
    let is_changed = |index: &usize| mappings[*index].copied_inode != 0 && areas[*index].hides_originals();
    let changed = Vec::from_iter((0..areas.len()).filter(is_changed));
    let aliases = tracee.add_aliases(&Vec::from_iter(changed.iter().map(|index| &areas[*index])))?;
    for (index, range) in changed.into_iter().zip(aliases) {
        let alias = areas[index].alias_at(range);
        mappings[index].alias = range.start;
        mappings.push(Mapping { copied_inode: alias.inode, ..alias.mapping() });
        areas.push(alias);
    }
    areas.sort_by_key(|area| area.range.start);
    mappings.sort_by_key(|mapping| mapping.start);
    Ok(())
}

/// Gives the copies of an image their segments. Only mappings that follow each other in their file share one, so a
/// mapping that `mremap` extends shows either the file's next pages or none.
pub fn add_segments(image: &mut Image) {
    // A segment is found by its file, and by the offset at which it ends there.
    let (mut indices, mut parts) = (HashMap::new(), HashMap::new());
    let mut copies = Vec::from_iter(
        image.mappings.iter_mut().filter(|mapping| mapping.copied_inode != 0 && mapping.alias == 0),
    );
    copies.sort_by_key(|mapping| mapping.offset);
    for mapping in copies {
        let index = indices.remove(&(mapping.copied_inode, mapping.offset)).unwrap_or_else(|| {
            image.segments.push(Segment::default());
            image.segments.len() - 1
        });
        let length = mapping.range().len().saturating_sub(mapping.bytes_beyond_end);
        indices.insert((mapping.copied_inode, mapping.offset.wrapping_add(length)), index);
        mapping.offset = image.segments[index].size;
        image.segments[index].size += length;
        set_sharing(mapping, libc::MAP_SHARED);
        mapping.file = Some(FileId::of_segment(index as u32));
        parts.insert(mapping.start, (mapping.file.clone(), mapping.offset, mapping.bytes_beyond_end));
    }
    for mapping in image.mappings.iter_mut().filter(|mapping| mapping.alias != 0) {
        (mapping.file, mapping.offset, mapping.bytes_beyond_end) =
            parts.remove(&mapping.alias).unwrap_or_default();
    }
}

/// Makes the copies ordinary private mappings of their segments' files, and takes out the aliases.
pub fn settle(mappings: &mut Vec<Mapping>) -> Vec<Mapping> {
    for mapping in mappings.iter_mut().filter(|mapping| mapping.copied_inode != 0) {
        set_sharing(mapping, libc::MAP_PRIVATE);
        mapping.file.iter_mut().for_each(|file| file.segment = None);
    }
    let aliases: HashSet<u64> =
        mappings.iter().map(|mapping| mapping.alias).filter(|start| *start != 0).collect();
    mappings.extract_if(.., |mapping| aliases.contains(&mapping.start)).collect()
}

/// The part of a settled copy in which an access must raise SIGBUS, as a mapping beyond the end of its segment.
pub fn part_beyond_end(copy: &Mapping) -> Option<Mapping> {
    let start = copy.end - copy.bytes_beyond_end.min(copy.range().len());
    (start < copy.end).then(|| Mapping { start, offset: ADDRESSES_END.next_power_of_two(), ..copy.clone() })
}

fn set_sharing(mapping: &mut Mapping, sharing: i32) {
    mapping.flags = mapping.flags & !(libc::MAP_TYPE as u32) | sharing as u32;
}
