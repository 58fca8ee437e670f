//! Scripted regression scenarios, mostly for bugs known from other lock managers. Every message is delivered explicitly.
//!
//! Each scenario covers one bug, and must fail with the matching canary if there is one.

mod callbacks;
mod manual_cluster;
mod missed_views;
mod moves;
mod restarts;
mod scoped;
mod stale_requests;

use super::users::bytes;
use crate::event::PurgeCause;
use crate::message::DeadlockMessage;
use crate::node::{CanaryBug, Event};
use crate::table::{Blocker, Edge};
use crate::{
    Effect as UserEffect, Envelope, Event as UserEvent, Flags, Key, LockId, Lockspace, Message, Mode, Name,
    Owner, Request, Scope, Transaction, WaitForActor,
};
use base::{Incarnation, NodeId};
use manual_cluster::{ManualCluster, ONE, THREE, TWO};
use std::time::Duration;

/// The master dies during a PR to CW conversion that it may or may not have granted. The known bug rebuilds PR on one node beside
/// CW on another. Here the cached lock first drops to the meet of both modes, so the survivors are compatible either way.
#[test]
fn a_conversion_between_pr_and_cw_in_flight_while_the_master_dies() {
    for answered in [false, true] {
        for rival in [Mode::PR, Mode::CW] {
            let mut stage = ManualCluster::new(CanaryBug::None);
            let (key, first) = stage.tree(THREE, ONE);
            let mine = stage.lock(ONE, key, Mode::PR);
            stage.unlock(THREE, first.lock, 0);
            stage.settle();
            let converted = stage.convert(ONE, mine.lock, Mode::CW, 0);
            let rivals = stage.request(TWO, key, rival);
            stage.settle_but(&[(THREE, ONE)]);
            stage.dies(THREE, answered);
            stage.settle();
            stage.next_epoch();
            [TWO, ONE].into_iter().for_each(|node| stage.view(node));
            stage.settle();
            let modes: Vec<Mode> = [stage.grant(converted), stage.grant(rivals)]
                .into_iter()
                .flatten()
                .map(|grant| grant.mode)
                .collect();
            assert!(!modes.is_empty(), "somebody must get what he wants");
            let both = modes.len() == 2;
            assert_eq!(both, rival == Mode::CW, "answered {answered}, rival {rival:?}: {modes:?}");
        }
    }
}

/// The known bug: a resend flag, set when the master died, replays a request after its unlock and leaks the lock. Here only
/// outstanding requests are resent, and an unexpected grant is released.
#[test]
fn an_unlock_while_the_master_dies_is_not_lost() {
    for unlocks_before_the_view in [false, true] {
        let mut stage = ManualCluster::new(CanaryBug::None);
        let (key, first) = stage.tree(THREE, ONE);
        stage.unlock(THREE, first.lock, 0);
        let mine = stage.lock(TWO, key, Mode::EX);
        if unlocks_before_the_view {
            stage.unlock(TWO, mine.lock, 7);
        }
        stage.dies(THREE, false);
        stage.next_epoch();
        stage.view(TWO);
        if !unlocks_before_the_view {
            stage.unlock(TWO, mine.lock, 7);
        }
        stage.view(ONE);
        stage.settle();
        let next = stage.request(ONE, key, Mode::EX);
        stage.settle();
        let grant = stage.grant(next).expect("the unlock was lost");
        assert!(grant.token > mine.token);
        assert_eq!(grant.value.map(|(value, _)| value), Some(bytes(7)));
    }
}

