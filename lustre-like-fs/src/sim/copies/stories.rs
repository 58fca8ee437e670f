//! Fixed sequences of events, under the same oracle, for what random ones seldom reach or cannot demand.

use super::CopiesRun;
use super::events::NodeFault;
use super::oracle::GRACE;
use super::programs::Habit;
use crate::model::{Error, INLINE_BYTES_MAX, ObjectId, StoreNumber};
use crate::ost::volume::Volume;
use crate::rpc::admin::{Call, Request};
use crate::rpc::{ObjectCall, ObjectRequest};
use crate::sim::disk::{Inode, PAGE};
use crate::sim::faults::{await_health, health, within};
use crate::sim::network::Delay;
use futures_util::future::join_all;
use prost::Message;
use rustix::io::Errno;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::sleep;

/// Longer than the rebuild delay, an election and the confirmation of an open file together.
const SETTLE: Duration = Duration::from_secs(16);

#[derive(Clone, Copy, Debug)]
pub enum Story {
    /// A drained store restarts, and the other copy has a rotten block.
    DrainBesideRot,
    /// The source of the rebuild dies, and the first store returns.
    LastCopyReturns { is_open: bool },
    /// The primary returns first, without a synced write and with the same generation.
    ShortRollback(Sequel),
    /// The same in place, while the primary's node keeps running. The file is written again.
    Exchange { is_other_away: bool },
    /// The newer copy returns while the rolled-back primary cannot open its copy for a moment.
    RivalIsSilent,
    /// Both stores are rolled back, the operator chooses a copy, and then a newer store is put back.
    ReturnAfterChoice,
    /// A write that the primary has forwarded arrives once more, after its store has restarted and been rebuilt.
    LateWrite,
    /// The version that ended a rebuild arrives once more, during the next rebuild onto that store.
    LateVersion,
    /// A copy takes a new version, and is removed and made again before the primary has taken it too.
    SlowConfirmation,
    /// The intact copy returns while the damaged one is away.
    DamagedCopyLeaves,
    /// Both stores lose an unsynced block of a closed file, which is read before the leader has corrected its size.
    SizeOutlivesData,
    /// The same for new files, of whose objects the stores lose any part, or all.
    SizeOutlivesObject,
    /// A rebuild removes unsynced objects that its source has lost, and then its target loses power.
    EmptiedCopyLosesPower,
    /// The only current copy is rolled back when a rebuild has copied its blocks, but not its stamp.
    RollbackDuringRebuild,
    /// The only current copy loses power when a rebuild onto a replaced disk has begun.
    PowerCutDuringRebuild,
}

/// What happens before the newer copy returns.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Sequel {
    Nothing,
    Write,
    /// This byte of its header rots.
    HeaderRot(usize),
    ChecksumsVanish,
}

pub async fn run(story: Story) -> u64 {
    let habit = if let Story::LateWrite = story { Habit::IsOverwritten } else { Habit::Grows };
    let run = CopiesRun::start(super::world(1), vec![habit], 2, 1).await;
    let [primary, other] = run.oracle.current(run.oracle.ino(habit))[..] else { panic!("not two copies") };
    let told = async {
        match story {
            Story::DrainBesideRot => run.drain_beside_rot(primary, other).await,
            Story::LastCopyReturns { is_open } => run.last_copy_returns(primary, is_open).await,
            Story::ShortRollback(sequel) => run.short_rollback(primary, other, sequel).await,
            Story::Exchange { is_other_away } => run.exchange(primary, other, is_other_away).await,
            Story::RivalIsSilent => run.rival_is_silent(primary, other).await,
            Story::ReturnAfterChoice => run.return_after_choice([primary, other]).await,
            Story::DamagedCopyLeaves => run.damaged_copy_leaves(primary, other).await,
            Story::SizeOutlivesData => run.size_outlives_data([primary, other]).await,
            Story::SizeOutlivesObject => run.size_outlives_object([primary, other]).await,
            Story::EmptiedCopyLosesPower => run.emptied_copy_loses_power(primary, other).await,
            Story::RollbackDuringRebuild => run.rollback_during_rebuild().await,
            Story::PowerCutDuringRebuild => run.power_cut_during_rebuild(primary, other).await,
            Story::LateVersion => run.late_version(primary, other).await,
            Story::SlowConfirmation => run.slow_confirmation(primary).await,
            Story::LateWrite => run.late_write(other).await,
        }
        run.end().await
    };
    within("the story", told).await;
    run.world.network.trace()
}

