//! One run: a seed chooses the settings and the kinds of fault, and then when and where each strikes.
//!
//! Faults that destroy synced data strike only while every block has another good copy, so nothing may be lost for good. The
//! exception is a rollback of a filesystem with one copy, which may give errors, and never old data.

mod conflicts;
mod disasters;
mod snapshots;

use super::CanaryBug;
use super::disk::{Disk, DiskCondition, DurableImage, PAGE};
use super::workload::{AccessPattern, File, Model, Phase, Program, UNITS};
use super::world::{FAILURE_TIMEOUT, OBSERVER, STORAGE_NODES, World};
use crate::Client;
use crate::StripePattern;
use crate::model::{EntryName, ObjectId, StoreNumber, record};
use crate::namespace::{Namespace, Store};
use crate::ost::header::{self, Header};
use crate::rpc::admin::{Call, Request, SurveyDepth, SurveyRequest};
use crate::rpc::health::{Health, HealthProblemKind};
use crate::rpc::{MetadataCall, NamespaceOp, Settings, StoresCall, StoresRequest, SurveyFindings};
use base::NodeId;
use futures_util::future::OptionFuture;
use parking_lot::Mutex;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The time limit beyond which a run counts as hung.
const LIMIT: Duration = Duration::from_secs(1_800);
const STALL_MAX: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    PowerCut,
    PowerCutOfAll,
    OrderlyRestart,
    DaemonCrash,
    DaemonHang,
    Isolation,
    BrokenPath,
    Disk(DiskCondition),
    Rot,
    Rollback,
    NewDisk,
    /// A disk dies, and is replaced while its node runs.
    HotSwap,
    Drain,
    Rebalance,
}

const FAULTS: [Fault; 18] = [
    Fault::PowerCut,
    Fault::PowerCutOfAll,
    Fault::OrderlyRestart,
    Fault::DaemonCrash,
    Fault::DaemonHang,
    Fault::Isolation,
    Fault::BrokenPath,
    Fault::Disk(DiskCondition::Slow),
    Fault::Disk(DiskCondition::Hung),
    Fault::Disk(DiskCondition::Dead),
    Fault::Disk(DiskCondition::FailingSyncs),
    Fault::Disk(DiskCondition::Full),
    Fault::Rot,
    Fault::Rollback,
    Fault::NewDisk,
    Fault::HotSwap,
    Fault::Drain,
    Fault::Rebalance,
];

struct FaultRun {
    world: Arc<World>,
    client: Client,
    copies: u32,
    /// The nodes on which a fault is in progress.
    busy: Mutex<BTreeSet<NodeId>>,
    /// Each disk's snapshot, and its store's generation at that time.
    snapshots: Mutex<BTreeMap<StoreNumber, (DurableImage, u64)>>,
    /// Blocks that have rotted in one copy.
    rotten: Mutex<BTreeSet<(ObjectId, u64)>>,
    /// A disk has been rolled back or replaced by an empty one, and the metadata server may not know yet.
    has_destroyed: Mutex<bool>,
}

