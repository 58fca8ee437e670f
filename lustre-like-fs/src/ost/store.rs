//! The objects of one disk: `objects/XX/INO.STRIPE` with the data and `checksums/XX/INO.STRIPE`. `INO` is the inode
//! number in 16 hex digits and `XX` its low byte. Objects stay open while they are in use, and are synced every two
//! seconds.

mod durability;
mod inventory;

use super::ObjectError;
use super::disk::{DiskIo, IoBackend};
use super::grants::SpaceGrants;
use super::header::HEADER_BYTES;
use super::object::{Object, read_header};
use super::superblock::Superblock;
use super::volume::{DirectoryVolume, Volume};
use super::watchdog::SyscallKind;
use crate::host::identity::{SetupStage, sync_directory};
use crate::host::{space, steady_now};
use crate::model::{DiskSpace, Error, ObjectId, ObjectRef, failed};
use crate::rpc::{AllocateMode, GrantRequest};
use parking_lot::Mutex;
use rangemap::RangeSet;
use rustix::io::Errno;
use std::collections::HashMap;
use std::fs;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

const TREES: [&str; 2] = ["checksums", "objects"];
const OPEN_MAX: u64 = 16_384;

/// An object in the table of open ones.
pub struct OpenObject {
    name: ObjectId,
    object: Object,
    /// The object has been used since the last periodic sync.
    used: AtomicBool,
}

impl std::ops::Deref for OpenObject {
    type Target = Object;

    fn deref(&self) -> &Object {
        &self.object
    }
}

pub struct Store {
    pub(super) volume: Arc<dyn Volume>,
    pub(super) suits_direct_io: bool,
    pub(super) disk: Arc<DiskIo>,
    pub(super) superblock: Superblock,
    /// An earlier daemon has seen a sync fail, and the metadata server may not know.
    pub(super) has_inherited_failure: bool,
    grants: Mutex<SpaceGrants>,
    /// Shared by the allocations that the disk is carrying out. Their space counts twice, as claimed and as used.
    allocating: tokio::sync::RwLock<()>,
    open: Mutex<HashMap<ObjectId, Arc<OpenObject>>>,
    open_max: usize,
    /// [`Object::allocated`] of the objects that have been closed.
    allocated: Mutex<HashMap<ObjectId, RangeSet<u64>>>,
    /// Held while an object is opened or destroyed, by the low bits of its inode number.
    name_locks: [tokio::sync::Mutex<()>; 64],
    checkpointing: tokio::sync::Mutex<()>,
    /// Set once the writes of earlier daemons are durable.
    inherited: tokio::sync::OnceCell<()>,
}

/// Space for a change that is under way.
pub struct SpaceClaim<'a> {
    store: &'a Store,
    bytes: u64,
    /// The space that objects could take before this claim.
    usable: u64,
}

impl SpaceClaim<'_> {
    /// Whether the writer may buffer further writes.
    pub fn renew(&self, request: GrantRequest) -> bool {
        self.store.grants.lock().renew(steady_now(), self.usable, request)
    }
}

impl Drop for SpaceClaim<'_> {
    fn drop(&mut self) {
        self.store.grants.lock().end_claim(self.bytes);
    }
}

impl Store {
    /// Opens the store in `directory`. Blocks. Must be called inside a tokio runtime.
    pub fn open(directory: &Path, stage: SetupStage) -> Result<Store, Error> {
        if stage != SetupStage::Ready {
            for tree in TREES.map(|tree| directory.join(tree)) {
                let made =
                    (0..=u8::MAX).try_for_each(|low| fs::create_dir_all(tree.join(format!("{low:02x}"))));
                made.and_then(|()| sync_directory(&tree)).map_err(failed(&tree))?;
            }
            sync_directory(directory).map_err(failed(directory))?;
        }
        if stage == SetupStage::Upgrade {
            super::upgrade::from_format_1(directory)?;
        }
        let volume = Arc::new(DirectoryVolume::open(directory).map_err(failed(directory))?);
        Store::on(volume, IoBackend::for_directory(directory), stage != SetupStage::Ready)
            .map(|store| Store { suits_direct_io: super::direct::suits(directory), ..store })
            .map_err(|errno| failed(directory)(errno.into()))
    }

