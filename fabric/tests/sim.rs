//! The simulated network: real endpoints in virtual time, the same run for the same seed, exact under faults.

use base::NodeId;
use base::time::Time;
use fabric::sim::{FaultSettings, Network};
use fabric::{
    ClusterKey, Config, Endpoint, Error, LinkEvent, Message, Peer, Priority, Reply, Rights, Role, Service,
    ServiceId,
};
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

const ECHO: ServiceId = ServiceId(100);
const SOON: Duration = Duration::from_secs(10);

fn peer(node: u32) -> Peer {
    Peer { node: NodeId(node), role: Role::Control }
}

fn address(node: u32) -> SocketAddr {
    SocketAddr::from(([10, 0, (node >> 8) as u8, node as u8], 7_000))
}

fn endpoint(network: &Network, node: u32) -> Endpoint {
    let config = Config::new(peer(node), address(node), ClusterKey::from_bytes([7; 32]), "sim");
    network.endpoint(config).unwrap()
}

/// Records each request's number, and echoes the request.
struct RequestRecorder(Mutex<Vec<u64>>);

impl Service for RequestRecorder {
    fn handle(self: Arc<Self>, _: Peer, request: Message) -> Reply {
        let number = u64::from_le_bytes(request.head[..8].try_into().unwrap());
        self.0.lock().push(number);
        Reply::Now(request)
    }
}

fn pair(network: &Network) -> (Endpoint, Endpoint, Arc<RequestRecorder>) {
    let (caller, server) = (endpoint(network, 1), endpoint(network, 2));
    let ledger = Arc::new(RequestRecorder(Mutex::default()));
    server.serve(ECHO, ledger.clone());
    caller.set_address(peer(2), address(2));
    (caller, server, ledger)
}

fn request(number: u64, bulk: usize) -> Message {
    Message { head: number.to_le_bytes().to_vec().into(), bulk: vec![number as u8; bulk].into() }
}

/// Runs many concurrent calls on one channel. Returns their execution order and the finishing time.
fn storm(seed: u64, cut_one_in: u64) -> (Vec<u64>, Time) {
    let network = Network::new(seed, FaultSettings { cut_one_in, ..FaultSettings::default() });
    let (caller, _server, ledger) = pair(&network);
    let calls = (0..200u64).map(|number| {
        let request = request(number, (number as usize % 5) * 150_000);
        let caller = caller.clone();
        async move {
            let reply = caller.call(peer(2), ECHO, Priority::Data, request.clone(), SOON).await.unwrap();
            assert!(reply == request, "call {number} got the reply of another");
        }
    });
    network.run(futures_util::future::join_all(calls)).expect("all are answered");
    (std::mem::take(&mut *ledger.0.lock()), network.now())
}

#[test]
fn the_same_seed_gives_the_same_run_and_another_one_another() {
    let (one, again, other) = (storm(1, 50), storm(1, 50), storm(2, 50));
    assert_eq!(one, again);
    assert_ne!(one.1, other.1);
}

#[test]
fn calls_are_carried_out_once_and_in_order_while_links_break_under_them() {
    let seeds = if std::env::var_os("SSI_TEST_LONG").is_some() { 500 } else { 20 };
    for seed in 0..seeds {
        let (started, _) = storm(seed, 40);
        assert_eq!(started, (0..200).collect::<Vec<u64>>(), "seed {seed}");
    }
}

#[test]
fn transfers_are_exact_while_links_break_under_them() {
    for seed in 0..20 {
        let network = Network::new(seed, FaultSettings { cut_one_in: 30, ..FaultSettings::default() });
        let (caller, server, _) = pair(&network);
        let (ours, theirs) = (caller.register(3_000_000).unwrap(), server.register(3_000_000).unwrap());
        let bytes: Vec<u8> = (0..3_000_000u32).map(|at| (at % 251) as u8).collect();
        ours.span().fill(&bytes);
        let key = theirs.grant(peer(1), Rights::ALL).unwrap();
        let work = async {
            for round in 1..=5 {
                caller.write_notify(&key, 0, &[ours.span()], SOON).await.unwrap();
                theirs.arrived(round).await;
                assert_eq!(theirs.arrivals(), round);
            }
            theirs.revoke();
            let late = caller.write(&key, 0, &[ours.span()], SOON).await;
            assert!(matches!(late, Err(Error::Revoked { .. })), "{late:?}");
        };
        network.run(work).expect("it ends");
        let mut out = vec![0; 3_000_000];
        theirs.span().copy_to(&mut out);
        assert!(out == bytes, "seed {seed}");
    }
}

