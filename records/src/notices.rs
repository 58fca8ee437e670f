//! The leader tells every daemon the table's revision until that daemon has acknowledged it. The daemon then reads what it lacks.

use crate::{Records, Table};
use base::NodeId;
use service::numbers::RECORD_NOTICES;
use service::{Context, Duplicate, Leader};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

const CALL_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_MIN: Duration = Duration::from_millis(50);
/// A node of an older release never acknowledges.
const RETRY_MAX: Duration = Duration::from_secs(2);

/// Keeps this node's copy up to date.
pub fn receive(context: &Context, table: Table) -> Result<(), Duplicate> {
    let (noticed, mut latest) = watch::channel(0);
    context.serve(RECORD_NOTICES, move |_, revision: u64| {
        noticed.send_modify(|latest| *latest = revision.max(*latest));
        std::future::ready(())
    })?;
    service::task::spawn(async move {
        let copy = table.watch();
        while latest.changed().await.is_ok() {
            let revision = *latest.borrow_and_update();
            let is_behind = || copy.borrow().revision() < revision;
            while is_behind() && table.read().await.is_err() {
                sleep(RETRY_MIN).await;
            }
        }
    });
    Ok(())
}

/// Runs on the leader. Each run of a daemon has a task of its own, so that a silent one delays no other.
pub async fn send(leader: Leader<Records>) {
    let (context, revision) = (leader.context(), watch::Sender::new(0));
    let (mut views, mut tasks) = (context.views.clone(), JoinSet::new());
    let mut daemons: BTreeMap<_, AbortHandle> = BTreeMap::new();
    loop {
        let live: BTreeSet<_> = views.borrow_and_update().lives().collect();
        daemons.iter().filter(|(daemon, _)| !live.contains(*daemon)).for_each(|(_, task)| task.abort());
        daemons.retain(|daemon, _| live.contains(daemon));
        while tasks.try_join_next().is_some() {}
        for daemon in live {
            daemons
                .entry(daemon)
                .or_insert_with(|| tasks.spawn(notify(context.clone(), daemon.0, revision.subscribe())));
        }
        let Ok(current) = leader.read(Records::revision).await else {
            sleep(RETRY_MIN).await;
            continue;
        };
        revision.send_if_modified(|known| std::mem::replace(known, current) != current);
        tokio::select! {
            () = leader.changed() => {}
            Ok(()) = views.changed() => {}
        }
    }
}

async fn notify(context: Context, node: NodeId, mut revision: watch::Receiver<u64>) {
    let mut delay = RETRY_MIN;
    loop {
        let current = *revision.borrow_and_update();
        if context.call::<()>(node, RECORD_NOTICES, &current, CALL_TIMEOUT).await.is_err() {
            sleep(delay).await;
            delay = (delay * 2).min(RETRY_MAX);
        } else if revision.changed().await.is_ok() {
            delay = RETRY_MIN;
        } else {
            return;
        }
    }
}
