//! Races of mappings that random programs meet too seldom.

use super::{FILE_PAGES, NAME, SPACE_KNOWN, read_stored, snapshot_of, thread_of};
use crate::host::page_bytes;
use crate::model::{Limits, ROOT, Subject, SubjectKind};
use crate::sim::disk::DiskCondition;
use crate::sim::faults::within;
use crate::sim::mounts::MountRun;
use crate::sim::mounts::kernel::{Descriptor, Kernel};
use base::NodeId;
use rustix::io::Errno;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

#[derive(Clone, Copy)]
pub enum Story {
    PartialWriteOnFullStore,
    StoreBehindWaitingWrite,
    RefillBehindWaitingWrite,
    RefillAroundWrite,
    RefillBehindUnadmittedWrite,
    SnapshotDuringRevocation,
    OverwriteOnFullStores,
}

/// Node 1 has the file mapped, and has stored a 1 at the start of these pages.
const STORED: [u64; 2] = [0, 6];
const DELAY: Duration = Duration::from_millis(400);

struct Stage {
    run: MountRun,
    kernel: Arc<Kernel>,
    file: Descriptor,
}

/// Returns the hash of the trace.
pub async fn run(story: Story) -> u64 {
    let told = async move {
        let (run, ino) = MountRun::with_sparse_file(1).await;
        let kernel = run.kernels[&NodeId(1)].clone();
        let mut file = kernel.open(NAME, libc::O_RDWR).await;
        file.thread = thread_of(ino, 0);
        kernel.map(file).await;
        for page in STORED {
            kernel.store(file, page * page_bytes(), &[1]).await.unwrap();
        }
        let stage = Stage { run, kernel, file };
        match story {
            Story::PartialWriteOnFullStore => stage.write_part_of_a_page().await,
            Story::StoreBehindWaitingWrite => stage.store_behind_a_write().await,
            Story::RefillBehindWaitingWrite => stage.refill_behind_a_write().await,
            Story::RefillAroundWrite => stage.refill_around_a_write().await,
            Story::RefillBehindUnadmittedWrite => stage.refill_behind_an_unadmitted_write().await,
            Story::SnapshotDuringRevocation => stage.take_snapshot_beside_a_reader().await,
            Story::OverwriteOnFullStores => stage.overwrite_old_data().await,
        }
        stage.run.world.network.trace()
    };
    tokio::spawn(within("the story", told)).await.unwrap()
}

impl Stage {
    /// The first byte of each page. Reading them revokes the lock of node 1.
    async fn first_bytes(&self, ino: u64) -> [u8; FILE_PAGES as usize] {
        let data = read_stored(&self.run.world, ino).await;
        std::array::from_fn(|page| data[page * page_bytes() as usize])
    }

    async fn write_part_of_a_page(&self) {
        let Stage { run: MountRun { world, .. }, kernel, file } = self;
        kernel.fsync(*file).await.unwrap();
        let layout = world.observer().resolve(NAME, 0, 0).await.unwrap().layout.unwrap();
        for page in STORED {
            kernel.load(*file, page * page_bytes()).await.unwrap();
        }
        world.disk(layout.store(0)).0.lock().condition = DiskCondition::Full;
        sleep(SPACE_KNOWN).await;
        kernel.write(*file, 3 * page_bytes(), &[2]).await.unwrap();
        assert_eq!(self.first_bytes(file.ino).await[..4], [1, 0, 0, 2]);
    }

    async fn store_behind_a_write(&self) {
        let (Stage { kernel, file, .. }, page) = (self, vec![2; page_bytes() as usize]);
        assert_eq!(self.first_bytes(file.ino).await[0], 1);
        // The write then has to wait for its stores.
        sleep(SPACE_KNOWN).await;
        let store = async {
            kernel.store(*file, 1, &[3]).await?;
            kernel.fsync(*file).await
        };
        assert_eq!(tokio::join!(biased; kernel.write(*file, 0, &page), store), (Ok(()), Ok(())));
        assert_eq!(self.first_bytes(file.ino).await[0], 2);
    }

