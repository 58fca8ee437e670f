//! A disk with a page cache. Unsynced pages reach it in any order or not at all, and a failed sync drops them as Linux does.

use super::Link;
use crate::model::DiskSpace;
use crate::ost::volume::{FileStat, SharedFile, StoredFile, Volume};
use crate::ost::watchdog::SyscallKind;
use base::Prng;
use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, SeekFrom};
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::sleep;

pub const PAGE: u64 = 4_096;
const TOTAL: u64 = 8 << 30;

type Page = Arc<Vec<u8>>;

#[derive(Clone, Default)]
pub struct FileContents {
    pub pages: BTreeMap<u64, Page>,
    pub length: u64,
    mtime: i64,
    attribute: Vec<u8>,
    /// Pages that the device cannot read until they are written.
    pub unreadable: BTreeSet<u64>,
}

impl FileContents {
    fn copy_page(&mut self, from: &FileContents, index: u64) {
        self.unreadable.remove(&index);
        match from.pages.get(&index) {
            Some(page) => self.pages.insert(index, page.clone()),
            None => self.pages.remove(&index),
        };
    }

    /// Zeros what lies past the end.
    fn trim(&mut self) {
        self.pages.split_off(&self.length.div_ceil(PAGE));
        self.unreadable.split_off(&self.length.div_ceil(PAGE));
        if let Some(last) = self.pages.get_mut(&(self.length / PAGE)) {
            Arc::make_mut(last)[(self.length % PAGE) as usize..].fill(0);
        }
    }
}

#[derive(Default)]
pub struct Inode {
    pub cached: FileContents,
    pub durable: FileContents,
    pub dirty: BTreeSet<u64>,
    /// The least length since the last sync.
    truncated: Option<u64>,
    is_entry_durable: bool,
    is_removed: bool,
    /// A write-back error has occurred and is not reported yet.
    has_error: bool,
}

impl Inode {
    /// What is on the disk if only the chosen changes get there.
    fn written_back(&self, mut chooses: impl FnMut() -> bool) -> FileContents {
        let mut contents = self.durable.clone();
        if chooses() {
            contents.length = self.truncated.unwrap_or(u64::MAX).min(contents.length);
            contents.trim();
            (contents.length, contents.attribute) = (self.cached.length, self.cached.attribute.clone());
        }
        self.dirty.iter().filter(|_| chooses()).for_each(|index| contents.copy_page(&self.cached, *index));
        contents.trim();
        contents
    }

    fn write_back(&mut self, chooses: impl FnMut() -> bool) {
        self.durable = self.written_back(chooses);
        (self.dirty, self.truncated) = Default::default();
    }
}

/// What a disk holds without power.
#[derive(Clone, Default)]
pub struct DurableImage(pub BTreeMap<String, FileContents>);

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum DiskCondition {
    #[default]
    Good,
    Slow,
    Hung,
    /// Every call fails.
    Dead,
    /// Some write-backs fail.
    FailingSyncs,
    /// Another program has filled the disk.
    Full,
}

/// Gets the names of the files that were removed.
pub type DiscardWatcher = Arc<dyn Fn(&[String]) + Send + Sync>;

pub struct DiskState {
    /// Is called after the system calls that have removed or overwritten whole pages.
    pub on_discard: Option<DiscardWatcher>,
    discarded: Option<Vec<String>>,
    pub files: BTreeMap<String, Arc<Mutex<Inode>>>,
    /// What a power cut may bring back, because the directory has not been synced since.
    removed: BTreeMap<String, Arc<Mutex<Inode>>>,
    pub condition: DiskCondition,
    /// The space that other programs use.
    pub used: u64,
    /// How often another disk has been mounted in its place.
    pub exchanges: u64,
    random: Prng,
    has_error: bool,
    completed: u64,
}

impl DiskState {
    fn works(&self) -> Result<(), Errno> {
        if self.condition == DiskCondition::Dead { Err(Errno::IO) } else { Ok(()) }
    }

    fn unlink(&mut self, name: &str) -> Option<Arc<Mutex<Inode>>> {
        self.files.remove(name).inspect(|inode| _ = self.removed.entry(name.into()).or_insert(inode.clone()))
    }

