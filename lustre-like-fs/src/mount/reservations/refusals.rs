//! Ends a program for which the kernel would ask for one page for ever.
//!
//! `MAP_POPULATE` and `mlock` repeat a failed read until it succeeds, and no signal but SIGKILL ends that loop.

use crate::model::Error;
use crate::mount::{ReplyResult, RequestTask};
use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::process::{Signal, pidfd_send_signal};
use std::collections::HashMap;
use std::fs::File;

/// A page fault asks at most twice for one page, after a read-ahead that may begin with the same page.
const FAULT_ATTEMPTS: u32 = 3;

/// By thread, its last read for the page cache, if that has failed.
#[derive(Default)]
pub struct Refusals(Mutex<HashMap<u32, RefusedRead>>);

struct RefusedRead {
    ino: u64,
    offset: u64,
    /// How often in a row it has failed.
    count: u32,
}

impl Refusals {
    /// Returns how often in a row this read has failed.
    fn add(&self, thread: u32, ino: u64, offset: u64) -> u32 {
        let mut reads = self.0.lock();
        let same = reads.get(&thread).filter(|read| (read.ino, read.offset) == (ino, offset));
        let count = same.map_or(1, |read| read.count.saturating_add(1));
        reads.insert(thread, RefusedRead { ino, offset, count });
        count
    }

    /// Whether the thread's last read was of this file, and has failed.
    pub(super) fn contains(&self, thread: u32, ino: u64) -> bool {
        self.0.lock().get(&thread).is_some_and(|read| read.ino == ino)
    }
}

impl RequestTask {
    /// Handles a FUSE read that fills the page cache.
    pub(in crate::mount) async fn fill_pages(
        &self,
        handle: u64,
        offset: u64,
        size: u32,
        flags: i32,
    ) -> ReplyResult {
        let (refusals, thread) = (&self.mount.refusals, self.header.pid);
        let result = self.read(handle, offset, size, flags, true).await;
        match &result {
            Err(error) if is_lasting(error) => {
                if refusals.add(thread, self.header.nodeid, offset) > FAULT_ATTEMPTS {
                    Box::pin(self.kill_if_populating(error)).await;
                }
            }
            _ => _ = refusals.0.lock().remove(&thread),
        }
        result
    }

    async fn kill_if_populating(&self, error: &Error) {
        let (thread, ino) = (self.header.pid, self.header.nodeid);
        // The open directory keeps the signal from a later process with the same pid.
        let Ok(process) = File::open(self.mount.processes.procfs().join(thread.to_string())) else { return };
        if self.is_populating().await {
            match pidfd_send_signal(&process, Signal::KILL) {
                Ok(()) => {
                    tracing::error!(ino, thread, %error, "killed a program whose MAP_POPULATE or mlock cannot end")
                }
                Err(errno) => {
                    tracing::debug!(ino, thread, %errno, "cannot kill a program that populates a mapping")
                }
            }
        }
    }
}

/// False for the errors of an outage, which a later attempt may get past.
fn is_lasting(error: &Error) -> bool {
    matches!(error, Error::Errno(Errno::DQUOT | Errno::NOSPC | Errno::IO))
}
