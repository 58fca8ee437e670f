//! Decides how an inode that several clients want is shared. Pure.
//!
//! ```text
//! cached --4 revocations in 0.5 s--> contended: the server executes --all users keep changing its names--> cached by turns
//! ```

use crate::rpc::ClientId;
use std::collections::BTreeMap;
use std::time::Duration;

/// An inode counts as contended after this many revocations within the time window.
const REVOCATIONS_MAX: u32 = 4;
const WINDOW: Duration = Duration::from_millis(500);
/// An inode stays contended for this long after the last change that followed another client's access.
const CONTENDED_FOR: Duration = Duration::from_millis(100);
/// A turn is worth its handover if it changes this many names, and so many changes start the turns. The simulation has few names.
const CHANGES_PER_TURN: u32 = if cfg!(test) { 2 } else { 16 };
/// Each attempt at turns doubles the changes that the next one needs, up to this many times. Each good turn halves them.
const DOUBLINGS_MAX: u32 = 6;
/// With more clients, the wait for a turn would be too long.
const WRITERS_MAX: usize = 16;

/// What the server did to an inode for a client.
#[derive(Clone, Copy, PartialEq)]
pub enum InodeAccess {
    Read,
    Write,
    ChangeNames,
}

#[derive(Default)]
pub struct Contention {
    window_start: Duration,
    revocations: u32,
    until: Duration,
    last_user: Option<ClientId>,
    is_shared: bool,
    /// The users during the latest `changes` of names, and whether each has made one.
    users: BTreeMap<ClientId, bool>,
    changes: u32,
    doublings: u32,
    /// The clients that take turns, and until when.
    writers: Vec<ClientId>,
    turns_until: Duration,
}

impl Contention {
    pub fn is_contended(&self, now: Duration) -> bool {
        now < self.until
    }

    pub fn has_expired(&self, now: Duration) -> bool {
        now >= self.until.max(self.window_start + WINDOW).max(self.turns_until)
    }

    pub fn takes_turns(&self, now: Duration, client: ClientId) -> bool {
        now < self.turns_until && self.writers.contains(&client)
    }

    /// Counts a revocation that is not the regular end of a turn.
    pub fn count_revocation(&mut self, now: Duration) {
        if self.has_expired(now) {
            *self = Contention::default();
        }
        if self.revocations == 0 || now >= self.window_start + WINDOW {
            (self.window_start, self.revocations) = (now, 0);
        }
        self.revocations += 1;
        if self.revocations >= REVOCATIONS_MAX {
            self.until = now + CONTENDED_FOR;
            self.writers.clear();
        }
    }

    /// Records an access that the server executed.
    pub fn note_use(&mut self, now: Duration, client: ClientId, access: InodeAccess) {
        if !self.is_contended(now) {
            return;
        }
        self.is_shared |= self.last_user.replace(client) != Some(client);
        if access != InodeAccess::Read && std::mem::take(&mut self.is_shared) {
            self.until = now + CONTENDED_FOR;
        }
        *self.users.entry(client).or_default() |= access == InodeAccess::ChangeNames;
        self.changes += u32::from(access == InodeAccess::ChangeNames);
        if self.changes >= CHANGES_PER_TURN.max(2 * self.users.len() as u32) << self.doublings {
            self.consider_turns(now);
        }
    }

    /// A client that only reads would wait a whole round for each of its system calls, so it prevents the turns.
    fn consider_turns(&mut self, now: Duration) {
        let users = std::mem::take(&mut self.users);
        self.changes = 0;
        if users.len() <= WRITERS_MAX && users.values().all(|changes| *changes) {
            (self.writers, self.until, self.revocations) = (users.into_keys().collect(), now, 0);
            self.doublings = (self.doublings + 1).min(DOUBLINGS_MAX);
            self.prolong_turns(now);
        }
    }

    pub fn prolong_turns(&mut self, now: Duration) {
        self.turns_until = now + WINDOW;
    }

    /// A client that has made too few `changes` in its turn gets no further one.
    pub fn end_turn(&mut self, client: ClientId, changes: u32) {
        match changes >= CHANGES_PER_TURN {
            true => self.doublings = self.doublings.saturating_sub(1),
            false => self.writers.retain(|writer| *writer != client),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use InodeAccess::{ChangeNames, Read, Write};

    const NOW: Duration = Duration::from_secs(1);

    fn client(node: u32) -> ClientId {
        ClientId { node: base::NodeId(node), incarnation: 1 }
    }

    fn after_rounds_of(accesses: &[InodeAccess]) -> Contention {
        let mut contention = Contention::default();
        (0..REVOCATIONS_MAX).for_each(|_| contention.count_revocation(NOW));
        for _ in 0..100 {
            (1..).zip(accesses).for_each(|(node, access)| contention.note_use(NOW, client(node), *access));
        }
        contention
    }

    #[test]
    fn turns_are_for_few_clients_that_all_change_names() {
        let turns = after_rounds_of(&[ChangeNames; 2]);
        assert!(!turns.is_contended(NOW) && !turns.takes_turns(NOW + WINDOW, client(1)));
        assert_eq!([1, 2, 3].map(|node| turns.takes_turns(NOW, client(node))), [true, true, false]);
        for accesses in [&[Read, ChangeNames, ChangeNames][..], &[Write; 2], &[ChangeNames; WRITERS_MAX + 1]]
        {
            let contention = after_rounds_of(accesses);
            assert!(contention.is_contended(NOW) && !contention.takes_turns(NOW, client(2)));
        }
    }

    #[test]
    fn a_client_that_wastes_its_turn_gets_no_other() {
        let mut turns = after_rounds_of(&[ChangeNames; 2]);
        turns.end_turn(client(1), CHANGES_PER_TURN);
        turns.end_turn(client(2), CHANGES_PER_TURN - 1);
        assert_eq!([1, 2].map(|node| turns.takes_turns(NOW, client(node))), [true, false]);
    }
}
