//! Copies of the small node-local files that a process has open for reading.
//!
//! Such a file may be gone at a restart: a job's script is removed with its job, and /tmp stays on its node. The process
//! then reads the copy, as a memfd.

use super::manifest::{LocalCopy, Manifest};
use crate::image::files::as_path;
use crate::image::memory::shared_memory::UNMAPPED_BYTES_MAX;
use crate::image::tracee::Tracee;
use crate::image::{Error, ErrorContext, process};
use crate::wire::process_image::{DescriptionKind, FileDescription, FileId, Image, Segment};
use rustix::fs::OFlags;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;

/// For all copies together. Each is also limited to what a later checkpoint holds of a memfd.
const COPIED_BYTES_MAX: u64 = 4 << 20;

fn local_input(open: &FileDescription) -> Option<&FileId> {
    let only_reads = !OFlags::from_bits_retain(open.flags).intersects(OFlags::RWMODE | OFlags::PATH);
    let file = open.file.as_ref().filter(|_| open.kind() == DescriptionKind::File && only_reads)?;
    (!file.shared && !file.is_directory).then_some(file)
}

/// Reads the files of a frozen process. One that does not fit must exist at a restart.
pub fn record(tracee: &Tracee, image: &Image) -> Result<Vec<LocalCopy>, Error> {
    let (mut copies, mut room) = (Vec::<LocalCopy>::new(), COPIED_BYTES_MAX);
    for (number, open) in image.numbered_descriptions() {
        let Some(file) = local_input(open) else { continue };
        if file.size > room.min(UNMAPPED_BYTES_MAX) || copies.iter().any(|copy| copy.path == file.path) {
            continue;
        }
        let mut content = vec![0; file.size as usize];
        let reader = crate::image::files::reopen(&tracee.descriptor(number)?, OFlags::RDONLY);
        let read =
            reader.map_err(Into::into).and_then(|reader| File::from(reader).read_exact_at(&mut content, 0));
        read.context(format!("read {}", process::shown(&file.path)))?;
        room -= file.size;
        copies.push(LocalCopy { path: file.path.clone(), content });
    }
    Ok(copies)
}

/// Points the descriptors of files that no longer exist at their copies.
pub fn replace_missing(Manifest { image, local_copies, .. }: &mut Manifest) {
    for LocalCopy { path, content } in std::mem::take(local_copies) {
        if !as_path(&path).metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            continue;
        }
        for open in &mut image.descriptions {
            if local_input(open).is_some_and(|file| file.path == path) {
                open.set_kind(DescriptionKind::Segment);
                open.flags &= !OFlags::DIRECT.bits();
                (open.index, open.file) = (image.segments.len() as u32, None);
            }
        }
        image.segments.push(Segment::with_content(content));
    }
}
