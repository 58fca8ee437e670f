//! Where and when a node's `ssi-init` sends UDP heartbeats.
//!
//! | case | targets | schedule |
//! |---|---|---|
//! | direct mode ([`View::is_watched`] is false) | the master candidates | all at once, every `interval` |
//! | observer mode, this incarnation is in the view | its ten observers | staggered, each every `heartbeat` |
//! | observer mode, this incarnation is not in the view yet | the master candidates | all at once |
//!
//! With staggering, a node's observers notice its silence one by one, over one interval. So when many nodes fail together, all
//! pass the low watermark before any reaches the high one, and one partition makes one transition.
//!
//! Invariant: each target gets one heartbeat per interval; a sender that is late does not catch up with a burst.

use super::roster::Roster;
use super::timings::ObserverTimings;
use crate::candidates;
use crate::timings::Timings;
use crate::wire::View;
use base::{Incarnation, NodeId, Time};
use std::ops::Range;
use std::time::Duration;

#[doc(hidden)]
pub use crate::compat::observers_heartbeat_targets::*;

/// The heartbeat targets of one incarnation in one view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeartbeatTargets {
    /// The targets, in sending order.
    pub listeners: Vec<NodeId>,
    /// The interval between heartbeats to one target.
    pub interval: Duration,
    /// True to spread the targets evenly over the interval, false to send to all at once.
    pub by_turns: bool,
}

impl HeartbeatTargets {
    /// The targets of this incarnation of `node` in `view`.
    pub fn of(
        view: &View,
        node: NodeId,
        incarnation: Incarnation,
        timings: &Timings,
        pace: &ObserverTimings,
    ) -> HeartbeatTargets {
        let incarnations =
            view.node(node).is_some_and(|row| row.is_alive() && row.incarnation() == incarnation);
        if view.is_watched() && incarnations {
            let targets = Roster::of(view, pace).watchers(node).collect();
            return HeartbeatTargets {
                listeners: targets,
                interval: pace.for_view(view).heartbeat,
                by_turns: true,
            };
        }
        let targets = candidates::of(view).into_iter().filter(|other| *other != node).collect();
        HeartbeatTargets { listeners: targets, interval: timings.for_view(view).interval, by_turns: false }
    }
}

/// The sending schedule of one `ssi-init`.
#[derive(Clone, Debug)]
pub struct HeartbeatSchedule {
    interval: Duration,
    count: usize,
    by_turns: bool,
    turn: usize,
    due: Time,
}

impl HeartbeatSchedule {
    /// Creates a schedule with no targets.
    pub fn new(now: Time) -> HeartbeatSchedule {
        HeartbeatSchedule { interval: Duration::ZERO, count: 0, by_turns: false, turn: 0, due: now }
    }

    /// Schedules a list of `count` targets, each once per `interval`.
    pub fn serve(&mut self, count: usize, interval: Duration, by_turns: bool) {
        (self.count, self.interval, self.by_turns) = (count, interval, by_turns);
        self.turn = self.turn.checked_rem(count).unwrap_or(0);
    }

    /// When the next heartbeat is due; `None` if there are no targets.
    pub fn due(&self) -> Option<Time> {
        (self.count > 0).then_some(self.due)
    }

    /// The indices of the targets that are due now; empty if none is.
    pub fn next(&mut self, now: Time) -> Range<usize> {
        if self.due().is_none_or(|due| now < due) {
            return 0..0;
        }
        let served = if self.by_turns { self.turn..self.turn + 1 } else { 0..self.count };
        let parts = if self.by_turns { u32::try_from(self.count).unwrap_or(u32::MAX) } else { 1 };
        let step = self.interval / parts;
        let next = self.due + step;
        self.due = if next > now { next } else { now + step };
        self.turn = (self.turn + 1) % self.count;
        served
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Node;

    const MS: Duration = Duration::from_millis(1);

    fn view(size: u32) -> View {
        let row = |id| Node { id, incarnation: 5, ..Node::default() };
        let nodes = (1..=size).map(row).collect();
        View { nodes, voters: vec![1, 2, 3], direct_max: 8, master: 1, ..View::default() }
    }

    fn aim(view: &View, node: u32, incarnation: u64) -> HeartbeatTargets {
        HeartbeatTargets::of(
            view,
            NodeId(node),
            Incarnation(incarnation),
            &Timings::default(),
            &ObserverTimings::default(),
        )
    }

    #[test]
    fn each_listener_is_served_once_an_interval_and_none_in_a_burst() {
        let mut heartbeats = HeartbeatSchedule::new(Time(0));
        assert_eq!(heartbeats.next(Time(0)), 0..0, "nobody to serve");
        heartbeats.serve(10, MS * 400, true);
        let mut served = Vec::new();
        for ms in 1..400u32 {
            served.extend(heartbeats.next(Time(0) + MS * ms));
        }
        served.sort_unstable();
        assert_eq!(served, (0..10).collect::<Vec<_>>());
        let late = Time(0) + MS * 5_000;
        assert_eq!(heartbeats.next(late).len(), 1);
        assert_eq!(heartbeats.next(late), 0..0, "no burst after a pause");
        assert_eq!(heartbeats.due(), Some(late + MS * 40));
        heartbeats.serve(3, MS * 50, false);
        assert_eq!(heartbeats.next(late + MS * 40), 0..3, "all at once");
        assert_eq!(heartbeats.due(), Some(late + MS * 90));
    }

    #[test]
    fn a_supervisor_serves_the_court_of_a_small_cluster_and_its_watchers_in_a_large_one() {
        let small = aim(&view(8), 7, 5);
        assert_eq!(small.listeners, [1, 2, 3, 4, 5].map(NodeId));
        assert!(!small.by_turns);
        let large = aim(&view(30), 7, 5);
        assert_eq!((large.listeners.len() >= 9, large.by_turns), (true, true));
        assert!(!large.listeners.contains(&NodeId(7)) && !large.listeners.contains(&NodeId(1)));
        assert_eq!(aim(&view(30), 7, 6).listeners, small.listeners, "a life that is not in the view yet");
        assert_eq!(aim(&view(30), 1, 5).listeners.len(), 10, "the master has watchers like the others");
    }
}
