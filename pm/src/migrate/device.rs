//! Keeps the device number of the cluster filesystem the same for a process that moves.
//!
//! Each kernel picks its own number for a FUSE mount, and `find -xdev` or `cp -x` skips files whose number differs from the one that
//! it saw first. So the stat calls are redirected to hooks (`sys::stat_hook`) that report the number of the process's first node.
//! The two numbers are exchanged, because another filesystem of this node may have the first one.

use super::Error;
use super::image::{CallSite, DescriptionKind, Image};
use super::memory::MemoryArea;
use super::process::shown;
use super::tracee::Tracee;
use rustix::fs::{Dev, major, minor};

/// The cluster filesystem's device number as the stopped process sees it, if an earlier move has hooked `sites`.
pub fn capture(tracee: &Tracee, sites: &[CallSite]) -> Result<Option<Dev>, Error> {
    let table = sites.iter().filter(|site| site.is_stat()).find_map(CallSite::table);
    table.map(|table| tracee.read_word(table + 8)).transpose()
}

/// The hooks' table, for a process that must see `seen` where this node's kernel reports `own`.
pub fn table(generation: u64, seen: Option<Dev>, own: Option<Dev>) -> Vec<u8> {
    let (seen, own) = seen.zip(own).unwrap_or_default();
    let as_in_statx = |device| u64::from(major(device)) | u64::from(minor(device)) << 32;
    [generation, seen, own, as_in_statx(seen), as_in_statx(own)].map(u64::to_ne_bytes).concat()
}

/// Refuses a process that may be walking the cluster filesystem with stat calls that no hook would see.
pub fn obstacle(image: &Image, areas: &[MemoryArea], sites: &[CallSite]) -> Option<String> {
    // A static program may have other such calls beside those that were found.
    if areas.iter().any(MemoryArea::is_libc) && sites.iter().any(CallSite::is_stat) {
        return None;
    }
    let files = image.descriptions.iter().filter(|open| open.kind() == DescriptionKind::File);
    let directory =
        files.filter_map(|open| open.file.as_ref()).find(|file| file.shared && file.is_directory)?;
    Some(format!(
        "it has the directory {} open, whose device number would change: only programs linked dynamically to glibc keep it",
        shown(&directory.path)
    ))
}
