//! Programs that share four files through their mounts, and check all that they read.

use super::kernel::{Descriptor, Kernel};
use super::oracle::{Item, Oracle};
use crate::sim::world::World;
use base::NodeId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

pub const PROGRAMS: u64 = 4;
const BLOCK: usize = 4_096;
const TABLE_BLOCKS: u64 = 24;
const FIRST_SIZE: u64 = 10 * BLOCK as u64;
/// Some truncations take the file from its object into its inline data.
const TRUNCATED_BYTES: u64 = 500;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum SharedFile {
    /// The programs write its blocks in strides.
    Table,
    /// All programs append to it.
    Log,
    /// Program 0 renames new files over it.
    Replaced,
    /// Program 1 truncates it.
    Shrinking,
}

impl SharedFile {
    pub const ALL: [SharedFile; 4] = [Self::Table, Self::Log, Self::Replaced, Self::Shrinking];

    pub fn name(self) -> String {
        format!("{self:?}")
    }
}

fn block_of(value: u64) -> Vec<u8> {
    value.to_le_bytes().repeat(BLOCK / 8)
}

fn value_of(block: &[u8]) -> u64 {
    let value = u64::from_le_bytes(*block.first_chunk().unwrap());
    assert!(block == block_of(value), "wrong data: a block is of no write");
    value
}

/// Every other version is too large to be inline.
fn blocks_of_version(version: u64) -> usize {
    if version.is_multiple_of(2) { 1 } else { 10 }
}

pub struct Program {
    pub world: Arc<World>,
    pub oracle: Arc<Mutex<Oracle>>,
    pub kernel: Arc<Kernel>,
    pub node: NodeId,
    pub number: u64,
}

impl Program {
    /// The table and the log exist already, with their stripes.
    pub async fn create_files(&self) {
        for (shared, size) in [(SharedFile::Replaced, BLOCK), (SharedFile::Shrinking, FIRST_SIZE as usize)] {
            let file = self.kernel.create(&shared.name()).await;
            self.kernel.write(file, 0, &vec![0; size]).await.unwrap();
            self.kernel.fsync(file).await.unwrap();
            self.kernel.close(file).await.unwrap();
        }
    }

    /// All programs of a round have one `favourite`, so that they meet there.
    pub async fn run(self, favourite: SharedFile) {
        for _ in 0..3 {
            let shared = *SharedFile::ALL.get(self.world.below(10) as usize).unwrap_or(&favourite);
            match (shared, self.number, self.world.below(8)) {
                (.., 0) => self.hold_lock().await,
                (SharedFile::Replaced, 0, _) => self.replace().await,
                (SharedFile::Shrinking, 1, _) | (SharedFile::Table | SharedFile::Log, _, 1..5) => {
                    self.write(shared).await
                }
                _ => self.read(shared, 1 + self.world.below(4)).await,
            }
        }
    }

    /// Most pauses are shorter than the cache's timers, and a few outlast the kernel's attributes.
    pub async fn pause(&self) {
        let most = match self.world.below(32) {
            0 => 3_000,
            1..6 => 200,
            _ => 10,
        };
        sleep(Duration::from_millis(self.world.below(most))).await;
    }

    async fn write(&self, shared: SharedFile) {
        let flags = libc::O_WRONLY | if shared == SharedFile::Log { libc::O_APPEND } else { 0 };
        let (file, mut written) = (self.kernel.open(&shared.name(), flags).await, Vec::new());
        for step in 0..=self.world.below(TABLE_BLOCKS / PROGRAMS) {
            let item = match shared {
                SharedFile::Table => Item::Block(step * PROGRAMS + self.number),
                SharedFile::Log => Item::Record(self.oracle.lock().new_record()),
                _ => Item::Truncations,
            };
            let value = self.oracle.lock().begin_write(self.node, item);
            tracing::debug!(?item, value, "writing");
            match item {
                Item::Block(block) => {
                    self.kernel.write(file, block * BLOCK as u64, &block_of(value)).await.unwrap()
                }
                Item::Record(record) => self.kernel.append(file, &block_of(record)).await,
                _ => self.kernel.truncate(file, FIRST_SIZE - value * TRUNCATED_BYTES).await,
            }
            self.oracle.lock().end_write(item);
            written.push(item);
            if self.world.below(6) == 0 {
                self.kernel.fsync(file).await.unwrap();
                written.drain(..).for_each(|item| self.oracle.lock().note_synced(item));
            }
            self.pause().await;
        }
        self.kernel.close(file).await.unwrap();
    }

    async fn replace(&self) {
        let version = self.oracle.lock().begin_write(self.node, Item::Version);
        let name = format!("version {version}");
        let file = self.kernel.create(&name).await;
        self.kernel.write(file, 0, &block_of(version).repeat(blocks_of_version(version))).await.unwrap();
        self.kernel.close(file).await.unwrap();
        self.kernel.rename(&name, &SharedFile::Replaced.name()).await;
        self.oracle.lock().end_write(Item::Version);
        self.pause().await;
    }

    async fn hold_lock(&self) {
        let file = self.kernel.open(&SharedFile::Table.name(), libc::O_RDONLY).await;
        for _ in 0..3 {
            self.kernel.flock(file, libc::F_WRLCK).await;
            self.oracle.lock().note_lock(self.node, true);
            self.pause().await;
            self.oracle.lock().note_lock(self.node, false);
            self.kernel.flock(file, libc::F_UNLCK).await;
        }
        self.kernel.close(file).await.unwrap();
    }

    pub async fn read(&self, shared: SharedFile, times: u64) {
        let mut before = self.oracle.lock().clone();
        let file = self.kernel.open(&shared.name(), libc::O_RDONLY).await;
        for time in 0..times {
            if time > 0 {
                self.pause().await;
            }
            // A descriptor stays with the version that it has opened.
            if shared != SharedFile::Replaced {
                before = self.oracle.lock().clone();
            }
            for (item, value) in self.observe(shared, file).await {
                self.oracle.lock().check(&before, item, value);
            }
        }
        self.kernel.close(file).await.unwrap();
    }

    async fn observe(&self, shared: SharedFile, file: Descriptor) -> BTreeMap<Item, u64> {
        if shared == SharedFile::Shrinking {
            return [(Item::Truncations, (FIRST_SIZE - self.kernel.size(file.ino).await) / TRUNCATED_BYTES)]
                .into();
        }
        let values =
            Vec::from_iter(self.kernel.read(file, 0..u64::MAX).await.unwrap().chunks(BLOCK).map(value_of));
        tracing::debug!(?shared, ?values, "read");
        let at = |block: u64| values.get(block as usize).copied().unwrap_or(0);
        match shared {
            SharedFile::Table => (0..TABLE_BLOCKS).map(|block| (Item::Block(block), at(block))).collect(),
            SharedFile::Log => {
                let mut counts = BTreeMap::from_iter(self.oracle.lock().records().map(|record| (record, 0)));
                // A record that was lost with its node may leave a hole.
                for record in values.iter().filter(|record| **record != 0) {
                    *counts.entry(Item::Record(*record)).or_default() += 1;
                }
                counts
            }
            _ => {
                let is_whole = values == vec![at(0); blocks_of_version(at(0))];
                [(Item::Version, if is_whole { at(0) } else { 0 })].into()
            }
        }
    }
}
