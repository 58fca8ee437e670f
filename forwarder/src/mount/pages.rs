//! Keeps the page cache coherent, which sendfile(2), splice(2) and private mappings use in spite of direct I/O.
//!
//! An open drops a file's pages. The owner notes who has read pages since, and names those nodes to each writer. The writer's node
//! then invalidates them, not the owner: that waits for reads, which during a move wait for the owner.

use super::Mount;
use super::call::Call;
use super::inodes::RemoteInode;
use crate::wire::{Handle, Purpose, Request};
use base::NodeId;
use bytes::Bytes;

impl Mount {
    pub async fn drop_pages(&self, inode: RemoteInode) {
        let (Some(id), notifier) = (self.inodes.lock().id_of(&inode), self.notifier.clone()) else { return };
        let _ = tokio::task::spawn_blocking(move || notifier.invalidate_pages(id, 0..u64::MAX)).await;
    }
}

impl Call {
    /// Records for the next owner that this node has pages of the inode.
    pub fn note_page_read(&self) {
        let mut files = self.mount.files.lock();
        files
            .open
            .values_mut()
            .filter(|file| file.inode == self.header.nodeid)
            .for_each(|file| file.state.has_pages = true);
    }

    /// Returns when the nodes have dropped the pages that this call has outdated, or are DOWN.
    pub async fn invalidate_others(&self) {
        let Some((inode, nodes)) = self.outdated.lock().take() else { return };
        futures_util::future::join_all(
            nodes.into_iter().map(|node| self.invalidate(NodeId(node), inode.clone())),
        )
        .await;
    }

    async fn invalidate(&self, node: NodeId, inode: Handle) {
        let (Mount { peers, tree, .. }, device_node) = (&*self.mount, self.inode.node.map(|node| node.0));
        let mut request = Request {
            purpose: Purpose::Invalidate.into(),
            tree: tree.0,
            inode,
            device_node,
            ..Request::default()
        };
        while let Some(link) = peers.link(node, false).await
            && peers.deliver(&link, &mut request, &Bytes::new(), fabric::Priority::Lock).await.is_err()
        {
        }
    }
}