/// Returns the hash of the trace.
pub async fn run(seed: u64) -> u64 {
    let (is_strict, copies) =
        [(true, 2), (false, 2), (false, 2), (false, 3), (false, 2), (false, 1), (true, 3), (false, 2)]
            [seed as usize % 8];
    let world = World::new(seed, Model::new(is_strict));
    let (busy, snapshots, rotten, has_destroyed) = Default::default();
    let run = Arc::new(FaultRun {
        client: world.observer(),
        world: world.clone(),
        copies,
        busy,
        snapshots,
        rotten,
        has_destroyed,
    });
    let mut kinds: Vec<Fault> =
        (0..2 + world.below(4)).map(|_| FAULTS[world.below(FAULTS.len() as u64) as usize]).collect();
    kinds.extend((world.below(3) == 0).then_some(Fault::Rollback));
    kinds.extend((!is_strict && world.below(3) == 0).then_some(Fault::Rot));
    kinds.push(
        [Fault::PowerCut, Fault::OrderlyRestart, Fault::PowerCutOfAll]
            [world.below(if is_strict { 2 } else { 3 }) as usize],
    );
    kinds.retain(|kind| !is_strict || *kind != Fault::PowerCutOfAll);
    // Inject only the fault that exposes the injected bug, so that a few seeds find it.
    for (canary, fault) in
        [(CanaryBug::EmptiesTarget, Fault::Rot), (CanaryBug::IgnoresRollback, Fault::Rollback)]
    {
        kinds = if super::has(canary) { vec![fault] } else { kinds };
    }
    tracing::info!(is_strict, copies, ?kinds);
    within("setting up", run.set_up()).await;
    let snapshots = (!seed.is_multiple_of(3)).then(|| tokio::spawn(run.clone().use_snapshots()));
    let mut running = Vec::new();
    for _ in 0..if is_strict { 3 } else { 8 } {
        sleep(Duration::from_millis(world.below(12_000))).await;
        run.take_snapshots();
        let fault = kinds[world.below(kinds.len() as u64) as usize];
        if is_strict {
            within("a fault", run.strike_alone(fault)).await;
        } else {
            running.push(tokio::spawn(run.clone().strike(fault)));
            // This scans the stores that are out of service, and the result then has to follow the changes.
            let watcher = run.clone();
            tokio::spawn(async move { health(&watcher.client).await });
        }
    }
    within("the faults", futures_util::future::join_all(running)).await;
    sleep(Duration::from_millis(world.below(20_000))).await;
    world.model.phase.send_replace(Phase::Stopping);
    within("the writers", until(async || world.model.is_idle())).await;
    let snapshots = within("the snapshots", OptionFuture::from(snapshots)).await.map(Result::unwrap);
    world.model.phase.send_replace(Phase::Stopped);
    within("the conflicts", run.settle_conflicts()).await;
    run.check_the_end().await;
    run.check_snapshots(snapshots.as_deref().unwrap_or_default()).await;
    if seed % 16 == 2 {
        within("a mistaken rollback", run.roll_back_by_mistake()).await;
    }
    if seed % 16 == 4 {
        within("a first write", run.cut_power_during_first_write()).await;
    }
    if seed % 16 == 7 {
        within("a daemon's own handle", run.crash_with_own_handle()).await;
    }
    if super::has_smallest_table() && !is_strict {
        within("a loss beyond the table", run.lose_write_beyond_table()).await;
    }
    match snapshots {
        Some(snapshots) => within("the removals", run.remove_files_and_snapshots(snapshots)).await,
        None => run.unlink_files().await,
    }
    run.await_purge().await;
    world.network.trace()
}

pub async fn within<T>(what: &str, work: impl Future<Output = T>) -> T {
    timeout(LIMIT, work).await.unwrap_or_else(|_| panic!("a hang in {what}"))
}

async fn until(mut condition: impl AsyncFnMut() -> bool) {
    while !condition().await {
        sleep(Duration::from_secs(1)).await;
    }
}

/// The filesystem's health, without the state of the metadata's Raft group, which is not simulated.
pub async fn health(client: &Client) -> Health {
    let mut health = client.health(Duration::from_secs(5)).await;
    health.causes.retain(|cause| cause.kind() != HealthProblemKind::MetadataDegraded);
    health
}

pub async fn await_health(client: &Client, is_tolerated: impl Fn(HealthProblemKind) -> bool) -> Health {
    let started = Instant::now();
    loop {
        let health = health(client).await;
        if !health.is_counting && health.causes.iter().all(|cause| is_tolerated(cause.kind())) {
            return health;
        }
        assert!(started.elapsed() < LIMIT / 2, "it does not heal: {:?} {:?}", health.causes, health.problems);
        sleep(Duration::from_secs(1) + started.elapsed() / 8).await;
    }
}

impl FaultRun {
    async fn administer(&self, call: Call) -> Result<SurveyFindings, crate::Error> {
        Ok(self.client.administer(Request { call: Some(call) }).await?.findings)
    }

    async fn survey(&self, depth: SurveyDepth) -> SurveyFindings {
        let mut findings = SurveyFindings { next: Some(Default::default()), ..SurveyFindings::default() };
        while let Some(from) = findings.next {
            findings.add(
                self.administer(Call::Survey(SurveyRequest {
                    from,
                    depth: depth.into(),
                    ..SurveyRequest::default()
                }))
                .await
                .unwrap(),
            );
        }
        findings
    }