#[test]
fn who_is_parted_is_lost_and_found_again() {
    let network = Network::new(3, FaultSettings::default());
    let (caller, _server, _ledger) = pair(&network);
    let mut events = caller.links();
    caller.keep_connected(peer(2));
    let story = async {
        assert_eq!(events.recv().await.unwrap(), LinkEvent::Connected(peer(2)));
        network.part(address(1), address(2));
        assert_eq!(events.recv().await.unwrap(), LinkEvent::Lost(peer(2)));
        let parted = caller.call(peer(2), ECHO, Priority::Control, request(1, 0), SOON).await;
        assert!(matches!(parted, Err(Error::Deadline { .. })), "{parted:?}");
        network.sleep(Duration::from_secs(3_600)).await;
        network.join(address(1), address(2));
        assert_eq!(events.recv().await.unwrap(), LinkEvent::Connected(peer(2)));
        caller.call(peer(2), ECHO, Priority::Control, request(2, 0), SOON).await.unwrap();
    };
    network.run(story).expect("it ends");
    assert!(network.now() >= Time(3_600_000_000_000), "an hour has passed, at no cost");
}

/// As with TCP, a blocked direction delays its data until the link's silence timeout.
#[test]
fn a_way_that_is_closed_delays_and_then_breaks_the_link() {
    let network =
        Network::new(6, FaultSettings { silence: Duration::from_secs(4), ..FaultSettings::default() });
    let (caller, _server, ledger) = pair(&network);
    let ask = |number| caller.call(peer(2), ECHO, Priority::Control, request(number, 0), SOON);
    let story = async {
        ask(1).await.unwrap();
        network.set_way(address(2), address(1), false);
        let healed = async {
            network.sleep(Duration::from_secs(3)).await;
            assert_eq!(*ledger.0.lock(), [1, 2], "the other way is open");
            network.set_way(address(2), address(1), true);
        };
        let (answer, ()) = futures_util::future::join(ask(2), healed).await;
        answer.unwrap();
        assert!(network.now() < Time(3_100_000_000), "{:?}", network.now());
        let mut events = caller.links();
        network.set_way(address(1), address(2), false);
        assert_eq!(events.recv().await.unwrap(), LinkEvent::Lost(peer(2)));
        assert!(network.now() >= Time(7_000_000_000), "{:?}", network.now());
    };
    network.run(story).expect("it ends");
}

/// Peers notice a killed endpoint at once, but not a power loss. Either can restart at the same address.
#[test]
fn an_endpoint_that_dies_is_missed_unless_its_power_is_gone() {
    let network = Network::new(7, FaultSettings::default());
    let (caller, server, _ledger) = pair(&network);
    let mut events = caller.links();
    caller.keep_connected(peer(2));
    let story = async {
        assert_eq!(events.recv().await.unwrap(), LinkEvent::Connected(peer(2)));
        drop(server);
        assert_eq!(events.recv().await.unwrap(), LinkEvent::Lost(peer(2)));
        assert!(network.now() < Time(1_000_000), "{:?}", network.now());
        let server = endpoint(&network, 2);
        assert_eq!(events.recv().await.unwrap(), LinkEvent::Connected(peer(2)));
        network.set_power(address(2), false);
        drop(server);
        network.sleep(Duration::from_secs(2)).await;
        assert!(events.try_recv().is_err(), "nobody has said that it is gone");
        let _server = endpoint(&network, 2);
        network.set_power(address(2), true);
        assert_eq!(events.recv().await.unwrap(), LinkEvent::Lost(peer(2)));
        assert_eq!(events.recv().await.unwrap(), LinkEvent::Connected(peer(2)));
        assert!(network.now() < Time(3_000_000_000), "{:?}", network.now());
    };
    network.run(story).expect("it ends");
}

