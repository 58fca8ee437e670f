//! Tests of scoped locks, child locks and guarded locks across nodes.

use super::nodes::{TestCluster, member};
use super::{name, space};
use base::Epoch;
use dlm::node::MemberState;
use dlm::{Flags, Handle, Mode, Refusal, Scope, Span};
use std::time::{Duration, Instant};

fn two(nodes: &TestCluster) -> (&Handle, &Handle) {
    (&nodes.handles[0], &nodes.handles[1])
}

/// How long a DOWN node may still access storage.
const LEASE: Duration = Duration::from_millis(500);

#[tokio::test]
async fn aspects_of_one_resource_are_had_by_two_nodes() {
    let nodes = TestCluster::start(2).await;
    let (one, two) = two(&nodes);
    let request = |handle: &Handle, bits, flags| {
        let handle = handle.clone();
        async move { handle.lock(space(), name("inode"), Mode::EX, flags).scope(Scope::Bits(bits)).await }
    };
    let mut first = request(one, 0b0011, Flags::NONE).await.unwrap();
    let second = request(two, 0b0100, Flags::NONE).await.unwrap();
    assert_eq!((first.scope(), second.scope()), (Scope::Bits(0b0011), Scope::Bits(0b0100)));
    assert_eq!(request(two, 0b0010, Flags::NOQUEUE).await.unwrap_err(), Refusal::Again);
    // On the callback, the first holder gives up the requested bit and keeps the other.
    let (third, ()) = tokio::join!(request(two, 0b0010, Flags::NONE), async {
        assert_eq!(first.wanted().await, Mode::EX);
        first.narrow(Scope::Bits(0b0001)).await.unwrap();
    });
    assert_eq!(third.unwrap().scope(), Scope::Bits(0b0010));
    assert_eq!(first.scope(), Scope::Bits(0b0001));
    assert!(request(two, 0b0001, Flags::NOQUEUE).await.is_err());
    drop(first);
    assert!(request(two, 0b0001, Flags::NONE).await.is_ok());
}

#[tokio::test]
async fn ranges_of_one_resource_grow_to_where_another_node_begins() {
    let nodes = TestCluster::start(2).await;
    let (one, two) = two(&nodes);
    let range = |first, last| Scope::extent(first, last);
    let theirs =
        two.lock(space(), name("file"), Mode::PW, Flags::NONE).scope(range(1_000, 1_999)).await.unwrap();
    let wanted = Scope::Extent { span: Span { first: 0, last: 99 }, desired: Span::ALL };
    let ours = one.lock(space(), name("file"), Mode::PW, Flags::NONE).scope(wanted).await.unwrap();
    assert_eq!(ours.scope(), range(0, 999));
    let over = two.lock(space(), name("file"), Mode::PW, Flags::NOQUEUE).scope(range(500, 1_500)).await;
    assert_eq!(over.unwrap_err(), Refusal::Again);
    assert_eq!(theirs.scope(), range(1_000, 1_999));
    // A resource cannot mix policies.
    let other = one.lock(space(), name("file"), Mode::PR, Flags::NOQUEUE).scope(Scope::Bits(1)).await;
    assert!(matches!(other.unwrap_err(), Refusal::Invalid(_)));
}

#[tokio::test]
async fn a_resource_below_another_is_one_on_both_nodes_and_not_that_below_a_third() {
    let nodes = TestCluster::start(2).await;
    let (one, two) = two(&nodes);
    let root = |handle: &Handle, root: &'static str| {
        let handle = handle.clone();
        async move { handle.lock(space(), name(root), Mode::CR, Flags::NONE).await.unwrap() }
    };
    let (ours, theirs, other) = (root(one, "a").await, root(two, "a").await, root(two, "b").await);
    let leaf = one.lock(space(), name("leaf"), Mode::EX, Flags::NONE).below(&ours).await.unwrap();
    let same = two.lock(space(), name("leaf"), Mode::PR, Flags::NOQUEUE).below(&theirs).await;
    assert_eq!(same.unwrap_err(), Refusal::Again);
    let not_below = two.lock(space(), name("leaf"), Mode::EX, Flags::NOQUEUE).await.unwrap();
    let elsewhere = two.lock(space(), name("leaf"), Mode::EX, Flags::NOQUEUE).below(&other).await.unwrap();
    drop((not_below, elsewhere, leaf));
    let now = two.lock(space(), name("leaf"), Mode::PR, Flags::NONE).below(&theirs).await.unwrap();
    // Child locks are released on drop rather than cached, so they leave their parents free.
    let deeper = two.lock(space(), name("deeper"), Mode::EX, Flags::NONE).below(&now).await.unwrap();
    assert_eq!(deeper.mode(), Mode::EX);
}

