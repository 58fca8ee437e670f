//! A simulated disk. A crash loses or tears any part of the unsynced bytes and directory entries.
//!
//! Invariant: synced data survives intact.

use base::Prng;
use bytes::Bytes;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::rc::Rc;

/// The trait that [`SimDisk`] implements, for the unit tests of `replog`, which have their own copy of it.
pub use replog::Disk;

#[derive(Clone, Default, Debug)]
struct File {
    bytes: Vec<u8>,
    synced: usize,
    /// Bytes whose sync failed. As on Linux they stay readable until a crash, and later syncs skip them.
    dropped: Vec<Range<usize>>,
    /// The ranges of `dropped` that were overwritten since, so that the next sync writes them.
    dirty_again: Vec<Range<usize>>,
}

#[derive(Clone, Debug)]
enum DirChange {
    Name(String, u64),
    Remove(String),
}

/// A directory of files in memory, with injectable faults.
#[derive(Clone, Default, Debug)]
pub struct SimDisk {
    files: BTreeMap<u64, File>,
    names: BTreeMap<String, u64>,
    durable_names: BTreeMap<String, u64>,
    dir_changes: Vec<DirChange>,
    next: u64,
    /// While set, the disk is full.
    pub full: Rc<Cell<bool>>,
    /// While it is set, syncs of files fail.
    pub failing: Rc<Cell<bool>>,
    /// The number of file syncs so far.
    pub syncs: u64,
    /// If set, syncs report success but do nothing.
    pub ignores_sync: bool,
}

fn missing() -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, "no such file")
}

impl SimDisk {
    fn file(&mut self, name: &str) -> io::Result<&mut File> {
        let id = self.names.get(name).ok_or_else(missing)?;
        self.files.get_mut(id).ok_or_else(missing)
    }

    fn room(&self) -> io::Result<()> {
        if self.full.get() {
            Err(io::Error::new(io::ErrorKind::StorageFull, "no space left on device"))
        } else {
            Ok(())
        }
    }

    fn name(&mut self, naming: DirChange) {
        apply(&mut self.names, &naming);
        self.dir_changes.push(naming);
    }

    /// Simulates a power failure.
    pub fn crash(&mut self, prng: &mut Prng) {
        let kept = prng.below(self.dir_changes.len() as u64 + 1) as usize;
        self.dir_changes[..kept].iter().for_each(|naming| apply(&mut self.durable_names, naming));
        self.dir_changes.clear();
        self.names = self.durable_names.clone();
        for file in self.files.values_mut() {
            for lost in file.dropped.drain(..).chain(file.dirty_again.drain(..)) {
                file.bytes[lost].fill(0);
            }
            let unsynced = file.bytes.len() - file.synced;
            let left = file.synced + prng.below(unsynced as u64 + 1) as usize;
            file.bytes.truncate(left);
            if left > file.synced && prng.one_in(2) {
                let hole = file.synced + prng.below((left - file.synced) as u64) as usize;
                file.bytes[hole..].fill(0);
            }
            file.synced = left;
        }
        let used: Vec<u64> = self.names.values().copied().collect();
        self.files.retain(|id, _| used.contains(id));
    }

    /// Flips bits of one byte, as a bad disk does.
    pub fn corrupt(&mut self, name: &str, at: usize, mask: u8) {
        if let Ok(file) = self.file(name) {
            file.bytes[at] ^= mask;
        }
    }

    /// A file's length in bytes, or 0 if it does not exist.
    pub fn length(&self, name: &str) -> usize {
        self.names.get(name).map_or(0, |id| self.files[id].bytes.len())
    }
}

fn apply(names: &mut BTreeMap<String, u64>, naming: &DirChange) {
    match naming {
        DirChange::Name(name, id) => {
            names.retain(|_, known| known != id);
            names.insert(name.clone(), *id);
        }
        DirChange::Remove(name) => {
            names.remove(name);
        }
    }
}

impl Disk for SimDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.names.keys().cloned().collect())
    }

    fn read(&self, name: &str) -> io::Result<Bytes> {
        let id = self.names.get(name).ok_or_else(missing)?;
        Ok(Bytes::copy_from_slice(&self.files[id].bytes))
    }

    fn read_at(&self, name: &str, offset: u64, length: usize) -> io::Result<Bytes> {
        let bytes = self.read(name)?;
        let start = (offset as usize).min(bytes.len());
        Ok(bytes.slice(start..bytes.len().min(start + length)))
    }

    fn create(&mut self, name: &str) -> io::Result<()> {
        self.room()?;
        self.next += 1;
        self.files.insert(self.next, File::default());
        self.name(DirChange::Name(name.to_owned(), self.next));
        Ok(())
    }

    fn append(&mut self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let room = self.room();
        let fits = if room.is_ok() { bytes.len() } else { bytes.len() / 2 };
        self.file(name)?.bytes.extend_from_slice(&bytes[..fits]);
        room
    }

    fn overwrite(&mut self, name: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let (file, start) = (self.file(name)?, offset as usize);
        let end = start + bytes.len();
        assert!(file.bytes[start..end] == *bytes, "a crash could tear what was durable");
        file.dirty_again
            .extend(file.dropped.extract_if(.., |range| start <= range.start && range.end <= end));
        Ok(())
    }

    fn truncate(&mut self, name: &str, length: u64) -> io::Result<()> {
        let file = self.file(name)?;
        for ranges in [&mut file.dropped, &mut file.dirty_again] {
            ranges.iter_mut().for_each(|range| range.end = range.end.min(length as usize));
            ranges.retain(|range| !range.is_empty());
        }
        file.bytes.truncate(length as usize);
        file.synced = file.synced.min(length as usize);
        Ok(())
    }

    fn sync(&mut self, name: &str) -> io::Result<()> {
        self.syncs += 1;
        if self.ignores_sync {
            return Ok(());
        }
        let (fails, file) = (self.failing.get(), self.file(name)?);
        file.dirty_again.push(file.synced..file.bytes.len());
        file.synced = file.bytes.len();
        let written = file.dirty_again.drain(..).filter(|range| !range.is_empty());
        if fails {
            file.dropped.extend(written);
            return Err(io::Error::other("input/output error"));
        }
        Ok(())
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        let id = *self.names.get(from).ok_or_else(missing)?;
        self.name(DirChange::Name(to.to_owned(), id));
        Ok(())
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        self.file(name)?;
        self.name(DirChange::Remove(name.to_owned()));
        Ok(())
    }

    fn sync_dir(&mut self) -> io::Result<()> {
        self.dir_changes.clear();
        self.durable_names = self.names.clone();
        Ok(())
    }
}
