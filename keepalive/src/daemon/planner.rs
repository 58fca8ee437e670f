//! Drives the placement core on the table's leader.

use super::Daemon;
use crate::plan::plan;
use crate::schedule;
use crate::situation::Situation;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::time::Instant;

/// How long placement waits for a node that is UP to make its offer, so that the quickest node does not get all services.
const OFFER_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest sleep until a due time, in case the clock is set.
const SLEEP_MAX: Duration = Duration::from_secs(30);

pub async fn run(daemon: Arc<Daemon>) {
    let (mut records, mut views) = (daemon.config.table.watch(), daemon.context.views.clone());
    let mut newcomers = BTreeMap::new();
    loop {
        records.mark_unchanged();
        let (state, view) = (daemon.state(), views.borrow_and_update().clone());
        newcomers = Situation::new(&state, &view)
            .newcomers()
            .filter(|_| !state.entries.is_empty())
            .map(|node| (node.id, node.incarnation))
            .map(|node| {
                (node, newcomers.get(&node).copied().unwrap_or_else(|| Instant::now() + OFFER_TIMEOUT))
            })
            .collect();
        let mut wake = newcomers.values().copied().max().filter(|until| *until > Instant::now());
        if wake.is_none() {
            let plan = plan(&state, &view, schedule::now(), schedule::next_due);
            if !plan.transactions.is_empty() {
                daemon.commit_all(plan.transactions).await;
                continue;
            }
            let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
            wake = plan
                .next_due
                .map(|due| Instant::now() + Duration::from_secs(due).saturating_sub(now).min(SLEEP_MAX));
        }
        tokio::select! {
            Ok(()) = records.changed() => {}
            Ok(()) = views.changed() => {}
            () = tokio::time::sleep_until(wake.unwrap_or_else(Instant::now)), if wake.is_some() => {}
            else => return,
        }
    }
}
