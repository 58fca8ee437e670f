//! Write-back errors: writes that were acknowledged and then lost. As on a local disk, each descriptor that was open before
//! the first report gets the error once from fsync, and until then from close.

use super::CacheState;
use crate::cache::log::{ANY_FILE, FailureReports, Record, UnsyncedObject};
use crate::model::ObjectId;
use crate::rpc;
use crate::rpc::local::SyncCaller;
use base::limits::shrinkable;
use rustix::io::Errno;
use rustix::time::{ClockId, clock_gettime};

/// Further callers of syncfs(2) are not recorded, so they get the error every time.
const SYNC_CALLERS_MAX: usize = 1_024;

/// The clock by which procfs states when a process started.
fn ticks_since_boot() -> u64 {
    let (now, rate) = (clock_gettime(ClockId::Boottime), rustix::param::clock_ticks_per_second());
    now.tv_sec.unsigned_abs() * rate + now.tv_nsec.unsigned_abs() * rate / 1_000_000_000
}

/// How many write errors there have been.
#[derive(Clone, Copy, PartialEq)]
pub struct FailureCount(u64);

impl CacheState {
    /// Records the loss of a write, or with `None` forgets it.
    pub fn set_failure(&mut self, ino: u64, errno: Option<Errno>) {
        if errno.is_some() || self.log.contents.failures.contains_key(&ino) {
            let code = errno.map_or(0, |errno| errno.raw_os_error().unsigned_abs());
            let failures = [(ino, code)].into_iter().chain(errno.map(|_| (ANY_FILE, code))).collect();
            self.log.append(Record { failures, ..Record::default() });
        }
    }

    /// The write error yet to be reported to the descriptor that FUSE request number `opened` opened.
    pub fn failure(&self, ino: u64, opened: u64) -> Option<Errno> {
        let reported = self.log.contents.reported.get(&ino);
        let is_due =
            reported.is_none_or(|reported| opened < reported.first && !reported.handles.contains(&opened));
        self.log.contents.failures.get(&ino).copied().filter(|_| is_due).map(rpc::errno_of)
    }

    /// To be called for each descriptor that is being opened.
    pub fn note_opening(&mut self, ino: u64, opened: u64) {
        let count = self.failure_count();
        if !self.log.contents.failures.contains_key(&ino) {
            self.opened_after_failure.remove(&ino);
        } else if self.opened_after_failure.get(&ino).is_none_or(|(known, _)| *known != count) {
            self.opened_after_failure.insert(ino, (count, opened));
        }
    }

    /// Like [`CacheState::failure`], unless the descriptor is known to be younger than the loss.
    pub fn failure_while_open(&self, ino: u64, opened: u64) -> Option<Errno> {
        let is_younger =
            |(count, first): &(FailureCount, u64)| *count == self.failure_count() && opened >= *first;
        self.failure(ino, opened).filter(|_| !self.opened_after_failure.get(&ino).is_some_and(is_younger))
    }

    /// Like [`CacheState::failure`], and marks the error as reported to that descriptor by FUSE request number `request`.
    pub fn take_failure(&mut self, ino: u64, opened: u64, request: u64) -> Option<Errno> {
        let contents = &self.log.contents;
        if contents.reported.get(&ino).is_some_and(|reported| reported.handles.contains(&request)) {
            // The last daemon died before it had sent its reply to this request.
            return contents.failures.get(&ino).copied().map(rpc::errno_of);
        }
        let is_merged = contents.merged_failures.is_some_and(|merged| merged.covers(ino, opened));
        if is_merged && !contents.failures.contains_key(&ino) {
            tracing::error!(
                ino,
                "more files have lost writes than this node can list; this one may be among them"
            );
            self.set_failure(ino, Some(Errno::IO));
        }
        let errno = self.failure(ino, opened)?;
        let mut reported = self.log.contents.reported.get(&ino).cloned().unwrap_or_default();
        reported.first = if reported.handles.is_empty() { request } else { reported.first };
        reported.handles.extend([opened, request]);
        self.log.append(Record { reported: [(ino, reported)].into(), ..Record::default() });
        Some(errno)
    }

    pub fn failure_count(&self) -> FailureCount {
        FailureCount(self.log.contents.failure_count)
    }

    /// The error for the syncfs(2) with the id `call`. Each user gets it once, and so does each descriptor of a process that
    /// started before the first report. A call also gets an error that has happened `since` it began, and a repeated call gets
    /// its error again.
    pub fn take_any_failure(
        &mut self,
        call: u64,
        caller: Option<SyncCaller>,
        since: FailureCount,
    ) -> Option<Errno> {
        let errno = rpc::errno_of(*self.log.contents.failures.get(&ANY_FILE)?);
        let Some(caller) = caller else { return Some(errno) };
        let unreported = || FailureReports { first: ticks_since_boot(), ..FailureReports::default() };
        let mut reported = self.log.contents.reported.get(&ANY_FILE).cloned().unwrap_or_else(unreported);
        let is_new = caller.started > reported.first;
        let has_heard =
            reported.callers.iter().any(|told| *told == caller || is_new && told.uid == caller.uid);
        if has_heard && !reported.handles.contains(&call) && self.failure_count() == since {
            return None;
        }
        if reported.callers.len() < shrinkable(SYNC_CALLERS_MAX, 1) {
            reported.handles.push(call);
            reported.callers.push(caller);
            self.log.append(Record { reported: [(ANY_FILE, reported)].into(), ..Record::default() });
        }
        Some(errno)
    }

