//! Ends a program for which the kernel would ask for one page for ever.
//!
//! `MAP_POPULATE` and `mlock` repeat a failed read until it succeeds, and no signal but SIGKILL ends that loop.

use crate::model::Error;
use crate::mount::Requester;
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

    /// To be called with the result of each read that fills the page cache.
    pub async fn note_fill(&self, from: Requester<'_>, offset: u64, error: Option<&Error>) {
        match error.filter(|error| is_lasting(error)) {
            Some(error) if self.add(from.header.pid, from.header.nodeid, offset) > FAULT_ATTEMPTS => {
                Box::pin(self.kill_if_populating(from, error)).await
            }
            Some(_) => {}
            None => _ = self.0.lock().remove(&from.header.pid),
        }
    }

    async fn kill_if_populating(&self, from: Requester<'_>, error: &Error) {
        let (thread, ino) = (from.header.pid, from.header.nodeid);
        // The open directory keeps the signal from a later process with the same pid.
        let Ok(process) = File::open(from.processes.procfs().join(thread.to_string())) else { return };
        if from.is_populating().await {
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
