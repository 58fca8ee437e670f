//! Write-back errors: writes that were acknowledged and then lost. As on a local disk, each descriptor that was open before
//! the first report gets the error once from fsync, and until then from close.

use super::CacheState;
use crate::cache::log::{Record, UnsyncedObject};
use crate::rpc::{self, ObjectId};
use rustix::io::Errno;

impl CacheState {
    /// Records the loss of a write, or with `None` forgets it.
    pub fn set_failure(&mut self, ino: u64, errno: Option<Errno>) {
        if errno.is_some() || self.log.contents.failures.contains_key(&ino) {
            let code = errno.map_or(0, |errno| errno.raw_os_error().unsigned_abs());
            self.log.append(Record { failures: [(ino, code)].into(), ..Record::default() });
        }
    }

    /// The write error yet to be reported to the descriptor that FUSE request number `opened` opened.
    pub fn failure(&self, ino: u64, opened: u64) -> Option<Errno> {
        let reported = self.log.contents.reported.get(&ino);
        let is_due =
            reported.is_none_or(|reported| opened < reported.first && !reported.handles.contains(&opened));
        self.log.contents.failures.get(&ino).copied().filter(|_| is_due).map(rpc::errno_of)
    }

    /// Like [`CacheState::failure`], and marks the error as reported to that descriptor by FUSE request number `request`.
    pub fn take_failure(&mut self, ino: u64, opened: u64, request: u64) -> Option<Errno> {
        let errno = self.failure(ino, opened)?;
        let mut reported = self.log.contents.reported.get(&ino).cloned().unwrap_or_default();
        reported.first = if reported.handles.is_empty() { request } else { reported.first };
        reported.handles.push(opened);
        self.log.append(Record { reported: [(ino, reported)].into(), ..Record::default() });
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
}
