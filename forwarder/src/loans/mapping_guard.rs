//! Sends SIGBUS to the processes that map a loan's files, when the forwarder at either end of the loan is lost.

use super::Hold;
use super::wire::{Call, CallKind};
use crate::sentinel::{self, GuardedMount, Sentinel};
use rustix::io::Errno;
use std::os::fd::OwnedFd;
use std::sync::Arc;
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
}

impl MappingGuard {
    pub(super) fn new(hold: &Hold, device: u64, connection: Arc<OwnedFd>) -> MappingGuard {
        let mount = GuardedMount { device, serial: hold.id.0 };
        MappingGuard { sentinel: hold.loans.sentinel.clone(), mount, connection, armed: Notify::new() }
    }

    /// Precedes each page that goes to a shared mapping.
    pub async fn arm(&self) {
        if let Err(error) = self.sentinel.guard(self.mount, &self.connection).await {
            tracing::warn!("cannot start ssi-sentinel, and will try again: {error}");
        }
        self.armed.notify_one();
    }

    /// Guards the mappings until `serving` ends, which it does with the mount.
    pub(super) async fn during(&self, hold: &Hold, serving: impl Future<Output = ()>) {
        let mut serving = std::pin::pin!(serving);
        tokio::select! {
            () = &mut serving => {}
            () = self.signal_if_host_is_lost(hold) => serving.await,
        }
    }

    pub(super) async fn release(&self) {
        self.sentinel.release(self.mount).await;
    }

    async fn signal_if_host_is_lost(&self, hold: &Hold) {
        self.armed.notified().await;
        while hold.call(Call::of(CallKind::Probe, 0)).await != Err(Errno::HOSTDOWN) {
            tokio::time::sleep(CHECK_INTERVAL).await;
            self.arm().await;
        }
        let (device, host) = (self.mount.device, hold.loan.host);
        tracing::warn!(
            "moved processes that have mapped files of node {host} get SIGBUS: those files are lost"
        );
        let _ = service::task::spawn_blocking(move || sentinel::signal_mappers(|file| file.device == device))
            .await;
    }
}
