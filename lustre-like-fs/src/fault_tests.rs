//! Seeded faults against real object servers and clients in one process: nodes die, lose power or their disks, and are cut off
//! while they still believe that they are members. A power cut takes a store back to its last fsync.
//!
//! A model has the values that each block may have. Node 1 stores no objects and has the only copy of the metadata, so that no
//! fault waits for an election; the cluster tests cover those.

use crate::admin::{Call, Depth, Findings, Request, Settings, StoreState, Survey};
use crate::{Client, Config, Options, Pattern, Servers};
use base::{Incarnation, NodeId, Prng, Time};
use fabric::{ClusterKey, Endpoint, Peer, Role};
use membership::{Lease, Lessor, Node, NodeState, View};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::watch;

const STORAGE: [u32; 3] = [2, 3, 4];
const BLOCK: u64 = 16 << 10;
/// Two stripes for each of three objects.
const BLOCKS: u64 = 24;
const ROUNDS: u64 = 6;

struct Running {
    endpoint: Endpoint,
    servers: Servers,
    /// A node that is cut off keeps the view that it had.
    view: watch::Sender<Arc<View>>,
    lessor: Lessor,
}

struct World {
    random: Prng,
    top: tempfile::TempDir,
    view: View,
    nodes: Vec<Option<Running>>,
    /// What each block may hold, and what it may hold after a power cut of all nodes.
    possible: Vec<BTreeSet<u8>>,
    since_sync: Vec<BTreeSet<u8>>,
    serial: u8,
    has_canary: bool,
}

impl World {
    fn path(&self, node: u32, name: &str) -> PathBuf {
        self.top.path().join(format!("{node}.{name}"))
    }

    fn shell(&self, script: &str) {
        assert!(
            std::process::Command::new("sh")
                .args(["-ec", script])
                .current_dir(self.top.path())
                .status()
                .unwrap()
                .success()
        );
    }

    fn publish(&mut self, node: u32, change: impl FnOnce(&mut Node)) {
        self.view.epoch += 1;
        change(&mut self.view.nodes[node as usize - 1]);
        self.nodes
            .iter()
            .flatten()
            .for_each(|node| drop(node.view.send_replace(Arc::new(self.view.clone()))));
    }

    async fn start(&mut self, node: u32) {
        let local = Peer { node: NodeId(node), role: Role::Data };
        let config =
            fabric::Config::new(local, ([127, 0, 0, 1], 0).into(), ClusterKey::from_bytes([7; 32]), "test");
        let endpoint = Endpoint::bind(config).await.unwrap();
        self.publish(node, |row| {
            (row.data_address, row.incarnation) = (endpoint.address().to_string(), row.incarnation + 1);
            row.set_state(NodeState::Up);
        });
        let (view, (lessor, lease)) = (watch::Sender::new(Arc::new(self.view.clone())), Lease::new());
        lessor.set(Some(Time(u64::MAX)));
        let config = Config {
            node: NodeId(node),
            mds: NodeId(1),
            mdt_dir: self.path(node, "mdt"),
            ost_dir: self.path(node, "ost"),
        };
        let options = Options { storage: node != 1, lease: Some(lease), ..Options::default() };
        let servers = Servers::start_with(config, options, endpoint.clone(), view.subscribe()).await.unwrap();
        servers
            .objects
            .copies
            .iter()
            .for_each(|copies| copies.acknowledges_early.store(self.has_canary, Relaxed));
        self.nodes[node as usize - 1] = Some(Running { endpoint, servers, view, lessor });
    }

    /// Declares it DOWN. It runs on without its lease until it is killed.
    fn cut_off(&mut self, node: u32) -> Running {
        let running = self.nodes[node as usize - 1].take().unwrap();
        running.lessor.set(None);
        self.publish(node, |row| row.set_state(NodeState::Down));
        running
    }

    /// Perhaps its unsynced writes are lost.
    async fn kill(&mut self, node: u32, running: Running) {
        running.endpoint.close().await;
        running.servers.stop().await;
        if self.random.one_in(2) {
            self.shell(&format!("rm -r {node}.ost; cp -a {node}.synced {node}.ost"));
        }
    }

    fn client_with(&self, view: watch::Receiver<Arc<View>>) -> Client {
        let endpoint = self.nodes[0].as_ref().unwrap().endpoint.clone();
        Client::over(
            crate::peers::Peers::new(endpoint, Some(Incarnation(1)), view, Duration::ZERO),
            &Options::default(),
        )
    }

    async fn write(&mut self, client: &Client, ino: u64) {
        for _ in 0..self.random.below(4) {
            let block = self.random.below(BLOCKS);
            self.serial += 1;
            let bytes = bytes::Bytes::from(vec![self.serial; BLOCK as usize]);
            assert_eq!(client.write_open(ino, block * BLOCK, &bytes.into()).await.unwrap(), BLOCK);
            self.possible[block as usize] = [self.serial].into();
            self.since_sync[block as usize].insert(self.serial);
        }
    }

    async fn sync(&mut self, client: &Client, ino: u64) {
        client.sync(ino).await.unwrap();
        self.since_sync = self.possible.clone();
        for node in STORAGE.into_iter().filter(|node| self.nodes[*node as usize - 1].is_some()) {
            self.shell(&format!("rm -rf {node}.synced; cp -a {node}.ost {node}.synced"));
        }
    }

