//! One run of the production mounts and their caches on the production servers.
//!
//! In each round the programs work on shared files while one fault strikes. The filesystem has two copies and heals
//! between the rounds, so no call may fail, and only a node's death may lose its own unsynced writes.

pub mod interrupted_append;
pub mod jobs;
mod kernel;
pub mod mappings;
mod oracle;
mod procfs;
mod programs;

pub use kernel::{await_notifications, deliver_replies};

use super::faults::{await_health, within};
use super::workload::Model;
use super::world::{FAILURE_TIMEOUT, OBSERVER, STORAGE_NODES, World};
use crate::StripePattern;
use crate::rpc::Settings;
use crate::rpc::admin::{Call, Request};
use base::NodeId;
use kernel::Kernel;
use oracle::Oracle;
use parking_lot::Mutex;
use programs::{PROGRAMS, Program, SharedFile};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tracing::Instrument;

const ROUNDS: u32 = 3;
/// One of these nodes runs two programs.
const MOUNTS: u32 = 3;

#[derive(Clone, Copy, Debug)]
enum Fault {
    DaemonCrash,
    Election,
    BrokenPath,
    /// The node may lose its lease, but is not declared DOWN.
    ShortIsolation,
    /// The node's programs run on while it is declared DOWN.
    LongIsolation,
    PowerCut,
}

const FAULTS: [Fault; 9] = [
    Fault::DaemonCrash,
    Fault::DaemonCrash,
    Fault::DaemonCrash,
    Fault::Election,
    Fault::Election,
    Fault::BrokenPath,
    Fault::ShortIsolation,
    Fault::LongIsolation,
    Fault::PowerCut,
];

struct MountRun {
    world: Arc<World>,
    oracle: Arc<Mutex<Oracle>>,
    kernels: BTreeMap<NodeId, Arc<Kernel>>,
    running: Vec<(NodeId, JoinHandle<()>)>,
    processes: Option<Arc<dyn crate::mount::ProcessAccess>>,
}

/// Returns the hash of the trace.
pub async fn run(seed: u64) -> u64 {
    let world = World::new(seed, Model::new(true));
    let mut run = MountRun::new(world.clone(), None);
    within("setting up", run.set_up()).await;
    for _ in 0..ROUNDS {
        within("a round", run.round()).await;
    }
    // The last storage node has run no program, so it has nothing cached.
    for node in [1 + world.below(MOUNTS.into()) as u32, STORAGE_NODES].map(NodeId) {
        for file in SharedFile::ALL {
            within("the last reads", run.program(node, 0).read(file, 1)).await;
        }
    }
    world.group.assert_counts_are_right();
    world.network.trace()
}

/// A node writes a small and a large file, and is cut off two seconds later. Their attributes do not need it.
pub async fn run_idle_writer(seed: u64) -> u64 {
    let world = World::new(seed, Model::new(true));
    let mut run = MountRun::new(world.clone(), None);
    within("setting up", run.set_up()).await;
    let (node, mut files) = (NodeId(1 + world.group.leader().unwrap().node().0 % STORAGE_NODES), Vec::new());
    for size in [100, 50_000] {
        let file = run.kernels[&node].create(&size.to_string()).await;
        run.kernels[&node].write(file, 0, &vec![1; size]).await.unwrap();
        run.kernels[&node].close(file).await.unwrap();
        files.push((file.ino, size as u64));
    }
    sleep(Duration::from_secs(2)).await;
    world.silence(node);
    for (ino, size) in files {
        let attr = tokio::time::timeout(Duration::from_secs(1), world.observer().getattr(ino)).await;
        assert_eq!(attr.expect("a stat waits for the writer").unwrap().size, size);
    }
    world.network.trace()
}

impl MountRun {
    fn new(world: Arc<World>, processes: Option<Arc<dyn crate::mount::ProcessAccess>>) -> MountRun {
        MountRun { world, oracle: Arc::default(), kernels: BTreeMap::new(), running: Vec::new(), processes }
    }