impl CopiesRun {
    pub(super) fn stop(&self, fault: NodeFault, store: StoreNumber) {
        self.switch_off(fault, store.node());
        self.world.declare_down(store.node());
    }

    pub(super) async fn restart(&self, store: StoreNumber) {
        self.world.boot(store.node());
        sleep(SETTLE).await;
    }

    pub(super) async fn write_synced(&self, habit: Habit, block: u64) {
        let file = &mut *self.files[habit as usize].lock().await;
        self.write_blocks(habit, file, block..block + 1, true).await.unwrap();
    }

    async fn assert_all_is_served(&self) {
        let synced = self.oracle.expected.lock().synced.clone();
        for ((habit, block), id) in synced {
            let read = self.read(self.oracle.ino(habit), block).await;
            assert!(matches!(read, Ok(Some(found)) if found == id), "{id:?} is not served: {read:?}");
        }
    }

    async fn drain_beside_rot(&self, drained: StoreNumber, other: StoreNumber) {
        self.rot(Habit::Grows, other).unwrap();
        self.stop(NodeFault::PowerCut, drained);
        self.client.administer(Request { call: Some(Call::Drain(drained.node().0)) }).await.unwrap();
        sleep(SETTLE).await;
        let health = health(&self.client).await;
        let left = health.stores.iter().find(|store| store.store() == drained).unwrap().files;
        assert_eq!((health.damaged, left), (1, 1), "the drain ends beside the damage");
        self.restart(drained).await;
        self.assert_all_is_served().await;
        assert!(self.files_of(self.oracle.ino(Habit::Grows), drained).is_none(), "the drain does not end");
    }

    async fn last_copy_returns(&self, first: StoreNumber, is_open: bool) {
        self.write_synced(Habit::Grows, 2).await;
        self.stop(NodeFault::PowerCut, first);
        sleep(SETTLE).await;
        self.set_open(Habit::Grows, &mut *self.files[Habit::Grows as usize].lock().await, is_open).await;
        sleep(SETTLE).await;
        let others = self.oracle.current(self.oracle.ino(Habit::Grows));
        assert!(!others.contains(&first));
        others.iter().for_each(|store| self.stop(NodeFault::PowerCut, *store));
        self.restart(first).await;
        self.assert_all_is_served().await;
        others.iter().for_each(|store| self.world.boot(store.node()));
    }

    /// Takes an image of the store that lacks a synced write, and has the same generation.
    async fn write_past_image(&self, store: StoreNumber) {
        self.write_synced(Habit::Grows, 2).await;
        self.images.lock().insert(store.node(), self.world.disk(store).snapshot());
        self.write_synced(Habit::Grows, 3).await;
    }

    pub(super) async fn restart_rolled_back(&self, primary: StoreNumber, other: StoreNumber) {
        self.stop(NodeFault::Rollback, primary);
        self.stop(NodeFault::PowerCut, other);
        self.restart(primary).await;
    }

    async fn exchange(&self, primary: StoreNumber, other: StoreNumber, is_other_away: bool) {
        self.write_past_image(primary).await;
        self.world.kill_daemon(primary.node());
        self.reset_disk(NodeFault::Rollback, primary.node());
        if is_other_away {
            self.stop(NodeFault::PowerCut, other);
        }
        sleep(2 * GRACE).await;
        self.world.restart_daemon(primary.node());
        self.write_synced(Habit::Grows, 4).await;
        if is_other_away {
            self.restart(other).await;
            assert_eq!(health(&self.client).await.damaged, 1, "no conflict is reported");
        } else {
            self.assert_all_is_served().await;
        }
    }

    async fn rival_is_silent(&self, primary: StoreNumber, other: StoreNumber) {
        self.configure(2, 600).await;
        self.write_past_image(primary).await;
        self.restart_rolled_back(primary, other).await;
        let disk = self.world.disk(primary);
        let name = &crate::ost::file_names(ObjectId { ino: self.oracle.ino(Habit::Grows), stripe: 0 })[1];
        let file = disk.0.lock().files.remove(name).unwrap();
        self.world.boot(other.node());
        sleep(GRACE).await;
        disk.0.lock().files.insert(name.clone(), file);
        self.write_synced(Habit::Grows, 4).await;
        sleep(SETTLE).await;
        self.assert_all_is_served().await;
    }