/// The known bug: a master chosen by an aborted recovery is accepted after the next failure. Here a partition owner finishes
/// recovery only in the latest view, and its messages are ignored once the partition has moved again.
#[test]
fn a_master_chosen_in_an_aborted_recovery_is_none() {
    let mut stage = ManualCluster::new(CanaryBug::None);
    let (key, first) = stage.tree(THREE, THREE);
    stage.unlock(THREE, first.lock, 0);
    let mine = stage.lock(TWO, key, Mode::PR);
    stage.dies(THREE, false);
    stage.next_epoch();
    stage.view(ONE);
    stage.view(TWO);
    // Deliver only the last report of the first recovery to the node that owns the key's directory partition.
    let owner = stage.nodes[&ONE].directory_of(&key).unwrap();
    let other = if owner == ONE { TWO } else { ONE };
    stage.deliver(other, owner);
    // The partition owner finishes recovery and sends `Recovered`, but dies before that arrives.
    stage.dies(owner, true);
    stage.next_epoch();
    stage.view(other);
    stage.settle();
    assert_eq!(stage.nodes[&other].directory_of(&key), Some(other));
    let masters = stage.nodes[&other].mastered().filter(|tree| *tree == key).count();
    assert_eq!(masters, usize::from(other == TWO), "only a holder's copy makes a tree");
    let next = stage.request(other, key, Mode::EX);
    if other == TWO {
        stage.unlock(TWO, mine.lock, 0);
    }
    stage.settle();
    assert!(stage.grant(next).is_some(), "node {other} does not serve what it owns");
}

/// The known bug: a name length from the wire is used unchecked in a copy. Here one constructor checks the length of every name.
#[test]
fn a_name_longer_than_names_are_is_no_name() {
    assert!(Name::new(&[b'x'; crate::NAME_BYTES_MAX]).is_ok());
    for length in [crate::NAME_BYTES_MAX + 1, 256, 65_536] {
        assert!(Name::new(&vec![b'x'; length]).is_err(), "{length} bytes");
    }
}

/// The known bug: a recreated resource inherits the value block of an earlier one with the same name. Here a resource starts with
/// zeros, and a value lost with its writer is marked invalid.
#[test]
fn a_resource_that_begins_anew_has_no_old_value() {
    let mut stage = ManualCluster::new(CanaryBug::None);
    let (key, first) = stage.tree(ONE, ONE);
    stage.unlock(ONE, first.lock, 0);
    let mine = stage.lock(TWO, key, Mode::EX);
    stage.unlock(TWO, mine.lock, 9);
    let again = stage.lock(THREE, key, Mode::PR);
    assert_eq!(again.value.map(|(value, _)| value), Some(bytes(9)));
    stage.unlock(THREE, again.lock, 0);
    let writer = stage.lock(TWO, key, Mode::EX);
    assert_eq!(writer.value.map(|(value, _)| value), Some(bytes(9)));
    // The writer's process exits, so the value block becomes invalid.
    stage.apply(TWO, Event::User(UserEvent::Gone(PurgeCause::Holder(ManualCluster::owner(TWO)))));
    let reader = stage.lock(THREE, key, Mode::PR);
    assert!(reader.status.value_not_valid, "{reader:?}");
    // All nodes that had a lock die, so the resource is recreated.
    stage.dies(TWO, false);
    stage.dies(THREE, false);
    stage.next_epoch();
    stage.view(ONE);
    stage.settle();
    let last = stage.lock(ONE, key, Mode::PW);
    let value = last.value.map(|(value, _)| value);
    assert!(last.status.value_not_valid || value == Some(bytes(0)), "{last:?}");
}

/// Regression in this lock manager: a node held CR and waited for PR while a remote PW holder wrote. A trylock bypassed that wait
/// and was granted by the local table with a stale value.
#[test]
fn a_try_beside_a_writer_reads_no_old_value() {
    let mut stage = ManualCluster::new(CanaryBug::None);
    let (key, first) = stage.tree(THREE, THREE);
    stage.unlock(THREE, first.lock, 0);
    let writer = stage.lock(ONE, key, Mode::PW);
    let reads = stage.lock(THREE, key, Mode::CR);
    let waits = stage.request_by(Owner { node: THREE, holder: 103 }, key, Mode::PR);
    stage.settle();
    stage.convert(ONE, writer.lock, Mode::PW, 9);
    stage.settle();
    assert!(stage.grant(waits).is_none());
    let tries = stage.convert_by(reads.owner, reads.lock, Mode::CR, Flags::VALBLK | Flags::NOQUEUE, 0);
    stage.settle();
    let value = stage.grant(tries).and_then(|grant| grant.value).map(|(value, _)| value);
    assert!(value.is_none_or(|value| value == bytes(9)), "{value:?} is not what was written");
    // A down-conversion reads nothing, so it is granted at once despite the waiter.
    let goes_down = stage.convert_by(reads.owner, reads.lock, Mode::NL, Flags::VALBLK | Flags::NOQUEUE, 0);
    assert!(stage.grant(goes_down).is_some());
}

