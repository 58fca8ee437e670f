//! The objects of one node: `objects/XX/INO.STRIPE` with the data and `checksums/XX/INO.STRIPE`. `INO` is the inode number
//! in 16 hex digits and `XX` its low byte. Objects stay open while they are in use, and are synced every two seconds.

use super::Fault;
use super::disk::Disk;
use super::object::{Object, read_header};
use crate::error::Error;
use crate::identity::{Stage, failed};
use crate::rpc::{ObjectId, ObjectRef};
use futures_util::future::{join_all, try_join_all};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

const TREES: [&str; 2] = ["checksums", "objects"];
const SYNC_INTERVAL: Duration = Duration::from_secs(2);
/// With more dirty objects, one syncfs(2) is cheaper than an fsync of each.
const SINGLE_SYNCS_MAX: usize = 64;
const OPEN_MAX: u64 = 16_384;

/// An object in the table of open ones.
pub struct Open {
    name: ObjectId,
    object: Object,
    /// Since the last periodic sync.
    used: AtomicBool,
}

impl std::ops::Deref for Open {
    type Target = Object;

    fn deref(&self) -> &Object {
        &self.object
    }
}

pub struct Store {
    pub(super) directory: PathBuf,
    top: Arc<File>,
    pub(super) disk: Arc<Disk>,
    open: Mutex<HashMap<ObjectId, Arc<Open>>>,
    open_max: usize,
    /// Held while an object is opened or destroyed, by the low bits of its inode number.
    name_locks: [tokio::sync::Mutex<()>; 64],
    checkpointing: tokio::sync::Mutex<()>,
    /// Set once the writes of earlier daemons are durable.
    inherited: tokio::sync::OnceCell<()>,
}

impl Store {
    /// Blocks. Must be called inside a tokio runtime.
    pub fn open(directory: &Path, stage: Stage) -> Result<Store, Error> {
        if stage != Stage::Ready {
            for tree in TREES.map(|tree| directory.join(tree)) {
                let made =
                    (0..=u8::MAX).try_for_each(|low| fs::create_dir_all(tree.join(format!("{low:02x}"))));
                made.and_then(|()| File::open(&tree)?.sync_all()).map_err(failed(&tree))?;
            }
            File::open(directory).and_then(|top| top.sync_all()).map_err(failed(directory))?;
        }
        if stage == Stage::Upgrade {
            super::upgrade::from_format_1(directory)?;
        }
        let descriptors = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        Ok(Store {
            directory: directory.into(),
            top: Arc::new(File::open(directory).map_err(failed(directory))?),
            disk: Arc::new(Disk::for_directory(directory)),
            open: Mutex::default(),
            open_max: descriptors.map_or(OPEN_MAX, |limit| OPEN_MAX.min(limit / 8)) as usize,
            name_locks: std::array::from_fn(|_| tokio::sync::Mutex::new(())),
            checkpointing: tokio::sync::Mutex::new(()),
            inherited: tokio::sync::OnceCell::new_with((stage != Stage::Ready).then_some(())),
        })
    }

    /// Of the checksum file and the data file.
    fn paths(&self, ObjectId { ino, stripe }: ObjectId) -> [PathBuf; 2] {
        TREES.map(|tree| self.directory.join(format!("{tree}/{:02x}/{ino:016x}.{stripe}", ino as u8)))
    }

    /// `None` if it was never written.
    pub(super) async fn get(&self, object: ObjectRef) -> Result<Option<Arc<Open>>, Fault> {
        self.find(object, false).await
    }

    pub(super) async fn get_or_create(&self, object: ObjectRef) -> Result<Arc<Open>, Fault> {
        self.find(object, true).await?.ok_or(Fault::Missing)
    }

    async fn find(&self, object: ObjectRef, create: bool) -> Result<Option<Arc<Open>>, Fault> {
        let name = ObjectId::from(object);
        if let Some(open) = self.cached(name)? {
            return Ok(Some(open));
        }
        if self.is_full() {
            Box::pin(self.checkpoint(true)).await;
        }
        let _name = self.lock_name(name).await;
        if let Some(open) = self.cached(name)? {
            return Ok(Some(open));
        }
        let (paths, disk) = (self.paths(name), self.disk.clone());
        let Some(object) = self.disk.run(move || load(&paths, object.must_exist, create, disk)).await? else {
            return Ok(None);
        };
        let open = Arc::new(Open { name, object, used: AtomicBool::new(true) });
        self.open.lock().insert(name, open.clone());
        Ok(Some(open))
    }

