//! Wait-for cycles between clients, for listings.
//!
//! ```text
//!  in the tables:   owner --> Asker(A, r) --> Holder(B, r) --> owner      (on one node: owner --> owner)
//!  reported:        row of the wait      -------------------->  row of the grant, or of the wait ahead of it
//! ```
//!
//! All locks of a transaction count as one actor. Without a transaction, all locks of a process do, although another of its
//! threads might still release one.
//!
//! Invariant: each blocker in a cycle is the next edge's waiter, and the last blocker is the first waiter.

use crate::client::wire::{LockRow, WaitRow};
use crate::deadlock::{ObservedEdge, cycles};
use crate::event::{LockId, Owner, Transaction, WaitForActor};
use crate::node::AT_MASTER;
use crate::table::{Blocker, Edge};
use base::NodeId;
use std::collections::BTreeMap;

/// Marks an owner id that stands for a whole process.
const PROCESS: u64 = 1 << 63;

/// The cycles among these edges. `rows` are the client locks that the edges refer to.
pub fn client_cycles(observed_edges: &[ObservedEdge], rows: &[LockRow]) -> Vec<WaitRow> {
    let rows = RowIndex::of(observed_edges, rows);
    let named: Vec<ObservedEdge> = observed_edges.iter().map(|seen| rows.by_program(seen)).collect();
    let is_of_programs = |edges: &Vec<ObservedEdge>| edges.iter().any(|seen| is_user(seen.edge.waiter));
    let found = cycles(&named).into_iter().map(|cycle| cycle.edges).filter(is_of_programs);
    let waits = found.enumerate().flat_map(|(at, edges)| rows.waits(edges, at as u32 + 1));
    waits.collect()
}

fn is_user(actor: WaitForActor) -> bool {
    matches!(actor, WaitForActor::Owner(_) | WaitForActor::Transaction(_))
}

/// Finds the rows that edges refer to.
struct RowIndex<'a> {
    by_lock: BTreeMap<(NodeId, LockId), &'a LockRow>,
    /// Maps wait numbers to their locks.
    waiting: BTreeMap<(NodeId, u64), LockId>,
}

impl<'a> RowIndex<'a> {
    fn of(observed_edges: &[ObservedEdge], rows: &'a [LockRow]) -> RowIndex<'a> {
        let named = rows.iter().filter(|row| row.lock != 0);
        let by_lock = named.map(|row| ((NodeId(row.node), LockId(row.lock)), row)).collect();
        let users = observed_edges.iter().filter(|seen| is_user(seen.edge.waiter));
        let waiting = users.map(|seen| ((seen.site, seen.edge.wait), seen.edge.lock)).collect();
        RowIndex { by_lock, waiting }
    }

    /// The row of the waiting lock, if a client owns it.
    fn waiter(&self, seen: &ObservedEdge) -> Option<&'a LockRow> {
        let Edge { waiter, lock, .. } = seen.edge;
        self.by_lock.get(&(seen.site, lock)).filter(|_| is_user(waiter)).copied()
    }

    /// The row of the blocking lock, if a client owns it. A wait at a master refers to the master table's lock ids, which have no
    /// rows.
    fn blocker(&self, seen: &ObservedEdge) -> Option<&'a LockRow> {
        let Edge { lock, blocker, held, .. } = seen.edge;
        let in_the_way = match held {
            Blocker::Grant { lock, .. } => lock,
            Blocker::Wait(number) => *self.waiting.get(&(seen.site, number))?,
        };
        let is_here = is_user(blocker) && lock.0 & AT_MASTER == 0;
        self.by_lock.get(&(seen.site, in_the_way)).filter(|_| is_here).copied()
    }

    /// The edge with its actors replaced by their processes.
    fn by_program(&self, seen: &ObservedEdge) -> ObservedEdge {
        let waiter = program(seen.edge.waiter, self.waiter(seen));
        let blocker = program(seen.edge.blocker, self.blocker(seen));
        ObservedEdge { edge: Edge { waiter, blocker, ..seen.edge }, ..*seen }
    }

    /// Collapses a cycle into edges from each client's wait to the next client's lock.
    fn waits(&self, mut edges: Vec<ObservedEdge>, cycle: u32) -> Vec<WaitRow> {
        let first = edges.iter().position(|seen| is_user(seen.edge.waiter)).unwrap_or_default();
        edges.rotate_left(first);
        let mut waits = Vec::new();
        let mut waiter = None;
        for seen in &edges {
            if is_user(seen.edge.waiter) {
                waiter = self.waiter(seen).cloned();
            }
            if is_user(seen.edge.blocker) {
                waits.push(WaitRow {
                    waiter: waiter.take(),
                    blocker: self.blocker(seen).cloned(),
                    circle: cycle,
                });
            }
        }
        waits
    }
}

