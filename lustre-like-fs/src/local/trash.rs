//! The requests of `ssi fs trash`.

use super::server::{Session, send_partial, with_progress};
use crate::model::Error;
use crate::rpc::local::{Response, RestoreOrder, RestoreReport};
use parking_lot::Mutex;

impl Session<'_> {
    pub async fn list_trash(&mut self, below: &[u8], discards: bool) -> Result<(), Error> {
        let mut listing = self.client.list_trash(self.user, below).await?;
        while let Some(mut removed) = listing.next().await? {
            if discards {
                removed = listing.discard(removed).await?;
            }
            send_partial(self.connection, Response { removed, ..Response::default() }).await?;
        }
        Ok(())
    }

    pub async fn restore(&mut self, order: &RestoreOrder) -> Result<RestoreReport, Error> {
        let report = Mutex::default();
        let work = Box::pin(self.client.restore(self.user, order, &report));
        let progress = || Response { restored: report.lock().clone(), ..Response::default() };
        if let Err(error) = with_progress(self.connection, work, progress).await {
            send_partial(self.connection, progress()).await?;
            return Err(error);
        }
        Ok(report.into_inner())
    }
}