    fn sync(&mut self, inode: &mut Inode) {
        let is_failing = self.condition == DiskCondition::FailingSyncs && self.random.one_in(3);
        if !inode.dirty.is_empty() && (is_failing || self.condition == DiskCondition::Dead) {
            let mut is_metadata = true;
            inode.write_back(|| std::mem::take(&mut is_metadata) || self.random.one_in(2));
            (inode.has_error, self.has_error) = (true, true);
        } else {
            inode.write_back(|| true);
        }
    }
}

#[derive(Clone)]
pub struct Disk(pub Arc<Mutex<DiskState>>);

impl Disk {
    pub fn new(seed: u64) -> Disk {
        let (files, condition, random) = (BTreeMap::new(), DiskCondition::Good, Prng::new(seed));
        Disk(Arc::new(Mutex::new(DiskState {
            on_discard: None,
            discarded: None,
            files,
            removed: BTreeMap::new(),
            condition,
            used: 0,
            exchanges: 0,
            random,
            has_error: false,
            completed: 0,
        })))
    }

    /// What a power cut would leave now.
    pub fn snapshot(&self) -> DurableImage {
        let DiskState { files, removed, random, .. } = &mut *self.0.lock();
        let survivor = |(name, inode): (&String, &Arc<Mutex<Inode>>)| {
            let inode = inode.lock();
            (inode.is_entry_durable || random.one_in(2))
                .then(|| (name.clone(), inode.written_back(|| random.one_in(2))))
        };
        let mut image = BTreeMap::from_iter(files.iter().filter_map(survivor));
        for (name, inode) in &*removed {
            if random.one_in(2) {
                image.insert(name.clone(), inode.lock().written_back(|| random.one_in(2)));
            }
        }
        DurableImage(image)
    }

    pub fn restore(&self, image: &DurableImage) {
        let inode = |contents: &FileContents| Inode {
            cached: contents.clone(),
            durable: contents.clone(),
            is_entry_durable: true,
            ..Inode::default()
        };
        let mut state = self.0.lock();
        state.files = image
            .0
            .iter()
            .map(|(name, contents)| (name.clone(), Arc::new(Mutex::new(inode(contents)))))
            .collect();
        state.removed.clear();
        state.has_error = false;
    }

    /// Drops the clean cached pages of all files, as memory pressure would.
    pub fn drop_caches(&self) {
        let files: Vec<_> = self.0.lock().files.values().cloned().collect();
        files.into_iter().for_each(|inode| File { disk: self.clone(), inode }.drop_cache());
    }
}

impl Volume for Disk {
    fn open(&self, name: &str, create: bool) -> Result<Option<SharedFile>, Errno> {
        let mut state = self.0.lock();
        state.works()?;
        let inode =
            if create { Some(&*state.files.entry(name.into()).or_default()) } else { state.files.get(name) };
        Ok(inode.map(|inode| Arc::new(File { disk: self.clone(), inode: inode.clone() }) as SharedFile))
    }

    fn remove(&self, name: &str) -> Result<(), Errno> {
        let mut state = self.0.lock();
        if state.works().is_ok() && state.files.contains_key(name) {
            state.discarded.get_or_insert_default().push(name.into());
        }
        state.works().map(|()| _ = state.unlink(name).inspect(|inode| inode.lock().is_removed = true))
    }

    fn list(&self, directory: &str) -> Result<Vec<String>, Errno> {
        let (state, prefix) = (self.0.lock(), format!("{directory}/"));
        state.works().map(|()| {
            state.files.keys().filter_map(|name| Some(name.strip_prefix(&prefix)?.into())).collect()
        })
    }

    fn move_into(&self, name: &str, directory: &str) -> Result<(), Errno> {
        let mut state = self.0.lock();
        let file = state.works().map(|()| state.unlink(name))?;
        state.files.extend(file.map(|file| (format!("{directory}/{name}"), file)));
        Ok(())
    }

    fn sync_entry(&self, name: &str) -> Result<(), Errno> {
        let mut state = self.0.lock();
        state.works()?;
        state.removed.retain(|removed, _| Path::new(removed).parent() != Path::new(name).parent());
        state.files.get(name).inspect(|inode| inode.lock().is_entry_durable = true);
        Ok(())
    }

