//! Keeps the page cache coherent, which sendfile(2), splice(2) and private mappings use in spite of direct I/O.
//!
//! An open drops a file's pages. The owner notes who has read pages since, and names those nodes to each writer. The writer's node
//! then invalidates them, not the owner: that waits for reads, which during a move wait for the owner.
//!
//! These calls, and the position after an append, also use the cached size without asking. So a writer that extends a file sends
//! the size to all nodes that have it open.

use super::Mount;
use super::call::Call;
use super::inodes::RemoteInode;
use crate::wire::{Handle, Invalidation, Purpose, Request};
use base::NodeId;
use bytes::Bytes;
use std::num::NonZeroU64;

impl Mount {
    pub async fn invalidate(&self, inode: &RemoteInode, change: Invalidation) {
        let Some(id) = self.inodes.lock().id_of(inode) else { return };
        self.recent.lock().invalidate(id);
        // Before the size grows, or the page at the old end would show zeros.
        if change.drops_pages {
            self.drop_pages(id, 0).await;
        }
        let (Some(size), notifier) = (NonZeroU64::new(change.size), self.notifier.clone()) else { return };
        let _ =
            service::task::spawn_blocking(move || notifier.extend(id, size, change.last_byte as u8)).await;
        // The stored byte may be old already. It is visible if its page was read, or holds nothing else.
        let last = size.get() - 1;
        let has_pages = self.files.lock().has_pages(id);
        if has_pages || last.is_multiple_of(rustix::param::page_size() as u64) {
            self.drop_pages(id, last).await;
        }
    }

    pub(super) async fn drop_pages(&self, id: u64, start: u64) {
        let notifier = self.notifier.clone();
        let _ = service::task::spawn_blocking(move || notifier.invalidate_pages(id, start..u64::MAX)).await;
    }
}

impl Call {
    /// Records for the next owner that this node has pages of the inode.
    pub fn note_page_read(&self) {
        self.mount.files.lock().note_pages(self.header.nodeid);
    }

    /// Returns when the nodes have updated the caches that this call has outdated, or are DOWN.
    pub async fn invalidate_others(&self) {
        let Some((inode, nodes)) = self.outdated.lock().take() else { return };
        futures_util::future::join_all(nodes.into_iter().map(|each| self.invalidate(each, inode.clone())))
            .await;
    }

    async fn invalidate(&self, invalidation: Invalidation, inode: Handle) {
        let (Mount { peers, tree, .. }, device_node) = (&*self.mount, self.inode.node.map(|node| node.0));
        let mut request = Request {
            purpose: Purpose::Invalidate.into(),
            tree: tree.0,
            inode,
            device_node,
            invalidation: Some(invalidation),
            ..Request::default()
        };
        while let Some(link) = peers.link(NodeId(invalidation.node), false).await
            && peers.deliver(&link, &mut request, &Bytes::new(), fabric::Priority::Lock).await.is_err()
        {
        }
    }
}
