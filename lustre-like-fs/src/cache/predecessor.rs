//! What a mount's previous daemon has left unfinished.

use crate::host::now;
use crate::rpc;
use std::collections::HashSet;
use std::time::Duration;
use tokio::sync::SetOnce;
use tokio::time::sleep;

pub struct Predecessor {
    /// Set when its changes and locks have been taken over.
    pub resumed: SetOnce<()>,
    /// Until this time the kernel may still use what it was allowed to cache.
    inherited_until: Duration,
    started: Duration,
    /// The requests that it may have executed.
    unanswered: HashSet<u64>,
}

impl Predecessor {
    pub(super) fn new(inherited_until: Duration, unanswered: &[u64]) -> Predecessor {
        let unanswered = unanswered.iter().map(|unique| unique & !fuse::abi::UNIQUE_RESEND).collect();
        Predecessor { resumed: SetOnce::new(), inherited_until, started: now().steady, unanswered }
    }

    /// Whether an earlier daemon has let the kernel cache something.
    pub fn has_cached(&self) -> bool {
        !self.inherited_until.is_zero()
    }

    /// Whether a request that arrived at time `then` may be part of a system call that began under the previous daemon.
    pub fn may_have_begun(&self, then: Duration) -> bool {
        self.has_cached() && then < self.started + rpc::KERNEL_VALID
    }

    /// Whether the previous daemon had already read this FUSE request.
    pub fn has_read(&self, sequence: u64) -> bool {
        self.unanswered.contains(&sequence)
    }

    /// Waits until everything that the previous daemon let the kernel cache has expired. It is not known what that was,
    /// so no lock may be given up earlier.
    pub(super) async fn outlive(&self) {
        if let Some(rest) = self.inherited_until.checked_sub(now().steady) {
            sleep(rest).await;
        }
    }
}
