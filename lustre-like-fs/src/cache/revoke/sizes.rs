//! Gives the kernel a file's size without waiting to be asked: sendfile(2) and page faults never ask.

use crate::cache::inodes::TruncationCount;
use crate::cache::{Backend, Cache};
use crate::host::FileMutex;
use crate::model::{Attr, Error};
use base::limits::shrinkable;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// The longest that a revocation waits for a file's size, in case an object server hangs. After that, the file's own
/// callers wait for it instead.
const SIZE_WAIT: Duration = Duration::from_secs(1);

/// Lets one update serve all announcements that came before it, as when many nodes close a file together.
#[derive(Default)]
pub struct SizeUpdates {
    turns: FileMutex,
    /// When the last successful update of a file began, while others wait for their turn.
    began: Mutex<HashMap<u64, Instant>>,
}

impl Cache {
    /// Returns when the kernel has the size of a file that another node may have extended.
    pub(super) async fn follow_growth(
        &self,
        client: &impl Backend,
        updates: &SizeUpdates,
        ino: u64,
    ) -> Result<(), Error> {
        let (SizeUpdates { turns, began }, arrived) = (updates, Instant::now());
        let turn = turns.lock(ino).await;
        let mut result = Ok(());
        if began.lock().get(&ino).is_none_or(|began| *began <= arrived) {
            let start = Instant::now();
            result = self.update_size(client, ino).await.inspect(|()| _ = began.lock().insert(ino, start));
        }
        drop(turn);
        if !turns.is_locked(ino) {
            began.lock().remove(&ino);
        }
        result
    }

    async fn update_size(&self, client: &impl Backend, ino: u64) -> Result<(), Error> {
        let fetched_at = self.kernel.truncations(ino);
        let size = match client.attributes(ino).await {
            Err(Error::Errno(Errno::NOENT)) => return Ok(()),
            attr => attr?.size,
        };
        // A write-back fills the rest of the page at the old end with zeros.
        self.kernel.write_back(ino).await;
        // A truncation that outdates this size brings a newer one.
        self.kernel.raise_size(ino, size, fetched_at).await;
        Ok(())
    }

    /// Called before a revocation invalidates a reader's pages, which makes the kernel ignore the size in the replies that are in
    /// flight. If the servers do not answer, the size of the latest reply replaces those that have been sent, and the
    /// others wait for [`Cache::make_up_size`].
    pub(super) async fn secure_size(&self, client: &impl Backend, ino: u64) {
        let fetched_at = self.kernel.truncations(ino);
        let size =
            match timeout(shrinkable(SIZE_WAIT, Duration::ZERO), Box::pin(client.attributes(ino))).await {
                Ok(Ok(attr)) => attr.size,
                _ => self.state().inodes.miss_size(ino).unwrap_or(0),
            };
        self.kernel.raise_size(ino, size, fetched_at).await;
    }

    /// Called before a reply with `attr`. Gives the kernel the size that [`Cache::secure_size`] could not get, if any.
    pub async fn make_up_size(
        &self,
        client: &impl Backend,
        attr: &Attr,
        fetched_at: TruncationCount,
    ) -> Result<(), Error> {
        let missed = {
            // An invalidation that comes after this finds the reply's size.
            let inodes = &mut self.state().inodes;
            inodes.update(attr);
            inodes.missed_sizes(attr.ino)
        };
        if missed > 0 {
            Box::pin(self.update_size(client, attr.ino)).await?;
            self.state().inodes.size_given(attr.ino, missed);
        }
        self.kernel.prepare_growth(attr, fetched_at).await;
        // The kernel ignores this reply, but its size may be from another node's write after the truncation.
        if self.kernel.truncations(attr.ino) != fetched_at
            && self.kernel.with_paged_file(attr.ino, |file| file.grows_to(attr.size)) == Some(true)
        {
            Box::pin(self.update_size(client, attr.ino)).await?;
        }
        Ok(())
    }
}
