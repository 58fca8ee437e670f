//! Keeps room in the lock table, by recalling locks from the clients that have most. Pure.
//!
//! Only a client knows which of its locks are idle, so it is told just how many to give up. If it falls far short, the
//! leader revokes locks of its own choice: the client may be of an older release, or may never have got those grants.

use super::Coordinator;
use crate::namespace::Store;
use crate::rpc::{ClientId, Revoke};
use std::collections::BTreeMap;
use std::time::Duration;

/// Recalls begin above the first number of sixteenths of the table, and aim at the second.
const SIXTEENTHS: [usize; 2] = [14, 13];
/// The most locks of one recall.
const RECALL_MAX: usize = 32_768;
/// The leader's own choice ends with the part of the table in which it has looked at this many locks.
const LOOKS_MAX: usize = 1 << 15;
/// The most rounds of recalls that a client is left out of.
const PAUSE_MAX: u64 = 128;

/// The back-off for a client whose locks are on open files. Asking it again would only cost both sides a search.
#[derive(Default)]
struct Pause {
    rounds: u64,
    last_round: u64,
    /// It ends early if the client has more locks than this.
    held_max: usize,
}

#[derive(Default)]
pub struct Recalls {
    round: u64,
    pauses: BTreeMap<ClientId, Pause>,
    /// The clients that have been asked, each with how many of its locks had ended by then.
    asked: BTreeMap<ClientId, usize>,
    /// Those that have fallen short, and by how many locks.
    short: BTreeMap<ClientId, usize>,
    next_part: usize,
    /// How many locks have been recalled in this term.
    total: u64,
}

/// The most that each may keep, so that the largest of these holdings give up `excess` together.
fn level(mut held: Vec<usize>, excess: usize) -> usize {
    held.sort_unstable_by(|one, other| other.cmp(one));
    let mut sum = 0;
    let levels = held.iter().zip(1..).filter_map(|(own, count)| {
        sum += own;
        Some(sum.checked_sub(excess)? / count)
    });
    levels.max().unwrap_or(0)
}

impl<S: Store> Coordinator<S> {
    /// The locks in the table, the most that it should have, and those recalled so far.
    pub fn table_counts(&self) -> [u64; 3] {
        [self.table.holders().total() as u64, self.locks_max as u64, self.recalls.total]
    }

    pub fn locks_of(&self, client: ClientId) -> usize {
        self.table.holders().counts(client).held
    }

    fn fair_share(&self) -> usize {
        self.locks_max / self.sessions.len().max(1)
    }

    /// Whether caching `ino` is worthwhile, and there is room. A client may always have its fair share, so one that
    /// does not answer a recall ends only its own caching.
    pub(super) fn may_cache(&self, now: Duration, client: ClientId, ino: u64) -> bool {
        let has_room = self.table.holders().total() < self.locks_max
            || self.locks_of(client) <= self.fair_share()
            || self.table.holder(ino, client).is_some();
        has_room && !self.table.is_contended(now, ino)
    }

    pub fn needs_room(&self) -> bool {
        self.table.holders().total() > self.locks_max * SIXTEENTHS[0] / 16
    }

    /// Starts the recalls that are due.
    pub fn make_room(&mut self) {
        self.recalls.asked.retain(|client, _| self.sessions.contains_key(client));
        self.recalls.pauses.retain(|client, _| self.sessions.contains_key(client));
        self.recalls.round += 1;
        if !self.needs_room() {
            self.recalls.pauses.clear();
            return self.recalls.short.clear();
        }
        self.revoke_shortfalls();
        let excess = self.table.holders().total() - self.locks_max * SIXTEENTHS[1] / 16;
        let level = level(self.clients().map(|client| self.locks_of(client)).collect(), excess);
        for &client in self.sessions.keys() {
            let counts = self.table.holders().counts(client);
            let idle = counts.held.saturating_sub(level).min(RECALL_MAX) as u32;
            let is_paused =
                self.recalls.pauses.get(&client).is_some_and(|pause| {
                    self.recalls.round <= pause.last_round && counts.held <= pause.held_max
                });
            if idle > 0 && !is_paused && !self.recalls.asked.contains_key(&client) {
                self.recalls.asked.insert(client, counts.ended);

                self.table.send(client, Revoke { idle: Some(idle), ..Revoke::default() });
            }
        }
    }

    /// The client has confirmed a recall of `idle` locks, or with 0 the revocation that followed one.
    pub(super) fn recall_confirmed(&mut self, client: ClientId, idle: usize) {
        let Some(before) = self.recalls.asked.remove(&client) else { return };
        let lacking = idle.saturating_sub(self.table.holders().counts(client).ended.saturating_sub(before));
        self.recalls.total += (idle - lacking) as u64;
        if 2 * lacking > idle {
            self.recalls.short.insert(client, lacking);
        } else if idle > 0 {
            self.recalls.pauses.remove(&client);
        }
    }