    /// Once a value has been read, no other may be.
    async fn check(&mut self, client: &Client, ino: u64) -> Result<(), String> {
        let mut bytes =
            client.read(ino, 0, (BLOCKS * BLOCK) as u32).await.map_err(|error| error.to_string())?.concat();
        bytes.resize((BLOCKS * BLOCK) as usize, 0);
        for (block, (bytes, possible)) in bytes.chunks(BLOCK as usize).zip(&mut self.possible).enumerate() {
            if !possible.contains(&bytes[0]) || *bytes != [bytes[0]; BLOCK as usize] {
                return Err(format!("stale data: block {block} has {}, not one of {possible:?}", bytes[0]));
            }
            *possible = [bytes[0]].into();
        }
        Ok(())
    }

    async fn round(&mut self, client: &Client, ino: u64) -> Result<(), String> {
        self.write(client, ino).await;
        self.sync(client, ino).await;
        self.write(client, ino).await;
        let (victim, fault) = (STORAGE[self.random.below(3) as usize], self.random.below(4));
        if fault == 0 {
            for node in STORAGE {
                let running = self.cut_off(node);
                self.kill(node, running).await;
            }
            self.possible = self.since_sync.clone();
            for turn in 0..3 {
                self.start(STORAGE[(victim as usize + turn) % 3]).await;
            }
        } else {
            let running = self.cut_off(victim);
            self.write(client, ino).await;
            self.check(client, ino).await?;
            // A client that has not heard of it asks the node that is cut off, and must get nothing old from it.
            let late = self.client_with(running.view.subscribe());
            if let Ok(Err(fault)) =
                tokio::time::timeout(Duration::from_millis(20), self.check(&late, ino)).await
                && fault.starts_with("stale")
            {
                return Err(fault);
            }
            self.kill(victim, running).await;
            if fault == 1 {
                self.shell(&format!("rm -rf {victim}.ost {victim}.ost.stores {victim}.mdt"));
            }
            self.start(victim).await;
        }
        self.check(client, ino).await?;
        // Writes go on during the rebuild.
        while !is_healthy(client).await {
            if self.serial < 200 {
                self.write(client, ino).await;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.check(client, ino).await?;
        survey(client, Depth::Check)
            .await
            .problems
            .first()
            .map_or(Ok(()), |problem| Err(problem.what.clone()))
    }
}

async fn survey(client: &Client, depth: Depth) -> Findings {
    let call = Some(Call::Survey(Survey { depth: depth.into(), ..Survey::default() }));
    client.administer(Request { call }).await.unwrap().findings
}

async fn is_healthy(client: &Client) -> bool {
    let overview = client.administer(Request { call: Some(Call::Overview(())) }).await.unwrap().overview;
    overview.nodes[1..].iter().all(|node| node.store() == StoreState::Up && node.stale_copies == 0)
}

async fn run(seed: u64, has_canary: bool) -> Result<(), String> {
    let row = |id| Node { id, state: NodeState::Down.into(), ..Node::default() };
    let zeros = vec![BTreeSet::from([0]); BLOCKS as usize];
    let mut world = World {
        random: Prng::new(seed),
        top: tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap(),
        view: View { mds: 1, nodes: (1..=4).map(row).collect(), ..View::default() },
        nodes: (0..4).map(|_| None).collect(),
        possible: zeros.clone(),
        since_sync: zeros,
        serial: 0,
        has_canary,
    };
    world.start(1).await;
    let client = world.client_with(world.nodes[0].as_ref().unwrap().view.subscribe());
    let settings =
        Settings { copies: Some(2 + (seed % 2) as u32), metadata_copies: Some(1), ..Settings::default() };
    client.administer(Request { call: Some(Call::Configure(settings)) }).await.unwrap();
    for node in STORAGE {
        world.start(node).await;
    }
    while !is_healthy(&client).await {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    client.setstripe("file", Pattern { stripe_size: 4 * BLOCK, ..Pattern::default() }, 0, 0).await.unwrap();
    let ino = client.resolve("file", 0, 0).await.unwrap().attr.unwrap().ino;
    client.call(crate::rpc::MetadataCall::OpenForWriting(client.handle(ino, 1))).await.unwrap();
    client.write_open(ino, 0, &bytes::Bytes::from(vec![0; (BLOCKS * BLOCK) as usize]).into()).await.unwrap();
    let mut result = Ok(());
    for round in 0..ROUNDS {
        let ended = tokio::time::timeout(Duration::from_secs(120), world.round(&client, ino)).await;
        result = ended.unwrap_or(Err("it hangs".into())).map_err(|fault| format!("round {round}: {fault}"));
        if result.is_err() {
            break;
        }
    }
    for running in world.nodes.into_iter().flatten() {
        running.endpoint.close().await;
        running.servers.stop().await;
    }
    result
}

/// The seeds of the long run are fresh. `SSI_TEST_FIRST_SEED` repeats one's faults, though not the timing of its tasks.
#[tokio::test(flavor = "multi_thread")]
async fn no_acknowledged_write_is_lost_and_no_stale_copy_serves() {
    let first = std::env::var("SSI_TEST_FIRST_SEED").map_or(0, |seed| seed.parse().unwrap());
    for seed in first..first + if std::env::var_os("SSI_TEST_LONG").is_some() { 100 } else { 2 } {
        run(seed, false).await.unwrap_or_else(|fault| panic!("seed {seed}, {fault}"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledging_before_the_second_copy_is_caught() {
    let fault = run(0, true).await.unwrap_err();
    assert!(!fault.contains("hangs"), "{fault}");
}
