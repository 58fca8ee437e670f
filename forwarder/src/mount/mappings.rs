//! The borrower's part in keeping shared mappings of lent files coherent. `server::mappings` has the rules.

use super::Mount;
use super::call::Call;
use crate::wire::{ANY_INODE, Request};
use rustix::process::{PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use std::path::Path;
use std::time::Duration;
use tokio::task::spawn_blocking;

/// A page fault can hold the lock that reading its process's mappings needs.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(1);

fn mapped_by(process: &Path, device: u64) -> Vec<u64> {
    let all = pm::loans::shared_mappings(process).into_iter();
    all.filter(|(file, _)| file.device == device).map(|(file, _)| file.number).collect()
}

fn signal_mappers(device: u64, inode: u64) {
    for (pid, directory) in crate::sys::other_processes() {
        if let Ok(pidfd) = pidfd_open(pid, PidfdFlags::empty())
            && mapped_by(&directory, device).contains(&inode)
        {
            let _ = pidfd_send_signal(pidfd, Signal::BUS);
        }
    }
}

impl Call {
    /// FUSE does not say whether a page is read for a shared mapping.
    pub async fn mapped_inodes(&self) -> Vec<u64> {
        let Some(device) = self.mount.lender.as_ref().map(|lender| lender.device) else { return Vec::new() };
        let caller = format!("/proc/{}", self.header.pid);
        let inspection = spawn_blocking(move || mapped_by(caller.as_ref(), device));
        tokio::time::timeout(INSPECTION_TIMEOUT, inspection)
            .await
            .ok()
            .and_then(Result::ok)
            .unwrap_or(vec![ANY_INODE])
    }
}

impl Mount {
    pub async fn recall(&self, request: Request) {
        match request.mapped.first() {
            Some(&inode) => _ = spawn_blocking(move || signal_mappers(request.mount, inode)).await,
            None => self.drop_pages(request.file, 0).await,
        }
    }
}
