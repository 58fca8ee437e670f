//! What the tasks of one client have used, summed up until its session is over.
//!
//! Invariant: a task that ran is counted once: when its end is known, or when it is given up.

use crate::wire::StatusChange;
use crate::wire::usage::{COMMAND_BYTES_MAX, UsageRecord};
use base::NodeId;
use bytes::Bytes;

/// The accumulated resource usage of one session's tasks.
#[derive(Clone, Debug, Default)]
pub(in crate::daemon) struct SessionUsage {
    sum: UsageRecord,
}

impl SessionUsage {
    /// A task is being started; the first one names the command.
    pub fn starts(&mut self, argv: &[Bytes]) {
        if self.sum.command.is_empty() {
            self.sum.command = argv.join(&b' ');
            self.sum.command.truncate(COMMAND_BYTES_MAX);
        }
    }

    /// A task has ended.
    pub fn ended(&mut self, node: NodeId, ranks: u32, change: &StatusChange) {
        self.ran(node, ranks);
        let sum = &mut self.sum;
        sum.elapsed_ms = sum.elapsed_ms.max(change.elapsed_ms);
        sum.rss_peak_kib = sum.rss_peak_kib.max(change.rss_peak_kib);
        sum.user_us += change.user_us;
        sum.system_us += change.system_us;
        if sum.wait_status == 0 {
            sum.wait_status = change.wait_status;
        }
    }

    /// Counts a task that ran but whose exit will never be seen.
    pub fn lost(&mut self, node: NodeId, ranks: u32) {
        self.ran(node, ranks);
        self.sum.lost = self.sum.lost.saturating_add(ranks);
    }

    fn ran(&mut self, node: NodeId, ranks: u32) {
        self.sum.tasks = self.sum.tasks.saturating_add(ranks);
        if let Err(place) = self.sum.nodes.binary_search(&node.0) {
            self.sum.nodes.insert(place, node.0);
        }
    }

    /// The session is over: the record, without the time of day. `None` if nothing ran.
    pub fn finish(self, home: NodeId, uid: u32) -> Option<UsageRecord> {
        (self.sum.tasks > 0).then_some(UsageRecord { home: home.0, uid, ..self.sum })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn end(wait_status: u32, elapsed_ms: u64, user_us: u64) -> StatusChange {
        StatusChange {
            wait_status,
            elapsed_ms,
            user_us,
            rss_peak_kib: elapsed_ms,
            ended: true,
            ..StatusChange::default()
        }
    }

    #[test]
    fn tasks_are_summed_up_and_the_first_failure_is_told() {
        let mut usage = SessionUsage::default();
        usage.starts(&["sleep".into(), "9".into()]);
        usage.starts(&["other".into()]);
        usage.ended(NodeId(2), 1, &end(0, 30, 5));
        usage.ended(NodeId(1), 1, &end(0x300, 10, 7));
        usage.ended(NodeId(2), 1, &end(9, 20, 0));
        usage.lost(NodeId(3), 1);
        let finished = usage.finish(NodeId(1), 7).unwrap();
        assert_eq!(finished.command, b"sleep 9");
        assert_eq!((finished.tasks, finished.lost, finished.nodes), (4, 1, vec![1, 2, 3]));
        assert_eq!((finished.elapsed_ms, finished.user_us, finished.rss_peak_kib), (30, 12, 30));
        assert_eq!((finished.wait_status, finished.home, finished.uid), (0x300, 1, 7));
    }

    #[test]
    fn what_never_ran_leaves_no_record() {
        let mut usage = SessionUsage::default();
        usage.starts(&["nothing".into()]);
        assert_eq!(usage.finish(NodeId(1), 0), None);
    }
}
