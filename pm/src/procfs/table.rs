//! What the view's /proc must be told about other nodes.

use crate::wire::peer::{ProcessRow, TableFrom};
use base::NodeId;
use bytes::Bytes;
use fuse::Errno;
use futures_util::future::BoxFuture;
use std::sync::Arc;

/// What one node says of its processes, ascending by pid. Those behind the first part have no content yet.
#[derive(Clone, Debug, PartialEq)]
pub struct NodeRows {
    /// The node.
    pub node: NodeId,
    /// Its processes, without shadows.
    pub rows: Arc<Vec<ProcessRow>>,
}

/// The processes of the other nodes, as the daemon of this node can find them out. Each question costs one message to each
/// node that it is about. Futures that take longer than [`super::REQUEST_DEADLINE`] are dropped.
pub trait ProcessTable: Send + Sync {
    /// What to wait for before anything is asked, if a daemon that has just begun cannot tell shadows from processes yet.
    fn pending(&self) -> Option<BoxFuture<'_, ()>> {
        None
    }

    /// All foreign processes as they are now, for a reader with this uid and gid. A node that does not answer is shown as it
    /// was last.
    fn scan(&self, uid: u32, gid: u32) -> BoxFuture<'static, Vec<NodeRows>>;

    /// A part of what [`ProcessTable::scan`] left out.
    fn part(&self, node: NodeId, part: TableFrom) -> BoxFuture<'static, Result<Vec<ProcessRow>, Errno>>;

    /// One foreign process, wherever it runs; ESRCH if there is none with that pid, EIO if its node does not say.
    fn row(&self, pid: u32, uid: u32, gid: u32) -> BoxFuture<'static, Result<ProcessRow, Errno>>;

    /// A file, link or list of a foreign process: what [`super::read_file`] says on the node where it runs, for a reader with
    /// this uid and gid.
    fn file(&self, pid: u32, name: String, uid: u32, gid: u32) -> BoxFuture<'static, Result<Bytes, Errno>>;

    /// The file `name` of /proc on every node that answers, this one's first.
    fn everywhere(&self, name: &'static str) -> BoxFuture<'static, Vec<Bytes>>;

    /// True for the pid of a process that ran elsewhere, had its shadow here, and has ended: whoever waited for it must not see it again.
    fn has_ended(&self, pid: u32) -> bool;

    /// The thread `opener` opens the directory of a process, which may be what it will signal it by; `start_time` is 0 for one that runs here.
    fn opened(&self, opener: u32, pid: u32, start_time: u64);

    /// True for a local pid that is only the shadow of a process elsewhere: it is shown as foreign.
    fn is_shadow(&self, pid: u32) -> bool;

    /// Moves a process to a node, for the thread `writer` of user `uid`. It has no deadline.
    fn goto(&self, _pid: u32, _node: String, _uid: u32, _writer: u32) -> BoxFuture<'_, Result<(), Errno>> {
        Box::pin(std::future::ready(Err(Errno::OPNOTSUPP)))
    }

    /// The parent to show for a local pid, if that is a job agent.
    fn launcher_of(&self, _pid: u32) -> Option<u32> {
        None
    }

    /// True if this node hands out the number, and its process is known to run elsewhere.
    fn is_away(&self, _pid: u32) -> bool {
        false
    }
}
