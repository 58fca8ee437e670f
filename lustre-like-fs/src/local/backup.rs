//! The requests of the commands for backups.

use super::Response;
use super::server::{Session, send_partial, with_progress};
use crate::admin::{Call, MetadataRole, Request};
use crate::client::changes::ChangesOrder;
use crate::error::Error;
use crate::rpc::{ANY_GENERATION, DISKS_FORMAT, GroupCall, GroupResponse, MetadataCall, SnapshotCursor};
use base::NodeId;
use rustix::io::Errno;
use std::time::Duration;

/// A response ends once its paths have this size.
const PAGE_BYTES: usize = 256 << 10;
const PAGE_TIMEOUT: Duration = Duration::from_secs(20);

impl Session<'_> {
    /// Streams one state of the leader's database, which has all that any node had changed before.
    pub async fn dump(&mut self) -> Result<(), Error> {
        let client = &self.client;
        client.call(MetadataCall::FlushClients(())).await?;
        // An older release could not audit the stores after a restore.
        (client.health_with(PAGE_TIMEOUT, false).await.format >= DISKS_FORMAT)
            .then_some(())
            .ok_or(Errno::NOSYS)?;
        let nodes = client.administer(Request { call: Some(Call::Overview(())) }).await?.overview.nodes;
        let leader =
            nodes.iter().find(|node| node.metadata() == MetadataRole::Leader).ok_or(Errno::STALE)?.node;
        let mut cursor = SnapshotCursor { generation: ANY_GENERATION, index: 0, from: Vec::new() };
        loop {
            let page = client
                .peers
                .group(NodeId(leader), GroupCall::ReadSnapshot(cursor.clone()), PAGE_TIMEOUT)
                .await;
            let GroupResponse { rows, index, .. } = page.map_err(|_| Errno::STALE)?;
            let Some(last) = rows.last() else { return Ok(()) };
            (cursor.index, cursor.from) = (index.ok_or(Errno::STALE)?, [&last.key[..], &[0]].concat());
            send_partial(self.connection, Response { rows, ..Response::default() }).await?;
        }
    }

    pub async fn changed(&mut self, order: &ChangesOrder) -> Result<(), Error> {
        let work = Box::pin(self.client.changed_paths(self.user, order));
        let mut paths = with_progress(self.connection, work, Response::default).await?.peekable();
        while paths.peek().is_some() {
            let (mut changed, mut bytes) = (Vec::new(), 0);
            while let Some(path) = paths.next_if(|_| bytes < PAGE_BYTES) {
                bytes += path.path.len() + 16;
                changed.push(path);
            }
            send_partial(self.connection, Response { changed, ..Response::default() }).await?;
        }
        Ok(())
    }
}
