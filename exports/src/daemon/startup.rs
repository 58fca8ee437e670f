//! Tells a starting node when it has its mounts.
//!
//! A property in the membership view says whether there are any, so that other clusters do not wait for the table of records.

use super::Daemon;
use crate::record;
use membership::Node;
use pm::init::startup::MOUNTS_TIMEOUT;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const PROPERTY: &str = "ssi.mounts";
const RETRY_DELAY: Duration = Duration::from_secs(1);

fn announces(node: &Node) -> bool {
    node.info.iter().any(|property| property.key == PROPERTY)
}

/// This node's exports and mounts.
pub struct Mounts(pub(super) Arc<Daemon>);

impl Mounts {
    /// Makes and keeps them from now on. The view must have its root, which would replace them.
    pub fn follow(&self) {
        service::task::spawn(super::agent::run(self.0.clone()));
    }

    /// Waits until each has been tried once, or has taken too long.
    pub async fn attempted(&self) {
        let daemon = &self.0;
        if !daemon.context.view().nodes.iter().any(announces) {
            return;
        }
        while daemon.config.table.read().await.is_err() {
            sleep(RETRY_DELAY).await;
        }
        let (table, mut progress) = (daemon.config.table.watch(), daemon.progress.subscribe());
        let attempted = progress.wait_for(|all| {
            let entries = record::all(&table.borrow());
            entries
                .iter()
                .all(|each| all.get(&each.entry.definition.path).is_some_and(|own| own.is_attempted))
        });
        let _ = timeout(MOUNTS_TIMEOUT, attempted).await;
    }
}

/// While this node is the master, keeps the property on one node if there are entries, and on none otherwise.
pub async fn announce(daemon: Arc<Daemon>) {
    let (mut table, mut views) = (daemon.config.table.watch(), daemon.context.views.clone());
    let _ = table.wait_for(|records| records.revision() > 0).await;
    loop {
        let (view, own) = (daemon.context.view(), daemon.context.node);
        let is_empty = record::all(&table.borrow()).is_empty();
        let change = match view.nodes.iter().find(|node| announces(node)) {
            _ if view.master != own.0 => None,
            Some(node) => is_empty.then_some((node.node_id(), "")),
            None => (!is_empty).then_some((own, "yes")),
        };
        if let Some((node, value)) = change
            && let Err(error) = daemon.config.membership.set_info(node, PROPERTY, value).await
        {
            tracing::debug!("cannot set {PROPERTY}: {error}");
        }
        tokio::select! {
            _ = table.changed() => {}
            Ok(()) = views.changed() => {}
            () = sleep(RETRY_DELAY), if change.is_some() => {}
        }
    }
}