    async fn return_after_choice(&self, stores: [StoreNumber; 2]) {
        self.configure(2, 600).await;
        let images = || stores.map(|store| (store.node(), self.world.disk(store).snapshot()));
        self.images.lock().extend(images());
        self.write_synced(Habit::Grows, 2).await;
        sleep(SETTLE).await;
        let newer = images();
        stores.iter().for_each(|store| self.stop(NodeFault::Rollback, *store));
        stores.iter().for_each(|store| self.world.boot(store.node()));
        sleep(SETTLE).await;
        self.end().await;
        sleep(SETTLE).await;
        self.images.lock().extend(newer);
        self.stop(NodeFault::Rollback, stores[0]);
        self.restart(stores[0]).await;
        assert!(self.repair().await.problems.iter().any(|problem| problem.what.contains("in conflict")));
    }

    async fn short_rollback(&self, primary: StoreNumber, other: StoreNumber, sequel: Sequel) {
        self.write_past_image(primary).await;
        self.restart_rolled_back(primary, other).await;
        match sequel {
            Sequel::Nothing => {}
            Sequel::Write => self.write_synced(Habit::Grows, 4).await,
            Sequel::ChecksumsVanish => {
                let [name, _] =
                    crate::ost::file_names(ObjectId { ino: self.oracle.ino(Habit::Grows), stripe: 0 });
                self.world.disk(other).0.lock().files.remove(&name).unwrap();
            }
            Sequel::HeaderRot(at) => {
                let [checksums, _] = self.files_of(self.oracle.ino(Habit::Grows), other).unwrap();
                let Inode { cached, durable, .. } = &mut *checksums.lock();
                [cached, durable]
                    .into_iter()
                    .for_each(|file| Arc::make_mut(file.pages.get_mut(&0).unwrap())[at] ^= 1);
            }
        }
        self.restart(other).await;
        assert_eq!(health(&self.client).await.damaged, u64::from(sequel != Sequel::Nothing));
        if sequel != Sequel::Nothing {
            assert!(self.repair().await.problems.iter().any(|problem| problem.what.contains("in conflict")));
        } else {
            self.assert_all_is_served().await;
        }
    }

    async fn damaged_copy_leaves(&self, intact: StoreNumber, damaged: StoreNumber) {
        self.configure(2, 600).await;
        self.set_open(Habit::Grows, &mut *self.files[Habit::Grows as usize].lock().await, false).await;
        sleep(SETTLE).await;
        self.rot(Habit::Grows, damaged).unwrap();
        self.stop(NodeFault::PowerCut, intact);
        self.repair().await;
        self.stop(NodeFault::PowerCut, damaged);
        self.restart(intact).await;
        assert_eq!(health(&self.client).await.damaged, 1, "the status forgets the damage");
        self.restart(damaged).await;
        assert!(self.rotten_pages(self.oracle.ino(Habit::Grows), damaged).is_empty());
        assert_eq!(health(&self.client).await.damaged, 0);
    }

    async fn size_outlives_data(&self, stores: [StoreNumber; 2]) {
        self.configure(2, 600).await;
        let file = &mut *self.files[Habit::Grows as usize].lock().await;
        self.write_blocks(Habit::Grows, file, 2..3, false).await.unwrap();
        self.set_open(Habit::Grows, file, false).await;
        self.cut_power_after_close(&stores).await;
        assert_eq!(self.read(self.oracle.ino(Habit::Grows), 2).await.unwrap(), None);
        self.world.network.0.lock().delays = None;
        sleep(SETTLE).await;
        self.assert_cut_copies_fail().await;
    }

    /// The leader has recorded the sizes by then. It is slow to correct them until the delays are removed.
    async fn cut_power_after_close(&self, stores: &[StoreNumber]) {
        sleep(Duration::from_millis(50)).await;
        self.world.network.0.lock().delays = Some(Arc::new(|message| {
            let is_from_leader = ObjectRequest::decode(message.head.clone()).unwrap().is_direct;
            is_from_leader.then_some(Delay { time: GRACE, is_duplicate: false })
        }));
        stores.iter().for_each(|store| self.stop(NodeFault::PowerCut, *store));
        stores.iter().for_each(|store| self.world.boot(store.node()));
    }

