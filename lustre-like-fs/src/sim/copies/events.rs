//! The faults of a run, and the maintenance that goes on among them.

use super::CopiesRun;
use super::programs::{BlockId, FILES, Habit};
use crate::model::{ObjectId, StoreNumber};
use crate::ost::header::Header;
use crate::rpc::admin::{Call, Request, SurveyDepth, SurveyRequest};
use crate::rpc::{MetadataCall, ObjectCall, ObjectRequest, SurveyFindings};
use crate::sim::disk::{DiskCondition, DurableImage, Inode, PAGE};
use crate::sim::network::Delay;
use crate::sim::world::OBSERVER;
use base::NodeId;
use parking_lot::Mutex;
use prost::Message;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Event {
    Write,
    Touch,
    Restripe,
    Snapshot,
    SetCopies,
    Drain,
    Rebalance,
    Scrub,
    Rot,
    DeposeLeader,
    PauseLeader,
    Node(NodeFault),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum NodeFault {
    Pause,
    DaemonCrash,
    FullDisk,
    PowerCut,
    Rollback,
    /// An older image is mounted in the store's place, and only the daemon restarts.
    Exchange,
    NewDisk,
}

/// Writes and power cuts are twice as likely as the rest.
pub const EVENTS: [Event; 20] = [
    Event::Write,
    Event::Write,
    Event::Touch,
    Event::Restripe,
    Event::Snapshot,
    Event::SetCopies,
    Event::Drain,
    Event::Rebalance,
    Event::Scrub,
    Event::Rot,
    Event::DeposeLeader,
    Event::PauseLeader,
    Event::Node(NodeFault::Pause),
    Event::Node(NodeFault::DaemonCrash),
    Event::Node(NodeFault::FullDisk),
    Event::Node(NodeFault::PowerCut),
    Event::Node(NodeFault::PowerCut),
    Event::Node(NodeFault::Rollback),
    Event::Node(NodeFault::Exchange),
    Event::Node(NodeFault::NewDisk),
];

/// Whether the filesystem has sent a request on its own behalf, to change a copy.
fn is_order(request: &ObjectRequest) -> bool {
    use ObjectCall::{Destroy, Rebuild, Scrub, SyncAndStat};
    request.basis.is_some()
        || matches!(request.call, Some(Destroy(_) | Rebuild(_) | Scrub(_) | SyncAndStat(_)))
}

impl CopiesRun {
    /// From now on, some orders are overtaken by other requests, and some arrive once more at any later time.
    pub(super) fn delay_orders(self: &Arc<Self>) {
        let run = self.clone();
        self.world.network.0.lock().delays = Some(Arc::new(move |message| {
            let (kind, time) = (run.world.below(32), run.time_below(&[100, 3_000, 12_000]));
            (kind < 16 && is_order(&ObjectRequest::decode(message.head.clone()).unwrap())).then_some(())?;
            if kind == 0 {
                let oracle = run.oracle.clone();
                tokio::spawn(async move { oracle.obstruct(time).await });
            }
            Some(Delay { time, is_duplicate: kind > 0 })
        }));
    }

    /// An image that is taken during a write could have a block without the record that it was synced.
    pub(super) fn take_images(&self) {
        let is_idle = self.files.iter().all(|file| file.try_lock().is_ok());
        for store in self.world.stores().into_iter().filter(|_| is_idle) {
            let mut images = self.images.lock();
            let is_due = !images.contains_key(&store.node()) || self.world.below(3) == 0;
            if is_due && !self.busy.lock().contains(&store.node()) {
                images.insert(store.node(), self.world.disk(store).snapshot());
            }
        }
    }

    pub(super) async fn happen(self: Arc<Self>, event: Event) {
        let (world, client, habit) = (&self.world, &self.client, self.pick(&self.habits));
        let mut stores = self.oracle.current(self.oracle.ino(habit));
        stores.extend((world.below(2) == 0 || stores.is_empty()).then(|| self.pick(&world.stores())));
        let (node, time) = (self.pick(&stores).node(), self.time_below(&[500, 3_000, 8_000]));
        tracing::info!("event: {event:?} on node {node} or {habit:?}, for {time:?}");
        match event {
            Event::Touch => self.touch(habit).await,
            Event::Write if habit == Habit::Rests => self.touch(habit).await,
            Event::Restripe if habit != Habit::IsOverwritten => self.restripe(habit).await,
            Event::Rot if habit != Habit::IsOverwritten => _ = self.rot(habit, StoreNumber::first_of(node)),
            Event::Write | Event::Rot => self.write(habit).await,
            Event::Snapshot | Event::Restripe => self.toggle_snapshot().await,
            Event::SetCopies => {
                _ = client.set_copies_of(self.oracle.ino(habit), self.pick(&[1, 2, 3]), 0).await
            }
            Event::Drain => {
                let _ = client.administer(Request { call: Some(Call::Drain(node.0)) }).await;
                sleep(time).await;
                client.administer(Request { call: Some(Call::Undrain(node.0)) }).await.unwrap();
            }
            Event::Rebalance => {
                let disk = world.disk(StoreNumber::first_of(node));
                disk.0.lock().used = 4 << 30;
                let _ = client.rebalance(0).await;
                disk.0.lock().used = 0;
            }
            Event::Scrub => drop(self.repair().await),
            Event::DeposeLeader => world.group.depose(),
            Event::PauseLeader => match world.group.leader() {
                Some(leader) if leader.node() != OBSERVER => {
                    self.strike(NodeFault::Pause, leader.node(), time).await
                }
                _ => world.group.depose(),
            },
            Event::Node(fault) => self.strike(fault, node, time).await,
        }
    }

    async fn strike(&self, fault: NodeFault, node: NodeId, time: Duration) {
        if !self.busy.lock().insert(node) {
            return tracing::info!("node {node} has another fault");
        }
        let (world, disk) = (&self.world, self.world.disk(StoreNumber::first_of(node)));
        match fault {
            NodeFault::Pause => {
                let link = world.machine(node).daemon.as_ref().unwrap().link.clone();
                link.set_paused(true);
                self.oracle.obstruct(time).await;
                link.set_paused(false);
            }
            NodeFault::DaemonCrash | NodeFault::Exchange => {
                world.kill_daemon(node);
                if fault == NodeFault::Exchange {
                    disk.0.lock().exchanges += 1;
                    self.reset_disk(NodeFault::Rollback, node);
                }
                self.oracle.obstruct(time / 4).await;
                world.restart_daemon(node);
            }
            NodeFault::FullDisk => {
                disk.0.lock().condition = DiskCondition::Full;
                let _ =
                    self.client.call(MetadataCall::MakeRoom(self.oracle.ino(self.pick(&self.habits)))).await;
                sleep(time / 4).await;
                disk.0.lock().condition = DiskCondition::Good;
            }
            NodeFault::PowerCut | NodeFault::Rollback | NodeFault::NewDisk => {
                self.switch_off(fault, node);
                self.oracle.obstruct(self.time_below(&[1, 1_000])).await;
                world.declare_down(node);
                sleep(time).await;
                world.boot(node);
            }
        }
        tracing::info!("fault ends: {fault:?} on node {node}");
        self.busy.lock().remove(&node);
    }

    pub(super) fn switch_off(&self, fault: NodeFault, node: NodeId) {
        self.world.kill_daemon(node);
        self.world.silence(node);
        self.reset_disk(fault, node);
    }

    pub(super) fn reset_disk(&self, fault: NodeFault, node: NodeId) {
        let disk = self.world.disk(StoreNumber::first_of(node));
        self.oracle.excuse(|expected| {
            let image = match fault {
                NodeFault::Rollback => self.images.lock().get(&node).cloned(),
                NodeFault::NewDisk => {
                    self.world.machine(node).store_ids[0] += 1 << 8;
                    self.images.lock().remove(&node);
                    Some(DurableImage::default())
                }
                _ => None,
            };
            expected.has_rolled_back |= fault == NodeFault::Rollback;
            expected.has_wiped |= fault == NodeFault::NewDisk;
            expected.originals.retain(|(_, store)| image.is_none() || store.node() != node);
            expected.reported.retain(|(_, store, _)| image.is_none() || store.node() != node);
            disk.restore(&image.unwrap_or_else(|| disk.snapshot()));
        });
    }

    /// The checksum file and the data file of a copy.
    pub(super) fn files_of(&self, ino: u64, store: StoreNumber) -> Option<[Arc<Mutex<Inode>>; 2]> {
        let (disk, names) = (self.world.disk(store), crate::ost::file_names(ObjectId { ino, stripe: 0 }));
        let [checksums, data] = names.map(|name| disk.0.lock().files.get(&name).cloned());
        Some([checksums?, data?])
    }

    /// Damages a block whose checksum a crash would not recompute, whatever the other copies have.
    pub(super) fn rot(&self, habit: Habit, store: StoreNumber) -> Option<()> {
        let [checksums, data] = self.files_of(self.oracle.ino(habit), store)?;
        let header = Header::decode(checksums.lock().durable.pages.get(&0)?.first_chunk()?)?;
        let stable = ..header.stable_length / PAGE;
        let blocks = Vec::from_iter(data.lock().durable.pages.range(stable).map(|(index, _)| *index));
        let block = (header.intent.is_empty() && !blocks.is_empty()).then(|| self.pick(&blocks))?;
        tracing::info!(?habit, block, "rot on store {store}");
        let cached = data.lock().cached.pages.get(&block).and_then(|page| BlockId::of(page));
        self.oracle.excuse(|expected| {
            expected.has_rotted = true;
            let Inode { cached, durable, .. } = &mut *data.lock();
            for page in [cached, durable].into_iter().filter_map(|contents| contents.pages.get_mut(&block)) {
                Arc::make_mut(page)[7] += 1;
            }
        });
        cached.inspect(|id| self.oracle.strike(*id));
        Some(())
    }

    pub(super) fn rotten_pages(&self, ino: u64, store: StoreNumber) -> Vec<Arc<Vec<u8>>> {
        let Some([_, data]) = self.files_of(ino, store) else { return Vec::new() };
        let is_rotten = |page: &&Arc<Vec<u8>>| page[7] != 0 && BlockId::of(page).is_none();
        data.lock().durable.pages.values().filter(is_rotten).cloned().collect()
    }

    /// `ssi fs check --repair`.
    pub(super) async fn repair(&self) -> SurveyFindings {
        let mut rotten = Vec::new();
        for ino in FILES.map(|habit| self.oracle.ino(habit)) {
            for store in self.world.stores() {
                rotten.extend(self.rotten_pages(ino, store).into_iter().map(|page| (ino, store, page)));
            }
        }
        let mut findings = SurveyFindings { next: Some(Default::default()), ..SurveyFindings::default() };
        while let Some(from) = findings.next {
            let survey =
                SurveyRequest { from, depth: SurveyDepth::Repair.into(), ..SurveyRequest::default() };
            let step = self.client.administer(Request { call: Some(Call::Survey(survey)) }).await;
            findings.add(step.unwrap().findings);
        }
        tracing::info!(?findings.problems);
        rotten.retain(|(ino, store, _)| {
            let what = format!("on node {store}: checksum mismatch");
            findings
                .problems
                .iter()
                .any(|found| found.ino == *ino && !found.repaired && found.what.contains(&what))
        });
        self.oracle.expected.lock().reported.extend(rotten);
        findings
    }
}
