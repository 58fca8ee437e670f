//! The check of the quotas' counters, for `ssi fs check`.

use super::records::RecordPages;
use super::server::{Session, with_progress};
use crate::client::Client;
use crate::model::{Error, SubjectKind};
use crate::namespace::recount::Recount;
use crate::rpc::local::Response;
use crate::rpc::{Corrections, MetadataCall, Miscount, QuotaCall};
use rustix::io::Errno;

/// How often a recount starts, if the leader keeps changing.
const ATTEMPTS_MAX: usize = 3;
/// So many corrections fit into one batch.
const MISCOUNTS_MAX: usize = 8_192;

impl Session<'_> {
    /// The counters that are wrong. With `repairs` they have been corrected.
    pub async fn check_usage(&mut self, repairs: bool) -> Result<Vec<Miscount>, Error> {
        with_progress(self.connection, Box::pin(check(&self.client, repairs)), Response::default).await
    }
}

async fn check(client: &Client, repairs: bool) -> Result<Vec<Miscount>, Error> {
    let mut attempts = 1..;
    let mut found = loop {
        match recount(client).await {
            Err(Error::Errno(Errno::STALE)) if attempts.next() < Some(ATTEMPTS_MAX) => {}
            found => break found?,
        }
    };
    found.miscounts.truncate(MISCOUNTS_MAX);
    if repairs && !found.miscounts.is_empty() {
        client.peers.metadata(QuotaCall::Correct(found.clone()).into()).await?;
    }
    for miscount in found.miscounts.iter_mut().filter(|found| found.subject.kind() == SubjectKind::Directory)
    {
        let path = client.peers.metadata(MetadataCall::Path(miscount.subject.id)).await;
        miscount.path = path.ok().map(|response| response.reply.data);
    }
    Ok(found.miscounts)
}

async fn recount(client: &Client) -> Result<Corrections, Error> {
    let (mut pages, mut recount) = (RecordPages::open(client).await?, Recount::default());
    while let Some(rows) = pages.next().await? {
        rows.iter().try_for_each(|row| recount.add(&row.key, row.value.as_deref().unwrap_or_default()))?;
        pages.skip_to(&Recount::PREFIXES);
    }
    Ok(recount.finish())
}
