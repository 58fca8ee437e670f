//! Private mappings of a file that the target lacks, whose content therefore travels with the memory.
//!
//! In anonymous memory, a page that the process discards with `MADV_DONTNEED` would come back as zeros. So each file
//! gets a segment. Its mappings are shared while the pages arrive, and become private before the process runs.

use crate::wire::process_image::{FileId, Image, Mapping, Segment};
use std::collections::HashMap;

/// Gives the copies of an image their segments.
pub fn add_segments(image: &mut Image) {
    let mut indices = HashMap::new();
    for mapping in image.mappings.iter_mut().filter(|mapping| mapping.copied_inode != 0) {
        let index = *indices.entry(mapping.copied_inode).or_insert_with(|| {
            image.segments.push(Segment::default());
            image.segments.len() - 1
        });
        // Two mappings of one page may differ, so each gets a part of its own.
        mapping.offset = image.segments[index].size;
        image.segments[index].size += mapping.range().len();
        mapping.flags = mapping.flags & !(libc::MAP_TYPE as u32) | libc::MAP_SHARED as u32;
        let path = format!("segment {index}").into();
        mapping.file = Some(FileId { path, segment: Some(index as u32), ..FileId::default() });
    }
}

/// A copy as the process is to have it.
pub fn as_private(mapping: &Mapping) -> Mapping {
    let flags = mapping.flags & !(libc::MAP_TYPE as u32) | libc::MAP_PRIVATE as u32;
    Mapping { flags, file: None, ..mapping.clone() }
}