    /// Opens the store on a volume. `is_new`: it has no unsynced writes. Blocks.
    pub fn on(volume: Arc<dyn Volume>, engine: IoBackend, is_new: bool) -> Result<Store, Errno> {
        let (disk, descriptors) =
            (DiskIo::new(engine), rustix::process::getrlimit(rustix::process::Resource::Nofile));
        let (superblock, has_inherited_failure) = Superblock::open(&*volume, disk.clone(), is_new)?;
        Ok(Store {
            volume,
            suits_direct_io: false,
            disk,
            superblock,
            has_inherited_failure,
            grants: Mutex::default(),
            allocating: tokio::sync::RwLock::default(),
            open: Mutex::default(),
            allocated: Mutex::default(),
            open_max: descriptors.current.map_or(OPEN_MAX, |limit| OPEN_MAX.min(limit / 8)) as usize,
            name_locks: std::array::from_fn(|_| tokio::sync::Mutex::new(())),
            checkpointing: tokio::sync::Mutex::new(()),
            inherited: tokio::sync::OnceCell::new_with(is_new.then_some(())),
        })
    }

    /// Leaves file descriptors for the node's other stores, of which there are `disks` in all.
    pub fn among(mut self, disks: usize) -> Store {
        let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current.unwrap_or(u64::MAX);
        self.open_max = self.open_max.min((limit / 8 / disks.max(1) as u64).max(1) as usize);
        self
    }

    /// Opens an object; `None` if it was never written.
    pub(super) async fn get(&self, object: ObjectRef) -> Result<Option<Arc<OpenObject>>, ObjectError> {
        self.find(object, false).await
    }

    pub(super) async fn get_or_create(&self, object: ObjectRef) -> Result<Arc<OpenObject>, ObjectError> {
        self.find(object, true).await?.ok_or(ObjectError::Missing)
    }

    async fn find(&self, object: ObjectRef, create: bool) -> Result<Option<Arc<OpenObject>>, ObjectError> {
        let open = match self.cached(object.into())? {
            None => Box::pin(self.load(object, create)).await?,
            open => open,
        };
        let is_outdated = open.as_ref().is_some_and(|open| open.stamp().version < object.version);
        #[cfg(test)]
        let is_outdated = is_outdated && !crate::sim::has(crate::sim::CanaryBug::IgnoresRollback);
        if is_outdated { Err(ObjectError::Outdated) } else { Ok(open) }
    }

    async fn load(&self, object: ObjectRef, create: bool) -> Result<Option<Arc<OpenObject>>, ObjectError> {
        let name = ObjectId::from(object);
        if self.is_full() {
            self.checkpoint(true).await;
        }
        let _name = self.lock_name(name).await;
        if let Some(open) = self.cached(name)? {
            return Ok(Some(open));
        }
        let (volume, disk, must_exist) =
            (self.volume.clone(), self.disk.clone(), object.must_exist || object.version > 0);
        let Some(object) = self.disk.run(move || load(&*volume, name, must_exist, create, disk)).await?
        else {
            return Ok(None);
        };
        *object.allocated.lock() = self.allocated.lock().remove(&name).unwrap_or_default();
        let open = Arc::new(OpenObject { name, object, used: AtomicBool::new(true) });
        self.open.lock().insert(name, open.clone());
        Ok(Some(open))
    }

    fn cached(&self, name: ObjectId) -> Result<Option<Arc<OpenObject>>, ObjectError> {
        let Some(open) = self.open.lock().get(&name).cloned() else { return Ok(None) };
        // Writes to a file that was removed behind our back would vanish.
        if !open.data.stat()?.is_linked {
            return Err(ObjectError::Missing);
        }
        open.used.store(true, Relaxed);
        Ok(Some(open))
    }

