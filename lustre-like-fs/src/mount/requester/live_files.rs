//! Gets a reader the caching lock on a file that another node has open for writing, while that node does not write.
//!
//! The leader offers no such lock by itself, because a busy writer would have to revoke it at once. Nothing here
//! decides what a read returns: the next write revokes the lock, like any other.

use super::Requester;
use crate::cache::{LockDemand, now};
use crate::model::FileState;
use crate::rpc::{IoAccessMode, NamespaceOp, TRANSFER_BYTES_MAX, idempotent};
use std::time::Duration;

/// A smaller file is not read ahead, and so gains less than a handover costs. The simulation's files are small.
const FILE_BYTES_MIN: u64 = if cfg!(test) { 0 } else { TRANSFER_BYTES_MAX as u64 };
/// A large read counts as one more call for each of these.
const CALL_BYTES: u32 = if cfg!(test) { 4 << 10 } else { 128 << 10 };
/// The size needs all of the file's stores, and one that hangs must not hold up reads from the others.
const SIZE_WAIT: Duration = Duration::from_secs(1);

impl Requester<'_> {
    /// Called before each direct read. Asks for the lock, and for the size that bounds the read-ahead. Errors are left
    /// to the read, which needs neither.
    pub async fn cache_if_due(&self, handle: u64, size: u32, flags: i32) {
        let (client, ino) = (self.client, self.header.nodeid);
        let only_reads = flags & (libc::O_ACCMODE | libc::O_DIRECT) == libc::O_RDONLY;
        let Some(cache) = client.cache().filter(|_| only_reads) else { return };
        let is_large = cache.state().inodes.last_given(ino).is_some_and(|attr| attr.size > FILE_BYTES_MIN);
        if !is_large || !cache.is_caching_due(ino, handle, (1 + size / CALL_BYTES).into()) {
            return;
        }
        let state = || cache.state().file_state(ino);
        if matches!(state(), FileState::Unlocked | FileState::Reading) {
            let need = LockDemand::new(now().steady, ino, IoAccessMode::Read);
            let _ = self.lock(&LockDemand { prefers_caching: true, ..need }).await;
        }
        if state() == FileState::Caching && cache.state().attributes(ino).is_none() {
            let size = Box::pin(client.entry(idempotent(NamespaceOp::Getattr(ino))));
            let _ = tokio::time::timeout(SIZE_WAIT, size).await;
        }
    }
}
