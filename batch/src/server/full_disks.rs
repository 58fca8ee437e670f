//! Keeps jobs off nodes whose disks are full. Such a node would fail each job at once, and so be given the whole queue.

use super::router::Router;
use crate::allocation::is_usable;
use crate::job::SUBMISSION_BYTES_MAX;
use crate::wire::{Operation, Reply, Request};
use base::NodeId;
use futures_util::future::join_all;
use membership::View;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The spool has a job's script twice.
const FREE_BYTES_MIN: u64 = 2 * SUBMISSION_BYTES_MAX as u64;
const FREE_INODES_MIN: u64 = 16;
/// A node that hangs delays a pass of the scheduler by this long.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// A filesystem without a limit reports a total of 0.
fn is_full(path: &Path) -> bool {
    rustix::fs::statvfs(path).is_ok_and(|disk| {
        disk.f_blocks > 0 && disk.f_bavail.saturating_mul(disk.f_frsize) < FREE_BYTES_MIN
            || disk.f_files > 0 && disk.f_favail < FREE_INODES_MIN
    })
}

/// The reply to [`Operation::CheckRoom`].
pub async fn check(directories: [PathBuf; 2]) -> Reply {
    match service::task::spawn_blocking(|| directories.into_iter().find(|path| is_full(path))).await {
        Ok(Some(path)) => Reply::refusal(format!("the disk of {} is full", path.display())),
        _ => Reply::default(),
    }
}

/// The nodes that had no room when they last answered the leader.
#[derive(Default)]
pub struct FullNodes(BTreeSet<NodeId>);

impl FullNodes {
    /// The view in which they are drained.
    pub fn exclude_from(&self, mut view: Arc<View>) -> Arc<View> {
        if !self.0.is_empty() {
            for node in &mut Arc::make_mut(&mut view).nodes {
                node.drained |= self.0.contains(&node.node_id());
            }
        }
        view
    }

    /// Asks `nodes` for room. True if one of them has none.
    pub async fn ask(&mut self, router: &Router, nodes: BTreeSet<NodeId>, tmpdir: &str) -> bool {
        let request = Request::new(0, Operation::CheckRoom(tmpdir.into()));
        let ask = |node: &NodeId| tokio::time::timeout(REPLY_TIMEOUT, router.to_node(*node, &request));
        let replies = join_all(nodes.iter().map(ask)).await;
        for (node, reply) in nodes.iter().zip(replies) {
            match reply.ok().flatten().filter(|reply| reply.version > 0 && !reply.error.is_empty()) {
                Some(reply) if self.0.insert(*node) => {
                    tracing::warn!("node {node} gets no batch jobs: {}", reply.error)
                }
                Some(_) => {}
                None => _ = self.0.remove(node),
            }
        }
        !self.0.is_disjoint(&nodes)
    }

    /// Asks all usable nodes, for an external scheduler.
    pub async fn survey(&mut self, router: &Router, tmpdir: &str) -> Reply {
        let usable =
            router.view().nodes.iter().filter(|node| is_usable(node)).map(|node| node.node_id()).collect();
        self.ask(router, usable, tmpdir).await;
        Reply { full_nodes: self.0.iter().map(|node| node.0).collect(), ..Reply::default() }
    }

    /// Forgets those that have room again.
    pub async fn refresh(&mut self, router: &Router, tmpdir: &str) {
        self.ask(router, self.0.clone(), tmpdir).await;
    }
}