#[test]
fn a_paused_endpoint_does_all_when_it_goes_on() {
    let network = Network::new(8, FaultSettings::default());
    let (caller, _server, ledger) = pair(&network);
    let ask = |number, length| caller.call(peer(2), ECHO, Priority::Control, request(number, 0), length);
    network.run(ask(1, SOON)).unwrap().unwrap();
    let until = Time(5_000_000_000);
    network.pause(address(2), until);
    let late = network.run(ask(2, Duration::from_secs(2))).unwrap();
    assert!(matches!(late, Err(Error::Deadline { .. })), "{late:?}");
    network.run_until(Time(until.0 - 1), || false);
    assert!(network.now() == Time(until.0 - 1) && ledger.0.lock().len() == 1);
    network.run(ask(3, SOON)).unwrap().unwrap();
    assert!(network.now() >= until);
}

#[test]
fn nobody_at_an_address_is_unreachable_and_a_deadline_is_kept() {
    let network = Network::new(4, FaultSettings::default());
    let (caller, server, _) = pair(&network);
    struct NoReplyService;
    impl Service for NoReplyService {
        fn handle(self: Arc<Self>, _: Peer, _: Message) -> Reply {
            Reply::later(std::future::pending())
        }
    }
    server.serve(ServiceId(101), Arc::new(NoReplyService));
    caller.set_address(peer(3), address(3));
    let story = async {
        let peer_gone = caller.call(peer(3), ECHO, Priority::Control, request(1, 0), SOON).await;
        assert!(matches!(peer_gone, Err(Error::Unreachable { .. })), "{peer_gone:?}");
        let begun = network.now();
        let late = caller.call(peer(2), ServiceId(101), Priority::Control, request(1, 0), SOON).await;
        assert!(matches!(late, Err(Error::Deadline { .. })), "{late:?}");
        assert_eq!(network.now().since(begun), SOON, "to the nanosecond");
    };
    network.run(story).expect("it ends");
}

#[test]
fn a_broadcast_reaches_hundreds() {
    let network = Network::new(5, FaultSettings::default());
    let ledger = Arc::new(RequestRecorder(Mutex::default()));
    let crowd: Vec<Endpoint> = (1..=200).map(|node| endpoint(&network, node)).collect();
    for one in &crowd {
        one.serve(ECHO, ledger.clone());
        crowd.iter().for_each(|other| one.set_address(other.local(), other.address()));
    }
    let peers: Vec<Peer> = crowd.iter().map(Endpoint::local).collect();
    let asked = crowd[0].broadcast(&peers, ECHO, Priority::Control, request(9, 0), SOON);
    let outcomes = network.run(asked).expect("it ends");
    assert!(outcomes.len() == 200 && outcomes.iter().all(|(_, outcome)| outcome.is_ok()));
    assert_eq!(ledger.0.lock().len(), 200);
    // The broadcast takes the time of three tree levels down and up, not of two hundred sequential calls.
    assert!(network.now() < Time(1_000_000), "{:?}", network.now());
}

/// Three endpoints that know each other; the third records its requests.
fn three(network: &Network) -> (Vec<Endpoint>, Arc<RequestRecorder>) {
    let all: Vec<Endpoint> = (1..=3).map(|node| endpoint(network, node)).collect();
    for one in &all {
        all.iter().filter(|other| other.local() != one.local()).for_each(|other| {
            one.set_address(other.local(), other.address());
            one.keep_connected(other.local());
        });
    }
    let ledger = Arc::new(RequestRecorder(Mutex::default()));
    all[2].serve(ECHO, ledger.clone());
    (all, ledger)
}

/// The addresses of the links that carry the first endpoint's calls to the third.
fn carrying(all: &[Endpoint]) -> Vec<String> {
    let to_third = all[0].status().peers.into_iter().find(|status| status.peer == peer(3)).unwrap();
    let carries = |link: &fabric::LinkStatus| link.state == fabric::RailState::Calls;
    to_third.links.into_iter().filter(carries).map(|link| link.place).collect()
}

