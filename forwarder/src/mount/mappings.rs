//! The borrower's part in keeping shared mappings of lent files coherent. `server::mappings` has the rules.

use super::Mount;
use super::call::Call;
use crate::sys;
use crate::wire::Request;
use pm::loans::{ObjectId, shared_mappings};
use rustix::fs::{Mode, OFlags};
use service::task::spawn_blocking;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// A page fault can hold the lock that reading its process's mappings needs.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// Marks the open of a recall whose close only writes the pages back.
pub const KEEP_PAGES: OFlags = OFlags::NONBLOCK;

/// A borrowed file, as this node's kernel shows it.
#[derive(Clone, Copy)]
struct LocalFile {
    device: u64,
    /// `None` if it is the mount's root.
    number: Option<u64>,
}

impl LocalFile {
    fn is(self, object: ObjectId) -> bool {
        object.device == self.device && self.number.is_none_or(|number| number == object.number)
    }

    fn is_mapped_by(self, process: &Path) -> bool {
        shared_mappings(process).into_iter().any(|mapping| self.is(mapping.0))
    }

    /// Needs no request. Only the machine's root may follow the links of `map_files`.
    fn handle(self, process: &Path) -> Option<OwnedFd> {
        let links = ["fd", "map_files"]
            .into_iter()
            .flat_map(|name| process.join(name).read_dir())
            .flatten()
            .flatten();
        let mut handles = links
            .flat_map(|link| rustix::fs::open(link.path(), OFlags::PATH | OFlags::CLOEXEC, Mode::empty()));
        handles.find(|handle| ObjectId::cached(handle, "".as_ref()).is_ok_and(|object| self.is(object)))
    }
}

impl Call {
    /// FUSE does not say whether a page is read for a shared mapping.
    pub async fn is_mapped(&self) -> bool {
        let Some(file) = self.mount.local_file(self.header.nodeid) else { return false };
        if self.mount.files.lock().mapped(self.header.nodeid).is_some() {
            return true;
        }
        let (mount, inode, caller) =
            (self.mount.clone(), self.header.nodeid, PathBuf::from(format!("/proc/{}", self.header.pid)));
        let inspection = spawn_blocking(move || {
            let handle = file.is_mapped_by(&caller).then(|| file.handle(&caller));
            handle.map(|handle| mount.files.lock().note_mapped(inode, handle)).is_some()
        });
        !matches!(tokio::time::timeout(INSPECTION_TIMEOUT, inspection).await, Ok(Ok(false)))
    }
}

impl Mount {
    fn local_file(&self, inode: u64) -> Option<LocalFile> {
        Some(LocalFile { device: self.lender.as_ref()?.device, number: self.inodes.lock().number(inode) })
    }

    pub fn sequencer(&self) -> Option<&Arc<crate::loans::Sequencer>> {
        self.lender.as_ref().map(|lender| &lender.sequencer)
    }

    pub fn has_writable_mappings(&self) -> bool {
        self.files.lock().has_writable_mappings()
    }

    pub async fn recall(self: Arc<Self>, &Request { number, file: inode, invalidation, .. }: &Request) {
        let mount = self.clone();
        let start = || {
            service::task::spawn(async move {
                // Dropping writes one page at a time.
                mount.reopen(inode, KEEP_PAGES).await;
                if invalidation.is_some() {
                    mount.reopen(inode, OFlags::RDONLY).await;
                }
                mount.recalls.lock().remove(&number);
            });
            tokio::sync::watch::Sender::new(())
        };
        let mut running = self.recalls.lock().entry(number).or_insert_with(start).subscribe();
        let _ = running.changed().await;
    }

    /// An open writes back and drops the pages. So does a notification, but its sender keeps the FUSE device open, and would wait
    /// for ever if the forwarder were killed meanwhile.
    async fn reopen(self: &Arc<Self>, inode: u64, flags: OFlags) {
        let (mount, handle) = (self.clone(), self.files.lock().mapped(inode).flatten());
        let reopened = spawn_blocking(move || {
            let mut thread = 0;
            let result = sys::reopen_in_isolation(&*handle?, flags, |own| {
                thread = own;
                mount.recalling.lock().insert(own);
            });
            mount.recalling.lock().remove(&thread);
            result.ok()
        });
        if !matches!(reopened.await, Ok(Some(()))) {
            self.drop_pages(inode, 0).await;
        }
    }

    pub async fn signal_mappers(&self, inode: u64) {
        let is_known = |file: &LocalFile| file.number.is_some() || inode == fuse::ROOT_ID;
        let Some(file) = self.local_file(inode).filter(is_known) else { return };
        let _ = spawn_blocking(move || crate::sentinel::signal_mappers(|object| file.is(object))).await;
    }
}
