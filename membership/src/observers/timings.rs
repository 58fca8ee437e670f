//! The intervals, timeouts and sizes of observer mode.
//!
//! Invariant (checked by [`ObserverTimings::check`] and a test): a node's lease ends before it may be declared DOWN, and an inner
//! node of the tree stays within [`MESSAGES_PER_SECOND_MAX`].

use crate::wire::View;
use std::time::Duration;

#[doc(hidden)]
pub use crate::compat::observers_timings::*;

/// The default for the largest cluster that uses direct mode. Larger ones use the rings and the tree.
pub const DIRECT_MAX: u32 = 32;
/// The allowed range of the `direct_max` setting: fewer nodes could not observe one another, and direct mode costs too
/// much for more.
pub const DIRECT_MAX_RANGE: std::ops::RangeInclusive<u32> = 3..=256;
/// The maximum messages that a node sends and receives per second, without packet loss.
pub const MESSAGES_PER_SECOND_MAX: u64 = 150;
/// The maximum number of nodes that a message may list.
pub const MEMBERS_MAX: usize = 65_536;

/// The parameters of observer mode, which must be the same on every node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ObserverTimings {
    /// The number of observers of each node (K).
    pub watchers: usize,
    /// The high watermark (H): this many alerts make a stable suspect.
    pub high: usize,
    /// The low watermark (L): this many alerts make an unstable suspect, which delays a proposal.
    pub low: usize,
    /// The interval between heartbeats from a node to the same observer. Its observers are staggered.
    pub heartbeat: Duration,
    /// An observer suspects a subject after this long without a heartbeat.
    pub silence: Duration,
    /// The interval between ticks.
    pub tick: Duration,
    /// The minimum interval between two alerts of one observer.
    pub alarm: Duration,
    /// The minimum interval between two batches of one relay.
    pub bundle: Duration,
    /// A standing alert is resent at this interval, in case it was lost.
    pub repeat: Duration,
    /// An alert expires after this long unless it is resent.
    pub alarm_life: Duration,
    /// A proposal waits until no new suspect has appeared for this long.
    pub settle: Duration,
    /// The longest that one unstable suspect delays a proposal.
    pub hold: Duration,
    /// A node that is a stable suspect for this long gets no more lease renewals, even if it replies to the master: its
    /// `ssi-init` hangs, and every process with it.
    pub hung: Duration,
    /// A proposal that had no effect is repeated after this long.
    pub again: Duration,
    /// An observer whose own loop is this late was paused or overloaded, and does not count that time against its subjects.
    pub late: Duration,
    /// The interval between rounds of the tree.
    pub round: Duration,
    /// The number of children of an inner node of the tree.
    pub fan_out: u64,
    /// A child that has not replied for this long is retried, and after twice that is bypassed. After half of it, a node whose
    /// subtree is incomplete sends a partial acknowledgement.
    pub hop: Duration,
    /// The interval between an inner node's partial acknowledgements.
    pub report: Duration,
    /// The length of a lease, from when its holder sent the acknowledgement that renewed it.
    pub lease: Duration,
    /// The margin for clock drift, which the master adds to `lease`.
    pub drift: Duration,
}

impl Default for ObserverTimings {
    fn default() -> ObserverTimings {
        let ms = Duration::from_millis;
        ObserverTimings {
            watchers: 10,
            high: 8,
            low: 3,
            heartbeat: ms(400),
            silence: ms(1_250),
            tick: ms(25),
            alarm: ms(100),
            bundle: ms(250),
            repeat: ms(600),
            alarm_life: ms(1_500),
            settle: ms(100),
            hold: ms(700),
            hung: ms(2_000),
            again: ms(1_000),
            late: ms(200),
            round: ms(400),
            fan_out: 8,
            hop: ms(50),
            report: ms(75),
            lease: ms(1_300),
            drift: ms(60),
        }
    }
}

impl ObserverTimings {
    /// The timings for a cluster with this view. `lease` and `drift` never change, so lease safety does not depend on when each
    /// node adopts them; `Timeouts::lease_extension` bridges the longer rounds.
    pub(crate) fn for_view(self, view: &View) -> ObserverTimings {
        let factor = view.slowdown();
        ObserverTimings {
            heartbeat: self.heartbeat * factor,
            silence: self.silence * factor,
            repeat: self.repeat * factor,
            alarm_life: self.alarm_life * factor,
            settle: self.settle * factor,
            hold: self.hold * factor,
            late: self.late * factor,
            round: self.round * factor,
            hop: self.hop * factor,
            report: self.report * factor,
            ..self
        }
    }

    /// How long after the end of `lease` a node still counts as in contact with the master, so that it may miss one slow round.
    pub(crate) fn slack(&self) -> Duration {
        (self.round * 13 / 4).saturating_sub(self.lease)
    }

    /// The messages that an inner node with all its children sends and receives per second, without packet loss.
    pub fn messages_per_second(&self) -> u64 {
        let per_second =
            |length: Duration| 1_000_000 / u64::try_from(length.as_micros()).unwrap_or(u64::MAX).max(1);
        let heartbeats = 2 * self.watchers as u64 * per_second(self.heartbeat);
        let tree = 2 * (self.fan_out + 1) * per_second(self.round);
        heartbeats + tree
    }

    /// Checks the relations between the parameters.
    ///
    /// # Errors
    /// A description of the rule that they break.
    pub fn check(&self) -> Result<(), &'static str> {
        if self.low < 1 || self.low > self.high || self.high > self.watchers {
            return Err("1 <= low <= high <= watchers must hold");
        }
        if self.fan_out < 2 {
            return Err("a tree needs a fan-out of at least 2");
        }
        if self.silence < self.heartbeat * 2 {
            return Err("one lost heartbeat must not be an alarm");
        }
        if self.lease < self.round * 3 {
            return Err("one lost round must not cost a lease");
        }
        if self.alarm_life < self.repeat * 2 {
            return Err("one lost alarm must not be taken back");
        }
        if self.messages_per_second() > MESSAGES_PER_SECOND_MAX {
            return Err("an inner node of the tree has too many messages a second");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_hold_together() {
        assert_eq!(ObserverTimings::default().check(), Ok(()));
        let quiet = ObserverTimings::default().messages_per_second();
        assert!((50..=100).contains(&quiet), "{quiet}: the rest is for alarms and for the tree's repair");
    }

    #[test]
    fn numbers_that_break_a_rule_are_refused() {
        let good = ObserverTimings::default();
        for bad in [
            ObserverTimings { low: 9, ..good },
            ObserverTimings { high: 11, ..good },
            ObserverTimings { fan_out: 1, ..good },
            ObserverTimings { fan_out: 32, ..good },
            ObserverTimings { silence: good.heartbeat, ..good },
            ObserverTimings { lease: good.round, ..good },
            ObserverTimings { alarm_life: good.repeat, ..good },
        ] {
            assert!(bad.check().is_err(), "{bad:?}");
        }
    }
}
