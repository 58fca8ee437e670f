//! Endpoints with shards keep the promises of one engine, while links break. Each canary shows that a check has teeth.

use super::{FaultSettings, Network};
use crate::{
    ClusterKey, Config, Endpoint, Error, Keys, Message, Peer, Reply, Rights, Role, Service, ServiceId,
};
use base::NodeId;
use bytes::Bytes;
use futures_util::future::{join, join_all};
use parking_lot::Mutex;
use std::cell::Cell;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum CanaryBug {
    RoutesOutliveDownMark,
    ShardsMissRevocation,
    ShardsKeepOldKey,
    RoutesReplaceEachOther,
}

thread_local! {
    static CANARY: Cell<Option<CanaryBug>> = const { Cell::new(None) };
}

pub fn has(bug: CanaryBug) -> bool {
    CANARY.get() == Some(bug)
}

const LEDGER: ServiceId = ServiceId(100);
const SOON: Duration = Duration::from_secs(10);
const MIB: usize = 1 << 20;

fn peer(node: u32) -> Peer {
    Peer { node: NodeId(node), role: Role::Control }
}

fn address(node: u32) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, node as u8], 7_000))
}

#[derive(Default)]
struct Ledger(Mutex<Vec<Bytes>>);

impl Service for Ledger {
    fn handle(self: Arc<Self>, _: Peer, request: Message) -> Reply {
        self.0.lock().push(request.head.clone());
        Reply::Now(request)
    }
}

/// Nodes from 1 on, with so many threads each.
struct World {
    network: Network,
    nodes: Vec<Endpoint>,
    ledger: Arc<Ledger>,
    calls: Cell<u64>,
}

impl World {
    fn new(seed: u64, threads: &[usize]) -> World {
        let network = Network::new(seed, FaultSettings::default());
        let mut world = World { network, nodes: Vec::new(), ledger: Arc::default(), calls: Cell::new(0) };
        world.nodes = (1..).zip(threads).map(|(node, threads)| world.start(node, *threads)).collect();
        for one in &world.nodes {
            world.nodes.iter().for_each(|other| one.set_address(other.local(), other.address()));
        }
        world
    }

    fn start(&self, node: u32, threads: usize) -> Endpoint {
        let config = Config::new(peer(node), address(node), ClusterKey::from_bytes([7; 32]), "sim");
        let endpoint = self.network.endpoint_with_threads(config, threads).unwrap();
        endpoint.serve(LEDGER, self.ledger.clone());
        endpoint
    }

    /// Concurrent calls that count as 1 MiB each, or as nothing if they are to use the main engine.
    async fn burst_of(&self, from: usize, to: u32, bytes: usize) -> Vec<Result<(), Error>> {
        let call = |_| async move {
            let head = Bytes::from(self.calls.replace(self.calls.get() + 1).to_be_bytes().to_vec());
            let request = Message { head: head.clone(), ..Message::default() };
            let reply = self.nodes[from - 1].call_unordered(peer(to), LEDGER, request, bytes, SOON).await?;
            assert_eq!(reply.head, head);
            Ok(())
        };
        join_all((0..24).map(call)).await
    }

    async fn burst(&self, from: usize, to: u32) {
        self.burst_of(from, to, MIB).await.into_iter().for_each(Result::unwrap);
    }

    /// Opens all the routes that the pair can have.
    fn warm(&self, from: usize, to: u32) {
        for _ in 0..3 {
            self.run(join(self.burst(from, to), self.network.sleep(Duration::from_millis(5))));
        }
    }

    fn run<F: Future>(&self, work: F) -> F::Output {
        self.network.run(work).expect("it ends")
    }

    fn links_into(&self, node: usize) -> usize {
        self.nodes[node - 1].status().accepted
    }

    fn assert_each_call_ran_once(&self) {
        let mut ran = self.ledger.0.lock().clone();
        ran.sort();
        assert_eq!(ran, Vec::from_iter((0..self.calls.get()).map(|number| number.to_be_bytes().to_vec())));
    }
}

/// Runs the story for each seed, and then expects the bug to fail it.
fn check(story: fn(u64), bug: CanaryBug) {
    let seeds = 0..if std::env::var_os("SSI_TEST_LONG").is_some() { 500 } else { 10 };
    let failing = || seeds.clone().find(|seed| std::panic::catch_unwind(|| story(*seed)).is_err());
    assert_eq!(failing(), None, "this seed fails");
    CANARY.set(Some(bug));
    assert!(failing().is_some(), "{bug:?} goes unnoticed");
    CANARY.set(None);
}

#[test]
fn calls_run_once_on_every_shard_while_links_break() {
    let story = |seed| {
        let world = World::new(seed, &[8, [8, 3, 1][seed as usize % 3]]);
        world.warm(1, 2);
        world.network.set_faults(FaultSettings { cut_one_in: 25, ..FaultSettings::default() });
        for _ in 0..10 {
            let (_, on_main) = world.run(join(world.burst(1, 2), world.burst_of(1, 2, 0)));
            on_main.into_iter().for_each(Result::unwrap);
        }
        world.assert_each_call_ran_once();
    };
    check(story, CanaryBug::RoutesReplaceEachOther);
}

