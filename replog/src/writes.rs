//! Tracks pending disk writes and the durable prefix of the log.
//!
//! Invariant: the log up to `WriteTracker::durable` is on disk *exactly as it is in memory now*, so a truncation lowers that
//! index.

use crate::ids::{Index, Ticket};
use std::collections::VecDeque;

/// The writes issued to the disk.
#[derive(Clone, Debug)]
pub struct Writes {
    ordered: VecDeque<(Ticket, Index)>,
    last: Ticket,
    done: Ticket,
    safe: Index,
}

impl Writes {
    /// Starts with no pending write, and the log durable up to `durable`.
    pub fn new(safe: Index) -> Writes {
        Writes { ordered: VecDeque::new(), last: Ticket(0), done: Ticket(0), safe }
    }

    /// The last durable index.
    pub fn safe(&self) -> Index {
        self.safe
    }

    /// The id of the last write issued.
    pub fn last(&self) -> Ticket {
        self.last
    }

    /// The id of the last write completed.
    pub fn done(&self) -> Ticket {
        self.done
    }

    /// Records that the log was truncated at `from`.
    pub fn truncated(&mut self, from: Index) {
        let left = from.before();
        self.safe = self.safe.min(left);
        self.ordered.iter_mut().for_each(|(_, upto)| *upto = (*upto).min(left));
    }

    /// Registers a write that will make the log durable up to `upto`.
    pub fn order(&mut self, upto: Index) -> Ticket {
        self.last = Ticket(self.last.0 + 1);
        self.ordered.push_back((self.last, upto));
        self.last
    }

    /// Records that this write and all earlier ones are durable.
    pub fn finished(&mut self, ticket: Ticket) {
        while let Some(&(first, upto)) = self.ordered.front().filter(|(first, _)| *first <= ticket) {
            self.done = first;
            self.safe = self.safe.max(upto);
            self.ordered.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_cut_is_not_safe_when_its_write_ends() {
        let mut writes = Writes::new(Index(3));
        let first = writes.order(Index(9));
        writes.truncated(Index(6));
        let second = writes.order(Index(7));
        writes.finished(first);
        assert_eq!((writes.safe(), writes.done()), (Index(5), first));
        writes.finished(second);
        assert_eq!(writes.safe(), Index(7));
        writes.truncated(Index(2));
        assert_eq!(writes.safe(), Index(1));
    }
}
