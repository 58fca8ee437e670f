//! The simulated cluster: its machines and daemons, and a stand-in for membership.

use super::disk::{Disk, DiskQueue};
use super::metadata::Group;
use super::network::{Link, Network};
use super::workload::{self, Model};
use crate::Client;
use crate::Options;
use crate::model::{DiskNumber, StoreNumber};
use crate::ost::disk::IoBackend;
use crate::ost::{Disks, ObjectServer, Store, StoreSetting};
use crate::peers::{Peers, Transport};
use crate::rpc::{FORMAT, Registration};
use base::{Incarnation, NodeId, Prng, Time};
use membership::{Lease, LeaseWriter, Node, NodeState, Timeouts, View};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// The number of nodes with stores. One further node has none and gets no faults; the checks run there.
pub const STORAGE_NODES: u32 = 4;
pub const OBSERVER: NodeId = NodeId(STORAGE_NODES + 1);
const LEASE: Duration = Duration::from_secs(3);
pub const FAILURE_TIMEOUT: Duration = Duration::from_secs(15);

pub struct Daemon {
    pub link: Link,
    pub client: Client,
    pub objects: Arc<Disks>,
    /// Whether the store of each disk has opened.
    pub has_stores: Vec<bool>,
    /// The task that runs each disk's server.
    servers: Vec<JoinHandle<()>>,
    options: Options,
    lessor: LeaseWriter,
}

pub struct Machine {
    pub disks: Vec<Disk>,
    pub store_ids: Vec<u64>,
    pub daemon: Option<Daemon>,
    /// A node that is cut off keeps the view that it had.
    view: watch::Sender<Arc<View>>,
    silent_since: Option<Instant>,
}

impl Machine {
    /// Opens a disk's store, and starts its server in place of an earlier one.
    pub fn start_server(&mut self, at: usize) {
        let (daemon, disk) = (self.daemon.as_mut().unwrap(), &self.disks[at]);
        let is_new = disk.0.lock().files.is_empty();
        let queue = IoBackend::Simulated(DiskQueue { disk: disk.clone(), link: daemon.link.clone() });
        let store =
            (daemon.link.node() != OBSERVER).then(|| Store::on(Arc::new(disk.clone()), queue, is_new));
        let store = store.transpose().map(|store| store.map(Arc::new)).map_err(crate::Error::from);
        let (has_store, peers) = (matches!(store, Ok(Some(_))), (*daemon.client.peers).clone());
        let registration = Registration {
            store: if has_store { self.store_ids[at] } else { 0 },
            accepts_objects: has_store,
            has_failed: store.is_err(),
            incarnation: peers.incarnation(),
            format: FORMAT,
            disk: at as u32,
            ..Registration::default()
        };
        let setting =
            StoreSetting { directory: String::new(), machine: 0, disks: 1, adopt_format: Box::new(|_| ()) };
        let server = Arc::new(ObjectServer::new(
            store.as_ref().cloned(),
            registration,
            setting,
            peers,
            &daemon.options,
        ));
        if at < daemon.servers.len() {
            daemon.servers.remove(at).abort();
            daemon.has_stores.remove(at);
        }
        daemon.objects.insert(server.clone());
        daemon.servers.insert(at, daemon.link.spawn_task(async move { server.run().await }));
        daemon.has_stores.insert(at, has_store);
    }
}

pub struct World {
    pub random: Mutex<Prng>,
    pub network: Network,
    pub group: Group,
    pub model: Model,
    view: Mutex<View>,
    machines: Vec<Mutex<Machine>>,
}

impl World {
    pub fn new(seed: u64, model: Model) -> Arc<World> {
        // The nodes have two or three disks, except in one run of four.
        World::start(seed, model, (seed / 16) % 4 == 1, true)
    }

    /// For short runs, which leave out the recount in every second too.
    pub fn with_single_disks(seed: u64, model: Model) -> Arc<World> {
        World::start(seed, model, true, false)
    }

    fn start(seed: u64, model: Model, has_single_disks: bool, recounts: bool) -> Arc<World> {
        let ids = || 1..=OBSERVER.0;
        let nodes = ids().map(|id| Node { id, state: NodeState::Down.into(), ..Node::default() }).collect();
        let view = View {
            mds: 1,
            nodes,
            voters: ids().collect(),
            timeouts: Some(Timeouts::TOLERANT),
            ..View::default()
        };
        let machine = |id: u32| {
            let count = if has_single_disks || id == OBSERVER.0 { 1 } else { 2 + u64::from(id == 1) };
            let store_ids: Vec<u64> = (0..count).map(|disk| disk << 4 | u64::from(id)).collect();
            let disks = store_ids.iter().map(|store| Disk::new(seed << 8 | store)).collect();
            let view = watch::Sender::new(Arc::new(view.clone()));
            Mutex::new(Machine { disks, store_ids, daemon: None, view, silent_since: None })
        };
        let (machines, random, network) =
            (ids().map(machine).collect(), Mutex::new(Prng::new(seed)), Network::new(!seed));
        let world = Arc::new(World {
            random,
            network,
            group: Group::default(),
            model,
            view: Mutex::new(view),
            machines,
        });
        ids().for_each(|id| world.boot(NodeId(id)));
        tokio::spawn(world.clone().detect_failures(recounts));
        tokio::spawn(world.clone().hold_elections());
        world
    }

    pub fn below(&self, bound: u64) -> u64 {
        self.random.lock().below(bound)
    }