/// The actor of an explicit transaction, or else the lock's process.
fn program(actor: WaitForActor, row: Option<&LockRow>) -> WaitForActor {
    // A lock without a transaction gets an implicit one with the top bit set (see `Session::lock`).
    let is_named = matches!(actor, WaitForActor::Transaction(Transaction(number)) if number >> 63 == 0);
    match row {
        Some(row) if !is_named => {
            WaitForActor::Owner(Owner { node: NodeId(row.node), holder: PROCESS | u64::from(row.pid) })
        }
        _ => actor,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::Lockspace;
    use crate::key::Key;
    use crate::name::Name;

    fn key(name: &str) -> Key {
        Key::new(Lockspace(1), Name::new(name.as_bytes()).unwrap())
    }

    fn grant(lock: u64) -> Blocker {
        Blocker::Grant { lock: LockId(lock), token: lock }
    }

    fn sighting(
        site: u32,
        waiter: WaitForActor,
        lock: u64,
        blocker: WaitForActor,
        held: Blocker,
    ) -> ObservedEdge {
        let edge = Edge { waiter, lock: LockId(lock), wait: lock, blocker, held };
        ObservedEdge { site: NodeId(site), edge }
    }

    /// The implicit transaction of a client's lock.
    fn alone(node: u32, lock: u64) -> WaitForActor {
        WaitForActor::Transaction(Transaction(1 << 63 | u64::from(node) << 32 | lock))
    }

    fn row(node: u32, pid: u32, lock: u64) -> LockRow {
        LockRow { node, pid, lock, ..LockRow::default() }
    }

    fn pids(waits: &[WaitRow]) -> Vec<(u32, u32)> {
        let pid = |row: &Option<LockRow>| row.as_ref().map_or(0, |row| row.pid);
        waits.iter().map(|wait| (pid(&wait.waiter), pid(&wait.blocker))).collect()
    }

    /// Node 1 holds lock 1 and waits with 2; node 2 holds 3 and waits with 4. Node 3 masters both resources.
    fn over_two_nodes() -> Vec<ObservedEdge> {
        let (requester, holder) =
            (|n, r| WaitForActor::Asker(NodeId(n), key(r)), |n, r| WaitForActor::Holder(NodeId(n), key(r)));
        vec![
            sighting(1, alone(1, 2), 2, requester(1, "b"), grant(90)),
            sighting(3, requester(1, "b"), 1, holder(2, "b"), grant(2)),
            sighting(2, holder(2, "b"), 91, alone(2, 3), grant(3)),
            sighting(2, alone(2, 4), 4, requester(2, "a"), grant(92)),
            sighting(3, requester(2, "a"), 3, holder(1, "a"), grant(4)),
            sighting(1, holder(1, "a"), 93, alone(1, 1), grant(1)),
        ]
    }

    #[test]
    fn two_processes_of_two_nodes_are_told_without_what_is_between_them() {
        // Node 3, the master, also has client locks with the ids 1 and 2, which must not be mistaken for those in the cycle.
        let rows = [row(1, 10, 1), row(1, 10, 2), row(2, 20, 3), row(2, 20, 4), row(3, 30, 1), row(3, 30, 2)];
        let mut output = pids(&client_cycles(&over_two_nodes(), &rows));
        output.sort_unstable();
        assert_eq!(output, [(10, 20), (20, 10)]);
        // If four different processes own the locks, there is no known cycle.
        let rows = [row(1, 11, 1), row(1, 10, 2), row(2, 21, 3), row(2, 20, 4)];
        assert!(client_cycles(&over_two_nodes(), &rows).is_empty());
    }

    #[test]
    fn processes_of_one_transaction_are_one() {
        let transaction = |number| WaitForActor::Transaction(Transaction(number));
        let named = |seen: ObservedEdge| {
            let name = |actor| match actor {
                WaitForActor::Transaction(_) if seen.site == NodeId(1) => transaction(1),
                WaitForActor::Transaction(_) => transaction(2),
                actor => actor,
            };
            let (waiter, blocker) = (name(seen.edge.waiter), name(seen.edge.blocker));
            ObservedEdge { edge: Edge { waiter, blocker, ..seen.edge }, ..seen }
        };
        let observed_edges: Vec<ObservedEdge> = over_two_nodes().into_iter().map(named).collect();
        let rows = [row(1, 11, 1), row(1, 10, 2), row(2, 21, 3), row(2, 20, 4)];
        let mut output = pids(&client_cycles(&observed_edges, &rows));
        output.sort_unstable();
        assert_eq!(output, [(10, 21), (20, 11)]);
    }

    #[test]
    fn who_is_ahead_in_a_queue_is_found_by_its_wait() {
        let observed_edges = [
            sighting(1, alone(1, 5), 5, alone(1, 6), Blocker::Wait(6)),
            sighting(1, alone(1, 6), 6, alone(1, 7), grant(7)),
        ];
        let rows = [row(1, 50, 5), row(1, 60, 6), row(1, 50, 7)];
        assert_eq!(pids(&client_cycles(&observed_edges, &rows)), [(60, 50), (50, 60)]);
    }
}
