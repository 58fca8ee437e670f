//! What each thread's last request has found out. Pure.
//!
//! The kernel follows each lookup or create with requests for the same inode's attributes and ACL, in the same system
//! call, and these need not travel.

use fuse::abi::AttrOut;
use std::collections::HashMap;
use std::time::{Duration, Instant};

const RECENT_MAX: usize = 1024;

fn age_max() -> Duration {
    base::limits::shrinkable(Duration::from_millis(1), Duration::ZERO)
}

pub struct RecentReply {
    pub inode: u64,
    pub attributes: Option<AttrOut>,
    pub has_xattrs: bool,
    pub at: Instant,
}

/// By thread id.
#[derive(Default)]
pub struct RecentReplies(HashMap<u32, RecentReply>);

impl RecentReplies {
    /// The kernel's own requests have the thread id 0, and belong to no one system call.
    pub fn note(&mut self, thread: u32, reply: RecentReply) {
        if self.0.len() >= RECENT_MAX {
            self.0.clear();
        }
        self.0.extend((thread != 0).then_some((thread, reply)));
    }

    /// The reply that may answer the thread's request for `inode`. Any request ends the reply's use.
    pub fn take(&mut self, thread: u32, inode: u64, now: Instant) -> Option<RecentReply> {
        self.0.remove(&thread).filter(|last| last.inode == inode && now.duration_since(last.at) < age_max())
    }

    /// Another node has changed the inode.
    pub fn invalidate(&mut self, inode: u64) {
        self.0.retain(|_, reply| reply.inode != inode);
    }
}
