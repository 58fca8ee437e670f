//! Tells `ssi-init` whether a moved task's mounts may hold stores that their hosts lack.
//!
//! The kernel reports no failed write-back to `munmap` or an exit, and a signal comes too late for a process that is
//! exiting. So `ssi-init` withholds the task's success until the stores are confirmed. A host that answers a probe has
//! taken the write-backs before it, because a loan that is lost never returns.

use super::Hold;
use super::wire::HoldId;
use futures_util::future::join_all;
use pm::loans::{STORES_CONFIRMED, STORES_UNCONFIRMED};
use std::collections::HashMap;
use std::sync::{Arc, Weak};

#[derive(Default)]
pub(super) struct UnconfirmedStores {
    /// A hold that has been dropped belongs to a mount that has ended without its host.
    mounts: HashMap<HoldId, Weak<Hold>>,
    /// The last notice. `None` before the task runs, and with an `ssi-init` of an older release.
    reported: Option<u8>,
    is_closed: bool,
}

impl UnconfirmedStores {
    pub fn start_reports(&mut self) {
        self.reported = Some(STORES_CONFIRMED);
    }

    pub fn add(&mut self, id: HoldId, hold: &Weak<Hold>) {
        if !self.is_closed {
            self.mounts.entry(id).or_insert_with(|| hold.clone());
        }
    }

    pub fn confirm(&mut self, id: HoldId) {
        self.mounts.remove(&id);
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

    /// True if no host has been lost.
    pub fn probe_hosts(&self) -> impl Future<Output = bool> + use<> {
        let holds: Option<Vec<Arc<Hold>>> = self.mounts.values().map(Weak::upgrade).collect();
        async move {
            let Some(holds) = holds else { return false };
            !join_all(holds.iter().map(|hold| hold.is_lost())).await.contains(&true)
        }
    }
}
