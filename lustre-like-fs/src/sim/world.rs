//! The simulated cluster: its machines and daemons, and a stand-in for membership.

use super::disk::{Disk, DiskQueue};
use super::metadata::Group;
use super::network::{Link, Network};
use super::workload::{self, Model};
use crate::ost::disk::IoBackend;
use crate::ost::{Hooks, ObjectServer, Store};
use crate::peers::Peers;
use crate::rpc::{FORMAT, Registration};
use crate::transport::Transport;
use crate::{Client, Options};
use base::{Incarnation, NodeId, Prng, Time};
use membership::{Lease, LeaseWriter, Node, NodeState, Timeouts, View};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// The number of nodes with stores. One further node has none and gets no faults; the checks run there.
pub const STORES: u32 = 4;
pub const OBSERVER: NodeId = NodeId(STORES + 1);
const LEASE: Duration = Duration::from_secs(3);
pub const FAILURE_TIMEOUT: Duration = Duration::from_secs(15);

pub struct Daemon {
    pub link: Link,
    pub client: Client,
    pub objects: Arc<ObjectServer>,
    pub has_store: bool,
    lessor: LeaseWriter,
}

pub struct Machine {
    pub disk: Disk,
    pub store_id: u64,
    pub daemon: Option<Daemon>,
    /// A node that is cut off keeps the view that it had.
    view: watch::Sender<Arc<View>>,
    silent_since: Option<Instant>,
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
            let (disk, view) =
                (Disk::new(seed << 8 | u64::from(id)), watch::Sender::new(Arc::new(view.clone())));
            Mutex::new(Machine { disk, store_id: id.into(), daemon: None, view, silent_since: None })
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
        tokio::spawn(world.clone().detect_failures());
        tokio::spawn(world.clone().hold_elections());
        world
    }

    pub fn below(&self, bound: u64) -> u64 {
        self.random.lock().below(bound)
    }

    pub fn machine(&self, node: NodeId) -> parking_lot::MutexGuard<'_, Machine> {
        self.machines[node.0 as usize - 1].lock()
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
        let (disk, is_new) = (machine.disk.clone(), machine.disk.0.lock().files.is_empty());
        let open = || {
            Store::on(
                Arc::new(disk.clone()),
                IoBackend::Simulated(DiskQueue { disk, link: link.clone() }),
                is_new,
            )
        };
        let store = (node != OBSERVER)
            .then(open)
            .transpose()
            .map(|store| store.map(Arc::new))
            .map_err(crate::Error::from);
        let has_store = matches!(store, Ok(Some(_)));
        let registration = Registration {
            store: if has_store { machine.store_id } else { 0 },
            accepts_objects: has_store,
            has_failed: store.is_err(),
            incarnation,
            format: FORMAT,
            ..Registration::default()
        };
        let hooks = Hooks { replace_stores: Box::new(|| Ok(false)), adopt_format: Box::new(|| ()) };
        let objects = Arc::new(ObjectServer::new(
            store.as_ref().cloned(),
            registration,
            hooks,
            peers.clone(),
            &options,
        ));
        link.serve(fabric::service::OBJECTS, objects.clone());
        self.group.serve(&link, &peers);
        let (client, served) = (Client::over(peers, &options).under(lease), objects.clone());
        link.spawn(async move { served.run().await });
        workload::start(self, &link, &client);
        machine.daemon = Some(Daemon { link, client, objects, has_store, lessor });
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

    async fn detect_failures(self: Arc<Self>) {
        loop {
            sleep(Duration::from_secs(1)).await;
            for node in (1..=STORES).map(NodeId) {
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
