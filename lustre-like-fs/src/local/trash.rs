//! The requests of `ssi fs trash`.

use super::Response;
use super::server::{Session, send_partial};
use crate::client::trash::{RestoreOrder, RestoreReport};
use crate::error::Error;
use parking_lot::Mutex;
use std::time::Duration;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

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
        let mut work = Box::pin(self.client.restore(self.user, order, &report));
        loop {
            let ended = tokio::time::timeout(PROGRESS_INTERVAL, &mut work).await;
            let restored = report.lock().clone();
            match ended {
                Ok(result) => return result.map(|()| restored),
                Err(_) => send_partial(self.connection, Response { restored, ..Response::default() }).await?,
            }
        }
    }
}