    fn sync_all(&self) -> Result<(), Errno> {
        let mut state = self.0.lock();
        for inode in state.files.values().cloned().collect::<Vec<_>>() {
            let inode = &mut *inode.lock();
            state.sync(inode);
            inode.is_entry_durable |= state.works().is_ok();
        }
        if state.works().is_ok() {
            state.removed.clear();
        }
        if std::mem::take(&mut state.has_error) { Err(Errno::IO) } else { state.works() }
    }

    fn space(&self) -> Result<DiskSpace, Errno> {
        let state = self.0.lock();
        let free = if state.condition == DiskCondition::Full { 0 } else { TOTAL - state.used };
        Ok(DiskSpace { total: TOTAL, free, available: free })
    }

    fn location_of(&self, _name: &str) -> Option<u64> {
        Some(self.0.lock().exchanges + 1)
    }

    fn completed_writes(&self) -> Option<u64> {
        Some(self.0.lock().completed)
    }
}

struct File {
    disk: Disk,
    inode: Arc<Mutex<Inode>>,
}

impl File {
    fn with<T>(&self, work: impl FnOnce(&mut DiskState, &mut Inode) -> Result<T, Errno>) -> Result<T, Errno> {
        let state = &mut *self.disk.0.lock();
        state.works()?;
        work(state, &mut self.inode.lock())
    }
}

/// The pages that `length` bytes at `offset` touch, with the part of the page and the part of the bytes.
fn parts(offset: u64, length: usize) -> impl Iterator<Item = (u64, Range<usize>, Range<usize>)> {
    let end = offset + length as u64;
    (offset / PAGE..end.div_ceil(PAGE)).filter(move |_| length > 0).map(move |index| {
        let (from, to) = (offset.max(index * PAGE), end.min((index + 1) * PAGE));
        (
            index,
            (from - index * PAGE) as usize..(to - index * PAGE) as usize,
            (from - offset) as usize..(to - offset) as usize,
        )
    })
}

impl StoredFile for File {
    fn read_fully(&self, offset: u64, buffer: &mut [u8]) -> Result<usize, Errno> {
        self.with(|_, Inode { cached, .. }| {
            let length = buffer.len().min(cached.length.saturating_sub(offset) as usize);
            for (index, inside, part) in parts(offset, length) {
                if cached.unreadable.contains(&index) {
                    return Err(Errno::IO);
                }
                buffer[part].copy_from_slice(
                    &cached.pages.get(&index).map_or(&crate::model::checksum::ZEROS[..], |page| page)[inside],
                );
            }
            Ok(length)
        })
    }

    fn write_fully(&self, offset: u64, bytes: &[u8]) -> Result<(), Errno> {
        self.with(|state, Inode { cached, dirty, .. }| {
            for (index, inside, part) in parts(offset, bytes.len()) {
                if state.condition == DiskCondition::Full && !cached.pages.contains_key(&index) {
                    return Err(Errno::NOSPC);
                }
                if inside.len() == PAGE as usize && cached.pages.contains_key(&index) {
                    state.discarded.get_or_insert_default();
                }
                cached.length = cached.length.max(offset + part.end as u64);
                let page = cached.pages.entry(index).or_insert_with(|| Arc::new(vec![0; PAGE as usize]));
                Arc::make_mut(page)[inside].copy_from_slice(&bytes[part]);
                cached.unreadable.remove(&index);
                dirty.insert(index);
            }
            cached.mtime = crate::host::now_ns();
            Ok(())
        })
    }

    fn write_durably(&self, offset: u64, bytes: &[u8]) -> Result<(), Errno> {
        self.write_fully(offset, bytes)?;
        self.with(|state, inode| {
            let others = inode.dirty.split_off(&(offset / PAGE + 1));
            state.sync(inode);
            inode.dirty = others;
            if std::mem::take(&mut inode.has_error) { Err(Errno::IO) } else { Ok(()) }
        })
    }

    fn sync(&self) -> Result<(), Errno> {
        let (state, inode) = (&mut *self.disk.0.lock(), &mut *self.inode.lock());
        state.sync(inode);
        if std::mem::take(&mut inode.has_error) { Err(Errno::IO) } else { state.works() }
    }