    fn cached(&self, name: ObjectId) -> Result<Option<Arc<Open>>, Fault> {
        let Some(open) = self.open.lock().get(&name).cloned() else { return Ok(None) };
        // Writes to a file that was removed behind our back would vanish.
        if open.data.metadata()?.nlink() == 0 {
            return Err(Fault::Missing);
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
    pub(super) async fn destroy(&self, object: ObjectRef) -> Result<(), Fault> {
        let _name = self.lock_name(object.into()).await;
        let (open, paths) = (self.open.lock().remove(&object.into()), self.paths(object.into()));
        let remove = move || {
            drop(open);
            paths.iter().try_for_each(|path| if_present(fs::remove_file(path)).map(drop))
        };
        // Freeing a large file takes long on tmpfs too.
        Disk::Threads.run(remove).await
    }

    /// Makes data, checksums and directory entries durable. `idle` tells which objects expect no more overwrites.
    pub(super) async fn sync(
        &self,
        objects: &[Arc<Open>],
        idle: impl Fn(&Open) -> bool,
    ) -> Result<(), Fault> {
        let (mut snapshots, mut outcome) = (Vec::new(), Ok(()));
        for open in objects {
            match open.begin_sync().await {
                Ok(snapshot) => snapshots.push((open, snapshot)),
                Err(fault) => outcome = Err(fault),
            }
        }
        let many = snapshots.iter().filter(|(_, snapshot)| snapshot.is_dirty).count() > SINGLE_SYNCS_MAX;
        let all_synced = many && self.sync_disk().await.is_ok();
        let each = snapshots.into_iter().map(|(open, snapshot)| {
            let idle = idle(open);
            async move {
                let result = match (snapshot.is_dirty, all_synced) {
                    (true, false) => self.sync_files(open, snapshot.is_new).await,
                    _ => Ok(()),
                };
                open.end_sync(snapshot, result, idle).await
            }
        });
        join_all(each).await.into_iter().fold(outcome, Result::and)
    }

    async fn sync_files(&self, open: &Open, is_new: bool) -> Result<(), Fault> {
        let files = [open.checksums.clone(), open.data.clone()].into_iter().zip(self.paths(open.name));
        let syncs = files.map(|(file, path)| {
            self.disk.run(move || {
                file.sync_data()?;
                path.parent().filter(|_| is_new).map_or(Ok(()), |parent| Ok(File::open(parent)?.sync_all()?))
            })
        });
        try_join_all(syncs).await.map(drop)
    }

    /// Fails if any write-back on the disk has failed since the last call.
    async fn sync_disk(&self) -> Result<(), Fault> {
        let top = self.top.clone();
        self.disk.run(move || Ok(rustix::fs::syncfs(top)?)).await
    }

    /// Makes durable what this daemon wrote.
    pub(super) async fn sync_open(&self) -> Result<(), Fault> {
        self.sync(&self.all_open(), |_| true).await
    }

    /// Makes durable what an earlier daemon wrote.
    pub(super) async fn sync_inherited(&self) -> Result<(), Fault> {
        self.inherited.get_or_try_init(|| self.sync_disk()).await.copied()
    }

    fn all_open(&self) -> Vec<Arc<Open>> {
        self.open.lock().values().cloned().collect()
    }

    /// Syncs all open objects and closes the idle ones, or to `make_room` all that it can.
    async fn checkpoint(&self, make_room: bool) {
        let _alone = self.checkpointing.lock().await;
        if make_room && !self.is_full() {
            return;
        }
        let (objects, started) = (self.all_open(), Instant::now());
        for open in &objects {
            recover(open, started + SYNC_INTERVAL / 2).await;
            // A failing disk shows in the sync.
            let _ = open.keep_time().await;
        }
        if let Err(fault) = self.sync(&objects, |open| make_room || !open.used.load(Relaxed)).await {
            tracing::error!(%fault, store = %self.directory.display(), "cannot sync objects");
        }
        drop(objects);
        self.open.lock().retain(|_, open| {
            (open.used.swap(false, Relaxed) && !make_room) || Arc::strong_count(open) > 1 || !open.can_close()
        });
    }

    /// Runs until it is dropped.
    pub async fn sync_periodically(self: Arc<Self>) {
        loop {
            tokio::join!(self.checkpoint(false), tokio::time::sleep(SYNC_INTERVAL));
            if let Err(fault) = self.sync_inherited().await {
                tracing::error!(%fault, store = %self.directory.display(), "cannot sync the store's disk");
            }
        }
    }
}

/// Recomputes the checksums that a crash left in doubt, as far as there is time.
async fn recover(open: &Open, deadline: Instant) {
    let ObjectId { ino, stripe } = open.name;
    while Instant::now() < deadline {
        match open.recover_step().await {
            Ok(None) => return,
            Ok(Some(0)) => {}
            Ok(Some(blocks)) => {
                tracing::warn!(ino, stripe, blocks, "recomputed the checksums of an interrupted write")
            }
            Err(fault) => return tracing::error!(ino, stripe, %fault, "cannot recompute checksums"),
        }
        tokio::task::yield_now().await;
    }
}

fn load(
    [checksums, data]: &[PathBuf; 2],
    must_exist: bool,
    create: bool,
    disk: Arc<Disk>,
) -> Result<Option<Object>, Fault> {
    let open = |path, create| {
        if_present(
            File::options().read(true).write(true).create(create).truncate(false).mode(0o600).open(path),
        )
    };
    let (data, checksums) = match (open(data, false)?, open(checksums, false)?) {
        (Some(data), Some(checksums)) => (Some(data), Some(checksums)),
        _ if must_exist => return Err(Fault::Missing),
        (None, Some(checksums)) if read_header(&checksums)?.stable_length > 0 => return Err(Fault::Missing),
        (None, _) if !create => return Ok(None),
        _ => (open(data, true)?, open(checksums, true)?),
    };
    let (data, checksums) = data.zip(checksums).ok_or(Fault::Missing)?;
    Object::load(data, checksums, disk).map(Some)
}

fn if_present<T>(result: io::Result<T>) -> Result<Option<T>, Fault> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => Ok(Some(result?)),
    }
}
