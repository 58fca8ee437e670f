//! What reads and writes share: the file's cache lock, and their caller.

use super::RequestTask;
use crate::cache::{IoGuard, LockDemand};
use crate::model::Error;

impl RequestTask {
    pub(super) async fn lock(&self, need: &LockDemand) -> Result<Option<IoGuard>, Error> {
        let Some(cache) = self.client().cache() else { return Ok(None) };
        if cache.is_serving()
            && let Some(lock) = cache.try_io(need)
        {
            return Ok(Some(lock));
        }
        let _parked = self.pending.park();
        Box::pin(cache.io(need)).await.map(Some)
    }

    /// The calling thread, unless it is outside the mount's pid namespace.
    pub(super) fn thread(&self) -> Option<u32> {
        Some(self.header.pid).filter(|thread| *thread != 0)
    }
}
