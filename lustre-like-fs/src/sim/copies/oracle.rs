//! Looks at all disks after each system call that removes or overwrites data. A synced block that had an intact copy
//! before such a step must have one after it.
//!
//! No protocol can notice a fault that strikes between its last look at the other copies and its removal. So a step is
//! excused for [`GRACE`] after a fault has destroyed a copy of the block. That time stands still while a fault or an
//! election holds up messages. Nor can a protocol know that a stale copy has a block whose fsync it has missed, once the
//! copies that took part have been rolled back.

use super::programs::{BlockId, FILES, Habit};
use crate::model::{DentryRecord, Inode, ObjectId, ROOT, StoreNumber, record};
use crate::namespace::{Store, read_record};
use crate::sim::world::World;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

pub const GRACE: Duration = Duration::from_millis(1_500);

/// A block of a file, by its number.
pub type Place = (Habit, u64);
type Holdings = BTreeSet<(BlockId, StoreNumber)>;

#[derive(Default)]
pub struct Expectations {
    /// The blocks that fsync has confirmed, and that no program has begun to overwrite.
    pub synced: BTreeMap<Place, BlockId>,
    pub in_snapshot: BTreeMap<Place, BlockId>,
    /// The first copies of the file that is never written, as long as they exist.
    pub originals: BTreeSet<(u64, StoreNumber)>,
    /// The rotten pages that a scrub has reported, by inode and store.
    pub reported: Vec<(u64, StoreNumber, Arc<Vec<u8>>)>,
    pub has_rolled_back: bool,
    pub has_wiped: bool,
    pub has_rotted: bool,
    held: Holdings,
    /// The copies that have been stale ever since a block was synced, with their inode numbers.
    bystanders: BTreeSet<(BlockId, StoreNumber, u64)>,
    /// When a fault last destroyed a copy of each block.
    struck: BTreeMap<BlockId, Duration>,
    /// The same for the new file of a restripe whose last request has arrived, with the count of such requests. Any
    /// further one can look again.
    struck_at_restripe: BTreeMap<(BlockId, usize), Duration>,
}

struct FreeTime {
    passed: Duration,
    since: Instant,
    obstacles: u32,
}

pub struct Oracle {
    world: Arc<World>,
    pub expected: Mutex<Expectations>,
    time: Mutex<FreeTime>,
}

fn inode_of(file_name: &str) -> Option<u64> {
    u64::from_str_radix(file_name.strip_prefix("objects/")?.get(3..19)?, 16).ok()
}

impl Oracle {
    pub fn watch(world: &Arc<World>) -> Arc<Oracle> {
        let time = Mutex::new(FreeTime { passed: Duration::ZERO, since: Instant::now(), obstacles: 0 });
        let oracle = Arc::new(Oracle { world: world.clone(), expected: Mutex::default(), time });
        for store in world.stores() {
            let oracle = oracle.clone();
            world.disk(store).0.lock().on_discard = Some(Arc::new(move |removed| {
                removed.iter().filter_map(|name| inode_of(name)).for_each(|ino| oracle.removed(ino, store));
                oracle.judge();
            }));
        }
        tokio::spawn(oracle.clone().follow_elections());
        oracle
    }

    async fn follow_elections(self: Arc<Self>) {
        loop {
            match self.world.group.leader() {
                Some(leader) if leader.is_responsive() => tokio::time::sleep(GRACE / 3).await,
                _ => self.obstruct(GRACE / 3).await,
            }
        }
    }

    /// The time in which nothing has held up messages.
    fn now(&self) -> Duration {
        let time = &mut *self.time.lock();
        let passed = std::mem::replace(&mut time.since, Instant::now()).elapsed();
        time.passed += if time.obstacles == 0 { passed } else { Duration::ZERO };
        time.passed
    }

    /// Waits while a fault holds up messages.
    pub async fn obstruct(&self, time: Duration) {
        self.now();
        self.time.lock().obstacles += 1;
        tokio::time::sleep(time).await;
        self.now();
        self.time.lock().obstacles -= 1;
    }

    pub fn ino(&self, habit: Habit) -> u64 {
        let entry = read_record(&self.world.group, &record::name_key(ROOT, habit.name().as_bytes()));
        entry.unwrap().map_or(0, |entry: DentryRecord| entry.ino)
    }

    fn inode(&self, ino: u64) -> Option<Inode> {
        read_record(&self.world.group, &record::inode_key(ino)).unwrap()
    }

