//! Finds the attachments on this node in `/proc/PID/maps`, so `fork`, `exec`, `munmap` and exits need no trap.

use super::files::DIRECTORY;
use crate::sys::errno;
use crate::system_v::wire::Extent;
use forwarder::NodeView;
use rustix::io::Result;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

/// A mapped part of a segment.
#[derive(Debug, PartialEq)]
struct Area {
    id: i32,
    extent: Extent,
    offset: u64,
}

impl Area {
    /// `directory` is that of the segments' files, with a final slash.
    fn parse(line: &str, directory: &str) -> Option<Area> {
        let (fields, path) = line.split_at(line.find('/')?);
        let id = path.strip_prefix(directory)?.trim_end_matches(" (deleted)").parse().ok()?;
        let (mut fields, hex) = (fields.split(' '), |text| u64::from_str_radix(text, 16).ok());
        let (start, end) = fields.next()?.split_once('-')?;
        let extent = Extent { address: hex(start)?, bytes: hex(end)?.checked_sub(hex(start)?)? };
        Some(Area { id, extent, offset: hex(fields.nth(1)?)? })
    }
}

fn numbered_entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_name().as_encoded_bytes()[0].is_ascii_digit()).map(|entry| entry.path())
}

pub struct Attachments {
    view: NodeView,
    directory: String,
    /// Names the last view in which a segment was attached, for a restarted daemon.
    marker: PathBuf,
    may_exist: AtomicBool,
}

impl Attachments {
    pub fn new(view: NodeView, state_dir: &Path, shared: &Path) -> Attachments {
        let (marker, directory) =
            (state_dir.join("segments-attached"), format!("{}/", shared.join(DIRECTORY).display()));
        let may_exist = fs::read_to_string(&marker).is_ok_and(|text| text == view.0.to_string()).into();
        Attachments { view, directory, marker, may_exist }
    }

    pub fn may_exist(&self) -> bool {
        self.may_exist.load(SeqCst)
    }

    /// Comes before each attachment.
    pub fn announce(&self) -> Result<()> {
        if !self.may_exist() {
            fs::write(&self.marker, self.view.0.to_string()).map_err(errno)?;
            self.note();
        }
        Ok(())
    }

    /// For a process that learns of an announcement.
    pub fn note(&self) {
        self.may_exist.store(true, SeqCst);
    }

    /// `None` if the thread has exited.
    fn areas(&self, thread: &Path) -> Option<Vec<Area>> {
        let maps = fs::read(thread.join("maps")).ok().filter(|maps| !maps.is_empty())?;
        Some(
            String::from_utf8_lossy(&maps)
                .lines()
                .filter_map(|line| Area::parse(line, &self.directory))
                .collect(),
        )
    }

    /// The segment that a thread has attached at `address`, and what `mprotect` and `munmap` have made of it.
    pub fn at(&self, thread: u32, address: u64) -> Option<(i32, Vec<Extent>)> {
        let mut areas = self.areas(format!("/proc/{thread}").as_ref())?;
        areas.retain(|area| area.extent.address.checked_sub(area.offset) == Some(address));
        let id = areas.first()?.id;
        Some((id, areas.iter().filter(|area| area.id == id).map(|area| area.extent).collect()))
    }

    /// An id for each mapped area, which is how the kernel counts.
    pub fn all(&self) -> Vec<i32> {
        if !self.may_exist() {
            return Vec::new();
        }
        let areas = numbered_entries(&self.view.path("/run/ssi/localproc")).filter_map(|process| {
            self.areas(&process)
                .or_else(|| numbered_entries(&process.join("task")).find_map(|thread| self.areas(&thread)))
        });
        areas.flatten().map(|area| area.id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn only_a_segments_own_path_counts(id: i32, address in 0..1u64 << 56, bytes: u32, offset: u64, other in "/.+") {
            let extent = Extent { address, bytes: bytes.into() };
            let parse = |before: &str, after: &str| {
                let range = format!("{address:x}-{:x}", address + extent.bytes);
                Area::parse(&format!("{range} rw-s {offset:08x} 00:2a 7    {before}/a b/s/{id}{after}"), "/a b/s/")
            };
            for after in ["", " (deleted)"] {
                assert_eq!(parse("", after), Some(Area { id, extent, offset }));
            }
            assert_eq!((parse(&other, ""), parse("", &other)), (None, None));
        }
    }
}