#[test]
fn calls_go_by_way_of_another_node_while_their_own_way_is_cut() {
    for seed in 0..20 {
        let network = Network::new(seed, FaultSettings::default());
        let (all, ledger) = three(&network);
        let call = |number: u64| {
            all[0].call(
                peer(3),
                ECHO,
                Priority::Control,
                request(number, (number as usize % 3) * 100_000),
                SOON,
            )
        };
        let story = async {
            call(0).await.unwrap();
            // A silent failure: either the requests or the replies vanish.
            let (from, to) = if seed % 2 == 0 { (1, 3) } else { (3, 1) };
            network.set_way(address(from), address(to), false);
            for number in 1..100 {
                let begun = network.now();
                call(number).await.unwrap();
                let longest = if number == 1 { Duration::from_millis(320) } else { Duration::from_millis(2) };
                let took = network.now().since(begun);
                assert!(took < longest, "seed {seed}: call {number} took {took:?}");
            }
            assert_eq!(carrying(&all), [format!("by way of {}", address(2))]);
            network.set_way(address(from), address(to), true);
            network.sleep(Duration::from_secs(2)).await;
            call(100).await.unwrap();
            assert_eq!(carrying(&all), [address(3).to_string()], "the way round ends with the need for it");
        };
        network.run(story).expect("it ends");
        assert_eq!(*ledger.0.lock(), (0..=100).collect::<Vec<u64>>(), "seed {seed}");
    }
}

/// A server that restarts repeatedly is reachable afterwards, although messages of its earlier incarnations arrive late.
#[test]
fn who_is_started_anew_again_and_again_is_reached_when_the_cuts_are_healed() {
    const PRIORITIES: [Priority; 4] = [Priority::Control, Priority::Lock, Priority::Meta, Priority::Data];
    // The short range includes seed 4,969, a regression case in which one session was mistaken for another.
    let seeds = if std::env::var_os("SSI_TEST_LONG").is_some() { 0..20_000 } else { 4_700..5_000 };
    for seed in seeds {
        let latency_max = Duration::from_millis(1 + seed % 100);
        let network = Network::new(seed, FaultSettings { latency_max, ..FaultSettings::default() });
        let mut prng = base::Prng::new(seed);
        let (mut all, ledger) = three(&network);
        let call = |caller: &Endpoint, priority, deadline| {
            let caller = caller.clone();
            async move { caller.call(peer(3), ECHO, priority, request(0, 9), deadline).await }
        };
        let story = async {
            for _ in 0..60 {
                match prng.below(6) {
                    0 => {
                        all[2].close().await;
                        all[2] = endpoint(&network, 3);
                        all[2].serve(ECHO, ledger.clone());
                    }
                    1 => network.set_way(address(1), address(3), prng.one_in(2)),
                    2 => network.set_way(address(3), address(1), prng.one_in(2)),
                    _ => {
                        let priority = PRIORITIES[prng.below(4) as usize];
                        let late = call(&all[0], priority, Duration::from_millis(1 + prng.below(900)));
                        // The results of calls during the faults are not checked.
                        network.spawn(async move { drop(late.await) });
                    }
                }
                network.sleep(Duration::from_millis(prng.below(60))).await;
            }
            network.join(address(1), address(3));
            network.sleep(Duration::from_secs(2)).await;
            for priority in PRIORITIES {
                let reply = call(&all[0], priority, Duration::from_secs(3)).await;
                assert!(reply.is_ok(), "seed {seed}, {priority:?}: {reply:?}");
            }
        };
        network.run(story).expect("it ends");
    }
}

#[test]
fn another_node_passes_on_when_the_first_has_ended() {
    let network = Network::new(3, FaultSettings::default());
    let (mut all, ledger) = three(&network);
    all.push(endpoint(&network, 4));
    all[0].set_address(peer(4), address(4));
    all[3].set_address(peer(3), address(3));
    all[0].keep_connected(peer(4));
    let call = |number: u64| all[0].call(peer(3), ECHO, Priority::Lock, request(number, 9), SOON);
    let story = async {
        network.part(address(1), address(3));
        call(1).await.unwrap();
        let [by] = &carrying(&all)[..] else { panic!("one link carries") };
        let passer = if by.ends_with(&address(2).to_string()) { 1 } else { 3 };
        all[passer].close().await;
        call(2).await.unwrap();
    };
    network.run(story).expect("it ends");
    assert_eq!(*ledger.0.lock(), [1, 2]);
}