    async fn lock_name(&self, name: ObjectId) -> tokio::sync::MutexGuard<'_, ()> {
        self.name_locks[name.ino as usize % self.name_locks.len()].lock().await
    }

    fn is_full(&self) -> bool {
        self.open.lock().len() >= self.open_max
    }

    /// Removes the object if it exists.
    pub(super) async fn destroy(&self, object: ObjectRef) -> Result<(), ObjectError> {
        self.with_closed(object.into(), |volume, names| names.iter().try_for_each(|name| volume.remove(name)))
            .await
    }

    /// Opens an object that is about to be repaired, whatever is left of it. Its data stays.
    pub(super) async fn salvage(&self, name: ObjectId) -> Result<Arc<OpenObject>, ObjectError> {
        if let Ok(open) = self.get_or_create(name.into()).await {
            return Ok(open);
        }
        let clear = |volume: &dyn Volume, [checksums, _]: &[String; 2]| {
            volume.remove(checksums)?;
            volume.open(checksums, true)?.ok_or(Errno::NOENT)?.write_fully(0, &[0; HEADER_BYTES])
        };
        self.with_closed(name, clear).await?;
        self.get_or_create(name.into()).await
    }

    async fn with_closed(
        &self,
        name: ObjectId,
        work: fn(&dyn Volume, &[String; 2]) -> Result<(), Errno>,
    ) -> Result<(), ObjectError> {
        let _name = self.lock_name(name).await;
        let (open, volume) = (self.open.lock().remove(&name), self.volume.clone());
        self.allocated.lock().remove(&name);
        self.disk
            .run_as(SyscallKind::Long, move || {
                drop(open);
                Ok(work(&*volume, &file_names(name))?)
            })
            .await
    }

    /// The disk's space, where `available` is what objects may still take: a metadata store on the same disk must never
    /// find it full.
    fn usable_space(&self) -> Result<DiskSpace, Errno> {
        let disk = self.volume.space()?;
        let available = if disk.total == 0 {
            u64::MAX
        } else {
            disk.available.saturating_sub(space::reserve(disk.total))
        };
        Ok(DiskSpace { available, ..disk })
    }

    /// The usable space, less what is claimed or granted.
    pub(super) fn room(&self) -> Result<DiskSpace, Errno> {
        let usable = self.usable_space()?;
        Ok(DiskSpace { available: self.grants.lock().room(steady_now(), usable.available), ..usable })
    }

    /// ENOSPC unless there is room to fill `range` of an object.
    pub(super) async fn claim(
        &self,
        open: &OpenObject,
        range: Range<u64>,
        is_buffered: bool,
    ) -> Result<SpaceClaim<'_>, ObjectError> {
        let claim = |bytes: u64| {
            // The disk is asked outside the mutex, so its answer may lack the changes that end meanwhile.
            let ended = self.grants.lock().ended;
            let reported = self.usable_space()?.available;
            let mut grants = self.grants.lock();
            let usable = reported.saturating_sub(grants.ended.wrapping_sub(ended));
            // The other changes were admitted beside the granted space, so they do not count against a buffered write.
            let room = if is_buffered { reported } else { grants.room(steady_now(), usable) };
            (bytes <= room).then_some(()).ok_or(Errno::NOSPC)?;
            grants.claimed += bytes;
            Ok(SpaceClaim { store: self, bytes, usable })
        };
        match claim(range.end - range.start) {
            Err(Errno::NOSPC) => {}
            claim => return Ok(claim?),
        }
        let bytes = Box::pin(open.space_for(range)).await?;
        let _settled = if bytes > 0 { Some(Box::pin(self.allocating.write()).await) } else { None };
        Ok(claim(bytes)?)
    }

    /// fallocate(2) of a range that is not empty. Without a `claim` on its space, it makes one.
    pub(super) async fn allocate(
        &self,
        open: &OpenObject,
        mode: AllocateMode,
        range: Range<u64>,
        claim: Option<SpaceClaim<'_>>,
    ) -> Result<(), ObjectError> {
        let claim = match claim {
            None if mode == AllocateMode::PunchHole => return open.allocate(mode, range).await,
            None => self.claim(open, range.clone(), false).await?,
            Some(claim) => claim,
        };
        let _allocating = self.allocating.read().await;
        let allocated = open.allocate(mode, range).await;
        // A change that has waited for this allocation must not find its claim.
        drop(claim);
        allocated
    }
}

/// The names of an object's checksum file and data file.
pub(crate) fn file_names(ObjectId { ino, stripe }: ObjectId) -> [String; 2] {
    TREES.map(|tree| format!("{tree}/{:02x}/{ino:016x}.{stripe}", ino as u8))
}

