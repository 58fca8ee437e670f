//! Runs real saves on a model of a disk, which in a crash keeps any subset of the sectors and renames that were not synced.

use crate::migrate::checkpoint::format::{PAGE, Reader};
use crate::migrate::checkpoint::manifest::{self, Manifest};
use crate::migrate::checkpoint::store::Destination;
use crate::wire::ranges::Range;
use base::Prng;
use rustix::fs::{FlockOperation, flock};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

const SECTOR: usize = 512;
const PAGES: usize = 4;

/// The number of a save, and the byte that fills each page.
type State = (u64, [u8; PAGES]);

struct Disk {
    seed: u64,
    prng: Prng,
    path: PathBuf,
    /// The synced content by inode. The open file keeps that number from being reused.
    synced: BTreeMap<u64, (File, Vec<u8>)>,
    /// The file that durably has the path.
    named: Option<File>,
    /// The last save that succeeded, and those begun since.
    allowed: Vec<Option<State>>,
    /// What crashes during the current save could have left.
    remains: Vec<Vec<u8>>,
}

thread_local! {
    static DISK: RefCell<Option<Disk>> = const { RefCell::new(None) };
}

fn content(file: &File) -> Vec<u8> {
    let mut bytes = vec![0; file.metadata().unwrap().len() as usize];
    file.read_exact_at(&mut bytes, 0).unwrap();
    bytes
}

fn load(bytes: &[u8]) -> Option<State> {
    let file = File::from(rustix::fs::memfd_create("image", rustix::fs::MemfdFlags::CLOEXEC).unwrap());
    file.write_all_at(bytes, 0).unwrap();
    let mut reader = Reader::open(file).ok()?;
    let mut state = (Manifest::parse(reader.manifest().ok()?)?.image.layout[0], [u8::MAX; PAGES]);
    while let Some(record) = reader.next_record().ok()? {
        for (start, page) in record.runs(&[Range { start: 0, end: u64::MAX }]) {
            state.1[start as usize / PAGE] = page[0];
        }
    }
    Some(state)
}

impl Disk {
    /// Checks what a crash at this moment could leave.
    fn check(&mut self) {
        for file in [self.named.as_ref(), File::open(&self.path).ok().as_ref()] {
            let Some(file) = file else {
                assert!(self.allowed.contains(&None), "seed {}: the image is gone", self.seed);
                continue;
            };
            let synced = self.synced.get(&file.metadata().unwrap().ino());
            let (mut bytes, new) = (synced.map(|known| known.1.clone()).unwrap_or_default(), content(file));
            if !self.prng.one_in(3) {
                bytes.resize(new.len(), 0);
            }
            let odds = 1 + self.prng.below(3);
            for (old, new) in bytes.chunks_mut(SECTOR).zip(new.chunks(SECTOR)) {
                if self.prng.one_in(odds) {
                    old.copy_from_slice(new);
                }
            }
            let found = load(&bytes);
            assert!(found.is_some() && self.allowed.contains(&found), "seed {}: {found:?}", self.seed);
            self.remains.push(bytes);
        }
    }

    fn sync(&mut self, file: &File) {
        let found = file.metadata().unwrap();
        if found.is_dir() {
            self.named = File::open(&self.path).ok();
        } else {
            // A duplicate would keep the writer's lock.
            let own = File::open(format!("/proc/self/fd/{}", file.as_raw_fd())).unwrap();
            self.synced.insert(found.ino(), (own, content(file)));
        }
    }

    /// Goes on from one of the crashes of the last save.
    fn reboot(&mut self) {
        if self.remains.is_empty() {
            return;
        }
        let bytes = self.remains.swap_remove(self.prng.below(self.remains.len() as u64) as usize);
        // The old file stands for what a save has left under the temporary name.
        std::fs::rename(&self.path, self.path.with_file_name(".image.part")).unwrap();
        let file =
            File::options().read(true).write(true).create_new(true).mode(0o600).open(&self.path).unwrap();
        file.write_all_at(&bytes, 0).unwrap();
        self.sync(&file);
        (self.named, self.allowed) = (Some(file), vec![load(&bytes)]);
    }
}

/// Follows each operation. One that fails may still have taken effect, but makes nothing durable.
pub fn observe(synced: Option<&File>) -> io::Result<()> {
    DISK.with_borrow_mut(|disk| {
        let Some(disk) = disk else { return Ok(()) };
        disk.check();
        if disk.prng.one_in(15) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        synced.into_iter().for_each(|file| disk.sync(file));
        Ok(())
    })
}

/// Waits for the locks of a closed destination, which a child that another test has just forked may still hold.
fn open(path: &Path, pid: u32) -> io::Result<Destination> {
    for file in [path, &path.with_file_name(".image.part")].into_iter().flat_map(File::open) {
        flock(&file, FlockOperation::LockExclusive)?;
        flock(&file, FlockOperation::Unlock)?;
    }
    Destination::open(path, pid, 0)
}

fn with_disk(work: impl FnOnce(&mut Disk)) {
    DISK.with_borrow_mut(|disk| work(disk.as_mut().unwrap()));
}

/// Also returns whether it added to an earlier checkpoint.
fn save(kept: Option<Destination>, path: &Path, pid: u32, state: State) -> io::Result<(Destination, bool)> {
    let mut destination = kept.map_or_else(|| open(path, pid), Ok)?;
    let is_incremental = destination.writer.len() > PAGE as u64;
    for (start, byte) in (0u64..).step_by(PAGE).zip(state.1) {
        destination.writer.add_pages(&[Range { start, end: start + PAGE as u64 }], &mut [byte; 2 * PAGE])?;
    }
    let mut manifest = manifest::tests::sample();
    (manifest.image.threads[0].id, manifest.image.layout[0]) = (pid, state.0);
    destination.commit(&manifest).map(|()| (destination, is_incremental))
}

#[test]
fn a_crash_or_failure_at_any_step_of_a_save_leaves_a_whole_checkpoint() {
    let mut saves_by_kind = [0; 2];
    for seed in 0..30 {
        let (directory, mut prng) = (tempfile::tempdir_in("/dev/shm").unwrap(), Prng::new(seed));
        let path = directory.path().join("image");
        DISK.set(Some(Disk {
            seed,
            prng: Prng::new(!seed),
            path: path.clone(),
            synced: BTreeMap::new(),
            named: None,
            allowed: vec![None],
            remains: Vec::new(),
        }));
        let (mut kept, mut pid, mut pages) = (None, 40_000, [0; PAGES]);
        for number in 0..8 {
            pages[prng.below(PAGES as u64) as usize] = prng.below(3) as u8;
            with_disk(|disk| {
                disk.remains.clear();
                disk.allowed.push(Some((number, pages)));
            });
            match save(kept.take(), &path, pid, (number, pages)) {
                Ok((destination, is_incremental)) => {
                    kept = Some(destination);
                    saves_by_kind[usize::from(is_incremental)] += 1;
                    with_disk(|disk| disk.allowed = vec![Some((number, pages))]);
                }
                Err(error) => assert_eq!(error.kind(), io::ErrorKind::StorageFull, "seed {seed}: {error}"),
            }
            with_disk(Disk::check);
            match prng.below(4) {
                0 => {
                    kept = None;
                    with_disk(Disk::reboot);
                }
                // The image of another process is written anew, like one that has grown too much.
                1 => (kept, pid) = (None, pid + 1),
                2 => kept = None,
                _ => {}
            }
        }
    }
    DISK.set(None);
    assert!(saves_by_kind.iter().all(|count| *count > 30), "{saves_by_kind:?}");
}
