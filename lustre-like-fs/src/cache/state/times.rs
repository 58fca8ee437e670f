//! Setting a file's mtime without waiting for its object servers.
//!
//! An object counts as written if its mtime differs from the one in the inode. So a time that is set holds only once
//! the inode has the objects' times after all earlier writes. Under an exclusive lock they are recorded afterwards.
//! Until then the time is *pending*: it is in the log, it uses the lock, and new writes wait.

use super::{CacheAttempt, CacheState};
use crate::cache::log::{PendingTime, Record};
use crate::cache::records::SizeAndMtime;
use crate::host::RequestTime;
use crate::model::{Attr, Handle, ObjectStat};
use crate::rpc::{MetadataCall, NamespaceOp, SetTime, SetTimes, Setattr, idempotent};
use base::limits::shrinkable;

/// With this many pending times, a further one waits for the object servers.
const PENDING_MAX: usize = 256;

impl CacheState {
    pub fn has_pending_time(&self, ino: u64) -> bool {
        self.log.contents.times.contains_key(&ino)
    }

    pub fn files_with_pending_times(&self) -> Vec<u64> {
        self.log.contents.times.keys().copied().collect()
    }

    /// Executes a `set` of mtime, if that is possible here and would otherwise wait. If no time was pending before, the
    /// caller must then call [`CacheState::record_time`]. `handle` is a new one: a restarted daemon resumes only locks
    /// of open files.
    pub fn defer_time(
        &mut self,
        now: RequestTime,
        set: &Setattr,
        handle: Handle,
        has_buffers: bool,
    ) -> Option<Attr> {
        let (ino, mtime) = (set.ino, set.mtime.map(|time| if time.now { now.wall } else { time.at })?);
        let entry = self.records.exclusive(ino).filter(|entry| !entry.is_being_revoked)?;
        let would_wait = entry.inode(ino)?.objects?.stale || has_buffers;
        let earlier = self.log.contents.times.get(&ino).and_then(|pending| pending.handle.clone());
        let has_room = earlier.is_some() || self.log.contents.times.len() < shrinkable(PENDING_MAX, 1);
        let before = self.attributes(ino).filter(|_| would_wait && has_room && set.mode.is_none())?;
        self.log_time(ino, PendingTime { mtime, handle: earlier.clone().or(Some(handle.clone())) });
        if earlier.is_none() {
            if !matches!(self.execute(now, &idempotent(NamespaceOp::Open(handle))), CacheAttempt::Done(Ok(_)))
            {
                self.log_time(ino, PendingTime::default());
                return None;
            }
            self.begin_use(now.steady, ino);
        }
        self.execute_for_time(now, &idempotent(NamespaceOp::Setattr(set.clone())));
        self.set_extent(ino, Some(SizeAndMtime { mtime, ctime: now.wall, ..SizeAndMtime::of(&before) }));
        self.attributes(ino)
    }

    /// Ends a pending time with the `stats` of the file's objects, which were taken after its buffers had been stored.
    pub fn record_time(&mut self, now: RequestTime, ino: u64, stats: Vec<ObjectStat>) {
        let Some(PendingTime { mtime, handle: Some(handle) }) = self.log.contents.times.get(&ino).cloned()
        else {
            return;
        };
        // The time is set again, because a buffer with inline data has replaced it. The cached one is later than the
        // pending one only after a write that does not wait: one that had its lock already, or the write-back of a
        // mapping.
        let extent = self.records.cached(ino).and_then(|entry| entry.extent);
        let mtime = Some(SetTime { now: false, at: extent.map_or(mtime, |extent| extent.mtime) });
        let ctime =
            self.records.cached(ino).and_then(|entry| entry.inode(ino)).map_or(now.wall, |inode| inode.ctime);
        let set = SetTimes { set: Setattr { ino, mtime, ..Setattr::default() }, stats };
        self.execute_for_time(RequestTime { wall: ctime, ..now }, &MetadataCall::SetTimes(set));
        self.execute_for_time(now, &MetadataCall::Close(handle));
        self.log_time(ino, PendingTime::default());
        self.end_use(ino);
    }

    /// Takes over the previous daemon's pending times, after its locks and writes. Returns the files for
    /// [`CacheState::record_time`].
    pub fn resume_times(&mut self, now: RequestTime) -> Vec<u64> {
        for (ino, PendingTime { mtime, .. }) in self.log.contents.times.clone() {
            match self.records.cached(ino).map(|entry| entry.extent) {
                Some(extent) => {
                    self.set_extent(ino, extent.map(|extent| SizeAndMtime { mtime, ..extent }));
                    self.begin_use(now.steady, ino);
                }
                // Without the handle, the time was either recorded or never set.
                None => self.log_time(ino, PendingTime::default()),
            }
        }
        self.files_with_pending_times()
    }

    /// Opening the handle has passed the check of the credit, and the rest of the work must not stop halfway.
    fn execute_for_time(&mut self, now: RequestTime, call: &MetadataCall) {
        let attempt = self.execute_with_credit(None, now, call, u64::MAX);
        let has_failed = !matches!(attempt, CacheAttempt::Done(Ok(_)));
        assert!(!(has_failed && cfg!(test)), "{call:?} failed under an exclusive lock");
        if has_failed {
            tracing::error!(?call, "a file's time could not be recorded under its exclusive lock");
        }
    }

    fn log_time(&mut self, ino: u64, pending: PendingTime) {
        self.log.append(Record { times: [(ino, pending)].into(), ..Record::default() });
    }
}