    pub fn log_unsynced(&mut self, ObjectId { ino, stripe }: ObjectId, losses: Option<u64>) {
        self.log
            .append(Record { unsynced: vec![UnsyncedObject { ino, stripe, losses }], ..Record::default() });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::NodeId;

    #[test]
    fn every_descriptor_that_was_open_hears_of_a_loss_once_also_from_the_next_daemon() {
        let mut state = CacheState::new(NodeId(1), Box::new(vec![0; 4_096]));
        state.set_failure(7, Some(Errno::IO));
        assert_eq!([state.take_failure(7, 10, 30), state.take_failure(7, 10, 32)], [Some(Errno::IO), None]);
        let mut state = CacheState::new(NodeId(1), state.log.copy_area());
        assert_eq!([10, 20, 40].map(|opened| state.failure(7, opened)), [None, Some(Errno::IO), None]);
        state.set_failure(7, Some(Errno::NOSPC));
        assert_eq!([10, 20, 40].map(|opened| state.take_failure(7, opened, 50)), [Some(Errno::NOSPC); 3]);
    }

    #[test]
    fn an_fsync_that_the_next_daemon_repeats_fails_again() {
        let mut state = CacheState::new(NodeId(1), Box::new(vec![0; 4_096]));
        state.set_failure(7, Some(Errno::IO));
        assert_eq!(state.take_failure(7, 10, 30), Some(Errno::IO));
        let mut state = CacheState::new(NodeId(1), state.log.copy_area());
        assert_eq!([30, 32].map(|request| state.take_failure(7, 10, request)), [Some(Errno::IO), None]);
    }

    #[test]
    fn no_error_is_forgotten_when_the_table_is_full() {
        let mut state = CacheState::new(NodeId(1), Box::new(vec![0; 800_000]));
        state.set_failure(7, Some(Errno::IO));
        assert_eq!(state.take_failure(7, 10, 30), Some(Errno::IO));
        (100..40_000).for_each(|ino| state.set_failure(ino, Some(Errno::IO)));
        let mut state = CacheState::new(NodeId(1), state.log.copy_area());
        assert!(state.log.contents.failures.len() < 35_000);
        for ino in [7, 100, 5_000, 39_999] {
            let results = [50, 52].map(|request| state.take_failure(ino, 20, request));
            assert_eq!(results, [Some(Errno::IO), None], "{ino}");
        }
        assert_eq!(state.take_failure(40_000, 20, 60), None);
    }

    const OLD: SyncCaller = SyncCaller { uid: 1, pid: 10, descriptor: 3, started: 0 };
    const NEW: SyncCaller = SyncCaller { pid: 11, started: u64::MAX, ..OLD };

    #[test]
    fn syncfs_reports_a_loss_once_and_to_all_calls_that_are_under_way() {
        let mut state = CacheState::new(NodeId(1), Box::new(vec![0; 4_096]));
        let before = state.failure_count();
        assert_eq!(state.take_any_failure(1, Some(NEW), before), None);
        state.set_failure(7, Some(Errno::NOSPC));
        let after = state.failure_count();
        let calls = [(2, after), (3, before), (2, after), (4, after)];
        let failed =
            calls.map(|(call, since)| state.take_any_failure(call, Some(NEW), since) == Some(Errno::NOSPC));
        assert_eq!(failed, [true, true, true, false]);
        assert_eq!(state.take_failure(7, 10, 30), Some(Errno::NOSPC));
    }

    #[test]
    fn no_syncfs_takes_the_error_from_another_user_or_an_older_process() {
        let mut state = CacheState::new(NodeId(1), Box::new(vec![0; 200_000]));
        state.set_failure(7, Some(Errno::IO));
        let mut calls = 0..;
        let mut fails_twice = |caller| {
            state = CacheState::new(NodeId(1), state.log.copy_area());
            let since = state.failure_count();
            [(); 2].map(|()| state.take_any_failure(calls.next().unwrap(), caller, since).is_some())
        };
        for caller in [NEW, SyncCaller { uid: 2, ..NEW }, OLD, SyncCaller { descriptor: 4, ..OLD }] {
            assert_eq!(fails_twice(Some(caller)), [true, false], "{caller:?}");
        }
        assert_eq!(fails_twice(Some(SyncCaller { pid: 12, ..NEW })), [false; 2]);
        assert_eq!(fails_twice(None), [true; 2]);

        let since = state.failure_count();
        let mut fails =
            |call, uid| state.take_any_failure(call, Some(SyncCaller { uid, ..NEW }), since).is_some();
        assert!((100u32..1_200).all(|uid| fails(uid.into(), uid)));
        assert_eq!([fails(2_000, 100), fails(2_001, 1_199)], [false, true]);
    }
}