/// Regression: the master resumed its readers after each of a view's dead nodes, when the writer still had its lock.
#[test]
fn a_reader_gets_no_old_value_if_its_writer_dies_together_with_another_node() {
    for (writer, is_unfenced) in [(TWO, false), (THREE, false), (TWO, true), (THREE, true)] {
        let mut stage = ManualCluster::new(CanaryBug::None);
        stage.is_unfenced = is_unfenced;
        let (key, first) = stage.tree(ONE, ONE);
        stage.unlock(ONE, first.lock, 0);
        let held = stage.lock(writer, key, Mode::PW);
        stage.unlock(writer, held.lock, 7);
        stage.lock(writer, key, Mode::PW);
        [TWO, THREE].into_iter().for_each(|node| stage.dies(node, false));
        let reads = stage.request(ONE, key, Mode::CR);
        stage.settle();
        assert_eq!(stage.grant(reads), None, "only the writer has the value");
        stage.next_epoch();
        stage.view(ONE);
        stage.settle();
        let grant = stage.grant(reads).expect("the writer is dead");
        assert!(grant.status.value_not_valid, "{writer:?}, {is_unfenced}: {grant:?}");
    }
}

fn wait(waiter: u64, blocker: u64) -> Edge {
    let actor = |holder| WaitForActor::Owner(Owner { node: TWO, holder });
    let held = Blocker::Grant { lock: LockId(blocker), token: blocker };
    Edge { waiter: actor(waiter), lock: LockId(waiter), wait: waiter, blocker: actor(blocker), held }
}

/// The deadlock messages that node 1, the detector, sends when it receives the edges `first` and then `again`.
fn searched(canary: CanaryBug, first: &[Edge], again: &[Edge]) -> Vec<DeadlockMessage> {
    let mut stage = ManualCluster::new(canary);
    let era = stage.nodes[&ONE].era();
    let mut said = Vec::new();
    let mut say = |stage: &mut ManualCluster, message: DeadlockMessage| {
        let message = Message::Search(message);
        stage.apply(ONE, Event::Message(Envelope { from: TWO, life: Incarnation(1), era, message }));
        let sent = std::mem::take(&mut stage.channels).into_values().flatten();
        let sent = sent.filter_map(|envelope| match envelope.message {
            Message::Search(search) => Some(search),
            _ => None,
        });
        said.extend(sent);
    };
    say(&mut stage, DeadlockMessage::Wanted);
    let message = Message::Search(DeadlockMessage::Waits { round: 1, edges: Vec::new() });
    stage.apply(ONE, Event::Message(Envelope { from: THREE, life: Incarnation(1), era, message }));
    say(&mut stage, DeadlockMessage::Waits { round: 1, edges: first.to_vec() });
    say(&mut stage, DeadlockMessage::StillWaits { round: 2, edges: again.to_vec() });
    said
}

/// The known bug: edges sampled at different times form a phantom cycle, although one of them has ended.
#[test]
fn a_circle_of_which_an_edge_has_ended_has_no_victim() {
    let is_victim = |search: &DeadlockMessage| matches!(search, DeadlockMessage::Victim { .. });
    let cycle = [wait(4, 5), wait(5, 4)];
    let count = |canary, again: &[Edge]| {
        let said = searched(canary, &cycle, again);
        said.iter().filter(|search| is_victim(search)).count()
    };
    assert_eq!(count(CanaryBug::None, &cycle), 1);
    assert_eq!(count(CanaryBug::None, &cycle[..1]), 0);
    assert_eq!(count(CanaryBug::ConfirmsNothing, &cycle[..1]), 1, "the canary must be heard");
}