    async fn size_outlives_object(&self, stores: [StoreNumber; 2]) {
        self.configure(2, 600).await;
        let inos = join_all((0..64).map(|number| self.write_new_file(number))).await;
        self.cut_power_after_close(&stores).await;
        let read = async |ino: &u64| {
            let (data, found) = tokio::join!(
                self.client.read(*ino, 0, 1 << 20),
                self.client.seek(*ino, INLINE_BYTES_MAX, false)
            );
            assert!(matches!(found, Ok(_) | Err(Error::Errno(Errno::NXIO))), "inode {ino}: {found:?}");
            data.unwrap().concat().len() as u64
        };
        assert!(join_all(inos.iter().map(read)).await.contains(&0), "no object is lost");
        self.world.network.0.lock().delays = None;
        sleep(SETTLE).await;
        for ino in &inos {
            assert_eq!(self.client.getattr(*ino).await.unwrap().size, read(ino).await, "inode {ino}");
        }
        assert_eq!(health(&self.client).await.damaged, 0);
    }

    async fn emptied_copy_loses_power(&self, source: StoreNumber, target: StoreNumber) {
        self.configure(2, 600).await;
        let inos = join_all((0..64).map(|number| self.write_new_file(number))).await;
        [source, target].iter().for_each(|store| self.stop(NodeFault::PowerCut, *store));
        let has_data = |ino, store| {
            let [_, data] = crate::ost::file_names(ObjectId { ino, stripe: 0 });
            self.world.disk(store).0.lock().files.contains_key(&data)
        };
        let mut emptied =
            Vec::from_iter(inos.into_iter().filter(|ino| has_data(*ino, target) && !has_data(*ino, source)));
        self.restart(source).await;
        self.restart(target).await;
        emptied.retain(|ino| !has_data(*ino, target));
        assert!(!emptied.is_empty(), "no copy is emptied");
        self.stop(NodeFault::PowerCut, target);
        self.restart(target).await;
        for ino in emptied {
            assert!(self.oracle.current(ino).contains(&target));
            assert!(!has_data(ino, target), "only one current copy of inode {ino} has data");
        }
    }

    /// A file that has once lost unsynced data does not end early in silence when synced data is gone.
    async fn assert_cut_copies_fail(&self) {
        let ino = self.oracle.ino(Habit::Grows);
        let stores = self.oracle.current(ino);
        stores.iter().for_each(|store| self.stop(NodeFault::PowerCut, *store));
        self.oracle.excuse(|expected| {
            expected.has_rotted = true;
            for [_, data] in stores.iter().filter_map(|store| self.files_of(ino, *store)) {
                let Inode { cached, durable, .. } = &mut *data.lock();
                for contents in [cached, durable] {
                    contents.length = PAGE;
                    contents.pages.split_off(&1);
                }
            }
        });
        stores.iter().for_each(|store| self.world.boot(store.node()));
        for _ in 0..2 {
            let read = self.read(ino, 1).await;
            assert!(read.is_err(), "a synced block that is gone reads as {read:?}");
            sleep(SETTLE).await;
        }
    }

    async fn rollback_during_rebuild(&self) {
        let ino = self.oracle.ino(Habit::Grows);
        self.client.set_copies_of(ino, 1, 0).await.unwrap();
        sleep(SETTLE).await;
        let [source] = self.oracle.current(ino)[..] else { panic!("not one copy") };
        self.write_past_image(source).await;
        let is_end = |request: ObjectRequest| matches!(request.call, Some(ObjectCall::Truncate(_)));
        let copied = self.world.network.delay_next(SETTLE, is_end);
        self.client.set_copies_of(ino, 2, 0).await.unwrap();
        copied.await;
        self.stop(NodeFault::Rollback, source);
        self.restart(source).await;
        assert!(self.repair().await.problems.iter().any(|problem| problem.what.contains("in conflict")));
    }

    async fn power_cut_during_rebuild(&self, source: StoreNumber, target: StoreNumber) {
        self.configure(2, 600).await;
        for store in self.world.stores().into_iter().filter(|store| ![source, target].contains(store)) {
            self.client.administer(Request { call: Some(Call::Drain(store.node().0)) }).await.unwrap();
        }
        self.write_synced(Habit::Grows, 2).await;
        let begun = self.world.network.delay_next(SETTLE, |request| request.is_repair);
        self.stop(NodeFault::NewDisk, target);
        self.world.boot(target.node());
        begun.await;
        assert!(self.files_of(self.oracle.ino(Habit::Grows), target).is_some(), "the copy is made elsewhere");
        self.world.disk(target).sync_all().unwrap();
        for store in [source, target] {
            self.stop(NodeFault::PowerCut, store);
        }
        self.restart(source).await;
        self.restart(target).await;
        assert_eq!(health(&self.client).await.damaged, 0);
        self.assert_all_is_served().await;
    }

