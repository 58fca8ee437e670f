//! Stories in which a keeper's stores fail before or after the leader has recorded a chunk.

use super::CopiesRun;
use super::events::NodeFault;
use super::oracle::GRACE;
use super::programs::Habit::IsOverwritten;
use crate::model::{BLOCK, EntryName, INLINE_BYTES_MAX, ROOT, StoreNumber, StripePattern};
use crate::rpc::undo::{OldChunks, UndoCall};
use crate::rpc::{CHUNK_BYTES, ObjectRequest};
use crate::sim::disk::PAGE;
use crate::sim::faults::{health, within};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::sleep;

/// It lies in another chunk than block 0.
const LATE_BLOCK: u64 = CHUNK_BYTES / BLOCK;

#[derive(Clone, Copy, Debug)]
pub enum Story {
    /// Both stores lose power when only the primary has the write. The other returns first, and is written again.
    CutDuringWrite,
    /// The same, but the other copy has become stale before the primary loses power.
    CutAfterMark,
    /// The primary loses a chunk that is on record, and returns first.
    RollbackAfterRecord,
    /// The primary loses a chunk that both stores have confirmed, and serves again before the client has it recorded.
    RollbackBeforeRecord,
}

/// Whom the old data is kept for.
#[derive(Clone, Copy, Debug)]
pub enum Purpose {
    Snapshot,
    Job,
}

pub async fn run((story, purpose): (Story, Purpose)) -> u64 {
    let run = CopiesRun::start(super::world(1), vec![IsOverwritten], 2, 1).await;
    within("the story", run.tell(story, purpose)).await;
    run.world.network.trace()
}

impl CopiesRun {
    async fn tell(&self, story: Story, purpose: Purpose) {
        self.write_synced(IsOverwritten, LATE_BLOCK).await;
        let anchor = self.begin_keeping(purpose).await;
        let keeper = self.keep_first_chunk(anchor).await;
        let [primary, other] = self.oracle.current(keeper)[..] else { panic!("not two copies") };
        self.images.lock().insert(primary.node(), self.world.disk(primary).snapshot());
        let mut write = pin!(self.keep(anchor, LATE_BLOCK));
        let holders = || [primary, other].map(|store| self.has_late_block(keeper, store));
        match story {
            Story::CutDuringWrite => {
                self.pause_at_keeper(write.as_mut(), GRACE).await;
                assert_eq!(holders(), [true, false]);
                [primary, other].iter().for_each(|store| self.stop(NodeFault::PowerCut, *store));
                self.restart(other).await;
                write.await;
                self.restart(primary).await;
            }
            Story::CutAfterMark => {
                self.pause_at_keeper(write.as_mut(), GRACE).await;
                self.stop(NodeFault::PowerCut, other);
                while self.oracle.current(keeper) != [primary] {
                    sleep(Duration::from_millis(1)).await;
                }
                self.stop(NodeFault::PowerCut, primary);
                assert_eq!(holders(), [true, false]);
                self.restart(other).await;
                write.await;
                self.restart(primary).await;
            }
            Story::RollbackAfterRecord => {
                write.await;
                self.restart_rolled_back(primary, other).await;
                assert_eq!(holders(), [false, true]);
                self.restart(other).await;
            }
            Story::RollbackBeforeRecord => {
                self.pause_at_keeper(write.as_mut(), Duration::ZERO).await;
                assert_eq!(holders(), [true, true]);
                self.restart_rolled_back(primary, other).await;
                assert_eq!(holders(), [false, true]);
                write.await;
                self.restart(other).await;
            }
        }
        assert_eq!(health(&self.client).await.damaged, 0);
        assert!(self.oracle.current(keeper).iter().all(|store| self.has_late_block(keeper, *store)));
        match anchor {
            Some(anchor) => self.assert_both_chunks_are_recorded(anchor).await,
            None => self.assert_snapshot_is_served().await,
        }
        self.end().await;
    }

    /// Returns a job's anchor.
    async fn begin_keeping(&self, purpose: Purpose) -> Option<u64> {
        if let Purpose::Snapshot = purpose {
            self.toggle_snapshot().await;
            return None;
        }
        self.client.setstripe("anchor", StripePattern::UNSET, 0, 0).await.unwrap();
        let anchor = self.client.lookup(EntryName { parent: ROOT, name: "anchor".into() }).await.unwrap().ino;
        self.client.call_undo(anchor, UndoCall::Begin(())).await.unwrap();
        Some(anchor)
    }

    async fn keep(&self, anchor: Option<u64>, block: u64) {
        let Some(anchor) = anchor else { return self.write_synced(IsOverwritten, block).await };
        let (ino, start) = (self.oracle.ino(IsOverwritten), INLINE_BYTES_MAX + block * BLOCK);
        let size = INLINE_BYTES_MAX + (LATE_BLOCK + 1) * BLOCK;
        self.client
            .keep_for_undo(&Default::default(), anchor, ino, size, start..start + BLOCK)
            .await
            .unwrap();
    }

    async fn assert_both_chunks_are_recorded(&self, anchor: u64) {
        let chunks = OldChunks { ino: self.oracle.ino(IsOverwritten), ..OldChunks::default() };
        let response = self.client.call_undo(anchor, UndoCall::OpenKeeper(chunks)).await.unwrap();
        assert_eq!(response.region.unwrap().copied, 0b11);
    }

    /// Returns the keeper's inode number.
    async fn keep_first_chunk(&self, anchor: Option<u64>) -> u64 {
        let keeper = Arc::new(AtomicU64::new(0));
        let seen = keeper.clone();
        let note = move |request: ObjectRequest| {
            request.syncs.then(|| seen.store(request.object.ino, Relaxed)).is_some()
        };
        tokio::join!(self.world.network.delay_next(Duration::ZERO, note), self.keep(anchor, 0));
        keeper.load(Relaxed)
    }

    /// The client stands still once the primary forwards the keeper's write, which takes `delay` to arrive.
    async fn pause_at_keeper(&self, write: Pin<&mut impl Future<Output = ()>>, delay: Duration) {
        tokio::select! {
            biased;
            () = self.world.network.delay_next(delay, |request| request.syncs && request.is_direct) => {}
            () = write => panic!("nothing is kept"),
        }
        sleep(GRACE / 10).await;
    }

    fn has_late_block(&self, keeper: u64, store: StoreNumber) -> bool {
        let [_, data] = self.files_of(keeper, store).unwrap();
        data.lock().durable.pages.contains_key(&((INLINE_BYTES_MAX + LATE_BLOCK * BLOCK) / PAGE))
    }

    async fn assert_snapshot_is_served(&self) {
        let snapshot = self.files[IsOverwritten as usize].lock().await.snapshot.unwrap();
        let ino = snapshot.number_of(self.oracle.ino(IsOverwritten)).unwrap();
        let expected = self.oracle.expected.lock().in_snapshot.clone();
        assert!(expected.contains_key(&(IsOverwritten, LATE_BLOCK)));
        for ((_, block), id) in expected {
            assert_eq!(self.read(ino, block).await.unwrap(), Some(id), "block {block}");
        }
    }
}
