//! Regression scenarios in which a master has something to tell a daemon that has been restarted.
//!
//! Invariant: a reply to the previous run neither grants a lock to the new run nor takes one from it.

use super::moves::{begin_to_move, eager_remastering};
use super::*;
use crate::{Grant, Reclaim, ValueBlock};

/// Reclaims a lock at the restarted daemon of its owner, and returns its new id.
fn reclaim(stage: &mut ManualCluster, key: Key, held: &Grant) -> LockId {
    stage.last_tag += 1;
    let request = Request {
        tag: stage.last_tag,
        owner: held.owner,
        transaction: Transaction(0),
        lockspace: key.lockspace,
        parent: None,
        name: key.name,
        mode: held.mode,
        scope: Scope::Plain,
        flags: Flags::NONE,
        deadline: None,
    };
    let reclaim = Reclaim { request, value: held.value.map(|(value, _)| value), token: held.token };
    stage.apply(held.owner.node, Event::User(UserEvent::Declare(reclaim)));
    stage.grant(request.tag).expect("the daemon takes reclaims").lock
}

fn end_reclaims(stage: &mut ManualCluster, node: NodeId) {
    stage.apply(node, Event::User(UserEvent::Declared));
}

fn next_view(stage: &mut ManualCluster) {
    stage.next_epoch();
    [ONE, TWO, THREE].into_iter().for_each(|node| stage.view(node));
}

/// Checks that the PW lock of node `writer` keeps out node `reader`, which then reads the value that the unlock writes.
fn assert_still_held(stage: &mut ManualCluster, key: Key, writer: NodeId, lock: LockId, reader: NodeId) {
    let reads = stage.request(reader, key, Mode::PR);
    stage.settle();
    assert_eq!(stage.grant(reads), None, "the writer still has its lock");
    stage.unlock(writer, lock, 7);
    stage.settle();
    let grant = stage.grant(reads).expect("the writer has unlocked");
    assert_eq!((grant.value.map(|(value, _)| value), grant.status.value_not_valid), (Some(bytes(7)), false));
}

/// Node 3 holds PW at master 1 and converts to EX behind the CR lock of node 2. Node 2 dies, and the daemon of node 3
/// restarts. Returns the resource and the reclaimed lock. Master 1 has applied the view, and has received nothing
/// since.
fn restart_while_converting(stage: &mut ManualCluster) -> (Key, LockId) {
    let (key, first) = stage.tree(ONE, ONE);
    stage.unlock(ONE, first.lock, 0);
    let writer = stage.lock(THREE, key, Mode::PW);
    stage.lock(TWO, key, Mode::CR);
    stage.convert(THREE, writer.lock, Mode::EX, 0);
    stage.settle();
    stage.dies(TWO, false);
    stage.restarts(THREE);
    let lock = reclaim(stage, key, &writer);
    end_reclaims(stage, THREE);
    next_view(stage);
    (key, lock)
}

/// Regression: purging the dead node granted the conversion. The new run got that grant, did not expect it, and
/// released the lock that it was reclaiming.
#[test]
fn a_grant_to_the_previous_run_does_not_cost_a_reclaimed_lock() {
    let mut stage = ManualCluster::new(CanaryBug::None);
    let (key, lock) = restart_while_converting(&mut stage);
    stage.settle();
    assert_still_held(&mut stage, key, THREE, lock, ONE);
}

/// A master of an older release still sends that grant, as it may during a rolling upgrade.
#[test]
fn an_older_masters_grant_to_the_previous_run_is_ignored() {
    let mut stage = ManualCluster::new(CanaryBug::None);
    let (key, lock) = restart_while_converting(&mut stage);
    stage.settle_but(&[(ONE, THREE)]);
    let at_master = stage.channels[&(ONE, THREE)].iter().find_map(|envelope| match &envelope.message {
        Message::Restored(results) => results[0].lock,
        _ => None,
    });
    let message = Message::Granted {
        tag: 2,
        key,
        lock: at_master.expect("the master has restored the lock"),
        mode: Mode::EX,
        scope: Scope::Plain,
        token: 0,
        value: ValueBlock::NEW,
    };
    let era = stage.nodes[&ONE].era();
    stage.apply(THREE, Event::Message(Envelope { from: ONE, life: Incarnation(1), era, message }));
    stage.settle();
    assert_still_held(&mut stage, key, THREE, lock, ONE);
}