    fn program(&self, index: usize) -> Program {
        Program {
            world: self.world.clone(),
            client: self.client.clone(),
            index,
            ino: self.world.model.files.lock()[index].ino,
        }
    }

    async fn set_up(&self) {
        let rebuild_delay_s = Some([20, 600][self.world.below(2) as usize]);
        self.administer(Call::Configure(Settings {
            copies: Some(self.copies),
            rebuild_delay_s,
            ..Settings::default()
        }))
        .await
        .unwrap();
        self.client
            .set_scrub_interval(Duration::from_secs([60, 604_800][self.world.below(2) as usize]))
            .await
            .unwrap();
        await_health(&self.client, |_| false).await;
        for (index, habit) in [
            AccessPattern::Overwrites,
            AccessPattern::Overwrites,
            AccessPattern::Grows,
            AccessPattern::Grows,
            AccessPattern::Rests,
        ]
        .into_iter()
        .enumerate()
        {
            let (name, pattern) = (
                index.to_string(),
                StripePattern { stripe_size: 64 << 10, stripe_count: 1 + index as u32 % 2, start: 0 },
            );
            self.client.setstripe(&name, pattern, 0, 0).await.unwrap();
            let ino = self.client.resolve(&name, 0, 0).await.unwrap().attr.unwrap().ino;
            let node =
                NodeId(if index == 0 { OBSERVER.0 } else { 1 + self.world.below(OBSERVER.0.into()) as u32 });
            self.world.model.files.lock().push(File::new(ino, habit, node));
            let (program, handle) = (self.program(index), self.client.handle(ino, 2));
            self.client.call(MetadataCall::OpenForWriting(handle.clone())).await.unwrap();
            program.write(0..UNITS / 4).await;
            program.sync().await;
            self.client.call(MetadataCall::Close(handle)).await.unwrap();
        }
        sleep(Duration::from_secs(5)).await;
        self.take_snapshots();
        self.world.model.phase.send_replace(Phase::Running);
    }

    fn generation_of(&self, store: StoreNumber) -> u64 {
        record::NodeRecord::decode(&self.world.group.read(&record::store_key(store)).unwrap().unwrap()[..])
            .unwrap()
            .generation
    }

    fn take_snapshots(&self) {
        for store in self.world.stores().into_iter().filter(|store| !self.busy.lock().contains(&store.node()))
        {
            if !self.snapshots.lock().contains_key(&store) || self.world.below(4) == 0 {
                let image = self.world.disk(store).snapshot();
                let generation = u64::from_le_bytes(*image.0["superblock"].pages[&0].first_chunk().unwrap());
                self.snapshots.lock().insert(store, (image, generation));
            }
        }
    }

    /// The objects with their current copies, as the log has them.
    fn objects(&self) -> Vec<(AccessPattern, ObjectId, Vec<StoreNumber>)> {
        let (namespace, mut all) = (Namespace::open(self.world.group.clone(), 0).unwrap(), Vec::new());
        for file in self.world.model.files.lock().iter() {
            for object in (0..2).map(|stripe| ObjectId { ino: file.ino, stripe }) {
                all.extend(
                    namespace.copies_of(object).unwrap().map(|copies| (file.habit, object, copies.current)),
                );
            }
        }
        all
    }

    /// Whether all that is synced has another copy, and will go on having it whatever is under way.
    fn is_redundant(&self) -> bool {
        let is_calm = self.busy.lock().len() == 1 && !*self.has_destroyed.lock();
        let namespace = Namespace::open(self.world.group.clone(), 0).unwrap();
        let mut objects = self.inodes().into_iter().flat_map(|inode| namespace.copies_in(&inode).unwrap());
        is_calm && objects.all(|copies| crate::model::distinct_nodes(copies.current) >= 2)
    }

    fn has_expelled_store(&self) -> bool {
        self.world.stores().into_iter().any(|store| {
            let objects =
                self.world.machine(store.node()).daemon.as_ref().map(|daemon| daemon.objects.clone());
            objects
                .and_then(|objects| objects.get(store.disk()))
                .is_some_and(|server| server.trouble().is_some())
        })
    }

