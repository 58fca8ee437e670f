//! Tells the other nodes that have a file open of its size, before close(2) returns.
//!
//! Their kernels use the size that they have, without asking, for sendfile(2), splice(2) and page faults.

use super::MountState;
use crate::model::Error;
use crate::rpc::WRITING_HANDLE;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

/// The files that this node has not changed since it began to announce their size. The value is set once all have answered.
///
/// It saves the work for further descriptors of a file, such as those that child processes inherit.
#[derive(Default)]
pub struct Announcements(Mutex<HashMap<u64, Arc<std::sync::OnceLock<()>>>>);

impl Announcements {
    /// Called after each change of a file, and at its release.
    pub fn outdate(&self, ino: u64) {
        self.0.lock().remove(&ino);
    }

    fn is_complete(&self, ino: u64) -> bool {
        self.0.lock().get(&ino).is_some_and(|answered| answered.get().is_some())
    }
}

impl MountState {
    /// Whether another node may have the file open, and not know the size that this node has given it.
    pub(super) fn must_announce(&self, ino: u64, handle: u64) -> bool {
        handle & WRITING_HANDLE != 0
            && !self.idle_writers.contains(ino, handle)
            && self.client.may_be_shared(ino)
            && !self.announcements.is_complete(ino)
    }

    /// For a file that is open for writing.
    pub(super) async fn announce_size(&self, ino: u64) -> Result<(), Error> {
        let answered = self.announcements.0.lock().entry(ino).or_default().clone();
        self.client.announce_to_readers(ino).await?;
        let _ = answered.set(());
        Ok(())
    }

    /// For a change whose program cannot wait, or has been killed.
    pub(super) fn announce_in_background(&self, ino: u64) {
        if self.client.may_be_shared(ino) {
            let client = self.client.clone();
            service::task::spawn(async move { client.announce_to_readers(ino).await.is_ok() });
        }
    }
}