    /// The current copies of a file's one object, as the log has them.
    pub fn current(&self, ino: u64) -> Vec<StoreNumber> {
        let (_, mut stores) = self.inode(ino).and_then(|inode| inode.placed_object(0)).unwrap_or_default();
        let mark = |store| record::stale_key(ObjectId { ino, stripe: 0 }, store);
        stores.retain(|store| self.world.group.read(&mark(*store)).unwrap().is_none());
        stores
    }

    fn removed(&self, ino: u64, store: StoreNumber) {
        tracing::info!(ino, "store {store} removes its copy");
        assert!(!self.current(ino).contains(&store), "the current copy of inode {ino} on {store} is removed");
        self.expected.lock().originals.remove(&(ino, store));
    }

    /// The intact copies of the needed blocks: those of a file in its own object, and those of a snapshot in a keeper.
    fn holdings(&self, expected: &Expectations) -> Holdings {
        self.holdings_of(&FILES.map(|habit| self.ino(habit)), expected)
    }

    fn holdings_of(&self, named: &[u64], expected: &Expectations) -> Holdings {
        let mut held = Holdings::new();
        let is_live = |id: &BlockId| expected.synced.values().any(|other| other == id);
        let is_kept = |id: &BlockId| !is_live(id) && expected.in_snapshot.values().any(|other| other == id);
        for store in self.world.stores() {
            for (name, file) in &self.world.disk(store).0.lock().files {
                let (Some(ino), file) = (inode_of(name), file.lock()) else { continue };
                let is_needed = |id: &BlockId| match named.contains(&ino) {
                    true => is_live(id),
                    false => is_kept(id) && self.inode(ino).is_some_and(|inode| inode.keeps > 0),
                };
                for (index, page) in &file.durable.pages {
                    let cached = file.cached.pages.get(index).and_then(|page| BlockId::of(page));
                    let intact = BlockId::of(page).filter(|id| cached == Some(*id));
                    held.extend(intact.filter(is_needed).map(|id| (id, store)));
                }
            }
        }
        held
    }

    pub fn is_held(&self, id: BlockId) -> bool {
        self.expected.lock().held.iter().any(|(other, _)| *other == id)
    }

    /// Expects the blocks of a file that fsync has just confirmed.
    pub fn confirm(&self, ino: u64, blocks: &[(Place, BlockId)]) {
        self.excuse(|expected| expected.synced.extend(blocks.iter().copied()));
        for store in self.world.stores() {
            let mark = record::stale_key(ObjectId { ino, stripe: 0 }, store);
            if self.world.group.read(&mark).unwrap().is_some() {
                self.expected.lock().bystanders.extend(blocks.iter().map(|(_, id)| (*id, store, ino)));
            }
        }
    }

    /// Blames the filesystem for what has been lost since the last look.
    pub fn judge(&self) {
        let expected = &mut *self.expected.lock();
        let held = self.holdings(expected);
        expected.bystanders.retain(|(_, store, ino)| !self.current(*ino).contains(store));
        for (id, store) in expected.held.difference(&held) {
            let restripes = self.world.network.0.lock().replacements.len();
            let struck = expected.struck.get(id).max(expected.struck_at_restripe.get(&(*id, restripes)));
            let is_excused = struck.is_some_and(|at| self.now() - *at < GRACE)
                || (expected.has_rolled_back
                    && expected.bystanders.iter().any(|(other, on, _)| (other, on) == (id, store)));
            let is_left = held.iter().any(|(other, _)| other == id);
            assert!(is_left || is_excused, "the last intact copy of {id:?} is destroyed, on store {store}");
        }
        expected.held = held;
    }

    /// Records that rot has destroyed a copy of the block, which may have been a repair on its way to the disk.
    pub fn strike(&self, id: BlockId) {
        let now = self.now();
        self.expected.lock().struck.insert(id, now);
    }

    /// Makes a change for which the filesystem is not to blame: a fault, or what a user has asked for.
    pub fn excuse(&self, change: impl FnOnce(&mut Expectations)) {
        self.judge();
        let expected = &mut *self.expected.lock();
        let replacements = self.world.network.0.lock().replacements.clone();
        let restriped = |expected: &_| {
            replacements.last().map(|ino| self.holdings_of(&[*ino], expected)).unwrap_or_default()
        };
        let before = restriped(expected);
        change(expected);
        let (held, now) = (self.holdings(expected), self.now());
        let lost = &before - &restriped(expected);
        expected.struck_at_restripe.extend(lost.iter().map(|(id, _)| ((*id, replacements.len()), now)));
        expected.struck.extend(expected.held.difference(&held).map(|(id, _)| (*id, now)));
        expected.held = held;
    }
}
