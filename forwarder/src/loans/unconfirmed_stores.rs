//! Tells `ssi-init` whether a moved task's mounts may hold stores that their hosts lack.
//!
//! The kernel reports no failed write-back to `munmap` or an exit, and a signal comes too late for a process that is
//! exiting. So `ssi-init` withholds the task's success until the stores are confirmed. The reply to a probe says
//! whether a write-back has failed on the host. None has failed on its way, because a loan that is lost never returns.

use super::Hold;
use super::wire::{Call, CallKind};
use crate::sentinel::GuardedMount;
use futures_util::future::join_all;
use pm::loans::{STORES_CONFIRMED, STORES_UNCONFIRMED};
use rustix::io::Errno;
use std::collections::HashMap;
use std::sync::{Arc, Weak};

/// What has become of a mount's write-backs so far.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteBacks {
    Arrived,
    Failed,
    HostIsLost,
}

impl WriteBacks {
    pub async fn probe(hold: &Hold, mount: GuardedMount) -> WriteBacks {
        match hold.call(Call::of(CallKind::Probe, mount.device)).await {
            Ok(result) if result.number == 0 => WriteBacks::Arrived,
            Err(Errno::HOSTDOWN) => WriteBacks::HostIsLost,
            _ => WriteBacks::Failed,
        }
    }
}

#[derive(Default)]
pub(super) struct UnconfirmedStores {
    /// A hold that has been dropped belongs to a mount that has ended without a confirmation.
    mounts: HashMap<GuardedMount, Weak<Hold>>,
    /// The last notice. `None` before the task runs, and with an `ssi-init` of an older release.
    reported: Option<u8>,
    is_closed: bool,
}

impl UnconfirmedStores {
    pub fn start_reports(&mut self) {
        self.reported = Some(STORES_CONFIRMED);
    }

    pub fn add(&mut self, mount: GuardedMount, hold: &Weak<Hold>) {
        if !self.is_closed {
            self.mounts.entry(mount).or_insert_with(|| hold.clone());
        }
    }

    pub fn confirm(&mut self, mount: GuardedMount) {
        self.mounts.remove(&mount);
    }

    /// Confirms everything at the task's end. Later stores are those of children that it has not waited for.
    pub fn close(&mut self) {
        self.mounts.clear();
        self.is_closed = true;
    }

    /// Sends a notice if the state has changed. `send` returns whether it has succeeded.
    pub fn report(&mut self, send: impl FnOnce(u8) -> bool) {
        let notice = if self.mounts.is_empty() { STORES_CONFIRMED } else { STORES_UNCONFIRMED };
        if self.reported.is_some_and(|reported| reported != notice) && send(notice) {
            self.reported = Some(notice);
        }
    }

    /// True if all write-backs so far have arrived.
    pub fn probe_hosts(&self) -> impl Future<Output = bool> + use<> {
        let mounts: Option<Vec<(GuardedMount, Arc<Hold>)>> =
            self.mounts.iter().map(|(mount, hold)| Some((*mount, hold.upgrade()?))).collect();
        async move {
            let Some(mounts) = mounts else { return false };
            let found = join_all(mounts.iter().map(|(mount, hold)| WriteBacks::probe(hold, *mount))).await;
            found.iter().all(|each| *each == WriteBacks::Arrived)
        }
    }
}
