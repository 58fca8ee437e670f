//! syncfs(2) on behalf of a client. The client's `ssid` asks for it by reading [`SYNC_ATTRIBUTE`](crate::SYNC_ATTRIBUTE).

use super::files::FileId;
use super::inodes::{Inode, reopen};
use super::tree::Tree;
use crate::wire::{Reply, RunId};
use rustix::fs::{self, FileType, OFlags};
use rustix::io::Result;

impl Tree {
    /// Syncs the filesystem of `inode`, and returns the length of an empty attribute.
    pub fn sync_filesystem(&self, client: RunId, inode: &Inode) -> Result<Reply> {
        // The kernel reports a failed writeback once to each open file, and the caller's is one of these.
        let ids: Vec<FileId> = inode.usage.lock().files.keys().filter(|id| id.0 == client).copied().collect();
        let files: Vec<_> = ids.into_iter().filter_map(|id| self.file(id).ok()).collect();
        for file in &files {
            let mut failure = file.sync_failure.lock();
            *failure = fs::syncfs(&file.fd).err().or(*failure);
        }
        files.iter().find_map(|file| *file.sync_failure.lock()).map_or(Ok(()), Err)?;
        if files.is_empty() && matches!(inode.kind, FileType::Directory | FileType::RegularFile) {
            fs::syncfs(reopen(&inode.fd, OFlags::RDONLY)?)?;
        }
        // A lent file may be on the cluster's filesystem, which this process's syncfs does not reach.
        if self.loan.is_some() {
            files.iter().try_for_each(|file| fs::fsync(&file.fd))?;
        }
        Ok(Reply::with(&[0; 8]))
    }
}
