//! Regression scenarios for remastering that races with other events.
//!
//! Invariant: an aborted move leaves the same state as no move.

use super::*;
use crate::node::RemasterPolicy;
use crate::sim::users::GUARDED;

/// A cluster that remasters after a few requests and caches no idle locks.
pub(super) fn eager_remastering() -> ManualCluster {
    ManualCluster::with(CanaryBug::None, |config| {
        config.tokens_idle_max = 0;
        let (halved, watched, rests) = (Duration::from_secs(1), Duration::ZERO, Duration::from_secs(1));
        config.remaster = RemasterPolicy { asks_min: 8, halved, watched, rests };
    })
}

/// True if a `Moving` from node 3 to node 1 is in flight.
fn is_moving(stage: &ManualCluster) -> bool {
    let said = stage.channels.get(&(THREE, ONE)).into_iter().flatten();
    said.into_iter().any(|envelope| matches!(envelope.message, Message::Moving { .. }))
}

/// Node 2 repeatedly locks a tree that node 3 masters, until a move starts.
pub(super) fn begin_to_move(stage: &mut ManualCluster, key: Key) {
    for _ in 0..20 {
        let tag = stage.request(TWO, key, Mode::CR);
        stage.settle_until(is_moving);
        if is_moving(stage) {
            return;
        }
        let grant = stage.grant(tag).expect("CR goes beside what the others have");
        stage.unlock(TWO, grant.lock, 0);
        stage.settle();
    }
    panic!("the tree stays");
}

/// Kills the move's target and delivers the new view.
fn abort_move(stage: &mut ManualCluster) {
    stage.dies(TWO, false);
    stage.next_epoch();
    [THREE, ONE].into_iter().for_each(|node| stage.view(node));
    stage.settle();
}

/// Regression: during a move, a node down-converted with a written value and then requested a stronger mode. Both were deferred.
/// After the abort the request was served first, with the old value.
#[test]
fn what_was_written_before_a_broken_move_is_read_after_it() {
    let mut stage = eager_remastering();
    let (key, first) = stage.tree(THREE, THREE);
    stage.unlock(THREE, first.lock, 0);
    let writer = stage.lock(ONE, key, Mode::PW);
    begin_to_move(&mut stage, key);
    // Write 7 to the value block in a down-conversion, then request EX.
    stage.convert(ONE, writer.lock, Mode::CR, 7);
    let wants_all = stage.convert(ONE, writer.lock, Mode::EX, 0);
    stage.settle_but(&[(THREE, ONE)]);
    assert!(stage.grant(wants_all).is_none(), "nothing is granted while the tree moves");
    abort_move(&mut stage);
    let grant = stage.grant(wants_all).expect("nobody else has anything");
    assert_eq!(grant.value.map(|(value, _)| value), Some(bytes(7)));
}

/// Regression: the abort resumed the reader before the dead writer was purged, and nobody was left to fetch from.
#[test]
fn a_reader_gets_no_old_value_if_its_writers_death_breaks_a_move() {
    let mut stage = eager_remastering();
    let (key, first) = stage.tree(THREE, THREE);
    stage.unlock(THREE, first.lock, 0);
    let writer = stage.lock(ONE, key, Mode::PW);
    begin_to_move(&mut stage, key);
    stage.convert(ONE, writer.lock, Mode::PW, 7);
    stage.dies(ONE, false);
    let reads = stage.request(THREE, key, Mode::CR);
    stage.settle();
    assert_eq!(stage.grant(reads), None, "nothing is granted while the tree moves");
    stage.next_epoch();
    [THREE, TWO].into_iter().for_each(|node| stage.view(node));
    stage.settle();
    assert!(stage.grant(reads).expect("the writer is dead").status.value_not_valid);
}

/// Regression: holders have no master during a move, and a callback is sent only once. After an abort the waiter starved behind
/// later requests.
#[test]
fn a_call_outlives_a_broken_move() {
    let mut stage = eager_remastering();
    let (key, first) = stage.tree(THREE, THREE);
    stage.unlock(THREE, first.lock, 0);
    let reader = stage.lock(ONE, key, Mode::CR);
    begin_to_move(&mut stage, key);
    let writer = stage.request(THREE, key, Mode::EX);
    stage.settle_but(&[(THREE, ONE)]);
    abort_move(&mut stage);
    let after = stage.request_by(Owner { node: ONE, holder: 101 }, key, Mode::CR);
    stage.settle();
    assert!(stage.grant(writer).is_none() && stage.grant(after).is_none(), "the writer was there before");
    stage.unlock(ONE, reader.lock, 0);
    stage.settle();
    assert!(stage.grant(writer).is_some() && stage.grant(after).is_none());
}

/// Regression: a node took over a guarded tree, granted a lock, and died before any other node knew. The lock was regranted while
/// the dead node could still write. It now waits for the lease, like other locks lost with their master.
#[test]
fn what_a_dead_node_got_with_a_tree_is_held_over() {
    let mut stage = eager_remastering();
    let is_ones = |stage: &ManualCluster, key: &Key| stage.nodes[&ONE].directory_of(key) == Some(ONE);
    let (key, first) = stage.tree_in(GUARDED, THREE, is_ones);
    stage.unlock(THREE, first.lock, 0);
    let is_twos = |stage: &ManualCluster| stage.nodes[&TWO].mastered().any(|tree| tree == key);
    let mut read = || {
        let tag = stage.request(TWO, key, Mode::CR);
        stage.settle_until(is_twos);
        let grant = stage.grant(tag).expect("nothing is in its way");
        if is_twos(&stage) {
            return Some(grant);
        }
        stage.unlock(TWO, grant.lock, 0);
        stage.settle();
        None
    };
    let reads = (0..20).find_map(|_| read()).expect("the tree goes to node 2");
    let writes = stage.convert(TWO, reads.lock, Mode::EX, 0);
    assert!(stage.grant(writes).is_some(), "it is its own master now, and nobody else knows");
    stage.dies(TWO, false);
    stage.is_unfenced = true;
    stage.next_epoch();
    [THREE, ONE].into_iter().for_each(|node| stage.view(node));
    stage.settle();
    let next = stage.request(ONE, key, Mode::EX);
    stage.settle();
    assert!(stage.grant(next).is_none(), "the dead one may still write");
    stage.advance_time(Duration::from_secs(2));
    assert!(stage.grant(next).is_some(), "its lease is over");
}