    pub fn machine(&self, node: NodeId) -> parking_lot::MutexGuard<'_, Machine> {
        self.machines[node.0 as usize - 1].lock()
    }

    pub fn disk(&self, store: StoreNumber) -> Disk {
        self.machine(store.node()).disks[usize::from(store.disk().0)].clone()
    }

    pub fn stores_of(&self, node: NodeId) -> Vec<StoreNumber> {
        (0..self.machine(node).disks.len() as u16)
            .map(|disk| StoreNumber::of(node, DiskNumber(disk)))
            .collect()
    }

    pub fn stores(&self) -> Vec<StoreNumber> {
        (1..=STORAGE_NODES).flat_map(|node| self.stores_of(NodeId(node))).collect()
    }

    pub fn observer(&self) -> Client {
        self.machine(OBSERVER).daemon.as_ref().unwrap().client.clone()
    }

    fn is_up(&self, node: NodeId) -> bool {
        self.view.lock().node(node).unwrap().is_alive()
    }

    fn publish(&self, node: NodeId, change: impl FnOnce(&mut Node)) {
        let mut view = self.view.lock();
        view.epoch += 1;
        change(&mut view.nodes[node.0 as usize - 1]);
        let machines = self.machines.iter().map(Mutex::lock).filter(|machine| machine.silent_since.is_none());
        machines.for_each(|machine| drop(machine.view.send_replace(Arc::new(view.clone()))));
    }

    /// Starts the node in a new incarnation.
    pub fn boot(self: &Arc<Self>, node: NodeId) {
        self.kill_daemon(node);
        self.machine(node).silent_since = None;
        self.network.0.lock().silent.remove(&node);
        self.publish(node, |row| {
            row.incarnation += 1;
            row.set_state(NodeState::Up);
        });
        self.start_daemon(node);
    }

    pub fn kill_daemon(&self, node: NodeId) {
        self.machine(node).daemon.take().inspect(|daemon| daemon.link.kill());
    }

    /// Replaces the daemon within the node's incarnation.
    pub fn restart_daemon(self: &Arc<Self>, node: NodeId) {
        self.start_daemon(node);
        let machine = self.machine(node);
        let Daemon { link, client, .. } = machine.daemon.as_ref().unwrap();
        link.spawn(client.clone().close_abandoned_handles());
    }

    pub fn start_daemon(self: &Arc<Self>, node: NodeId) {
        self.kill_daemon(node);
        let (incarnation, mut machine) =
            (self.view.lock().node(node).unwrap().incarnation, self.machine(node));
        let (link, (lessor, lease)) =
            (self.network.start_daemon(node, machine.view.subscribe()), Lease::new());
        lessor.set(Some(Time(u64::MAX)));
        let options =
            Options { io_timeout: Duration::ZERO, lease: Some(lease.clone()), ..Options::default() };
        let peers = Peers::new(
            Transport::Simulated(link.clone()),
            Some(Incarnation(incarnation)),
            machine.view.subscribe(),
            &options,
        );
        let objects = Arc::new(Disks::new(peers.clone(), Box::new(|_| Box::pin(async { Ok(false) }))));
        link.serve(fabric::service::OBJECTS, objects.clone());
        self.group.serve(&link, &peers);
        let client = Client::over(peers, &options).under(lease);
        workload::start(self, &link, &client);
        let (has_stores, servers) = Default::default();
        machine.daemon = Some(Daemon { link, client, objects, has_stores, servers, options, lessor });
        (0..machine.disks.len()).for_each(|disk| machine.start_server(disk));
    }

    /// Drops all further messages to and from the node.
    pub fn silence(&self, node: NodeId) {
        self.machine(node).silent_since = Some(Instant::now());
        self.network.0.lock().silent.insert(node);
    }

    /// Undoes [`World::silence`]. A node that has been declared DOWN restarts.
    pub fn reconnect(self: &Arc<Self>, node: NodeId) {
        if !self.is_up(node) {
            return self.boot(node);
        }
        self.machine(node).silent_since = None;
        self.network.0.lock().silent.remove(&node);
        self.machine(node).daemon.iter().for_each(|daemon| daemon.lessor.set(Some(Time(u64::MAX))));
        self.publish(node, |row| row.set_state(NodeState::Up));
    }

    pub fn declare_down(&self, node: NodeId) {
        tracing::info!("node {node} is DOWN");
        self.publish(node, |row| row.set_state(NodeState::Down));
    }

    async fn detect_failures(self: Arc<Self>, recounts: bool) {
        loop {
            sleep(Duration::from_secs(1)).await;
            if recounts {
                self.group.assert_counts_are_right();
            }
            for node in (1..=STORAGE_NODES).map(NodeId) {
                let Some(silence) = self.machine(node).silent_since.map(|since| since.elapsed()) else {
                    continue;
                };
                if silence >= LEASE {
                    self.machine(node).daemon.iter().for_each(|daemon| daemon.lessor.set(None));
                    if self.view.lock().node(node).unwrap().state() == NodeState::Up {
                        self.publish(node, |row| row.set_state(NodeState::Stalled));
                    }
                }
                if silence >= FAILURE_TIMEOUT && self.is_up(node) {
                    self.declare_down(node);
                }
            }
        }
    }

    async fn hold_elections(self: Arc<Self>) {
        let candidate = || {
            let first = self.below(OBSERVER.0.into()) as u32;
            (0..OBSERVER.0).find_map(|turn| {
                let machine = self.machine(NodeId((first + turn) % OBSERVER.0 + 1));
                let daemon = machine.daemon.as_ref().filter(|daemon| daemon.link.is_responsive())?;
                Some((daemon.link.clone(), (*daemon.client.peers).clone()))
            })
        };
        loop {
            if self.group.leader().is_none_or(|leader| !leader.is_responsive()) {
                self.group.elect(candidate).await;
            }
            sleep(Duration::from_millis(500)).await;
        }
    }
}
