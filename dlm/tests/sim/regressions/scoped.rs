//! Deadlocks between scoped locks on two nodes.
//!
//! Invariant: the masters' edges suffice to find the cycle. One request is refused and the other proceeds.

use super::*;
use crate::Refusal;

impl ManualCluster {
    /// Requests a scoped lock.
    pub(super) fn request_part(&mut self, node: NodeId, key: Key, mode: Mode, scope: Scope) -> u64 {
        self.request_part_in(Transaction(0), node, key, mode, scope)
    }

    /// Requests a scoped lock for a transaction.
    fn request_part_in(
        &mut self,
        transaction: Transaction,
        node: NodeId,
        key: Key,
        mode: Mode,
        scope: Scope,
    ) -> u64 {
        let tag = self.submit_part(transaction, node, key, mode, scope);
        self.settle();
        tag
    }

    /// As `request_part_in`, but delivers no message.
    pub(super) fn submit_part(
        &mut self,
        transaction: Transaction,
        node: NodeId,
        key: Key,
        mode: Mode,
        scope: Scope,
    ) -> u64 {
        self.last_tag += 1;
        let (tag, owner) = (self.last_tag, Self::owner(node));
        let (lockspace, parent, name, flags) = (key.lockspace, None, key.name, Flags::NONE);
        let deadline = None;
        self.apply(
            node,
            Event::User(UserEvent::Request(Request {
                tag,
                owner,
                transaction,
                lockspace,
                parent,
                name,
                mode,
                scope,
                flags,
                deadline,
            })),
        );
        tag
    }

    pub(super) fn refusal(&self, tag: u64) -> Option<Refusal> {
        self.effects.iter().find_map(|output| match output {
            UserEffect::Refused { tag: refused, why, .. } if *refused == tag => Some(*why),
            _ => None,
        })
    }
}

/// Two users each request the resource that the other holds.
fn crossed(scope: Scope) {
    let mut stage = ManualCluster::new(CanaryBug::None);
    let named = |name: &str| Key::new(Lockspace(1), Name::new(name.as_bytes()).unwrap());
    let (one, other) = (named("one"), named("other"));
    let first = stage.request_part(TWO, one, Mode::EX, scope);
    let second = stage.request_part(THREE, other, Mode::EX, scope);
    let kept = stage.grant(first).expect("nothing is in its way");
    stage.grant(second).expect("nothing is in its way");
    let waits =
        [stage.request_part(TWO, other, Mode::PR, scope), stage.request_part(THREE, one, Mode::PR, scope)];
    assert!(waits.iter().all(|tag| stage.grant(*tag).is_none()), "both wait");
    for _ in 0..3 {
        stage.advance_time(crate::Config::default().patience);
    }
    // The deadlock victim is the youngest user: the one with the largest owner id.
    assert_eq!(waits.map(|tag| stage.refusal(tag)), [None, Some(Refusal::Deadlock)]);
    let lock = stage.grant(second).unwrap().lock;
    stage.unlock(THREE, lock, 0);
    stage.settle();
    assert!(stage.grant(waits[0]).is_some(), "{kept:?} is not alone any more");
    // A resolved deadlock causes no further effects.
    let output = stage.effects.len();
    stage.advance_time(crate::Config::default().patience * 3);
    assert_eq!(stage.effects.len(), output);
}

#[test]
fn a_deadlock_over_ranges_of_two_nodes_has_one_victim() {
    crossed(Scope::extent(0, 9));
}

#[test]
fn a_deadlock_over_bits_of_two_nodes_has_one_victim() {
    crossed(Scope::Bits(5));
}

/// Node 1 masters two resources. Node 3 holds one and waits for the other, and may die before node 2 closes the cycle.
/// `transactions` are those of nodes 2 and 3. Returns the refusal of node 2's request.
fn closed_by_a_survivor(transactions: [u64; 2], dies: bool) -> Option<Refusal> {
    let mut stage = ManualCluster::new(CanaryBug::None);
    let scope = Scope::Bits(1);
    let named = |name: &str| Key::new(Lockspace(1), Name::new(name.as_bytes()).unwrap());
    let (one, other) = (named("one"), named("other"));
    for key in [one, other] {
        stage.request_part(ONE, key, Mode::NL, scope);
    }
    let [survivor, doomed] = transactions.map(Transaction);
    stage.request_part_in(survivor, TWO, one, Mode::EX, scope);
    stage.request_part_in(doomed, THREE, other, Mode::EX, scope);
    stage.request_part_in(doomed, THREE, one, Mode::EX, scope);
    if dies {
        stage.dies(THREE, false);
    }
    let closes = stage.request_part_in(survivor, TWO, other, Mode::EX, scope);
    for _ in 0..6 {
        stage.advance_time(crate::Config::default().patience);
    }
    stage.refusal(closes)
}

#[test]
fn the_scoped_locks_of_a_dead_node_cause_no_victim() {
    for transactions in [[2, 0], [2, 1]] {
        let refusals = [false, true].map(|dies| closed_by_a_survivor(transactions, dies));
        assert_eq!(refusals, [Some(Refusal::Deadlock), None], "{transactions:?}");
    }
}