    fn program(&self, node: NodeId, number: u64) -> Program {
        let (world, oracle, kernel) = (self.world.clone(), self.oracle.clone(), self.kernels[&node].clone());
        Program { world, oracle, kernel, node, number }
    }

    /// Gives the node's mount to its new daemon. A node that has just booted gets a new kernel.
    fn mount(&mut self, node: NodeId) {
        let client = self.world.machine(node).daemon.as_ref().unwrap().client.clone();
        self.kernels
            .entry(node)
            .or_insert_with(|| Kernel::boot(self.world.below(2) == 0))
            .attach(client, self.processes.clone());
    }

    async fn set_up(&mut self) {
        let (client, settings) = (self.world.observer(), Settings { copies: Some(2), ..Settings::default() });
        client.administer(Request { call: Some(Call::Configure(settings)) }).await.unwrap();
        await_health(&client, |_| false).await;
        for file in [SharedFile::Table, SharedFile::Log] {
            let stripe_count = 1 + self.world.below(2) as u32;
            let pattern = StripePattern { stripe_size: 64 << 10, stripe_count, start: 0 };
            client.setstripe(&file.name(), pattern, 0, 0).await.unwrap();
        }
        (1..=STORAGE_NODES).for_each(|node| self.mount(NodeId(node)));
        self.program(NodeId(1), 0).create_files().await;
    }

    async fn round(&mut self) {
        let world = self.world.clone();
        let favourite = SharedFile::ALL[world.below(6) as usize % SharedFile::ALL.len()];
        for number in 0..PROGRAMS {
            let node = NodeId(1 + number as u32 % MOUNTS);
            let span = tracing::error_span!("program", number, n = node.0);
            self.running
                .push((node, tokio::spawn(self.program(node, number).run(favourite).instrument(span))));
        }
        sleep(Duration::from_millis(world.below(300))).await;
        let node = NodeId(1 + world.below(STORAGE_NODES.into()) as u32);
        self.strike(FAULTS[world.below(FAULTS.len() as u64) as usize], node).await;
        futures_util::future::join_all(self.running.drain(..).map(|(_, program)| program)).await;
        await_health(&world.observer(), |_| false).await;
    }

    async fn strike(&mut self, fault: Fault, node: NodeId) {
        let (world, time) = (self.world.clone(), Duration::from_millis(10 + self.world.below(5_000)));
        tracing::info!("fault: {fault:?} on node {node}");
        match fault {
            Fault::DaemonCrash => {
                self.kernels[&node].detach();
                world.kill_daemon(node);
                sleep(time / 10).await;
                world.start_daemon(node);
                self.mount(node);
            }
            Fault::Election => world.group.depose(),
            Fault::BrokenPath => {
                let other = NodeId(1 + world.below(OBSERVER.0.into()) as u32);
                let path = if world.below(2) == 0 { (node, other) } else { (other, node) };
                world.network.0.lock().broken.insert(path, false);
                sleep(time).await;
                world.network.0.lock().broken.clear();
            }
            Fault::ShortIsolation => {
                world.silence(node);
                sleep(time).await;
                world.reconnect(node);
            }
            Fault::LongIsolation => {
                self.lose_node(node, FAILURE_TIMEOUT + time, Duration::from_millis(10)).await
            }
            Fault::PowerCut => self.lose_node(node, Duration::ZERO, time).await,
        }
        tracing::info!("fault ends");
    }

    /// Cuts the node off for some time, then switches it off for some, and boots it.
    async fn lose_node(&mut self, node: NodeId, isolated: Duration, off: Duration) {
        let world = self.world.clone();
        self.oracle.lock().set_doomed(Some(node));
        world.silence(node);
        sleep(isolated).await;
        self.running.iter().filter(|(own, _)| *own == node).for_each(|(_, program)| program.abort());
        self.kernels.remove(&node).unwrap().detach();
        world.kill_daemon(node);
        for disk in world.stores_of(node).into_iter().map(|store| world.disk(store)) {
            disk.restore(&disk.snapshot());
        }
        sleep(off).await;
        self.oracle.lock().set_doomed(None);
        world.boot(node);
        self.mount(node);
    }
}