fn load(
    volume: &dyn Volume,
    name: ObjectId,
    must_exist: bool,
    create: bool,
    disk: Arc<DiskIo>,
) -> Result<Option<Object>, ObjectError> {
    let [checksums, data] = &file_names(name);
    let (data, checksums) = match (volume.open(data, false)?, volume.open(checksums, false)?) {
        (Some(data), Some(checksums)) => (Some(data), Some(checksums)),
        _ if must_exist => return Err(ObjectError::Missing),
        (None, Some(checksums)) if read_header(&*checksums)?.stable_length > 0 => {
            return Err(ObjectError::Missing);
        }
        (None, _) if !create => return Ok(None),
        _ => (volume.open(data, true)?, volume.open(checksums, true)?),
    };
    let (data, checksums) = data.zip(checksums).ok_or(ObjectError::Missing)?;
    Object::load(data, checksums, disk).map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ost::direct::Caching::Keep;

    #[tokio::test]
    async fn a_copy_of_a_store_has_another_location() {
        let directory = tempfile::tempdir().unwrap();
        let location = |stage| Store::open(directory.path(), stage).unwrap().superblock.location;
        let first = location(SetupStage::Create);
        assert_eq!(location(SetupStage::Ready), first);
        let [original, copy] = ["superblock", "copy"].map(|name| directory.path().join(name));
        fs::copy(&original, &copy).and_then(|_| fs::rename(&copy, &original)).unwrap();
        assert_ne!(location(SetupStage::Ready), first);
    }

    #[tokio::test]
    async fn a_lost_block_stays_lost_if_the_daemon_crashes_before_or_after_its_mark() {
        for has_crashed_before in [false, true] {
            let (directory, name) = (tempfile::tempdir().unwrap(), ObjectId { ino: 7, stripe: 0 });
            let start = |stage| Store::open(directory.path(), stage).unwrap();
            let mut store = start(SetupStage::Create);
            store.salvage(name).await.unwrap().resize(8192).await.unwrap();
            if has_crashed_before {
                store = start(SetupStage::Ready);
            }
            store.mark_lost(name.into(), 1, &[5]).await.unwrap();
            for store in [store, start(SetupStage::Ready)] {
                let summary = store.salvage(name).await.unwrap().summarize(0..8192).await.unwrap();
                assert_eq!([0, 1].map(|block| summary.block(block).is_valid()), [true, false]);
            }
        }
    }

    #[tokio::test]
    async fn a_lost_block_stays_lost_if_the_daemon_crashes_while_its_neighbours_are_overwritten() {
        crash_beside_lost_block("\0").await
    }

    #[tokio::test]
    async fn so_does_one_that_has_older_contents() {
        crash_beside_lost_block("old").await
    }

    async fn crash_beside_lost_block(contents: &'static str) {
        let (directory, name) = (tempfile::tempdir().unwrap(), ObjectId { ino: 7, stripe: 0 });
        let store = Store::open(directory.path(), SetupStage::Create).unwrap();
        let open = store.salvage(name).await.unwrap();
        open.resize(3 << 12).await.unwrap();
        open.write(1 << 12, contents.into(), vec![0], Default::default(), Keep).await.unwrap();
        // A rebuild can be repeated.
        for _ in 0..2 {
            store.mark_lost(name.into(), 1, &[5]).await.unwrap();
        }
        for block in [0, 2] {
            open.write(block << 12, "new".into(), vec![0], Default::default(), Keep).await.unwrap();
        }
        let store = Store::open(directory.path(), SetupStage::Ready).unwrap();
        let open = store.salvage(name).await.unwrap();
        for has_doubts in [true, false] {
            let summary = open.summarize(0..3 << 12).await.unwrap();
            assert_eq!([0, 1, 2].map(|block| summary.block(block).is_valid()), [true, false, true]);
            let read = open.read(4096..4100, crate::peers::Buffer::heap(4096), Keep).await;
            assert!(matches!(read, Err(ObjectError::Corrupt(1))));
            assert_eq!(open.recover_step().await.unwrap().is_some(), has_doubts);
        }
    }

    #[tokio::test]
    async fn a_buffered_write_finds_its_space_while_the_disk_counts_a_change_that_has_not_ended() {
        let disk = crate::sim::Disk::new(0);
        let store = Store::on(Arc::new(disk.clone()), IoBackend::Memory, true).unwrap();
        let open = store.get_or_create(ObjectId { ino: 7, stripe: 0 }.into()).await.unwrap();
        let grant = GrantRequest { node: 1, bytes: 4096, is_buffered: false };
        assert!(store.claim(&open, 0..1, false).await.unwrap().renew(grant));
        let room = store.room().unwrap().available;
        let _other = store.claim(&open, 0..room, false).await.unwrap();
        disk.0.lock().used += room;
        let refusal = Some(ObjectError::System(Errno::NOSPC));
        assert_eq!(store.claim(&open, 0..4096, false).await.err(), refusal);
        assert_eq!(store.claim(&open, 0..4096, true).await.err(), None);
        // Another program takes the granted space.
        disk.0.lock().used += 8192;
        assert_eq!(store.claim(&open, 0..4096, true).await.err(), refusal);
    }

    #[tokio::test]
    async fn allocated_space_is_known_after_its_object_has_been_closed() {
        for parent in [std::env::temp_dir(), "/dev/shm".into()] {
            let directory = tempfile::tempdir_in(parent).unwrap();
            let store = Store::open(directory.path(), SetupStage::Create).unwrap();
            let name = ObjectId { ino: 7, stripe: 0 };
            let open = store.get_or_create(name.into()).await.unwrap();
            for block in (100..200).step_by(2) {
                open.allocate(AllocateMode::KeepSize, block << 12..(block + 1) << 12).await.unwrap();
            }
            drop(open);
            while !store.open.lock().is_empty() {
                store.checkpoint(false).await;
            }
            let open = store.get_or_create(name.into()).await.unwrap();
            assert_eq!(open.space_for(100 << 12..200 << 12).await.unwrap(), 50 << 12);
            assert_eq!(open.space_for(198 << 12..199 << 12).await.unwrap(), 0);
            assert_eq!(open.space_for(0..1 << 12).await.unwrap(), 1 << 12);
        }
    }
}