/// Regression: each run numbers its requests from 1, so the new run took the grant for the reply to its own request.
/// The master purged that lock, and granted the next waiter too.
#[test]
fn a_grant_to_the_previous_run_does_not_answer_a_new_request() {
    let mut stage = ManualCluster::new(CanaryBug::None);
    let (key, first) = stage.tree(ONE, ONE);
    stage.unlock(ONE, first.lock, 0);
    stage.lock(TWO, key, Mode::EX);
    stage.request(THREE, key, Mode::EX);
    stage.settle();
    let earlier = stage.request(ONE, key, Mode::EX);
    stage.dies(TWO, false);
    stage.restarts(THREE);
    end_reclaims(&mut stage, THREE);
    next_view(&mut stage);
    let later = stage.request(THREE, key, Mode::EX);
    stage.settle();
    assert_eq!([earlier, later].map(|tag| stage.grant(tag).is_some()), [true, false]);
    stage.unlock(ONE, stage.grant(earlier).unwrap().lock, 0);
    stage.settle();
    assert!(stage.grant(later).is_some());
}

/// Regression: a tree was in transit when a holder's daemon restarted. The new master sent the lock's new id before the
/// client had reclaimed it. The daemon released that id, and its reclaim, which goes through the directory, overtook
/// the release.
#[test]
fn the_new_id_of_a_moved_lock_does_not_cost_a_reclaimed_lock() {
    let mut stage = eager_remastering();
    let (key, first) = stage.tree(THREE, THREE);
    stage.unlock(THREE, first.lock, 0);
    let writer = stage.lock(ONE, key, Mode::PW);
    begin_to_move(&mut stage, key);
    stage.settle_until(|stage| stage.nodes[&THREE].mastered().all(|tree| tree != key));
    assert!(stage.nodes[&TWO].mastered().all(|tree| tree != key), "the tree is in transit");
    stage.restarts(ONE);
    next_view(&mut stage);
    stage.settle_but(&[(ONE, TWO)]);
    let lock = reclaim(&mut stage, key, &writer);
    end_reclaims(&mut stage, ONE);
    stage.settle_but(&[(ONE, TWO)]);
    stage.settle();
    assert_still_held(&mut stage, key, ONE, lock, THREE);
}

/// A scoped lock ends with its daemon's run, even if its tree is in transit then.
#[test]
fn a_moved_scoped_lock_of_the_previous_run_is_purged() {
    let mut stage = eager_remastering();
    let key = Key::new(Lockspace(1), Name::new(b"ranges").unwrap());
    for (node, byte) in [(THREE, 0), (ONE, 1)] {
        let tag = stage.request_part(node, key, Mode::EX, Scope::extent(byte, byte));
        assert!(stage.grant(tag).is_some());
    }
    let is_sent = |stage: &ManualCluster| stage.nodes[&THREE].mastered().all(|tree| tree != key);
    for byte in 2..30 {
        stage.submit_part(Transaction(0), TWO, key, Mode::EX, Scope::extent(byte, byte));
        stage.settle_until(is_sent);
        if is_sent(&stage) {
            break;
        }
    }
    assert!(stage.nodes.values().all(|node| node.mastered().next().is_none()), "the tree is in transit");
    stage.restarts(ONE);
    end_reclaims(&mut stage, ONE);
    next_view(&mut stage);
    stage.settle();
    let tags = [1, 0].map(|byte| stage.request_part(TWO, key, Mode::EX, Scope::extent(byte, byte)));
    assert_eq!(tags.map(|tag| stage.grant(tag).is_some()), [true, false]);
}
