//! Regression scenarios for withdrawn callbacks and cancelled requests.
//!
//! Invariant: a request that has ended blocks no other, however far it had propagated.

use super::*;
use crate::sim::users::GUARDED;

/// A second user on a node, besides the default owner.
fn second(node: NodeId) -> Owner {
    Owner { node, holder: 100 + u64::from(node.0) }
}

/// The way in which a waiting user abandons its request.
#[derive(Clone, Copy, Debug)]
enum AbandonCause {
    Cancels,
    ItsProcessEnds,
    ItsNodeDies,
}

/// Node 2 holds PR and gets a callback for node 1's EX request, whose user then leaves. Returns true if a new reader on node 2 is
/// granted.
fn new_readers_go_on(canary: CanaryBug, goes: AbandonCause) -> bool {
    let mut stage = ManualCluster::new(canary);
    let (key, first) = stage.tree(THREE, THREE);
    stage.unlock(THREE, first.lock, 0);
    stage.lock(TWO, key, Mode::PR);
    let writer = stage.request(ONE, key, Mode::EX);
    stage.settle();
    let reader = stage.request_by(second(TWO), key, Mode::PR);
    stage.settle();
    assert!(
        stage.grant(writer).is_none() && stage.grant(reader).is_none(),
        "both wait, the reader behind the writer"
    );
    match goes {
        AbandonCause::Cancels => stage.cancel(ManualCluster::owner(ONE), stage.waiting(writer)),
        AbandonCause::ItsProcessEnds => {
            stage.apply(ONE, Event::User(UserEvent::Gone(PurgeCause::Holder(ManualCluster::owner(ONE)))));
        }
        AbandonCause::ItsNodeDies => {
            stage.dies(ONE, false);
            stage.next_epoch();
            [TWO, THREE].into_iter().for_each(|node| stage.view(node));
        }
    }
    stage.settle();
    stage.grant(reader).is_some()
}

/// Regression: a callback outlived its request, so the holder's node kept blocking new requests, which could cause a false
/// deadlock victim. The master now withdraws the callback.
#[test]
fn a_call_is_taken_back_when_its_asker_goes() {
    for goes in [AbandonCause::Cancels, AbandonCause::ItsProcessEnds, AbandonCause::ItsNodeDies] {
        assert!(new_readers_go_on(CanaryBug::None, goes), "{goes:?}: the reader waits for nobody");
        assert!(!new_readers_go_on(CanaryBug::KeepsCallbacks, goes), "{goes:?}: the canary must be heard");
    }
}

/// Regression: the requester died together with the master, so its callback was never withdrawn. The holder's proxy lock blocked
/// new requests forever, invisibly to the deadlock detector.
#[test]
fn a_call_ends_with_its_master() {
    let mut stage = ManualCluster::new(CanaryBug::None);
    let (key, first) = stage.tree(THREE, ONE);
    stage.unlock(THREE, first.lock, 0);
    stage.lock(TWO, key, Mode::PR);
    let writer = stage.request(THREE, key, Mode::EX);
    stage.settle();
    let reader = stage.request_by(second(TWO), key, Mode::PR);
    stage.settle();
    assert!(stage.grant(writer).is_none() && stage.grant(reader).is_none());
    stage.dies(THREE, false);
    stage.next_epoch();
    [ONE, TWO].into_iter().for_each(|node| stage.view(node));
    stage.settle();
    assert!(stage.grant(reader).is_some(), "nobody is left who wants EX");
}

/// Two nodes wait for node 2's lock, and the one with the stronger request cancels. The callback then covers only the weaker one.
#[test]
fn a_call_becomes_less_when_the_strongest_asker_goes() {
    let mut stage = ManualCluster::new(CanaryBug::None);
    let (key, first) = stage.tree(THREE, THREE);
    stage.unlock(THREE, first.lock, 0);
    let held = stage.lock(TWO, key, Mode::PR);
    let (strong, weak) = (stage.request(ONE, key, Mode::EX), stage.request(THREE, key, Mode::CW));
    stage.settle();
    let reads = |stage: &mut ManualCluster, holder, mode| {
        let reader = stage.request_by(Owner { node: TWO, holder }, key, mode);
        stage.settle();
        reader
    };
    let beside_cw = reads(&mut stage, 200, Mode::CR);
    assert!(stage.grant(beside_cw).is_none(), "somebody wants EX");
    stage.cancel(ManualCluster::owner(ONE), stage.waiting(strong));
    stage.settle();
    assert!(stage.grant(beside_cw).is_some(), "nobody wants more than CW");
    let not_beside_cw = reads(&mut stage, 201, Mode::PR);
    assert!(stage.grant(not_beside_cw).is_none(), "somebody wants CW");
    stage.unlock(TWO, held.lock, 0);
    stage.settle();
    assert!(stage.grant(weak).is_some() && stage.grant(not_beside_cw).is_none());
}

