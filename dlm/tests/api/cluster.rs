//! Tests of the in-process API, with several nodes in one process on real fabric endpoints.

pub mod nodes;
mod scopes_and_guards;

use base::Epoch;
use dlm::node::MemberState;
use dlm::server::lockspace;
use dlm::{Flags, Lockspace, Mode, Name, Refusal};
use futures_util::FutureExt as _;
use nodes::{TestCluster, member};
use std::sync::Arc;
use std::time::Duration;

fn space() -> Lockspace {
    lockspace(b"test")
}

fn name(text: &str) -> Name {
    Name::new(text.as_bytes()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_excludes_tasks_of_all_nodes() {
    let nodes = TestCluster::start(3).await;
    let inside = Arc::new(std::sync::atomic::AtomicU32::new(0));
    let tasks = (0..12).map(|task| {
        let (handle, inside) = (nodes.handles[task % 3].clone(), inside.clone());
        tokio::spawn(async move {
            let mut last = 0;
            for _ in 0..50 {
                let lock = handle.lock(space(), name("one"), Mode::EX, Flags::NONE).await.unwrap();
                assert_eq!(inside.fetch_add(1, std::sync::atomic::Ordering::SeqCst), 0);
                tokio::task::yield_now().await;
                assert!(lock.token() >= last, "tokens only grow");
                last = lock.token();
                inside.fetch_sub(1, std::sync::atomic::Ordering::SeqCst);
            }
        })
    });
    for task in tasks.collect::<Vec<_>>() {
        task.await.unwrap();
    }
}

#[tokio::test]
async fn what_was_let_go_is_had_again_until_somebody_wants_it() {
    let nodes = TestCluster::start(2).await;
    let [one, two] = &nodes.handles[..] else { panic!("two nodes") };
    let lock = one.lock(space(), name("kept"), Mode::EX, Flags::NONE).await.unwrap();
    let token = lock.token();
    drop(lock);
    let again = one.lock(space(), name("kept"), Mode::PR, Flags::NONE).await.unwrap();
    assert_eq!((again.token(), again.mode()), (token, Mode::PR));
    // The cached EX lock is in use as PR, so another reader is granted but a writer is not.
    let beside = two.lock(space(), name("kept"), Mode::PR, Flags::NONE).await.unwrap();
    assert!(beside.token() > token);
    let refused = two.lock(space(), name("kept"), Mode::EX, Flags::NOQUEUE).await;
    assert_eq!(refused.unwrap_err(), Refusal::Again);
    drop(beside);
    let writer = two.lock(space(), name("kept"), Mode::EX, Flags::NONE);
    let (writer, ()) = tokio::join!(writer, async {
        assert_eq!(again.wanted().await, Mode::EX);
        drop(again);
    });
    let writer = writer.unwrap();
    assert!(writer.token() > token && writer.is_wanted().is_none());
}

/// The number of frames that all nodes have sent on outbound links: RPCs and their flow control.
fn frames_sent(nodes: &TestCluster) -> u64 {
    let peers = nodes.endpoints.iter().flat_map(|endpoint| endpoint.status().peers);
    peers.flat_map(|peer| peer.links).map(|link| link.traffic.frames_sent).sum()
}

/// Regression: `Queued`, `Granted` and the next `Callback` each took an RPC of their own.
#[tokio::test]
async fn a_lock_that_goes_to_and_fro_costs_a_message_each_way() {
    const STRETCHES: u32 = 2_000;
    const TURNS: u64 = 20;
    const FRAMES_MAX: u64 = 3 * TURNS / 2;
    let nodes = Arc::new(TestCluster::start(2).await);
    // Takes the lock in turns with the other node and counts frames per batch of turns, since a node short of CPU sends extra frames
    // from its timers. Returns the count of the first batch below `FRAMES_MAX`, or else of the last batch.
    let to_and_fro = async |nodes: Arc<TestCluster>, node: usize| {
        let mut frames = u64::MAX;
        for _ in 0..STRETCHES {
            let before = frames_sent(&nodes);
            for _ in 0..TURNS {
                nodes.handles[node]
                    .lock(space(), name("hot"), Mode::EX, Flags::NONE)
                    .await
                    .unwrap()
                    .wanted()
                    .await;
            }
            frames = frames_sent(&nodes) - before;
            if frames < FRAMES_MAX {
                break;
            }
        }
        frames
    };
    for handle in &nodes.handles {
        drop(handle.lock(space(), name("hot"), Mode::EX, Flags::NONE).await.unwrap());
    }
    // When the first task finishes, the other waits forever for a callback, so take whichever ends first.
    let [first, second] = [0, 1].map(|node| tokio::spawn(to_and_fro(nodes.clone(), node)));
    let frames = tokio::select! {
        done = first => done.unwrap(),
        done = second => done.unwrap(),
    };
    assert!(frames < FRAMES_MAX, "{frames} frames for {} hand-overs", 2 * TURNS);
}

#[tokio::test]
async fn without_a_lease_waits_end_in_time_and_tries_at_once() {
    let nodes = TestCluster::start(2).await;
    let [one, two] = &nodes.handles[..] else { panic!("two nodes") };
    let held = one.lock(space(), name("held"), Mode::PR, Flags::NONE).await.unwrap();
    let wait = |handle: &dlm::Handle, mode, limit| {
        let handle = handle.clone();
        tokio::spawn(async move {
            let locking = handle.lock(space(), name("held"), mode, Flags::NONE);
            locking.within(limit).await.map(|lock| lock.mode())
        })
    };
    let writer = wait(one, Mode::EX, Duration::from_millis(200));
    assert_eq!(held.wanted().await, Mode::EX);
    one.lease(false);
    // One request queues behind the writer; the next two are made while the node has no lease.
    let reader = wait(one, Mode::PR, Duration::from_secs(60));
    let late = one.lock(space(), name("new"), Mode::EX, Flags::NONE).within(Duration::from_millis(50)).await;
    assert_eq!(late.unwrap_err(), Refusal::TimedOut);
    let tried = one.lock(space(), name("new"), Mode::EX, Flags::NOQUEUE).await;
    assert_eq!(tried.unwrap_err(), Refusal::Again);
    assert_eq!(writer.await.unwrap(), Err(Refusal::TimedOut));
    assert!(!reader.is_finished(), "without a lease nothing is granted");
    one.lease(true);
    assert_eq!(reader.await.unwrap(), Ok(Mode::PR));
    drop(held);
    assert!(two.lock(space(), name("held"), Mode::EX, Flags::NONE).await.is_ok());
}

#[tokio::test]
async fn values_and_conversions_go_from_node_to_node() {
    let nodes = TestCluster::start(2).await;
    let [one, two] = &nodes.handles[..] else { panic!("two nodes") };
    let mut lock = one.lock(space(), name("value"), Mode::EX, Flags::VALBLK).await.unwrap();
    assert_eq!(lock.value(), Some(&[0; 32]));
    lock.convert(Mode::CR, Flags::VALBLK, Some([1; 32])).await.unwrap();
    let other = two.lock(space(), name("value"), Mode::PW, Flags::VALBLK).await.unwrap();
    assert_eq!(other.value(), Some(&[1; 32]));
    let refused = lock.convert(Mode::EX, Flags::NOQUEUE, None).await;
    assert_eq!((refused, lock.mode()), (Err(Refusal::Again), Mode::CR));
    other.unlock(Some([2; 32])).await.unwrap();
    lock.convert(Mode::PR, Flags::VALBLK, None).await.unwrap();
    assert_eq!((lock.value(), lock.mode()), (Some(&[2; 32]), Mode::PR));
}

#[tokio::test]
async fn who_does_not_wait_any_more_is_in_nobodys_way() {
    let nodes = TestCluster::start(2).await;
    let [one, two] = &nodes.handles[..] else { panic!("two nodes") };
    let held = one.lock(space(), name("x"), Mode::EX, Flags::NONE).await.unwrap();
    let late = two.lock(space(), name("x"), Mode::EX, Flags::NONE).within(Duration::from_millis(30)).await;
    assert_eq!(late.unwrap_err(), Refusal::TimedOut);
    // Submit a request and drop it at once.
    assert!(two.lock(space(), name("x"), Mode::EX, Flags::NONE).now_or_never().is_none());
    drop(held);
    // The dropped request has left the queue, so it does not block a new one.
    let third = one.lock(space(), name("x"), Mode::EX, Flags::NONE).await.unwrap();
    assert_eq!(third.mode(), Mode::EX);
}

#[tokio::test]
async fn without_a_lease_nothing_is_granted_and_with_it_all_is() {
    let nodes = TestCluster::start(2).await;
    let [one, two] = &nodes.handles[..] else { panic!("two nodes") };
    drop(one.lock(space(), name("x"), Mode::EX, Flags::VALBLK).await.unwrap());
    one.lease(false);
    let mine = one.lock(space(), name("x"), Mode::EX, Flags::VALBLK);
    let theirs = two.lock(space(), name("x"), Mode::PR, Flags::NONE);
    let (mut mine, mut theirs) = (Box::pin(mine), Box::pin(theirs));
    // With the lease this would be granted synchronously: the node is the master and there are no other holders.
    assert!((&mut mine).now_or_never().is_none(), "this node has no lease");
    assert!((&mut theirs).now_or_never().is_none());
    // Lock traffic has priority over listings, so node 1 has received the request by the time it replies here.
    assert_eq!(two.list_elsewhere().await.silent, []);
    assert!((&mut theirs).now_or_never().is_none(), "the master has no lease");
    one.lease(true);
    drop(mine.await.unwrap());
    assert_eq!(theirs.await.unwrap().mode(), Mode::PR);
}

/// Without the lease, another node may have been granted the cached lock unnoticed.
#[tokio::test]
async fn without_a_lease_nobody_has_what_was_let_go_and_kept() {
    let nodes = TestCluster::start(2).await;
    let one = &nodes.handles[0];
    drop(one.lock(space(), name("x"), Mode::EX, Flags::NONE).await.unwrap());
    one.lease(false);
    let tried = one.lock(space(), name("x"), Mode::EX, Flags::NOQUEUE).await;
    assert_eq!(tried.unwrap_err(), Refusal::Again);
    let mut waits = Box::pin(one.lock(space(), name("x"), Mode::EX, Flags::NONE));
    assert!((&mut waits).now_or_never().is_none());
    one.lease(true);
    assert_eq!(waits.await.unwrap().mode(), Mode::EX);
}

#[tokio::test]
async fn the_locks_of_a_dead_node_are_given_on_and_its_trees_are_rebuilt() {
    let nodes = TestCluster::start(3).await;
    let [one, two, three] = &nodes.handles[..] else { panic!("three nodes") };
    let dead = three.lock(space(), name("dead"), Mode::EX, Flags::VALBLK).await.unwrap();
    // An NL lock keeps the resource alive.
    let _null = one.lock(space(), name("dead"), Mode::NL, Flags::NONE).await.unwrap();
    // Node 3 locks "shared" first and so becomes its master; node 1 then holds the lock.
    drop(three.lock(space(), name("shared"), Mode::PR, Flags::NONE).await.unwrap());
    let kept = one.lock(space(), name("shared"), Mode::PR, Flags::NONE).await.unwrap();
    nodes.endpoints[2].close().await;
    let members =
        [member(1, 1, MemberState::Alive), member(2, 1, MemberState::Alive), member(3, 1, MemberState::Down)];
    one.view(Epoch(2), members.to_vec());
    two.view(Epoch(2), members.to_vec());
    let given = two.lock(space(), name("dead"), Mode::EX, Flags::VALBLK).await.unwrap();
    assert!(given.status().value_not_valid && given.token() > dead.token());
    let refused = two.lock(space(), name("shared"), Mode::EX, Flags::NOQUEUE).await;
    assert_eq!(refused.unwrap_err(), Refusal::Again);
    drop(kept);
    assert!(two.lock(space(), name("shared"), Mode::EX, Flags::NONE).await.is_ok());
}

#[test]
fn threads_wait_without_a_runtime_of_their_own() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let nodes = runtime.block_on(TestCluster::start(2));
    std::thread::scope(|scope| {
        for handle in nodes.handles.iter().cycle().take(4) {
            scope.spawn(move || {
                for _ in 0..50 {
                    let mut lock = handle.lock(space(), name("t"), Mode::PW, Flags::VALBLK).wait().unwrap();
                    let mut value = *lock.value().unwrap();
                    value[0] += 1;
                    lock.convert_wait(Mode::NL, Flags::VALBLK, Some(value)).unwrap();
                    lock.unlock_wait(None).unwrap();
                }
            });
        }
    });
    let last = nodes.handles[0].lock(space(), name("t"), Mode::PR, Flags::VALBLK).wait().unwrap();
    assert_eq!(last.value().unwrap()[0], 200);
}
