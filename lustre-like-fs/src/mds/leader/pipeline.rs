//! Decides what a log entry names as its predecessor while that is still being committed. Pure.
//!
//! A member applies an entry only if it names the index of the command before it. The log tells an index only after the
//! commit, so the second entry in flight guesses: the first will directly follow this leader's last known entry. Only
//! the first can be a command at that index, because every term begins with a blank entry. So the second is applied
//! only right after the first. A third guess could be met by the wrong entry, so at most two are in flight.

use crate::mds::log::AppendOutcome;
use std::collections::VecDeque;

pub struct Pipeline {
    /// The index of the last command that is known to be in the log.
    last: u64,
    /// That command is this leader's.
    is_own: bool,
    /// What the entries in flight have named.
    named: VecDeque<u64>,
}

#[derive(Debug, PartialEq)]
pub enum Verdict {
    Applied,
    /// A change of the group has taken the index that was guessed. The entry has to be proposed again.
    Misplaced,
    /// Another leader's entry has come between.
    Deposed,
}

impl Pipeline {
    pub fn new(base: u64) -> Pipeline {
        Pipeline { last: base, is_own: false, named: VecDeque::new() }
    }

    pub fn has_room(&self) -> bool {
        self.named.is_empty() || (self.is_own && self.named == [self.last])
    }

    /// Adds an entry, for which there must be room. Returns the index that it has to name.
    pub fn push(&mut self) -> u64 {
        let previous = self.last + self.named.len() as u64;
        self.named.push_back(previous);
        previous
    }

    /// Takes the outcome of the oldest entry.
    pub fn pop(&mut self, outcome: AppendOutcome) -> Verdict {
        let was_right = self.named.pop_front() == Some(self.last);
        (self.last, self.is_own) = (outcome.index, true);
        match (outcome.is_applied, was_right) {
            (true, _) => Verdict::Applied,
            #[cfg(test)]
            (false, false) if crate::sim::has(crate::sim::CanaryBug::TrustsGuessedIndex) => Verdict::Applied,
            (false, false) => Verdict::Misplaced,
            (false, true) => Verdict::Deposed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The log refuses entries, changes the group, and has terms of other leaders between two of this node.
    #[test]
    fn an_entry_is_applied_only_right_after_the_one_that_it_was_computed_on() {
        let (mut guessed, mut misplaced) = (0, 0);
        for seed in 0..2_000 {
            let (mut random, mut pipeline) = (base::Prng::new(seed), Pipeline::new(5));
            let (mut index, mut command, mut state, mut is_same_term) =
                (5 + random.below(2), 5, Some(0), true);
            let (mut flying, mut proposed, mut confirmed) = (VecDeque::new(), 0, 0);
            for _ in 0..40 {
                match random.below(20) {
                    0 | 1 => index += 1,
                    2 => (command, index, state, is_same_term) = (index + 2, index + 3, None, false),
                    step @ 3..13 if pipeline.has_room() => {
                        let is_applied = pipeline.push() == command;
                        proposed += 1;
                        if step == 3 {
                            flying.push_back(None);
                            continue;
                        }
                        (index, command) = (index + 1, index + 1);
                        if is_applied {
                            assert_eq!(state.replace(proposed), Some(proposed - 1), "seed {seed}");
                            guessed += flying.len();
                        }
                        flying.push_back(
                            (is_applied || is_same_term).then_some(AppendOutcome { index, is_applied }),
                        );
                    }
                    _ => match flying.pop_front().map(|outcome| outcome.map(|outcome| pipeline.pop(outcome)))
                    {
                        None => {}
                        Some(Some(Verdict::Applied)) => confirmed += 1,
                        Some(Some(Verdict::Misplaced)) => (proposed, misplaced) = (confirmed, misplaced + 1),
                        Some(_) => break,
                    },
                }
            }
        }
        assert!(guessed > 1_000 && misplaced > 100, "{guessed} {misplaced}");
    }
}
