//! What is known of a log, and the rules for dropping its old content. Does no I/O.
//!
//! The messages here are stored: their tags never change.

use super::head::Head;
use prost::{Enumeration, Message};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// The claims of finished jobs are dropped whenever the number of claims is a multiple of this.
const PRUNE_EVERY: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
pub enum ClaimKind {
    /// The image of one process. Its claim holds while it exists.
    Image = 0,
    /// The directory of `ssirun --checkpoint`. Its claim holds while the job's record says running or saved.
    Job = 1,
}

/// A checkpoint that continues a log.
#[derive(Clone, PartialEq, Message)]
pub struct Claim {
    #[prost(enumeration = "ClaimKind", tag = "1")]
    kind: i32,
    #[prost(bytes = "vec", tag = "2")]
    path: Vec<u8>,
}

impl Claim {
    /// For the image of a process at this absolute path.
    pub fn image(path: &Path) -> Claim {
        Claim { kind: ClaimKind::Image.into(), path: path.as_os_str().as_bytes().into() }
    }

    pub(crate) fn job(directory: &Path) -> Claim {
        Claim { kind: ClaimKind::Job.into(), ..Claim::image(directory) }
    }

    pub(super) fn path(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.path))
    }
}

#[derive(Clone, PartialEq, Message)]
pub struct LogRecord {
    /// The latest comes last.
    #[prost(message, repeated, tag = "1")]
    pub claims: Vec<Claim>,
    /// The last job that the queue has started without emptying the log.
    #[prost(string, optional, tag = "2")]
    pub job: Option<String>,
    /// What the log had at that start, until a checkpoint claims it.
    #[prost(message, optional, tag = "3")]
    pub unclaimed: Option<Head>,
    /// What the log had before a checkpoint started afresh.
    #[prost(message, optional, tag = "4")]
    pub released: Option<Head>,
    /// That job must cut nothing off.
    #[prost(bool, tag = "5")]
    pub is_protected: bool,
    /// The latest claim was made after that start.
    #[prost(bool, tag = "6")]
    pub is_continued: bool,
}

impl LogRecord {
    pub fn claim(&mut self, claim: Claim) {
        self.claims.retain(|known| *known != claim);
        self.claims.push(claim);
        (self.unclaimed, self.is_continued) = (None, true);
    }

    /// Keeps the record of a large array small. An image is claimed before it exists, so its claim stays.
    pub fn prune(&mut self, holds: impl Fn(&Claim) -> bool) {
        if self.claims.len().is_multiple_of(PRUNE_EVERY) {
            self.claims.retain(|claim| claim.kind() == ClaimKind::Image || holds(claim));
        }
    }

    /// False if the log is kept for a checkpoint that makes no claims, of which nothing tells that it is done.
    pub fn knows_origin(&self) -> bool {
        !self.claims.is_empty() || self.unclaimed.is_some() || self.released.is_some()
    }

    /// `job` starts behind the old content, which stays for good without a `head`.
    pub fn keep(&mut self, job: String, head: Option<Head>) {
        (self.job, self.is_protected, self.is_continued) = (Some(job), head.is_none(), false);
        self.unclaimed = head;
    }

    fn unwanted(self) -> Option<Head> {
        self.unclaimed.or(self.released).filter(|_| !self.is_protected)
    }

    /// A checkpoint starts afresh, or is done.
    pub fn release(&mut self, holds: impl Fn(&Claim) -> bool) {
        if !self.claims.iter().any(holds) {
            self.released = std::mem::take(self).unwanted();
        }
    }

    /// `job` has succeeded. Returns what is to be cut off.
    pub fn close(&mut self, job: &str, holds: impl Fn(&Claim) -> bool) -> Option<Head> {
        // A job that has started later may still need the old content, and closes the log in its turn.
        if self.job.as_ref().is_some_and(|last| last != job) || self.claims.iter().any(holds) {
            return None;
        }
        let mut closed = std::mem::take(self);
        // The claim of a finished launch stays, so that a job that is refused its directory cannot empty the log.
        if let Some(claim) = closed.claims.pop().filter(|_| closed.is_continued) {
            self.claim(claim);
        }
        closed.unwanted()
    }
}
