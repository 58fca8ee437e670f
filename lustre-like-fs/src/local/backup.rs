//! The requests of the commands for backups.

use super::records::RecordPages;
use super::server::{Session, send_partial, with_progress};
use crate::model::Error;
use crate::rpc::local::{ChangesOrder, Response};

/// A response ends once its paths have this size.
const PAGE_BYTES: usize = 256 << 10;

impl Session<'_> {
    /// Streams one state of the leader's database, which has all that any node had changed before.
    pub async fn dump(&mut self) -> Result<(), Error> {
        let mut pages = RecordPages::open(&self.client).await?;
        while let Some(rows) = pages.next().await? {
            send_partial(self.connection, Response { rows, ..Response::default() }).await?;
        }
        Ok(())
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