    async fn late_version(&self, primary: StoreNumber, other: StoreNumber) {
        let ino = self.oracle.ino(Habit::Grows);
        self.set_open(Habit::Grows, &mut *self.files[Habit::Grows as usize].lock().await, false).await;
        sleep(SETTLE).await;
        let set_copies = async |copies, delay: fn(ObjectCall) -> Option<Delay>| {
            self.world.network.0.lock().delays = Some(Arc::new(move |message| {
                delay(ObjectRequest::decode(message.head.clone()).unwrap().call?)
            }));
            self.client.set_copies_of(ino, copies, 0).await.unwrap();
            sleep(SETTLE).await;
        };
        let late = |call| {
            matches!(call, ObjectCall::SyncAndStat(_))
                .then_some(Delay { time: 3 * SETTLE, is_duplicate: true })
        };
        set_copies(3, late).await;
        let mut stores = self.oracle.current(ino).into_iter();
        let target = stores.find(|store| ![primary, other].contains(store)).unwrap();
        set_copies(2, |_| None).await;
        assert!(self.files_of(ino, target).is_none());
        let stalled = |call| {
            matches!(call, ObjectCall::Write(_)).then_some(Delay { time: 3 * SETTLE, is_duplicate: false })
        };
        set_copies(3, stalled).await;
        sleep(SETTLE).await;
        let stat = ObjectCall::Stat(crate::rpc::ObjectList::of([ObjectId { ino, stripe: 0 }.into()]));
        let found = self.client.peers.store(target, stat).await.unwrap();
        assert!(found.stats[0].length > 0, "the rebuild has not begun");
        assert_eq!(found.stamps[0].version, 0, "a half-made copy passes for whole");
        self.world.network.0.lock().delays = None;
        sleep(2 * SETTLE).await;
    }

    async fn slow_confirmation(&self, primary: StoreNumber) {
        const DELAY: Duration = Duration::from_secs(8);
        self.configure(2, 600).await;
        let ino = self.oracle.ino(Habit::Grows);
        let remake_second_copy = async || {
            for copies in [1, 2] {
                self.client.set_copies_of(ino, copies, 0).await.unwrap();
                sleep(DELAY / 3).await;
                assert_eq!(self.oracle.current(ino).len(), copies as usize);
            }
            self.oracle.current(ino)[1]
        };
        let other = remake_second_copy().await;
        self.write_synced(Habit::Grows, 2).await;
        let asked = AtomicBool::new(false);
        // The leader asks the stores in the order of their numbers.
        let is_slow = move |request: ObjectRequest| {
            matches!(request.call, Some(ObjectCall::SyncAndStat(_)))
                && asked.swap(true, Relaxed) == (primary > other)
        };
        self.world.network.delay_next(DELAY, is_slow).await;
        let confirmed = sleep(DELAY + Duration::from_millis(500));
        assert_eq!(remake_second_copy().await, other);
        confirmed.await;
        self.stop(NodeFault::PowerCut, primary);
        sleep(SETTLE).await;
        self.assert_all_is_served().await;
        self.restart(primary).await;
    }

    async fn late_write(&self, other: StoreNumber) {
        self.configure(2, 600).await;
        self.world.network.0.lock().delays = Some(Arc::new(|message| {
            let request = ObjectRequest::decode(message.head.clone()).unwrap();
            let is_forwarded = request.is_direct && matches!(request.call, Some(ObjectCall::Write(_)));
            is_forwarded.then_some(Delay { time: 2 * SETTLE, is_duplicate: true })
        }));
        self.write_synced(Habit::IsOverwritten, 0).await;
        self.world.network.0.lock().delays = None;
        self.stop(NodeFault::PowerCut, other);
        self.write_synced(Habit::IsOverwritten, 0).await;
        self.restart(other).await;
        await_health(&self.client, |_| false).await;
        assert!(self.oracle.current(self.oracle.ino(Habit::IsOverwritten)).contains(&other));
        sleep(2 * SETTLE).await;
        assert_eq!(self.repair().await.problems, []);
    }
}
