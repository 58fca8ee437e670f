//! Keeps the device numbers of the cluster filesystem and of lent files the same for a process that moves.
//!
//! Each kernel picks its own number for a FUSE mount, while `find -xdev`, `tar` and `tail -F` compare numbers that they saw at different
//! times. So the stat calls are redirected to hooks (`sys::stat_hook`) that report the numbers which the process saw first.

use super::cpu_clocks;
use crate::image::memory::MemoryArea;
use crate::image::process::{Process, shown};
use crate::image::{Error, ErrorContext};
use crate::wire::migration::DeviceMap;
use crate::wire::process_image::{CallSite, DescriptionKind, Image};
use rustix::fs::{Dev, major, makedev, minor};
use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt;

const ROW_WORDS: usize = 4;
/// Two for each loan of a directory or file, and the last.
const ROWS_MAX: usize = 640;
const _: () = assert!(8 + 8 * ROW_WORDS * ROWS_MAX <= cpu_clocks::TABLE_BYTES_MAX);
/// No driver has it.
const SPARE_MAJOR: u32 = 0xfff;

impl DeviceMap {
    /// Empty unless an earlier move has hooked `sites`.
    pub fn read(process: Process, sites: &[CallSite]) -> Result<DeviceMap, Error> {
        let mut table = vec![0; 8 + 8 * ROW_WORDS * ROWS_MAX];
        if let Some(address) = sites.iter().filter(|site| site.is_stat()).find_map(CallSite::table) {
            let memory = File::open(process.path("mem"));
            memory.and_then(|memory| memory.read_exact_at(&mut table, address)).context("read its hooks")?;
        }
        Ok(DeviceMap::parse(&table))
    }

    fn parse(table: &[u8]) -> DeviceMap {
        let rows = table.as_chunks::<8>().0[1..].as_chunks::<ROW_WORDS>().0.iter();
        let pairs = rows.map(|row| (u64::from_ne_bytes(row[0]), u64::from_ne_bytes(row[1])));
        DeviceMap { seen: pairs.take_while(|pair| pair.0 != 0).collect() }
    }

    pub fn seen(&self, own: Dev) -> Dev {
        self.seen.get(&own).copied().unwrap_or(own)
    }

    /// False if the process must already see another number for `own`.
    pub fn insert(&mut self, own: Dev, seen: Dev) -> bool {
        *self.seen.entry(own).or_insert(seen) == seen
    }

    /// The hooks' table. Another filesystem of this node may have a number that the process sees, and then gets a spare one.
    pub fn table(&self, generation: u64) -> Vec<u8> {
        let taken: BTreeSet<Dev> = self.seen.values().copied().collect();
        let spare = (0..).map(|index| makedev(SPARE_MAJOR, index)).filter(|device| !taken.contains(device));
        let displaced = taken.iter().copied().filter(|device| !self.seen.contains_key(device)).zip(spare);
        let pairs = self.seen.clone().into_iter().filter(|(own, seen)| own != seen).chain(displaced);
        let as_in_statx = |device| u64::from(major(device)) | u64::from(minor(device)) << 32;
        let rows =
            pairs.chain([(0, 0)]).flat_map(|(own, seen)| [own, seen, as_in_statx(own), as_in_statx(seen)]);
        std::iter::once(generation).chain(rows).flat_map(u64::to_ne_bytes).collect()
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounts_of_one_filesystem_share_a_number_that_no_other_has() {
        let (mut map, spare) = (DeviceMap::default(), |index| makedev(SPARE_MAJOR, index));
        let pairs = [(40, 8), (41, 8), (42, spare(0)), (9, 9), (43, 9), (9, 7)];
        assert_eq!(pairs.map(|(own, seen)| map.insert(own, seen)), [true, true, true, true, true, false]);
        let read = DeviceMap::parse(&[map.table(1), vec![7; 64]].concat());
        assert_eq!([40, 41, 42, 8, 9, 43, 7].map(|own| read.seen(own)), [8, 8, spare(0), spare(1), 9, 9, 7]);
    }
}