#[tokio::test]
async fn what_guards_storage_is_given_on_only_when_the_dead_can_touch_nothing() {
    let nodes = TestCluster::with_lease(2, LEASE).await;
    let (one, two) = two(&nodes);
    let refused = one.lock(space(), name("x"), Mode::EX, Flags::GUARD).await;
    assert!(matches!(refused.unwrap_err(), Refusal::Invalid(_)), "a plain lockspace guards nothing");
    // Node 1 locks first and becomes the master, so the master survives node 2's death.
    for space in [space(), space().guarding()] {
        drop(one.lock(space, name("x"), Mode::CR, Flags::NONE).await.unwrap());
        std::mem::forget(two.lock(space, name("x"), Mode::EX, Flags::NONE).await.unwrap());
    }
    let view = |era, state| {
        let members = [member(1, 1, MemberState::Alive), member(2, 1, state)];
        one.view(Epoch(era), members.to_vec());
    };
    let down = Instant::now();
    view(2, MemberState::Down);
    let plain = one.lock(space(), name("x"), Mode::EX, Flags::NONE).await;
    assert!(plain.is_ok());
    let guarded = one.lock(space().guarding(), name("x"), Mode::EX, Flags::GUARD).await;
    let took = down.elapsed();
    assert!(guarded.is_ok() && took >= LEASE, "its lease: {took:?}");
}

#[tokio::test]
async fn what_guards_storage_is_given_on_at_once_when_the_dead_are_fenced() {
    let nodes = TestCluster::with_lease(2, Duration::from_secs(3_600)).await;
    let (one, two) = two(&nodes);
    let space = space().guarding();
    drop(one.lock(space, name("x"), Mode::CR, Flags::NONE).await.unwrap());
    std::mem::forget(two.lock(space, name("x"), Mode::EX, Flags::NONE).await.unwrap());
    let members = |state| vec![member(1, 1, MemberState::Alive), member(2, 1, state)];
    one.view(Epoch(2), members(MemberState::Down));
    let mut waiting = std::pin::pin!(one.lock(space, name("x"), Mode::EX, Flags::NONE));
    let early = tokio::time::timeout(Duration::from_millis(100), waiting.as_mut()).await;
    assert!(early.is_err(), "it may still write");
    one.view(Epoch(3), members(MemberState::Fenced));
    assert!(waiting.await.is_ok());
}

/// One victim suffices: once its lock is released, the other conversion is granted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_two_nodes_that_both_convert_what_they_share_one_gives_way() {
    let nodes = TestCluster::start(3).await;
    for round in 0..3 {
        let (barrier, mut holders) = (std::sync::Arc::new(tokio::sync::Barrier::new(2)), Vec::new());
        // Each round uses a new resource with a different master: a third node, then each of the two converting nodes.
        let name = name(&format!("both {round}"));
        drop(nodes.handles[round % 3].lock(space(), name, Mode::NL, Flags::NONE).await.unwrap());
        for node in [1, 2] {
            let (handle, barrier) = (nodes.handles[node].clone(), barrier.clone());
            holders.push(tokio::spawn(async move {
                let mut lock = handle.lock(space(), name, Mode::PR, Flags::NONE).await.unwrap();
                barrier.wait().await;
                lock.convert(Mode::EX, Flags::NONE, None).await
            }));
        }
        let mut ends = Vec::new();
        for holder in holders {
            ends.push(holder.await.unwrap());
        }
        println!("{ends:?}");
        let victims = ends.iter().filter(|end| **end == Err(Refusal::Deadlock)).count();
        let granted = ends.iter().filter(|end| end.is_ok()).count();
        assert_eq!((victims, granted), (1, 1), "round {round}: {ends:?}");
    }
}
