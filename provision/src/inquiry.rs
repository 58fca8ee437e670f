//! Asks all running nodes the same question.

use crate::daemon::Daemon;
use crate::wire::{Inquiry, NodeReport, Topic};
use crate::{accounts, root, time};
use base::NodeId;
use service::Duplicate;
use service::numbers::PROVISION;
use std::sync::Arc;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(4);
const REFRESH_TIMEOUT: Duration = Duration::from_secs(15);

pub fn serve(daemon: Arc<Daemon>) -> Result<(), Duplicate> {
    daemon.context.clone().serve(PROVISION, move |from, inquiry| answer(daemon.clone(), from, inquiry))
}

async fn answer(daemon: Arc<Daemon>, from: NodeId, inquiry: Inquiry) -> NodeReport {
    match inquiry.topic() {
        Topic::Unknown => NodeReport::default(),
        Topic::Clock => NodeReport { clock_s: Some(time::now()), ..NodeReport::default() },
        Topic::Root => NodeReport { problem: root::agent::check(&daemon).await, ..NodeReport::default() },
        Topic::ActiveUsers => accounts::agent::active_users(&daemon).await,
        Topic::Accounts => accounts::agent::report(&daemon, from == daemon.context.node).await,
        Topic::LatestAccounts => match daemon.config.table.read().await {
            Ok(_) => accounts::agent::report(&daemon, from == daemon.context.node).await,
            Err(error) => NodeReport { problem: Some(error.to_string()), ..NodeReport::default() },
        },
    }
}

pub async fn ask_all(daemon: &Daemon, inquiry: Inquiry) -> Vec<NodeReport> {
    let view = daemon.context.view();
    futures_util::future::join_all(
        view.nodes.iter().filter(|node| node.is_alive()).map(|node| ask(daemon, node, inquiry)),
    )
    .await
}

async fn ask(daemon: &Daemon, node: &membership::Node, inquiry: Inquiry) -> NodeReport {
    let call = |timeout| daemon.context.call::<NodeReport>(node.node_id(), PROVISION, &inquiry, timeout);
    let reply = match inquiry.topic() {
        Topic::LatestAccounts | Topic::Root => call(REFRESH_TIMEOUT).await,
        Topic::Clock => time::measure(call(time::TIMEOUT)).await,
        _ => call(TIMEOUT).await,
    };
    let report = reply
        .unwrap_or_else(|error| NodeReport { problem: Some(error.to_string()), ..NodeReport::default() });
    NodeReport { node: node.id, name: node.name.clone(), ..report }
}
