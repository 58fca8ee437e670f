//! Finds out from procfs why a thread asks for pages. FUSE sends the same request for a read and for a page fault.

use crate::host::spawn_blocking;
use crate::mount::mapped_buffers::{may_be_reading, writable_mappings};
use crate::mount::{Requester, processes};
use crate::rpc::WRITING_HANDLE;
use base::limits::shrinkable;
use fuse::ThreadCall;
use std::time::Duration;
use tokio::time::timeout;

/// How long to wait for a thread's mappings. When the kernel repeats a page fault, the thread holds the lock that
/// reading them needs.
const MAPS_WAIT: Duration = Duration::from_secs(1);

const POPULATING_CALLS: [libc::c_long; 5] =
    [libc::SYS_mmap, libc::SYS_mremap, libc::SYS_mlock, libc::SYS_mlock2, libc::SYS_mlockall];

fn populates(call: ThreadCall) -> bool {
    matches!(call, ThreadCall::Known { number, .. } if POPULATING_CALLS.contains(&number))
}

impl Requester<'_> {
    /// Whether the caller is in `mlock`, or maps with `MAP_POPULATE`. The kernel then repeats a refused read for ever.
    pub(super) async fn is_populating(&self) -> bool {
        populates(processes::system_call(&**self.processes, self.header.pid).await)
    }

    /// Whether the caller is seen to fill a mapping. Unlike a look at its mappings, this cannot wait for a page fault.
    pub(in crate::mount) async fn fills_mapping(&self) -> bool {
        let call = processes::system_call(&**self.processes, self.header.pid).await;
        call == ThreadCall::Outside || populates(call)
    }

    /// Whether the caller is in a system call that reads the file, or is outside the mount's pid namespace.
    pub(super) async fn may_be_in_read(&self) -> bool {
        self.header.pid == 0 || self.is_in_read().await == Some(true)
    }

    /// `None` if the caller cannot be seen.
    async fn is_in_read(&self) -> Option<bool> {
        let (access, thread) = (&**self.processes, self.header.pid);
        let (task, call) =
            (access.procfs().join(thread.to_string()), processes::system_call(access, thread).await);
        (!matches!(call, ThreadCall::Gone | ThreadCall::Unknown))
            .then(|| may_be_reading(&task, call, self.header.nodeid))
    }
}

impl super::Reservations {
    /// False if the caller cannot store into the file through a mapping, is reading the file, or cannot be seen.
    /// A read-ahead may count as a fault: when it is refused, the kernel asks again for the page that it needs.
    pub(super) async fn may_be_page_fault(&self, from: Requester<'_>, handle: u64) -> bool {
        let (access, thread, ino) = (&**from.processes, from.header.pid, from.header.nodeid);
        if handle & WRITING_HANDLE == 0 {
            return false;
        }
        let task = access.procfs().join(thread.to_string());
        let mappings = spawn_blocking(move || writable_mappings(&task, |mapped| mapped == ino));
        let may_store = match timeout(shrinkable(MAPS_WAIT, Duration::from_millis(100)), mappings).await {
            Ok(Ok(mappings)) => !mappings.is_empty(),
            // The first attempt of a fault does not hold the lock, so a repeated one has been judged already. Any other
            // caller is served like a reader.
            _ => self.refusals.contains(thread, ino),
        };
        may_store && from.is_in_read().await == Some(false)
    }
}