    /// Injects one fault and waits for full recovery. Checks that programs stalled only for a bounded time.
    async fn strike_alone(self: &Arc<Self>, fault: Fault) {
        // A watchdog or the leader may expel a store just after the filesystem was found healthy again.
        within("the return of a store", until(async || !self.has_expelled_store())).await;
        await_health(&self.client, |_| false).await;
        *self.world.model.longest_wait.lock() = Duration::ZERO;
        self.clone().strike(fault).await;
        await_health(&self.client, |_| false).await;
        if fault == Fault::Rot {
            assert!(
                self.survey(SurveyDepth::Repair).await.problems.iter().all(|problem| problem.repaired),
                "rot is left damaged"
            );
            await_health(&self.client, |_| false).await;
        }
        (*self.has_destroyed.lock(), *self.rotten.lock()) = Default::default();
        let stall = *self.world.model.longest_wait.lock();
        let is_bounded =
            !matches!(fault, Fault::BrokenPath | Fault::Isolation | Fault::Disk(DiskCondition::Slow));
        assert!(!is_bounded || stall <= STALL_MAX, "{fault:?} stalls a program for {stall:?}");
    }

    async fn strike(self: Arc<Self>, fault: Fault) {
        let (world, node) = (&self.world, NodeId(1 + self.world.below(STORAGE_NODES.into()) as u32));
        let all =
            (1..=STORAGE_NODES).map(NodeId).filter(|other| *other == node || fault == Fault::PowerCutOfAll);
        let nodes: Vec<NodeId> = all.filter(|node| self.busy.lock().insert(*node)).collect();
        let most = [3_000, 25_000, 60_000][world.below(3) as usize];
        let time = Duration::from_millis(world.below(most));
        tracing::info!("fault: {fault:?} on {nodes:?} for {time:?}");
        let each = nodes.iter().map(|node| async {
            let longer = if fault == Fault::PowerCutOfAll {
                Duration::from_millis(world.below(20_000))
            } else {
                Duration::ZERO
            };
            self.strike_node(fault, *node, time + longer).await;
            tracing::info!("fault ends: {fault:?} on node {}", *node);
            self.busy.lock().remove(node);
        });
        futures_util::future::join_all(each).await;
    }

