//! Admits the nodes of a large cluster that start together in batches. Every view that starts or ends an incarnation makes the lock
//! manager send a message between each pair of nodes, so one view per node would cost the cube of their number.
//!
//! Invariant: a node that starts alone does not wait.

use super::Core;
use crate::command::NodeIncarnation;
use crate::observers::wire::TRANSITIONS_MAX;
use crate::wire::Node;
use base::Time;
use std::time::Duration;

/// A batch is complete when no node has arrived for this long.
const QUIET: Duration = Duration::from_secs(1);
/// A batch waits at most this long, or half the failure timeout.
const WAIT_MAX: Duration = Duration::from_secs(15);
/// One message of the tree carries a whole batch, and a few other transitions.
const BATCH_MAX: usize = TRANSITIONS_MAX - 4;

/// The nodes that wait for one kind of transition.
#[derive(Clone, Debug, Default)]
pub(super) struct ArrivalBatch {
    size: usize,
    last_arrival: Option<Time>,
    opened: Option<Time>,
}

impl ArrivalBatch {
    pub(super) fn is_gathering(&self) -> bool {
        self.opened.is_some()
    }

    /// Empties `ready` while it should wait to grow to the size `full`.
    fn hold<T>(&mut self, now: Time, ready: &mut Vec<T>, full: usize, limit: Duration) {
        let is_crowded = self.last_arrival.is_some_and(|last| now.since(last) < QUIET);
        if ready.len() > self.size {
            (self.size, self.last_arrival) = (ready.len(), Some(now));
        }
        if is_crowded
            && (1..full).contains(&ready.len())
            && now.since(*self.opened.get_or_insert(now)) < limit
        {
            ready.clear();
        } else {
            (self.size, self.opened) = (0, None);
        }
    }
}

impl Core {
    /// Removes the changes that should wait for more nodes.
    pub(super) fn batch_arrivals(
        &mut self,
        now: Time,
        superseded: &mut Vec<NodeIncarnation>,
        rejoined: &mut Vec<Node>,
    ) {
        let view = self.known.view();
        let is_admitted = super::is_alive_in(view, self.me(), self.config.row.incarnation);
        let limit = match view.is_large() && view.is_watched() && is_admitted {
            true => WAIT_MAX.min(Duration::from_millis(self.timeouts.failure_ms.into()) / 2),
            false => Duration::ZERO,
        };
        let Some(master_state) = &mut self.master_state else { return };
        let absent = view.nodes.iter().filter(|row| !row.is_alive()).count();
        master_state.superseded.hold(now, superseded, BATCH_MAX, limit);
        master_state.rejoined.hold(now, rejoined, BATCH_MAX.min(absent), limit);
        rejoined.truncate(BATCH_MAX);
    }
}
