//! Tests of the runtime, with real threads, disks and three loopback endpoints.

use base::{Incarnation, NodeId, Pid};
use fabric::{ClusterKey, Endpoint, Peer, Role};
use membership::fencing::device::ANY;
use membership::fencing::{Action, Device, FencePlan};
use membership::{
    Config, Error, ExitReason, Handle, Heartbeat, Membership, Node, NodeState, Timeouts, Timings, View,
};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tempfile::TempDir;
use tokio::task::JoinHandle;

#[path = "shell/tokens.rs"]
mod tokens;

const KEY: [u8; 32] = [3; 32];
const CLUSTER: &str = "blue";
const LOCALHOST: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);
const PATIENCE: Duration = Duration::from_secs(60);
/// Timeouts long enough that a node keeps its lease and its membership when the test machine starves its threads.
const TIMEOUTS: Timeouts = Timeouts::new(2_000, 3_000, 0);

/// The heartbeat targets: every receiver in the test.
type HeartbeatAddresses = Arc<Mutex<Vec<SocketAddr>>>;

/// One running node. A task that only sends heartbeats stands in for `ssi-init`.
struct RunningNode {
    handle: Handle,
    endpoint: Endpoint,
    supervisor: JoinHandle<()>,
}

impl RunningNode {
    /// Stops the whole node at once.
    async fn kill(self) {
        self.supervisor.abort();
        self.handle.stop();
        tokio::time::timeout(PATIENCE, self.handle.ended()).await.expect("its threads end");
        self.endpoint.close().await;
    }
}

async fn endpoint(node: u32, role: Role) -> Endpoint {
    let local = Peer { node: NodeId(node), role };
    let (key, cluster) = (ClusterKey::from_bytes(KEY), CLUSTER.to_string());
    Endpoint::bind(fabric::Config::new(local, LOCALHOST, key, cluster)).await.unwrap()
}

fn row(id: u32, incarnation: u64, control: SocketAddr, data: SocketAddr) -> Node {
    Node {
        id,
        name: format!("node{id}"),
        control_address: control.to_string(),
        data_address: data.to_string(),
        arch: "x86_64".into(),
        cpus: 2,
        memory_bytes: 1 << 30,
        speed: 100,
        state: NodeState::Up as i32,
        incarnation,
        ..Node::default()
    }
}

async fn beat(heartbeat: Heartbeat, observers: HeartbeatAddresses) {
    let socket = UdpSocket::bind(LOCALHOST).unwrap();
    let mut timings = tokio::time::interval(Duration::from_millis(50));
    for sequence in 0..u64::MAX {
        timings.tick().await;
        let datagram = Heartbeat { sequence, ..heartbeat }.encode(&KEY, CLUSTER);
        for observer in observers.lock().unwrap().iter() {
            socket.send_to(&datagram, observer).unwrap();
        }
    }
}

/// Starts an incarnation of node `id` with its table in `dir`. Without a table it first creates the cluster (node 1), or joins
/// through `seed`.
async fn start(
    id: u32,
    incarnation: u64,
    dir: &Path,
    seed: Option<SocketAddr>,
    observers: &HeartbeatAddresses,
) -> RunningNode {
    start_with(FencePlan::new(), id, incarnation, dir, seed, observers).await
}

/// As `start`, with a fencing plan.
async fn start_with(
    fencing: FencePlan,
    id: u32,
    incarnation: u64,
    dir: &Path,
    seed: Option<SocketAddr>,
    observers: &HeartbeatAddresses,
) -> RunningNode {
    let endpoint = endpoint(id, Role::Control).await;
    let heartbeats = UdpSocket::bind(LOCALHOST).unwrap();
    let local = row(id, incarnation, endpoint.address(), heartbeats.local_addr().unwrap());
    observers.lock().unwrap().push(heartbeats.local_addr().unwrap());
    if !dir.join("table").exists() {
        match seed {
            None => drop(membership::init_table_with(dir, CLUSTER, local.clone(), 16_384, TIMEOUTS).unwrap()),
            Some(seed) => {
                let (given, view) = join(seed, local.clone()).await.unwrap();
                assert_eq!(given, NodeId(id));
                membership::persist_joined(dir, &view).unwrap();
            }
        }
    }
    let heartbeat = Heartbeat { node: NodeId(id), incarnation: Incarnation(incarnation), sequence: 0 };
    let heartbeat_task = tokio::spawn(beat(heartbeat, observers.clone()));
    let config = Config {
        local,
        state_dir: dir.to_path_buf(),
        key: KEY,
        cluster: CLUSTER.into(),
        timings: Timings::default(),
        fencing,
        on_thread_start: || {},
    };
    let handle = Membership::start(config, endpoint.clone(), heartbeats).unwrap();
    RunningNode { handle, endpoint, supervisor: heartbeat_task }
}