/// The withdrawal of a callback crosses the release that it caused. No lock or value may be lost.
#[test]
fn a_call_that_is_taken_back_crosses_what_it_called_for() {
    let mut stage = ManualCluster::new(CanaryBug::None);
    let (key, first) = stage.tree(THREE, THREE);
    stage.unlock(THREE, first.lock, 0);
    let held = stage.lock(TWO, key, Mode::EX);
    let writer = stage.request(ONE, key, Mode::EX);
    stage.settle();
    stage.cancel(ManualCluster::owner(ONE), stage.waiting(writer));
    stage.settle_but(&[(THREE, TWO)]);
    // Node 2 has received the callback but not its withdrawal, and releases.
    stage.unlock(TWO, held.lock, 7);
    stage.settle();
    let next = stage.lock(THREE, key, Mode::EX);
    assert_eq!(next.value.map(|(value, _)| value), Some(bytes(7)));
    let again = stage.request(TWO, key, Mode::PR);
    stage.settle();
    stage.unlock(THREE, next.lock, 8);
    stage.settle();
    assert_eq!(stage.grant(again).and_then(|grant| grant.value).map(|(value, _)| value), Some(bytes(8)));
}

/// Regression: a node requested CW for a user that left, and kept waiting for CW although its next user wanted PR, which CW does
/// not cover. Behind a remote reader it waited forever.
#[test]
fn an_ask_for_something_else_than_users_want_is_taken_back() {
    let mut stage = ManualCluster::new(CanaryBug::None);
    let (key, _reads) = stage.tree(THREE, THREE);
    let writer = stage.request(ONE, key, Mode::CW);
    stage.settle();
    let reader = stage.request_by(second(ONE), key, Mode::PR);
    stage.settle();
    assert!(stage.grant(writer).is_none() && stage.grant(reader).is_none());
    stage.cancel(ManualCluster::owner(ONE), stage.waiting(writer));
    stage.settle();
    assert!(stage.grant(reader).is_some(), "PR goes beside PR");
}

/// Regression: a cancel missed a request that the master had deferred for a dead node's lease, outside its table. The request was
/// queued after the lease and stayed forever. Its node, still awaiting a reply, ignored callbacks.
#[test]
fn an_ask_that_a_lease_holds_back_can_be_taken_back() {
    let mut stage = ManualCluster::new(CanaryBug::None);
    let mut afterwards = ManualCluster::new(CanaryBug::None);
    afterwards.dies(ONE, false);
    afterwards.next_epoch();
    afterwards.view(THREE);
    // Pick a key whose partition moves from node 1 to the master, node 3, when node 1 dies.
    let (key, mine) = stage.tree_in(GUARDED, THREE, |stage, key| {
        let owner = |stage: &ManualCluster| stage.nodes[&THREE].directory_of(key);
        owner(stage) == Some(ONE) && owner(&afterwards) == Some(THREE)
    });
    let other = stage.lock(TWO, key, Mode::PR);
    let writer = stage.request_by(second(THREE), key, Mode::EX);
    stage.settle();
    stage.dies(ONE, false);
    stage.is_unfenced = true;
    stage.next_epoch();
    [TWO, THREE].into_iter().for_each(|node| stage.view(node));
    stage.settle();
    stage.convert(TWO, other.lock, Mode::PW, 0);
    stage.settle();
    stage.cancel(ManualCluster::owner(TWO), other.lock);
    stage.unlock(TWO, other.lock, 0);
    stage.settle();
    stage.unlock(THREE, mine.lock, 0);
    stage.advance_time(Duration::from_secs(2));
    assert!(
        stage.grant(writer).is_some(),
        "nobody else has or wants anything: {}",
        stage.nodes[&THREE].describe(&key)
    );
}

/// Regression: around a view change a request can reach its master twice. A duplicate that arrived after the node's next request
/// replaced that one, and the node waited forever.
#[test]
fn an_old_ask_that_comes_again_takes_nothing_away() {
    let mut stage = ManualCluster::new(CanaryBug::None);
    let (key, first) = stage.tree(THREE, THREE);
    stage.unlock(THREE, first.lock, 0);
    let writer = stage.lock(TWO, key, Mode::CW);
    let weak = stage.request(ONE, key, Mode::CR);
    let old =
        stage.channels[&(ONE, THREE)].back().cloned().expect("it asks the directory, which is the master");
    stage.settle();
    let weak = stage.grant(weak).expect("CR goes beside CW");
    let strong = stage.convert(ONE, weak.lock, Mode::PR, 0);
    stage.settle();
    stage.apply(THREE, Event::Message(old));
    stage.settle();
    assert!(stage.grant(strong).is_none(), "PR does not");
    stage.unlock(TWO, writer.lock, 0);
    stage.settle();
    assert!(stage.grant(strong).is_some(), "nothing is in its way any more");
}
