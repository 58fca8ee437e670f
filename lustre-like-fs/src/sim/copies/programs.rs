//! What users do to the files of a run. Every block that is written has bytes of its own.

use super::CopiesRun;
use crate::client::paths::User;
use crate::model::{BLOCK, EntryName, INLINE_BYTES_MAX, ROOT, SnapshotId};
use crate::rpc::MetadataCall;
use crate::{Error, StripePattern};
use bytes::Bytes;
use std::time::Duration;

const PATTERN: StripePattern = StripePattern { stripe_size: 64 << 10, stripe_count: 1, start: 0 };
const FIRST_BLOCKS: u64 = 2;
const ROOT_USER: User = User { uid: 0, gid: 0 };

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Habit {
    /// It is opened for writing, but never written.
    Rests,
    Grows,
    /// Its blocks never rot, because a crash has the checksums around an overwrite recomputed.
    IsOverwritten,
}

pub const FILES: [Habit; 3] = [Habit::Rests, Habit::Grows, Habit::IsOverwritten];

impl Habit {
    pub fn name(self) -> &'static str {
        ["rests", "grows", "overwritten"][self as usize]
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlockId(u64);

impl BlockId {
    fn bytes(self) -> Vec<u8> {
        [self.0, !self.0].map(u64::to_le_bytes).as_flattened().repeat(BLOCK as usize / 16)
    }

    /// `None` for zeros, and for a block whose first bytes have rotted.
    pub fn of(bytes: &[u8]) -> Option<BlockId> {
        let (first, rest) = bytes.split_first_chunk()?;
        let id = u64::from_le_bytes(*first);
        (u64::from_le_bytes(*rest.first_chunk()?) == !id).then_some(BlockId(id))
    }
}

#[derive(Default)]
pub struct FileState {
    is_open: bool,
    writes: u64,
    pub snapshot: Option<SnapshotId>,
}

impl CopiesRun {
    pub(super) async fn create_files(&self) {
        for &habit in &self.habits {
            self.client.setstripe(habit.name(), PATTERN, 0, 0).await.unwrap();
            let file = &mut *self.files[habit as usize].lock().await;
            self.write_blocks(habit, file, 0..FIRST_BLOCKS, true).await.unwrap();
            self.set_open(habit, file, self.world.below(2) == 0).await;
        }
        // The leader gives the objects their first versions meanwhile.
        tokio::time::sleep(Duration::from_millis(2_200)).await;
        let ino = self.oracle.ino(Habit::Rests);
        self.oracle
            .expected
            .lock()
            .originals
            .extend(self.oracle.current(ino).iter().map(|store| (ino, *store)));
    }

    /// Writes and closes a file that the oracle does not judge, without a sync. Returns its inode number.
    pub(super) async fn write_new_file(&self, number: u32) -> u64 {
        let name = format!("new{number}");
        self.client.setstripe(&name, PATTERN, 0, 0).await.unwrap();
        let ino = self.client.lookup(EntryName { parent: ROOT, name: name.into() }).await.unwrap().ino;
        self.client.call(MetadataCall::OpenForWriting(self.client.handle(ino, 2))).await.unwrap();
        self.client
            .write_open(ino, INLINE_BYTES_MAX, &Bytes::from(vec![1; BLOCK as usize]).into())
            .await
            .unwrap();
        self.client.call(MetadataCall::Close(self.client.handle(ino, 2))).await.unwrap();
        ino
    }

    pub(super) async fn set_open(&self, habit: Habit, file: &mut FileState, is_open: bool) {
        if std::mem::replace(&mut file.is_open, is_open) != is_open {
            let call = if is_open { MetadataCall::OpenForWriting } else { MetadataCall::Close };
            self.client.call(call(self.client.handle(self.oracle.ino(habit), 2))).await.unwrap();
        }
    }

