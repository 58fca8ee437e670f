//! The example counter on three nodes, over loopback TCP, with faults at seeded moments.

#![expect(clippy::disallowed_methods, reason = "the test polls, and places its faults in time")]

use base::{Incarnation, NodeId, Prng};
use fabric::{ClusterKey, Endpoint, Peer, Role};
use membership::{Lease, NodeState, View};
use service::group::{StoppedReplica, StoreError};
use service::local::{Registry, listen};
use service::{Context, Duplicate};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::sync::watch;

const WAIT_LIMIT: Duration = Duration::from_secs(60);

fn seed() -> u64 {
    let seed = std::env::var("SSI_TEST_FIRST_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("seed {seed}");
    seed
}

fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let start = Instant::now();
    while !holds() {
        assert!(start.elapsed() < WAIT_LIMIT, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn view(master: u32, voters: &[u32]) -> Arc<View> {
    let node =
        |id| membership::Node { id, incarnation: 1, state: NodeState::Up.into(), ..Default::default() };
    Arc::new(View { master, voters: voters.into(), nodes: (1..=3).map(node).collect(), ..View::default() })
}

/// One node's daemon. Dropping it simulates a crash.
struct Daemon {
    context: Context,
    views: watch::Sender<Arc<View>>,
    _runtime: Runtime,
}

struct Cluster {
    daemons: [Option<Daemon>; 3],
    root: TempDir,
}

impl Cluster {
    /// Starts three nodes. `masters` has the node that each believes to be the membership master.
    fn start(masters: [u32; 3]) -> Cluster {
        let mut cluster = Cluster { daemons: [None, None, None], root: tempfile::tempdir().unwrap() };
        (1..).zip(masters).for_each(|(node, master)| cluster.start_node(node, view(master, &[1, 2, 3])));
        cluster
    }

    fn dir(&self, node: u32) -> PathBuf {
        self.root.path().join(node.to_string())
    }

    fn start_node(&mut self, node: u32, view: Arc<View>) {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let (peer, dir, views) =
            (Peer { node: NodeId(node), role: Role::Control }, self.dir(node), watch::Sender::new(view));
        std::fs::create_dir_all(&dir).unwrap();
        let context = runtime.block_on(async {
            let config = fabric::Config::new(
                peer,
                "127.0.0.1:0".parse().unwrap(),
                ClusterKey::from_bytes([3; 32]),
                "blue",
            );
            let (endpoint, local) = (Endpoint::bind(config).await.unwrap(), Registry::new(|_| true));
            tokio::spawn(local.clone().run(listen(&dir.join("socket")).unwrap()));
            Context::new(endpoint, Incarnation(1), views.subscribe(), Lease::new().1, dir, local)
        });
        for Daemon { context: other, .. } in self.daemons.iter().flatten() {
            other.endpoint.set_address(peer, context.endpoint.address());
            context.endpoint.set_address(other.endpoint.local(), other.endpoint.address());
        }
        runtime.block_on(async { counter::start(&context).unwrap() });
        self.daemons[node as usize - 1] = Some(Daemon { context, views, _runtime: runtime });
    }

    /// Kills a node's daemon, and waits until its Raft log has stopped too.
    fn kill(&mut self, node: u32) {
        self.daemons[node as usize - 1] = None;
        let store = self.dir(node).join("counter");
        wait_until("the store is free", || !store.exists() || replog::Directory::at(&store).is_ok());
    }

    fn replica(&self, node: u32) -> StoppedReplica {
        let [replica] = StoppedReplica::all(&self.dir(node), &[]).unwrap().try_into().unwrap();
        assert_eq!(replica.dir, self.dir(node).join("counter"));
        replica
    }

    fn add(&self, node: u32, amount: u64) -> u64 {
        counter::add(&self.dir(node).join("socket"), amount).unwrap()
    }

    fn value(&self, node: u32) -> u64 {
        let mut value = None;
        wait_until("there is a leader", || {
            value = counter::add(&self.dir(node).join("socket"), 0).ok();
            value.is_some()
        });
        value.unwrap()
    }

    /// Whether the node's log holds a command that adds `amount`, which must be large enough not to occur by chance.
    fn has_logged(&self, node: u32, amount: u64) -> bool {
        let command = prost::Message::encode_to_vec(&amount);
        let files = std::fs::read_dir(self.dir(node).join("counter")).into_iter().flatten().flatten();
        files
            .filter_map(|file| std::fs::read(file.path()).ok())
            .any(|bytes| bytes.windows(command.len()).any(|part| part == command))
    }
}

#[test]
fn a_read_creates_nothing_and_a_second_start_is_refused() {
    let cluster = Cluster::start([1; 3]);
    assert_eq!(cluster.add(2, 0), 0);
    assert!((1..=3).all(|node| !cluster.dir(node).join("counter").exists()));
    let context = &cluster.daemons[0].as_ref().unwrap().context;
    assert_eq!(counter::start(context), Err(Duplicate::Directory("counter")));
    assert_eq!(context.serve(fabric::ServiceId(100), |_, (): ()| async {}), Err(Duplicate::Number(100)));
    assert_eq!([cluster.add(2, 5), cluster.add(3, 2), cluster.add(1, 0)], [5, 7, 7]);
}

#[test]
fn of_two_founders_only_one_ever_serves() {
    let (cluster, delay) = (Cluster::start([1, 2, 1]), Duration::from_micros(Prng::new(seed()).below(2_000)));
    let mut values = std::thread::scope(|scope| {
        let first = scope.spawn(|| cluster.add(1, 1));
        std::thread::sleep(delay);
        [cluster.add(2, 1), first.join().unwrap()]
    });
    values.sort_unstable();
    assert_eq!((values, [1, 2, 3].map(|node| cluster.value(node))), ([1, 2], [2; 3]));
}

#[test]
fn a_request_is_applied_once_although_its_leader_dies() {
    let (mut cluster, delay) =
        (Cluster::start([1; 3]), Duration::from_micros(Prng::new(seed()).below(20_000)));
    const FIRST: u64 = 1 << 50;
    cluster.add(2, FIRST);
    wait_until("all are members", || (1..=3).all(|node| cluster.has_logged(node, FIRST)));
    let socket = cluster.dir(2).join("socket");
    let adder = std::thread::spawn(move || {
        Vec::from_iter((0..200).map(|_| counter::add(&socket, 1).unwrap() - FIRST))
    });
    std::thread::sleep(delay);
    cluster.kill(1);
    assert_eq!(adder.join().unwrap(), Vec::from_iter(1..=200));
}

#[test]
fn a_wiped_voter_gets_a_new_replica_and_one_survivor_can_be_recovered() {
    const AMOUNT: u64 = 1 << 50;
    let (mut cluster, wiped) = (Cluster::start([1; 3]), 1 + Prng::new(seed()).below(3) as u32);
    cluster.add(1, AMOUNT);
    wait_until("all are members", || (1..=3).all(|node| cluster.has_logged(node, AMOUNT)));
    cluster.kill(wiped);
    std::fs::remove_dir_all(cluster.dir(wiped)).unwrap();
    cluster.start_node(wiped, view(1, &[1, 2, 3]));
    assert_eq!(cluster.value(wiped), AMOUNT);
    wait_until("it has caught up", || cluster.has_logged(wiped, AMOUNT));

    (1..=3).for_each(|node| cluster.kill(node));
    cluster.replica(wiped).recover(NodeId(wiped), None).unwrap();
    cluster.start_node(wiped, view(wiped, &[wiped]));
    assert_eq!(cluster.add(wiped, 1), AMOUNT + 1);
    for other in (1..=3).filter(|node| *node != wiped) {
        let kept = service::group::set_aside_all(&cluster.dir(other)).unwrap();
        assert_eq!(kept, [cluster.dir(other).join("counter.before-recovery-1")]);
        cluster.start_node(other, view(wiped, &[1, 2, 3]));
    }
    cluster.daemons[wiped as usize - 1].as_ref().unwrap().views.send_replace(view(wiped, &[1, 2, 3]));
    assert_eq!(cluster.add(wiped % 3 + 1, 1), AMOUNT + 2);
}

#[test]
fn an_old_copy_of_a_replica_does_not_vote_until_it_is_recovered() {
    const AMOUNT: u64 = 1 << 50;
    let mut cluster = Cluster::start([1; 3]);
    let [store, old, file] =
        ["counter", "counter.old", "counter.committed"].map(|name| cluster.dir(2).join(name));
    cluster.add(1, AMOUNT);
    wait_until("all are members", || (1..=3).all(|node| cluster.has_logged(node, AMOUNT)));
    cluster.kill(3);
    assert!(std::process::Command::new("cp").arg("-a").args([&store, &old]).status().unwrap().success());
    (0..20).for_each(|_| _ = cluster.add(1, 1));
    let committed = || std::fs::read_to_string(&file).ok()?.split_whitespace().nth(1)?.parse::<u64>().ok();
    wait_until("node 2 has noted the changes", || committed() > Some(20));
    (1..=2).for_each(|node| cluster.kill(node));
    std::fs::remove_dir_all(&store).unwrap();
    std::fs::rename(&old, &store).unwrap();

    (2..=3).for_each(|node| cluster.start_node(node, view(2, &[1, 2, 3])));
    // Long enough for these two to elect a leader, if they could.
    std::thread::sleep(Duration::from_millis(2_500));
    cluster.start_node(1, view(2, &[1, 2, 3]));
    assert_eq!(cluster.value(3), AMOUNT + 20);

    (1..=3).for_each(|node| cluster.kill(node));
    let (newest, oldest) = (cluster.replica(1), cluster.replica(2));
    assert!(newest.last > oldest.last && oldest.has_lost_entries && !newest.has_lost_entries);
    oldest.recover(NodeId(2), None).unwrap();
    cluster.start_node(2, view(2, &[2]));
    assert_eq!(cluster.value(2), AMOUNT);
}

#[test]
fn a_replica_without_its_group_or_identity_is_not_recovered() {
    for damage in
        ["rm counter/group", ": > counter/group", "mv counter inner; mkdir counter; mv inner counter"]
    {
        let mut cluster = Cluster::start([1; 3]);
        cluster.add(1, 1);
        cluster.kill(1);
        assert!(
            std::process::Command::new("sh")
                .args(["-ec", damage])
                .current_dir(cluster.dir(1))
                .status()
                .unwrap()
                .success()
        );
        let found = StoppedReplica::all(&cluster.dir(1), &["counter"]);
        assert!(matches!(found, Err(StoreError::Incomplete(_))), "{damage}: {found:?}");
    }
}

#[test]
fn a_group_whose_replicas_are_gone_starts_empty_only_by_a_recovery() {
    let mut cluster = Cluster::start([1; 3]);
    cluster.add(1, 5);
    for node in 1..=3 {
        let file = cluster.dir(node).join("counter.committed");
        wait_until("it has noted a change", || file.metadata().is_ok_and(|file| file.len() > 0));
    }
    for node in 1..=3 {
        std::fs::rename(cluster.dir(node).join("counter"), cluster.dir(node).join("counter.gone")).unwrap();
    }
    let mut client = base::Client::open(&cluster.dir(2).join("socket"), "counter").unwrap();
    client.send(&1_u64).unwrap();
    wait_until("a member stops", || {
        (1..=3).any(|node| replog::Directory::at(&cluster.dir(node).join("counter.gone")).is_ok())
    });
    (1..=3).for_each(|node| cluster.kill(node));
    (1..=3).for_each(|node| cluster.start_node(node, view(1, &[1, 2, 3])));
    let error = counter::add(&cluster.dir(2).join("socket"), 1).unwrap_err().to_string();
    assert!(error.contains("counter is missing"), "{error}");

    (1..=3).for_each(|node| cluster.kill(node));
    cluster.replica(1).recover(NodeId(1), None).unwrap();
    (2..=3).for_each(|node| assert!(service::group::set_aside_all(&cluster.dir(node)).unwrap().is_empty()));
    (1..=3).for_each(|node| cluster.start_node(node, view(1, &[1, 2, 3])));
    assert_eq!(cluster.add(2, 1), 1);
}
