//! Serves the kernel's FUSE requests for the cluster-wide /proc.
//!
//! Each request is one future, first polled on the FUSE thread. Local and cached results are returned at once; a request that
//! needs another node continues as a runtime task.

use super::binding::InodeNumber;
use super::foreign::RemoteCache;
use super::handles::HandleTable;
use super::local::LocalProc;
use super::mounts::HidePid;
use super::reuse::ReuseGuards;
use super::table::ProcessTable;
use super::tree::ProcTree;
use crate::eager::spawn_eagerly;
use fuse::{Errno, Filesystem, InheritedState, Operation, Request};
use rustix::fd::{AsFd, OwnedFd};
use std::sync::Arc;

/// The FUSE filesystem that serves the cluster-wide /proc.
pub struct ProcFs {
    tree: Arc<ProcTree>,
    runtime: tokio::runtime::Handle,
}

impl ProcFs {
    /// A /proc over the real procfs root `procfs` (O_PATH suffices) and the remote processes in `table`, which is queried on
    /// `runtime`.
    pub fn new(
        procfs: OwnedFd,
        table: Arc<dyn ProcessTable>,
        runtime: tokio::runtime::Handle,
    ) -> Arc<ProcFs> {
        let hiding = HidePid::of_view(procfs.as_fd());
        let foreign = Arc::new(RemoteCache::new(table));
        let tree = ProcTree {
            local: LocalProc::new(procfs),
            foreign,
            handles: HandleTable::new(),
            guards: ReuseGuards::default(),
            hiding,
        };
        Arc::new(ProcFs { tree: Arc::new(tree), runtime })
    }
}

impl Filesystem for ProcFs {
    fn inherit(&self, state: InheritedState) {
        let _ = self.tree.guards.notifier.set(state.notifier);
    }

    fn handle(&self, request: Request) {
        if let Operation::Forget { forgotten } = &request.operation {
            self.tree.guards.forget(forgotten);
            return request.reply.none();
        }
        let Some(node) = InodeNumber::parse(request.header.nodeid) else {
            return refuse(request, Errno::STALE);
        };
        let tree = self.tree.clone();
        let runtime = self.runtime.clone();
        let _timers = self.runtime.enter();
        spawn_eagerly(async move { tree.handle_request(node, request).await }, move |rest| {
            drop(runtime.spawn(rest))
        });
    }
}

/// Rejects a request for an invalid inode, without replying to those that expect no reply.
fn refuse(request: Request, errno: Errno) {
    match request.operation {
        Operation::Interrupt { .. } => request.reply.none(),
        _ => request.reply.error(errno),
    }
}
