//! Sends SIGBUS to the processes that map a loan's files, when the forwarder at either end of the loan is lost.

use super::unconfirmed_stores::WriteBacks;
use super::{Hold, Sequencer};
use crate::sentinel::{self, GuardedMount, Sentinel};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Notify;

/// How often a mount that has had a shared mapping checks its host and the sentinel.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub struct MappingGuard {
    sentinel: Arc<Sentinel>,
    mount: GuardedMount,
    /// The mount's FUSE device.
    connection: Arc<OwnedFd>,
    armed: Notify,
    /// Counts the reads for shared mappings.
    pages: AtomicU64,
    hold: Weak<Hold>,
    sequencer: Arc<Sequencer>,
}

impl MappingGuard {
    pub(super) fn new(
        hold: &Arc<Hold>,
        device: u64,
        connection: Arc<OwnedFd>,
        sequencer: Arc<Sequencer>,
    ) -> MappingGuard {
        let (sentinel, mount) = (hold.loans.sentinel.clone(), GuardedMount { device, serial: hold.id.0 });
        let (armed, pages) = Default::default();
        MappingGuard { sentinel, mount, connection, armed, pages, hold: Arc::downgrade(hold), sequencer }
    }

    /// Precedes each page that goes to a shared mapping.
    pub async fn arm(&self, is_writable: bool) {
        self.pages.fetch_add(1, Relaxed);
        if is_writable {
            self.sequencer.change_stores(|stores| stores.add(self.mount, &self.hold));
        }
        self.keep_sentinel().await;
        self.armed.notify_one();
    }

    async fn keep_sentinel(&self) {
        if let Err(error) = self.sentinel.guard(self.mount, &self.connection).await {
            tracing::warn!("cannot start ssi-sentinel, and will try again: {error}");
        }
    }

    /// Guards the mappings until `serving` ends, which it does with the mount.
    pub(super) async fn during(&self, hold: &Hold, serving: impl Future<Output = ()>) {
        let mut serving = std::pin::pin!(serving);
        tokio::select! {
            () = &mut serving => {}
            () = self.signal_if_host_is_lost(hold) => serving.await,
        }
    }

    /// Follows the close of the mount's files.
    pub(super) async fn release(&self, hold: &Hold) {
        if self.pages.load(Relaxed) > 0 {
            self.sentinel.release(self.mount).await;
            self.check_host(hold).await;
        }
    }

    /// False if the host is lost. This confirms the stores if they have arrived, and no more can be on their way.
    async fn check_host(&self, hold: &Hold) -> bool {
        let pages = self.pages.load(Relaxed);
        let is_idle = hold.mount.get().is_none_or(|mount| !mount.has_writable_mappings());
        let found = WriteBacks::probe(hold, self.mount).await;
        self.sequencer.change_stores(|stores| {
            if found == WriteBacks::Arrived && is_idle && self.pages.load(Relaxed) == pages {
                stores.confirm(self.mount);
            }
        });
        found != WriteBacks::HostIsLost
    }

    async fn signal_if_host_is_lost(&self, hold: &Hold) {
        self.armed.notified().await;
        while self.check_host(hold).await {
            tokio::time::sleep(CHECK_INTERVAL).await;
            self.keep_sentinel().await;
        }
        let (device, host) = (self.mount.device, hold.loan.host);
        tracing::warn!(
            "moved processes that have mapped files of node {host} get SIGBUS: those files are lost"
        );
        let _ = service::task::spawn_blocking(move || sentinel::signal_mappers(|file| file.device == device))
            .await;
    }
}