    pub(super) async fn write_blocks(
        &self,
        habit: Habit,
        file: &mut FileState,
        blocks: std::ops::Range<u64>,
        syncs: bool,
    ) -> Result<(), Error> {
        self.set_open(habit, file, true).await;
        let (ino, offset) = (self.oracle.ino(habit), INLINE_BYTES_MAX + blocks.start * BLOCK);
        let ids = (habit as u64 * 100 + file.writes..).map(BlockId);
        let new = Vec::from_iter(blocks.map(|block| (habit, block)).zip(ids));
        file.writes += new.len() as u64;
        self.oracle.excuse(|expected| new.iter().for_each(|(place, _)| _ = expected.synced.remove(place)));
        let bytes = Bytes::from(Vec::from_iter(new.iter().map(|(_, id)| id.bytes())).concat());
        self.client.write_open(ino, offset, &bytes.into()).await?;
        if syncs {
            self.client.sync(ino).await?;
            tracing::info!(ino, "synced {new:?}");
            self.oracle.confirm(ino, &new);
        }
        Ok(())
    }

    pub(super) async fn write(&self, habit: Habit) {
        let Ok(mut file) = self.files[habit as usize].try_lock() else { return };
        let block = if habit == Habit::Grows { file.writes } else { self.world.below(FIRST_BLOCKS) };
        let result = self.write_blocks(habit, &mut file, block..block + 1, self.world.below(4) > 0).await;
        tracing::info!(?habit, block, ?result, "written");
        self.set_open(habit, &mut file, self.world.below(2) == 0).await;
    }

    pub(super) async fn touch(&self, habit: Habit) {
        let Ok(mut file) = self.files[habit as usize].try_lock() else { return };
        self.set_open(habit, &mut file, true).await;
        if self.world.below(2) == 0 {
            let _ = self.client.sync(self.oracle.ino(habit)).await;
        }
        self.set_open(habit, &mut file, self.world.below(2) == 0).await;
    }

    pub(super) async fn restripe(&self, habit: Habit) {
        let Ok(mut file) = self.files[habit as usize].try_lock() else { return };
        self.set_open(habit, &mut file, false).await;
        let result =
            self.client.restripe(EntryName { parent: ROOT, name: habit.name().into() }, PATTERN).await;
        tracing::info!(?habit, ?result, "restriped");
        self.oracle.judge();
    }

    /// Takes a snapshot, or removes the one that there is. It is judged by the file that is overwritten.
    pub(super) async fn toggle_snapshot(&self) {
        let Ok(mut file) = self.files[Habit::IsOverwritten as usize].try_lock() else { return };
        if file.snapshot.take().is_some() {
            self.oracle.excuse(|expected| expected.in_snapshot.clear());
            return self.client.remove_snapshot(ROOT_USER, b"", "s").await.map(drop).unwrap();
        }
        let response = self.client.create_snapshot(ROOT_USER, b"", "s".into()).await;
        file.snapshot = response.ok().and_then(|response| Some(SnapshotId(response.snapshots.first()?.id)));
        tracing::info!(?file.snapshot);
        let Some(id) = file.snapshot.filter(|_| self.habits.contains(&Habit::IsOverwritten)) else { return };
        let number = id.number_of(self.oracle.ino(Habit::IsOverwritten)).unwrap();
        let read = self.read(number, FIRST_BLOCKS - 1).await;
        self.oracle.excuse(|expected| {
            // If the object was lost at that moment, the snapshot does not know where it ends.
            let was_lost = read.is_err() && (expected.has_rolled_back || expected.has_wiped);
            expected.in_snapshot = expected.synced.clone();
            expected.in_snapshot.retain(|(habit, _), _| *habit == Habit::IsOverwritten && !was_lost);
        });
    }

    pub(super) async fn read(&self, ino: u64, block: u64) -> Result<Option<BlockId>, Error> {
        let parts = self.client.read(ino, INLINE_BYTES_MAX + block * BLOCK, BLOCK as u32).await?;
        Ok(BlockId::of(&parts.concat()))
    }
}