    /// Revokes locks on closed files, those of the oldest grants first. One look at the table serves all clients.
    fn revoke_shortfalls(&mut self) {
        let (short, holders, mut found, mut looks) =
            (std::mem::take(&mut self.recalls.short), self.table.holders(), Vec::new(), 0);
        for _ in 0..holders.parts() {
            if looks < LOOKS_MAX && !short.is_empty() {
                self.recalls.next_part = (self.recalls.next_part + 1) % holders.parts();
                let part = holders.in_part(self.recalls.next_part).inspect(|_| looks += 1);
                found.extend(
                    part.filter(|(_, held)| short.contains_key(&held.client))
                        .map(|(ino, held)| (held.client, held.number, ino)),
                );
            }
        }
        found.sort_unstable();
        for own in found.chunk_by(|one, other| one.0 == other.0) {
            let client = own[0].0;
            let closed = own.iter().map(|(.., ino)| *ino).filter(|ino| {
                let mut handles =
                    self.namespace.index.handles_of(crate::rpc::delegated_file(*ino).unwrap_or(*ino));
                handles.all(|(handle, _)| handle.node != client.node.0)
            });
            let locks = Vec::from_iter(
                closed.filter_map(|ino| self.table.begin_revocation(ino, client)).take(short[&client]),
            );
            if 2 * locks.len() < own.len().min(short[&client]) {
                let held_max = self.locks_of(client) + self.locks_max / 16;
                let pause = self.recalls.pauses.entry(client).or_default();
                let rounds = (2 * pause.rounds).clamp(1, PAUSE_MAX);
                *pause = Pause { rounds, last_round: self.recalls.round + rounds, held_max };
            }
            if !locks.is_empty() {
                self.recalls.asked.insert(client, 0);
                self.recalls.total += locks.len() as u64;
                self.table.send(client, Revoke { locks, turn: None, idle: Some(0) });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Handle, record};
    use crate::namespace::{MemoryStore, Namespace};
    use crate::rpc::{Callback, LockRef};
    use dlm::Mode;

    fn client(node: u32) -> ClientId {
        ClientId { node: base::NodeId(node), incarnation: 1 }
    }

    /// A table for 160 locks, in which the clients from 1 on have so many.
    fn with_locks(held: &[u64]) -> Coordinator<MemoryStore> {
        let mut server = Coordinator::new(Namespace::open(MemoryStore::default(), 0).unwrap(), 160);
        for (node, count) in (1..).zip(held) {
            server.admit(client(node)).unwrap();
            (0..*count).for_each(|ino| server.table.grant(ino, client(node), Mode::PR, ino));
        }
        server.make_room();
        server
    }

    fn recall(idle: u32) -> Callback {
        Callback::Revoke(Revoke { idle: Some(idle), ..Revoke::default() })
    }

    #[test]
    fn the_largest_holders_are_asked_once_before_the_table_is_full() {
        assert_eq!(with_locks(&[70, 60, 10]).take_callbacks(), []);
        let mut server = with_locks(&[76, 64, 10]);
        server.make_room();
        assert_eq!(server.take_callbacks(), [(client(1), recall(16)), (client(2), recall(4))]);
        (0..16).for_each(|ino| server.table.release(client(1), LockRef { ino, number: 99 }));
        server.confirmed(client(1), &recall(16));
        server.make_room();
        assert_eq!((server.take_callbacks(), server.table_counts()), (vec![], [134, 160, 16]));
    }

    #[test]
    fn a_client_that_ignores_a_recall_loses_its_oldest_locks() {
        let mut server = with_locks(&[150]);
        assert_eq!(server.take_callbacks(), [(client(1), recall(20))]);
        server.confirmed(client(1), &recall(20));
        server.make_room();
        let [(_, revocation)] = &server.take_callbacks()[..] else { panic!("not one callback") };
        assert_eq!(server.locks_of(client(1)), 150);
        server.confirmed(client(1), revocation);
        assert!((0..150).all(|ino| server.table.holder(ino, client(1)).is_some() == (ino >= 20)));
    }

    #[test]
    fn a_silent_client_that_fills_the_table_ends_only_its_own_caching() {
        let mut server = with_locks(&[200, 5]);
        assert_eq!([1, 2].map(|node| server.may_cache(Duration::ZERO, client(node), 1_000)), [false, true]);
        server.remove(client(1)).unwrap();
        assert_eq!(server.table_counts()[0], 5);
    }

    #[test]
    fn a_client_whose_files_are_open_is_asked_ever_less_often_until_it_takes_more_locks() {
        let mut server = with_locks(&[150]);
        let open = |ino| {
            (
                record::open_key(&Handle { ino, node: 1, incarnation: 1, handle: 2 }),
                Some(record::handle_value(false)),
            )
        };
        server.namespace.commit((0..150).map(open).collect()).unwrap();
        let mut asked = Vec::new();
        for round in 0..500 {
            for (client, callback) in server.take_callbacks() {
                server.confirmed(client, &callback);
                asked.push(round);
            }
            server.make_room();
        }
        assert_eq!(asked, [0, 3, 7, 13, 23, 41, 75, 141, 271, 401]);
        (150..161).for_each(|ino| server.table.grant(ino, client(1), Mode::PR, ino));
        server.make_room();
        assert_eq!(server.take_callbacks(), [(client(1), recall(31))]);
    }
}
