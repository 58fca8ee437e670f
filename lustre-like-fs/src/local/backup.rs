//! The requests of the commands for backups.

use super::Response;
use super::server::{Session, send_partial};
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
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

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
        let mut work = Box::pin(self.client.changed_paths(self.user, order));
        let mut paths = loop {
            match tokio::time::timeout(PROGRESS_INTERVAL, &mut work).await {
                Ok(paths) => break paths?.peekable(),
                // This also ends the work if the command has gone.
                Err(_) => send_partial(self.connection, Response::default()).await?,
            }
        };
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
