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
const IDLE_POLLS_MAX: u32 = 256;
/// After this many event loop iterations without input on links outside the poll set, no such input is expected any more.
const MISS_TURNS: u32 = 64;
/// Polls of only this set between two epoll calls, while input on links outside the set is expected.
const MISS_FAST_POLLS: u32 = 3;

/// A recently active link.
struct PollEntry {
    id: LinkId,
    /// Fruitless polls since its last activity.
    idle_polls: u32,
}

/// The recently active links, the latest first.
#[derive(Default)]
pub struct PollSet {
    list: Vec<PollEntry>,
    /// Index of the link that is polled in addition to the latest.
    rotating: usize,
    /// Remaining full event loop iterations for which input on links outside the set is expected.
    miss_turns: u32,
    /// Polls of only this set since the last full event loop iteration.
    fast_polls: u32,
}

impl PollSet {
    /// The capacity of the set.
    pub const MAX: usize = 8;

    /// Moves a link to the front, because it may soon have input.
    pub fn touch(&mut self, id: LinkId) {
        if let Some(first) = self.list.first_mut().filter(|first| first.id == id) {
            first.idle_polls = 0;
            return;
        }
        self.forget(id);
        self.list.truncate(PollSet::MAX - 1);
        self.list.insert(0, PollEntry { id, idle_polls: 0 });
    }

    /// Records that a link had input, noting a miss if it is outside the set.
    pub fn note_input(&mut self, id: LinkId) {
        if !self.has(id) {
            self.miss_turns = MISS_TURNS;
        }
    }

    /// True if links outside the set may have had input since the last full event loop iteration.
    pub fn may_miss_some(&self) -> bool {
        self.miss_turns > 0 && self.fast_polls >= MISS_FAST_POLLS
    }

    /// Records a full event loop iteration, which has checked all links.
    pub fn full_turn(&mut self) {
        self.fast_polls = 0;
        self.miss_turns = self.miss_turns.saturating_sub(1);
    }

    /// Begins a fast poll, and returns the index of the link to poll in addition to the latest.
    pub fn begin_poll(&mut self) -> usize {
        self.fast_polls = self.fast_polls.saturating_add(1);
        self.rotating = if self.rotating + 1 < self.list.len() { self.rotating + 1 } else { 1 };
        self.rotating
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
    pub fn end_poll(&mut self) {
        if self.list.len() < 2 {
            return;
        }
        let mut first = true;
        self.list.retain_mut(|recent| {
            recent.idle_polls += 1;
            std::mem::take(&mut first) || recent.idle_polls <= IDLE_POLLS_MAX
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strangers_make_the_system_be_asked_until_none_come() {
        let mut poll_set = PollSet::default();
        poll_set.touch(LinkId(1));
        let fast_polls = |poll_set: &mut PollSet| {
            let mut count = 0;
            while count < 100 && !poll_set.may_miss_some() {
                poll_set.begin_poll();
                count += 1;
            }
            count
        };
        poll_set.note_input(LinkId(1));
        assert_eq!(fast_polls(&mut poll_set), 100);
        poll_set.note_input(LinkId(2));
        for _ in 1..MISS_TURNS {
            poll_set.full_turn();
            assert!(fast_polls(&mut poll_set) <= MISS_FAST_POLLS);
        }
        poll_set.full_turn();
        assert_eq!(fast_polls(&mut poll_set), 100);
    }

    #[test]
    fn glances_ask_all_others_in_turn() {
        let mut poll_set = PollSet::default();
        (0..4).for_each(|id| poll_set.touch(LinkId(id)));
        let asked: Vec<usize> = (0..6).map(|_| poll_set.begin_poll()).collect();
        assert_eq!(asked, [1, 2, 3, 1, 2, 3]);
    }
}