    async fn refill_behind_a_write(&self) {
        let Stage { run: MountRun { world, .. }, kernel, file } = self;
        kernel.fsync(*file).await.unwrap();
        // Near a quota, the write has to wait until the old data is kept, and the fill does not.
        let limits = Limits { bytes: Some(1 << 20), inodes: None };
        world.observer().set_quota(Subject::new(SubjectKind::Directory, ROOT), Some(limits)).await.unwrap();
        snapshot_of(world, file.ino, 0).await.unwrap();
        kernel.load(*file, 0).await.unwrap();
        let store = async {
            self.delay_next_call().await;
            self.drop_page_and_store().await
        };
        assert_eq!(tokio::join!(biased; store, kernel.write(*file, 2, &[2])), (Ok(()), Ok(())));
        assert_eq!(read_stored(world, file.ino).await[..3], [1, 3, 2]);
    }

    /// Returns when a call to a store has begun that takes long.
    async fn delay_next_call(&self) {
        self.run.world.network.delay_next(DELAY, |_| true).await
    }

    /// Another thread stores a 3 into the second byte, after the kernel has dropped its page.
    async fn drop_page_and_store(&self) -> Result<(), Errno> {
        let mut other = self.file;
        other.thread = thread_of(other.ino, 1);
        self.kernel.invalidate(other.ino, 0..page_bytes()).await;
        self.kernel.store(other, 1, &[3]).await
    }

    async fn refill_around_a_write(&self) {
        let Stage { run: MountRun { world, .. }, kernel, file } = self;
        kernel.fsync(*file).await.unwrap();
        kernel.load(*file, 0).await.unwrap();
        let write = kernel.write_preempted(*file, 2, &[2], async {
            self.delay_next_call().await;
            // The written byte must not overtake the fill's read on their way to the store.
            tokio::spawn(world.network.delay_next(2 * DELAY, |_| true));
        });
        assert_eq!(tokio::join!(biased; write, self.drop_page_and_store()), (Ok(()), Ok(())));
        assert_eq!(read_stored(world, file.ino).await[..3], [1, 3, 2]);
    }

    async fn refill_behind_an_unadmitted_write(&self) {
        let Stage { run: MountRun { world, .. }, kernel, file } = self;
        kernel.fsync(*file).await.unwrap();
        let other = kernel.open("Log", libc::O_WRONLY).await;
        let race = async {
            sleep(DELAY / 2).await;
            kernel.load(*file, 0).await.unwrap();
            tokio::join!(biased; kernel.write(*file, 2, &[2]), self.drop_page_and_store())
        };
        // A snapshot admits no write while it waits for an earlier change.
        let beside_snapshot = async {
            self.delay_next_call().await;
            tokio::join!(biased; race, snapshot_of(world, file.ino, 0)).0
        };
        assert_eq!(
            tokio::join!(biased; beside_snapshot, kernel.truncate(other, 1 << 20)).0,
            (Ok(()), Ok(()))
        );
        assert_eq!(read_stored(world, file.ino).await[..3], [1, 3, 2]);
    }

    async fn take_snapshot_beside_a_reader(&self) {
        let (ino, stall) = (self.file.ino, Duration::from_millis(800));
        self.kernel.stall(stall);
        let snapshot = async {
            sleep(stall / 8).await;
            self.first_bytes(snapshot_of(&self.run.world, ino, 0).await.unwrap()).await
        };
        let (present, kept) = tokio::join!(biased; self.first_bytes(ino), snapshot);
        assert_eq!((present[0], kept), (1, present));
    }

    async fn overwrite_old_data(&self) {
        let Stage { run: MountRun { world, .. }, kernel, file } = self;
        snapshot_of(world, file.ino, 0).await.unwrap();
        world
            .stores()
            .into_iter()
            .for_each(|store| world.disk(store).0.lock().condition = DiskCondition::Full);
        sleep(SPACE_KNOWN).await;
        assert_eq!(kernel.store(*file, 0, &[2]).await, Err(Errno::NOSPC));
    }
}
