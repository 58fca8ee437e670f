//! Serves the kernel's FUSE requests for the view's /proc.
//!
//! Each request is one future, first polled on the FUSE thread. Local and cached results are returned at once; a request that
//! needs another node continues as a runtime task.

use super::foreign::Foreign;
use super::local::Local;
use super::mounts::Hiding;
use super::node::Node;
use super::opened::Handles;
use super::table::ProcessTable;
use super::tree::Tree;
use crate::begun::begin;
use fuse::{Errno, Filesystem, Operation, Request};
use rustix::fd::{AsFd, OwnedFd};
use std::sync::Arc;

/// The FUSE filesystem at the node view's /proc.
pub struct ProcFs {
    tree: Arc<Tree>,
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
        let hiding = Hiding::of_view(procfs.as_fd());
        let foreign = Arc::new(Foreign::new(table));
        let tree = Tree { local: Local::new(procfs), foreign, handles: Handles::new(), hiding };
        Arc::new(ProcFs { tree: Arc::new(tree), runtime })
    }
}

impl Filesystem for ProcFs {
    fn handle(&self, request: Request) {
        let Some(node) = Node::of_id(request.header.nodeid) else {
            return refuse(request, Errno::STALE);
        };
        let tree = self.tree.clone();
        let runtime = self.runtime.clone();
        let _timers = self.runtime.enter();
        begin(async move { tree.answer(node, request).await }, move |rest| drop(runtime.spawn(rest)));
    }
}

/// Rejects a request for an invalid inode, without replying to those that expect no reply.
fn refuse(request: Request, errno: Errno) {
    match request.operation {
        Operation::Forget { .. } | Operation::Interrupt { .. } => request.reply.none(),
        _ => request.reply.error(errno),
    }
}