async fn join(seed: SocketAddr, wanted: Node) -> Result<(NodeId, View), Error> {
    let anonymous = endpoint(0, Role::Control).await;
    let joined = membership::join(&anonymous, seed, wanted, PATIENCE).await;
    anonymous.close().await;
    joined
}

async fn wait_for(handle: &Handle, what: &str, wanted: impl FnMut(&Arc<View>) -> bool) -> Arc<View> {
    let mut views = handle.watch();
    let seen = tokio::time::timeout(PATIENCE, views.wait_for(wanted)).await.map(|view| view.unwrap().clone());
    match seen {
        Ok(view) => view,
        Err(_) => panic!("never {what}: {:?}\n{:?}", handle.status().await, handle.view()),
    }
}

fn states(view: &View) -> Vec<NodeState> {
    view.nodes.iter().map(Node::state).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_join_lose_one_and_get_it_back() {
    use NodeState::{Down, Stalled, Up};
    let dirs: Vec<TempDir> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let observers = HeartbeatAddresses::default();
    let one = start(1, 10, dirs[0].path(), None, &observers).await;
    wait_for(&one.handle, "up alone", |view| states(view) == [Up]).await;
    let seed = one.endpoint.address();
    let two = start(2, 10, dirs[1].path(), Some(seed), &observers).await;
    wait_for(&one.handle, "up with two", |view| states(view) == [Up, Up]).await;
    // Join through a member that is not the master, and so forwards the request.
    let three = start(3, 10, dirs[2].path(), Some(two.endpoint.address()), &observers).await;
    let all_vote = |view: &Arc<View>| states(view) == [Up, Up, Up] && view.voters == [1, 2, 3];
    let agreed = wait_for(&one.handle, "up with three", all_vote).await;
    for node in [&two, &three] {
        let view = wait_for(&node.handle, "as far", |view| view.epoch >= agreed.epoch).await;
        assert!(view == agreed || view.epoch > agreed.epoch, "{view:?}, {agreed:?}");
    }
    let refused = join(seed, row(9, 1, seed, seed)).await;
    assert!(matches!(refused, Err(Error::Refused(why)) if why.contains("already has the address")));
    assert!(matches!(one.handle.remove(NodeId(3)).await, Err(Error::Refused(_))));

    two.handle.set_data_up(false);
    wait_for(&one.handle, "two stalled", |view| states(view) == [Up, Stalled, Up]).await;
    two.handle.set_data_up(true);
    wait_for(&one.handle, "two up again", |view| states(view) == [Up, Up, Up]).await;

    // Concurrent requests get different blocks, and only a block's owner can return it.
    let (first, second) = tokio::join!(three.handle.take_pids(), two.handle.take_pids());
    let (first, second) = (first.unwrap(), second.unwrap());
    let (threes, twos) = (Pid(first.ids().start), Pid(second.ids().start));
    wait_for(&one.handle, "both blocks", |view| {
        (view.origin(threes), view.origin(twos)) == (Some(NodeId(3)), Some(NodeId(2)))
    })
    .await;
    assert!(
        matches!(two.handle.return_pids(first).await, Err(Error::Refused(why)) if why.contains("node 3"))
    );
    two.handle.return_pids(second).await.unwrap();
    wait_for(&one.handle, "one given back", |view| view.ranges.pids_of(NodeId(2)).next().is_none()).await;
    assert_eq!(two.handle.take_objects().await.unwrap(), 1);

    three.kill().await;
    for node in [&one, &two] {
        wait_for(&node.handle, "three down", |view| states(view) == [Up, Up, Down]).await;
    }
    // A later incarnation starts from its own table, at another address.
    let three = start(3, 11, dirs[2].path(), None, &observers).await;
    let view = wait_for(&three.handle, "three back", |view| {
        states(view) == [Up, Up, Up] && view.nodes[2].incarnation == 11
    });
    let view = view.await;
    assert_eq!(view.origin(threes), Some(NodeId(3)), "its later life has the block");
    assert_eq!(view.nodes[2].control_address, three.endpoint.address().to_string());

    // When the master dies, another node takes over. A stall of the test machine may have changed the master before.
    assert!(tokio::time::timeout(PATIENCE, three.handle.lease().wait()).await.unwrap());
    let status = three.handle.status().await.unwrap();
    assert!(status.quorum, "{status:?}");
    let master = three.handle.view().master;
    let mut survivors = vec![one, two, three];
    survivors.remove(master as usize - 1).kill().await;
    let expected = [1, 2, 3].map(|id| if id == master { Down } else { Up });
    for node in &survivors {
        let is_replaced = |view: &Arc<View>| states(view) == expected && view.master != master;
        wait_for(&node.handle, "the master replaced", is_replaced).await;
    }
    let leaving = &survivors[1].handle;
    assert!(tokio::time::timeout(PATIENCE, leaving.lease().wait()).await.unwrap());
    leaving.leave().await.unwrap();
    assert!(!leaving.lease().is_held(), "it stopped to serve before it left");
    assert!(matches!(leaving.ended().await, ExitReason::Left));
    for node in survivors {
        node.kill().await;
    }
    assert_eq!(membership::saved_view(dirs[1].path()).unwrap().cluster, CLUSTER);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_life_that_was_declared_down_is_told() {
    let dirs: Vec<TempDir> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let observers = HeartbeatAddresses::default();
    let one = start(1, 10, dirs[0].path(), None, &observers).await;
    let seed = one.endpoint.address();
    let two = start(2, 10, dirs[1].path(), Some(seed), &observers).await;
    let three = start(3, 10, dirs[2].path(), Some(seed), &observers).await;
    wait_for(&one.handle, "all up", |view| states(view) == [NodeState::Up; 3]).await;
    // Node 3's heartbeats stop while its ssid keeps running.
    three.supervisor.abort();
    let ended = tokio::time::timeout(PATIENCE, three.handle.ended()).await.expect("it is told");
    assert!(matches!(ended, ExitReason::Evicted(view) if !view.node(NodeId(3)).unwrap().is_alive()));
    for node in [one, two, three] {
        node.kill().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_data_daemon_follows_its_ssid() {
    let dirs: Vec<TempDir> = (0..2).map(|_| tempfile::tempdir().unwrap()).collect();
    let observers = HeartbeatAddresses::default();
    let one = start(1, 10, dirs[0].path(), None, &observers).await;
    let data = endpoint(1, Role::Data).await;
    data.set_address(one.endpoint.local(), one.endpoint.address());
    let first = membership::saved_table(dirs[0].path()).unwrap();
    let mut views = membership::follow_transitions(data.clone(), one.endpoint.local(), first).watch();
    let two = start(2, 10, dirs[1].path(), Some(one.endpoint.address()), &observers).await;
    let both = views.wait_for(|view| states(view) == [NodeState::Up; 2]);
    tokio::time::timeout(PATIENCE, both).await.expect("it follows").unwrap();
    let known = data.status().peers.into_iter().find(|peer| peer.peer == two.endpoint.local()).unwrap();
    assert_eq!(known.address, Some(two.endpoint.address()));
    drop(views);
    data.close().await;
    one.kill().await;
    two.kill().await;
}

#[tokio::test]
async fn starting_without_a_table_or_twice_is_a_clear_error() {
    let dir = tempfile::tempdir().unwrap();
    let endpoint = endpoint(1, Role::Control).await;
    let local = row(1, 10, endpoint.address(), endpoint.address());
    let config = Config {
        local: local.clone(),
        state_dir: dir.path().into(),
        key: KEY,
        cluster: CLUSTER.into(),
        timings: Timings::default(),
        fencing: Default::default(),
        on_thread_start: || {},
    };
    let socket = UdpSocket::bind(LOCALHOST).unwrap();
    let error = Membership::start(config, endpoint.clone(), socket).err().unwrap().to_string();
    assert!(error.contains("this machine is not in a cluster yet"), "{error}");
    membership::init_table(dir.path(), CLUSTER, local.clone(), 16_384).unwrap();
    let error = membership::init_table(dir.path(), CLUSTER, local, 16_384).unwrap_err().to_string();
    assert!(error.contains("in a cluster already"), "{error}");
    endpoint.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whoever_waits_for_transitions_sees_each_once_and_the_lease_ends_with_the_quorum() {
    let dirs: Vec<TempDir> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let observers = HeartbeatAddresses::default();
    let one = start(1, 10, dirs[0].path(), None, &observers).await;
    let seed = one.endpoint.address();
    let mut early = one.handle.transitions(one.handle.view().epoch());
    let two = start(2, 10, dirs[1].path(), Some(seed), &observers).await;
    let three = start(3, 10, dirs[2].path(), Some(seed), &observers).await;
    let voters = |view: &Arc<View>| states(view) == [NodeState::Up; 3] && view.voters == [1, 2, 3];
    for node in [&one, &two, &three] {
        wait_for(&node.handle, "three voters", voters).await;
        assert!(tokio::time::timeout(PATIENCE, node.handle.lease().wait()).await.unwrap());
    }
    two.handle.rename(NodeId(3), "trois").await.unwrap();
    two.handle.drain(NodeId(3), true).await.unwrap();
    three.handle.set_info(NodeId(1), "rack", "7").await.unwrap();
    assert!(matches!(one.handle.set_voters(4).await, Err(Error::Refused(_))));
    assert!(matches!(two.handle.replace_voter(NodeId(3), NodeId(2)).await, Err(Error::Refused(_))));
    let last = wait_for(&one.handle, "described", |view| !view.nodes[0].info.is_empty()).await;
    assert!(last.nodes[2].drained && last.nodes[2].name == "trois");
    let mut number = early.seen().0;
    while number < last.epoch {
        let step = early.next().await.unwrap();
        assert_eq!((step.0.number, step.1.epoch), (number + 1, number + 1));
        number += 1;
    }
    // Another node, and a reader that starts at an old epoch, see the same transitions.
    wait_for(&two.handle, "as far", |view| view.epoch >= last.epoch).await;
    let (mut here, mut there) =
        (one.handle.transitions(base::Epoch(1)), two.handle.transitions(base::Epoch(last.epoch - 1)));
    let first = there.next().await.unwrap();
    loop {
        let step = here.next().await.unwrap();
        if step.0.number == first.0.number {
            assert_eq!(step, first);
            break;
        }
    }
    // With two of three nodes gone, the third loses its lease and reports no quorum.
    let mut lease = one.handle.lease();
    assert!(lease.is_held());
    two.kill().await;
    three.kill().await;
    while tokio::time::timeout(PATIENCE, lease.changed()).await.unwrap() != Some(false) {}
    assert!(!lease.is_held() && !one.handle.status().await.unwrap().quorum);
    one.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_whole_cluster_comes_back_from_its_disks() {
    let dirs: Vec<TempDir> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let mut epoch = 0;
    for incarnation in [10, 11] {
        let observers = HeartbeatAddresses::default();
        let one = start(1, incarnation, dirs[0].path(), None, &observers).await;
        let seed = (incarnation == 10).then(|| one.endpoint.address());
        let two = start(2, incarnation, dirs[1].path(), seed, &observers).await;
        let three = start(3, incarnation, dirs[2].path(), seed, &observers).await;
        // The restart changed all ports, so set the addresses by hand. Real nodes keep theirs.
        for (node, other) in
            [(&one, &two), (&one, &three), (&two, &one), (&two, &three), (&three, &one), (&three, &two)]
        {
            node.endpoint.set_address(other.endpoint.local(), other.endpoint.address());
        }
        let up = |view: &Arc<View>| {
            states(view) == [NodeState::Up; 3]
                && view.voters.len() == 3
                && view.nodes.iter().all(|row| row.incarnation == incarnation)
        };
        for node in [&one, &two, &three] {
            let view = wait_for(&node.handle, "all up in this life", up).await;
            assert!(view.epoch > epoch);
        }
        epoch = one.handle.view().epoch;
        for node in [one, two, three] {
            node.kill().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_down_is_fenced_by_its_agent() {
    let dirs: Vec<TempDir> = (0..2).map(|_| tempfile::tempdir().unwrap()).collect();
    let said = dirs[0].path().join("said");
    let agent = dirs[0].path().join("agent");
    std::fs::write(&agent, format!("#!/bin/sh\ncat > {}\n", said.display())).unwrap();
    std::fs::set_permissions(&agent, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let device = Device {
        agent,
        action: Action::Off,
        timeout: Duration::from_secs(10),
        retries: 1,
        parameters: Default::default(),
    };
    let observers = HeartbeatAddresses::default();
    let plan: FencePlan = [(ANY.into(), vec![vec![device]])].into();
    let one = start_with(plan, 1, 10, dirs[0].path(), None, &observers).await;
    let two = start(2, 10, dirs[1].path(), Some(one.endpoint.address()), &observers).await;
    wait_for(&one.handle, "both up", |view| states(view) == [NodeState::Up; 2]).await;
    two.kill().await;
    let fenced = [NodeState::Up, NodeState::Fenced];
    wait_for(&one.handle, "two fenced", |view| states(view) == fenced).await;
    assert_eq!(std::fs::read_to_string(said).unwrap(), "plug=node2\nnodename=node2\naction=off\n");
    let two = start(2, 11, dirs[1].path(), None, &observers).await;
    wait_for(&one.handle, "two back", |view| states(view) == [NodeState::Up; 2]).await;
    one.kill().await;
    two.kill().await;
}