#[test]
fn a_down_mark_fails_the_calls_of_every_shard_at_once() {
    let story = |seed| {
        let world = World::new(seed, &[8, 8]);
        world.warm(1, 2);
        let begun = world.network.now();
        let mark = async { world.nodes[0].set_down(peer(2), true) };
        let (in_flight, ()) = world.run(join(world.burst_of(1, 2, MIB), mark));
        let later = world.run(world.burst_of(1, 2, MIB));
        assert!(in_flight.iter().chain(&later).all(|result| matches!(result, Err(Error::NodeDown(_)))));
        assert_eq!(world.network.now(), begun);
        world.nodes[0].set_down(peer(2), false);
        world.warm(1, 2);
        assert_eq!(world.links_into(2), 9);
    };
    check(story, CanaryBug::RoutesOutliveDownMark);
}

#[test]
fn a_revocation_fences_the_transfers_of_every_shard() {
    let story = |seed| {
        let world = World::new(seed, &[4, 4]);
        world.warm(1, 2);
        let [ours, theirs] = [0, 1].map(|node| world.nodes[node].register(4 * MIB).unwrap());
        let key = theirs.grant(peer(1), Rights::ALL).unwrap();
        let (world, key, ours) = (&world, &key, &ours);
        let transfer = |part: usize| async move {
            let (offset, span) = ((part * MIB) as u64, [ours.part(part * MIB, MIB).unwrap()]);
            match part % 2 {
                0 => world.nodes[0].write(key, offset, &span, SOON).await,
                _ => world.nodes[0].read(key, offset, &span, SOON).await,
            }
        };
        let (begun, secret) = (world.network.now(), vec![9; 4 * MIB]);
        world.run(join_all((0..4).map(transfer))).into_iter().for_each(Result::unwrap);
        let revoke = async {
            world.network.sleep(world.network.now().since(begun) / 3).await;
            theirs.revoke();
            theirs.span().fill(&secret);
        };
        let (results, ()) = world.run(join(join_all((0..4).map(transfer)), revoke));
        assert!(results.iter().all(|result| matches!(result, Err(Error::Revoked { .. }))), "{results:?}");
        let mut now = vec![0; 4 * MIB];
        theirs.span().copy_to(&mut now);
        assert!(now == secret, "a write came after the revocation");
    };
    check(story, CanaryBug::ShardsMissRevocation);
}

#[test]
fn every_shard_goes_on_under_a_new_key() {
    let story = |seed| {
        let world = World::new(seed, &[8, 8]);
        world.warm(1, 2);
        world.nodes.iter().for_each(|node| node.set_keys(Keys::one(ClusterKey::from_bytes([8; 32]))));
        world.run(join(world.burst(1, 2), async { world.nodes[0].renew_links() }));
        world.warm(1, 2);
        assert!(!world.nodes[0].is_renewing());
        let cut = async {
            world.network.part(address(1), address(2));
            world.network.join(address(1), address(2));
        };
        world.run(join(world.burst(1, 2), cut));
        world.assert_each_call_ran_once();
    };
    check(story, CanaryBug::ShardsKeepOldKey);
}

#[test]
fn shards_finish_their_calls_through_a_relay() {
    let world = World::new(1, &[8, 8, 1]);
    world.warm(1, 2);
    world.network.set_way(address(1), address(2), false);
    let begun = world.network.now();
    let watch = async {
        while world.nodes[0].status().peers[1].in_flight > 0 {
            // Node 2 has not learnt that its nine direct links are dead.
            assert!(world.links_into(2) <= 9 + 3, "the routes crowd the relay");
            world.network.sleep(Duration::from_millis(1)).await;
        }
    };
    world.run(join(world.burst(1, 2), watch));
    world.warm(1, 2);
    assert!(world.network.now().since(begun) < Duration::from_secs(1));
    assert!(world.links_into(2) <= 9 + 1, "only the main session stays with the relay");
    world.assert_each_call_ran_once();
}

#[test]
fn a_peer_may_restart_with_another_width() {
    let mut world = World::new(1, &[8, 8]);
    for threads in [2, 1, 8] {
        world.warm(1, 2);
        world.run(join(world.nodes[1].close(), world.network.sleep(Duration::from_millis(5))));
        world.nodes[1] = world.start(2, threads);
        world.warm(1, 2);
        assert_eq!(world.links_into(2), 1 + threads);
    }
    world.assert_each_call_ran_once();
}

#[test]
fn routes_are_bounded_and_close_when_idle_and_their_traffic_stays_counted() {
    let world = World::new(1, &[4; 13]);
    for other in 2..=13 {
        world.warm(1, other);
        world.warm(other as usize, 1);
    }
    let links = || [world.links_into(1), (2..=13).map(|node| world.links_into(node)).sum()];
    // Each of the 12 peers has the main link and a first route. All routes would make 60.
    assert!(links().iter().all(|count| (25..=36).contains(count)), "{:?}", links());
    let counted = || world.nodes[0].status().peers.remove(1);
    let before = counted();
    assert!(before.calls == 72 && before.bytes_sent >= 72 * 40, "{before:?}");
    world.run(world.network.sleep(Duration::from_secs(7)));
    assert_eq!((links(), counted().bytes_sent), ([12, 12], before.bytes_sent));
}
