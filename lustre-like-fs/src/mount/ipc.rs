//! The mount's part in sockets and FIFOs that join nodes; see docs/design/ipc.md.
//!
//! The *host* of either is the node whose kernel has the object. The inode's device number, which the kernel ignores for these
//! types, names it; 0 means none. The kernel sends no request for connect(2) or for opening a FIFO, but it checks permissions
//! first. So attributes that it may not cache bring a GETATTR at that moment, with no directory locked.

mod handover;
mod hosting;
mod synthetic;
mod system_call;

pub use super::mapped_buffers::{deliver, deliver_to_thread};
pub use super::processes::Relays;
pub(super) use handover::serve_handovers;
pub(super) use hosting::FifoState;

use super::RequestTask;
use crate::model::{Attr, Error, KIND_MASK};
use fuse::EntryOut;
use rustix::io::Errno;
use std::time::Duration;
use system_call::SystemCall;

/// An unlisted directory in the root, for the daemons' user outside the node view. It has each socket and FIFO under its inode number.
pub const INODE_DIRECTORY: &str = ".ssi-inodes";
/// Binding a socket to this and an inode number, in that directory, binds it to the existing inode.
pub const BIND_PREFIX: &str = "bind-";
/// This and a FIFO's inode number name an extended attribute of that directory: the host, in 4 bytes.
pub const HOST_PREFIX: &str = "user.host-";
/// The error of an open after [`Relays::redirect_open`]. No program sees it.
pub const REDIRECTED: Errno = Errno::REMOTE;

pub(super) fn has_host(mode: u32) -> bool {
    matches!(mode & KIND_MASK, libc::S_IFSOCK | libc::S_IFIFO)
}

impl RequestTask {
    fn is_remote(&self, host: u32) -> bool {
        host != 0 && host != self.client().peers.local().0
    }

    pub(super) fn is_shared_fifo(&self, attr: &Attr) -> bool {
        attr.mode & KIND_MASK == libc::S_IFIFO && self.mount.processes.relays().is_some()
    }

    /// Whether each use of an inode must pass [`RequestTask::before_use`].
    pub(super) fn watches_use(&self, mode: u32, host: u32) -> bool {
        has_host(mode)
            && (mode & KIND_MASK == libc::S_IFIFO || self.is_remote(host))
            && self.mount.processes.relays().is_some()
    }

    pub(super) fn limit_caching(&self, mut entry: EntryOut) -> EntryOut {
        let fuse::Attr { mode, rdev: host, .. } = entry.attr;
        if self.watches_use(mode, host) {
            entry.attr_valid = Duration::ZERO;
            if mode & KIND_MASK == libc::S_IFIFO && host != self.client().peers.local().0 {
                entry.entry_valid = Duration::ZERO;
            }
        }
        entry
    }

    pub(super) async fn before_use(&self, attr: &Attr) -> Result<(), Error> {
        if self.is_shared_fifo(attr) {
            return self.check_host(attr).await;
        }
        match self.mount.processes.relays() {
            Some(relays) if self.system_call().await.may_connect() => Ok(relays.relay_socket(attr).await?),
            _ => Ok(()),
        }
    }

    async fn system_call(&self) -> SystemCall {
        SystemCall::of(&*self.mount.processes, self.header.pid).await
    }
}
