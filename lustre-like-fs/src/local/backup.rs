//! The requests of the commands for backups.

use super::Response;
use super::server::{Session, send_partial};
use crate::client::changes::ChangesOrder;
use crate::error::Error;
use std::time::Duration;

/// A response ends once its paths have this size.
const PAGE_BYTES: usize = 256 << 10;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

impl Session<'_> {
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