    async fn strike_node(&self, fault: Fault, node: NodeId, time: Duration) {
        let world = &self.world;
        let (link, objects) = {
            let machine = world.machine(node);
            let daemon = machine.daemon.as_ref().unwrap();
            (daemon.link.clone(), daemon.objects.clone())
        };
        // A fault of a disk strikes this one.
        let stores = world.stores_of(node);
        let at = world.below(stores.len() as u64) as usize;
        let (store, disk) = (stores[at], world.disk(stores[at]));
        match fault {
            Fault::PowerCut
            | Fault::PowerCutOfAll
            | Fault::OrderlyRestart
            | Fault::Rollback
            | Fault::NewDisk => {
                if fault == Fault::OrderlyRestart {
                    let _ = timeout(Duration::from_secs(3), objects.sync_open_objects()).await;
                }
                world.kill_daemon(node);
                world.silence(node);
                if fault == Fault::OrderlyRestart {
                    world.declare_down(node);
                }
                let mut replacement = self.replacement(fault, store);
                for (other, disk) in stores.iter().map(|other| (*other, world.disk(*other))) {
                    disk.restore(&replacement.take_if(|_| other == store).unwrap_or_else(|| disk.snapshot()));
                }
                sleep(time).await;
                world.boot(node);
            }
            Fault::HotSwap => {
                if let Some(image) = self.replacement(fault, store) {
                    disk.0.lock().condition = DiskCondition::Dead;
                    sleep(time).await;
                    let new = Disk::new(world.below(u64::MAX));
                    new.restore(&image);
                    let mut machine = world.machine(node);
                    machine.disks[at] = new;
                    machine.start_server(at);
                }
            }
            Fault::DaemonCrash => {
                world.kill_daemon(node);
                sleep(time.min(Duration::from_secs(2))).await;
                world.restart_daemon(node);
            }
            Fault::DaemonHang => {
                link.set_paused(true);
                sleep(time.min(FAILURE_TIMEOUT)).await;
                if time < FAILURE_TIMEOUT { link.set_paused(false) } else { world.restart_daemon(node) }
            }
            Fault::Isolation => {
                world.silence(node);
                sleep(time).await;
                world.reconnect(node);
            }
            Fault::BrokenPath => {
                let (other, only_large) =
                    (NodeId(1 + world.below(OBSERVER.0.into()) as u32), world.below(2) == 0);
                let paths = [(node, other), (other, node)];
                let paths = [&paths[..1], &paths[1..], &paths[..]][world.below(3) as usize];
                tracing::info!(?paths, only_large);
                world.network.0.lock().broken.extend(paths.iter().map(|path| (*path, only_large)));
                sleep(time).await;
                world.network.0.lock().broken.retain(|path, _| !paths.contains(path));
            }
            Fault::Disk(condition) => {
                disk.0.lock().condition = condition;
                sleep(time).await;
                let has_trouble =
                    |store: &StoreNumber| objects.get(store.disk()).unwrap().trouble().is_some();
                let is_expelled = world.model.is_strict && has_trouble(&store);
                let is_contained = !stores.iter().any(|other| *other != store && has_trouble(other));
                assert!(
                    is_contained || !world.model.is_strict,
                    "a disk that is {condition:?} expels another"
                );
                assert!(
                    !is_expelled || ![DiskCondition::Slow, DiskCondition::Full].contains(&condition),
                    "a disk that is {condition:?} is expelled"
                );
                disk.0.lock().condition = DiskCondition::Good;
                disk.drop_caches();
                if !world.machine(node).daemon.as_ref().unwrap().has_stores[at] {
                    world.restart_daemon(node);
                }
            }
            Fault::Rot => {
                // Sometimes also cut the power of the node with the only good copy of a corrupted block, which may make that copy stale.
                let other = self
                    .rot(store)
                    .map(StoreNumber::node)
                    .filter(|_| !world.model.is_strict && world.below(2) == 0);
                if let Some(other) = other.filter(|other| self.busy.lock().insert(*other)) {
                    Box::pin(self.strike_node(Fault::PowerCut, other, time)).await;
                    self.busy.lock().remove(&other);
                }
            }
            Fault::Drain => {
                let of_store = |call| self.client.administer_stores(StoresRequest { call: Some(call) });
                if world.below(2) == 0 {
                    let _ = self.administer(Call::Drain(node.0)).await;
                } else {
                    let _ = of_store(StoresCall::Drain(store.0)).await;
                }
                sleep(time).await;
                self.administer(Call::Undrain(node.0)).await.unwrap();
                of_store(StoresCall::Undrain(store.0)).await.unwrap();
            }
            Fault::Rebalance => {
                disk.0.lock().used = 4 << 30;
                let _ = self.client.rebalance(0).await;
                disk.0.lock().used = 0;
            }
        }
    }

    /// The disk image that takes the place of a store, if the fault replaces it.
    fn replacement(&self, fault: Fault, store: StoreNumber) -> Option<DurableImage> {
        let is_safe = (self.is_redundant() && self.rotten.lock().is_empty())
            || (self.copies == 1 && fault == Fault::Rollback);
        let image = match fault {
            // A rollback within one generation can be detected only by the other copies, so allow it only when they cannot crash too.
            Fault::Rollback if is_safe => {
                let (image, generation) = self.snapshots.lock().get(&store).cloned()?;
                (self.world.model.is_strict || generation < self.generation_of(store)).then_some(image)?
            }
            Fault::NewDisk | Fault::HotSwap if is_safe => {
                self.world.machine(store.node()).store_ids[usize::from(store.disk().0)] += 1 << 8;
                self.snapshots.lock().remove(&store);
                DurableImage::default()
            }
            _ => return None,
        };
        tracing::info!("node {store} gets another disk");
        *self.has_destroyed.lock() = true;
        Some(image)
    }