    fn stat(&self) -> Result<FileStat, Errno> {
        self.with(|_, Inode { cached, is_removed, .. }| {
            Ok(FileStat {
                length: cached.length,
                blocks: cached.pages.len() as u64 * 8,
                mtime: cached.mtime,
                is_linked: !*is_removed,
            })
        })
    }

    fn resize(&self, length: u64) -> Result<(), Errno> {
        self.with(|state, inode| {
            if length < inode.cached.length {
                state.discarded.get_or_insert_default();
                inode.truncated = Some(length.min(inode.truncated.unwrap_or(length)));
                inode.dirty.split_off(&length.div_ceil(PAGE));
            }
            inode.cached.length = length;
            inode.cached.trim();
            Ok(())
        })
    }

    fn allocate(&self, flags: FallocateFlags, range: Range<u64>) -> Result<(), Errno> {
        self.with(|state, Inode { cached, dirty, .. }| {
            let length = if flags.contains(FallocateFlags::PUNCH_HOLE) { range.end - range.start } else { 0 };
            for (index, inside, _) in parts(range.start, length as usize) {
                let Some(mut page) = cached.pages.remove(&index) else { continue };
                state.discarded.get_or_insert_default();
                dirty.insert(index);
                if inside.len() < PAGE as usize {
                    Arc::make_mut(&mut page)[inside].fill(0);
                    cached.pages.insert(index, page);
                }
            }
            Ok(())
        })
    }

    fn find(&self, from: SeekFrom) -> Result<Option<u64>, Errno> {
        self.with(|_, Inode { cached, .. }| {
            let (offset, page) = match from {
                SeekFrom::Data(offset) => {
                    (offset, cached.pages.range(offset / PAGE..).next().map(|(index, _)| *index))
                }
                SeekFrom::Hole(offset) => {
                    (offset, (offset / PAGE..).find(|index| !cached.pages.contains_key(index)))
                }
                _ => return Err(Errno::INVAL),
            };
            Ok(page.filter(|_| offset < cached.length).map(|page| (page * PAGE).clamp(offset, cached.length)))
        })
    }

    fn set_mtime(&self, nanos: i64) -> Result<(), Errno> {
        self.with(|_, inode| {
            inode.cached.mtime = nanos;
            Ok(())
        })
    }

    fn attribute(&self) -> Result<Vec<u8>, Errno> {
        self.with(|_, inode| Ok(inode.cached.attribute.clone()))
    }

    fn set_attribute(&self, value: &[u8]) -> Result<(), Errno> {
        self.with(|_, inode| {
            inode.cached.attribute = value.into();
            Ok(())
        })
    }

    fn drop_cache(&self) {
        let inode = &mut *self.inode.lock();
        inode.cached = FileContents { mtime: inode.cached.mtime, ..inode.written_back(|| true) };
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}

/// Runs a daemon's system calls after a while, also if nothing waits for them any more.
pub struct DiskQueue {
    pub disk: Disk,
    pub link: Link,
}

impl DiskQueue {
    pub fn spawn<T: Send + 'static>(
        &self,
        kind: SyscallKind,
        calls: impl FnOnce() -> T + Send + 'static,
    ) -> JoinHandle<T> {
        let disk = self.disk.clone();
        self.link.spawn_task(async move {
            let milliseconds = {
                let state = &mut *disk.0.lock();
                match (state.condition, kind) {
                    (DiskCondition::Slow, SyscallKind::Sync) => state.random.below(4_000),
                    (DiskCondition::Slow, _) => state.random.below(100),
                    (_, SyscallKind::Sync) => state.random.below(8),
                    _ => state.random.below(8) / 7,
                }
            };
            if milliseconds > 0 {
                sleep(Duration::from_millis(milliseconds)).await;
            }
            while disk.0.lock().condition == DiskCondition::Hung {
                sleep(Duration::from_millis(250)).await;
            }
            disk.0.lock().completed += u64::from(kind == SyscallKind::Sync);
            let (result, mut state) = (calls(), disk.0.lock());
            if let Some((removed, watcher)) = state.discarded.take().zip(state.on_discard.clone()) {
                drop(state);
                watcher(&removed);
            }
            result
        })
    }
}
