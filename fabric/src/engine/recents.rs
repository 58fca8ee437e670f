//! The poll set: the links that most recently received data or sent a request. A spinning driver polls these without calling
//! epoll.
//!
//! Links that sent a request are included because a client that calls more peers in rotation than the set holds would otherwise
//! never poll the link on which its reply arrives. Polling a socket is a system call, so a fast poll checks two: the latest, and
//! one of the others in rotation. While links outside the set have input, as when many nodes forward requests, epoll is called
//! more often.
//! Invariant: the set is bounded and has no duplicates.

use crate::session::LinkId;

/// Fruitless polls after which a link leaves the set.
const QUIET_MAX: u32 = 256;
/// Full turns without input from outside the set, after which none is expected any more.
const STRANGE_TURNS: u32 = 64;
/// Fast polls between two full turns while input from outside the set is expected.
const STRANGE_GLANCES: u32 = 3;

/// A recently active link.
struct Recent {
    id: LinkId,
    /// Fruitless polls since its last activity.
    quiet: u32,
}

/// The recently active links, the latest first.
#[derive(Default)]
pub struct Recents {
    list: Vec<Recent>,
    /// Index of the link that is polled in addition to the latest.
    beside: usize,
    /// Remaining full turns for which input from outside the set is expected.
    strange_turns: u32,
    /// Fast polls since the last full turn.
    glances: u32,
}

impl Recents {
    /// The capacity of the set.
    pub const MAX: usize = 8;

    /// Moves a link to the front, because it may soon have input.
    pub fn remember(&mut self, id: LinkId) {
        if let Some(first) = self.list.first_mut().filter(|first| first.id == id) {
            first.quiet = 0;
            return;
        }
        self.forget(id);
        self.list.truncate(Recents::MAX - 1);
        self.list.insert(0, Recent { id, quiet: 0 });
    }

    /// Records that a link had input, noting a miss if it is outside the set.
    pub fn found(&mut self, id: LinkId) {
        if !self.has(id) {
            self.strange_turns = STRANGE_TURNS;
        }
    }

    /// True if links outside the set may have had input since the last full turn.
    pub fn may_miss_some(&self) -> bool {
        self.strange_turns > 0 && self.glances >= STRANGE_GLANCES
    }

    /// Records a full turn.
    pub fn full_turn(&mut self) {
        self.glances = 0;
        self.strange_turns = self.strange_turns.saturating_sub(1);
    }

    /// Begins a fast poll, and returns the index of the link to poll in addition to the latest.
    pub fn glance(&mut self) -> usize {
        self.glances = self.glances.saturating_add(1);
        self.beside = if self.beside + 1 < self.list.len() { self.beside + 1 } else { 1 };
        self.beside
    }

    pub fn forget(&mut self, id: LinkId) {
        self.list.retain(|recent| recent.id != id);
    }

    pub fn has(&self, id: LinkId) -> bool {
        self.list.iter().any(|recent| recent.id == id)
    }

    pub fn at(&self, place: usize) -> Option<LinkId> {
        self.list.get(place).map(|recent| recent.id)
    }

    /// Ends a poll: evicts the links that have stayed idle, except the latest.
    pub fn looked(&mut self) {
        if self.list.len() < 2 {
            return;
        }
        let mut first = true;
        self.list.retain_mut(|recent| {
            recent.quiet += 1;
            std::mem::take(&mut first) || recent.quiet <= QUIET_MAX
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strangers_make_the_system_be_asked_until_none_come() {
        let mut recents = Recents::default();
        recents.remember(LinkId(1));
        let glances = |recents: &mut Recents| {
            let mut count = 0;
            while count < 100 && !recents.may_miss_some() {
                recents.glance();
                count += 1;
            }
            count
        };
        recents.found(LinkId(1));
        assert_eq!(glances(&mut recents), 100);
        recents.found(LinkId(2));
        for _ in 1..STRANGE_TURNS {
            recents.full_turn();
            assert!(glances(&mut recents) <= STRANGE_GLANCES);
        }
        recents.full_turn();
        assert_eq!(glances(&mut recents), 100);
    }

    #[test]
    fn glances_ask_all_others_in_turn() {
        let mut recents = Recents::default();
        (0..4).for_each(|id| recents.remember(LinkId(id)));
        let asked: Vec<usize> = (0..6).map(|_| recents.glance()).collect();
        assert_eq!(asked, [1, 2, 3, 1, 2, 3]);
    }
}