    /// Damages some synced blocks, each in one copy. Returns a store that has one of them intact.
    fn rot(&self, store: StoreNumber) -> Option<StoreNumber> {
        let mut intact = None;
        let (world, disk) = (&self.world, self.world.disk(store));
        let objects = self
            .objects()
            .into_iter()
            .filter(|(habit, _, current)| *habit == AccessPattern::Grows && current.contains(&store));
        for (_, object, current) in
            objects.filter(|(_, _, current)| current.len() >= 2 && !*self.has_destroyed.lock())
        {
            let [Some(checksums), Some(data)] =
                crate::ost::file_names(object).map(|name| disk.0.lock().files.get(&name).cloned())
            else {
                continue;
            };
            let stable = checksums
                .lock()
                .durable
                .pages
                .get(&0)
                .and_then(|page| Header::decode(page.first_chunk()?))
                .unwrap_or_default();
            let blocks: Vec<u64> = data
                .lock()
                .durable
                .pages
                .range(..stable.stable_length / PAGE)
                .map(|(index, _)| *index)
                .collect();
            let Some(&block) = blocks
                .get(world.below(blocks.len().max(1) as u64) as usize)
                .filter(|_| stable.intent.is_empty())
            else {
                continue;
            };
            // Another current copy may have lost power before it had synced this block.
            let page = self.durable_block(store, object, block);
            let is_shared = current
                .iter()
                .any(|other| *other != store && self.durable_block(*other, object, block) == page);
            if !is_shared || !self.rotten.lock().insert((object, block)) {
                continue;
            }
            // A lost checksum can be restored only from a copy that is current.
            let kind = world.below(if world.model.is_strict { 3 } else { 2 });
            let (inode, offset) = if kind == 2 {
                (checksums, header::position(block))
            } else {
                (data, block * PAGE + world.below(PAGE))
            };
            tracing::info!(?object, block, kind, "rot on node {store}");
            intact = current.into_iter().find(|other| *other != store);
            let inode = &mut *inode.lock();
            for contents in [&mut inode.cached, &mut inode.durable] {
                match contents.pages.get_mut(&(offset / PAGE)) {
                    Some(page) if kind != 1 => Arc::make_mut(page)[(offset % PAGE) as usize] ^= 0x10,
                    _ => drop(contents.unreadable.insert(offset / PAGE)),
                }
            }
        }
        intact
    }

    /// What a store's copy of a block would have after a power cut.
    fn durable_block(&self, store: StoreNumber, object: ObjectId, block: u64) -> Option<Vec<u8>> {
        let ([_, data], disk) = (crate::ost::file_names(object), self.world.disk(store));
        let file = disk.0.lock().files.get(&data).cloned()?;
        file.lock().durable.pages.get(&block).map(|page| page.to_vec())
    }

    fn may_have_lost(&self) -> bool {
        self.copies == 1 && *self.has_destroyed.lock()
    }

    async fn check_the_end(&self) {
        let may_have_lost = self.may_have_lost();
        let is_tolerated = |kind| may_have_lost && kind == HealthProblemKind::Damaged;
        await_health(&self.client, is_tolerated).await;
        // The background scrub has to find the rot by itself.
        let since = super::now().unwrap().as_secs();
        self.client.set_scrub_interval(Duration::from_secs(15)).await.unwrap();
        within("the scrub", until(async || health(&self.client).await.scrub.finished_s > since + 20)).await;
        self.client.set_scrub_interval(Duration::ZERO).await.unwrap();
        let (health, findings) = (
            await_health(&self.client, is_tolerated).await,
            within("the check", self.survey(SurveyDepth::Check)).await,
        );
        assert!(may_have_lost || findings.problems.is_empty(), "left damaged: {:?}", findings.problems);
        assert_eq!(
            (health.files, health.degraded, health.unavailable),
            (findings.files, findings.degraded, findings.unavailable)
        );
        let files = self.world.model.files.lock().len();
        assert!(findings.files >= files as u64);
        for index in 0..files {
            for half in 0..2 {
                let result = within("a read", self.program(index).read(half, true)).await;
                assert!(may_have_lost || result.is_ok(), "file {index} is left damaged: {result:?}");
            }
        }
    }

    async fn unlink_files(&self) {
        let files = self.world.model.files.lock().len();
        for index in 0..files {
            let unlink =
                NamespaceOp::Unlink(EntryName { parent: record::ROOT, name: index.to_string().into() });
            self.client.change(self.client.caller(0, 0), unlink).await.unwrap();
        }
    }

    async fn await_purge(&self) {
        let is_gone = |prefix: &[u8]| self.world.group.scan(prefix, prefix, 1).unwrap().is_empty();
        within(
            "the purge",
            until(async || {
                [record::PURGES, record::STALE, record::DAMAGE, record::FILE_COUNTERS]
                    .into_iter()
                    .all(is_gone)
            }),
        )
        .await;
    }
}
