//! Membership views for a daemon outside the Raft group: `ssid --data` follows the `ssid` of its node.

use crate::history::History;
use crate::peers;
use crate::rpc::{ReplyBody, Request, RequestBody, RpcReply, UpdateRequest};
use crate::service::LONG_POLL_TIMEOUT;
use crate::table::{Table, TableUpdate};
use crate::wire::View;
use bytes::Bytes;
use fabric::{Endpoint, Message, Peer, Priority, service};
use prost::Message as _;
use std::time::Duration;
use tokio::time::MissedTickBehavior;

/// Follows the transitions of `control`, starting from the table `first`, and updates `endpoint` with all peers' addresses and
/// DOWN states. `endpoint` must know the address of `control`. Runs until the history and all its receivers are dropped; while
/// `control` is absent the last view stays. Must be called inside a tokio runtime.
pub fn follow_transitions(endpoint: Endpoint, control: Peer, first: Table) -> History {
    apply(&endpoint, None, first.view());
    let history = History::new(first);
    let followed = history.clone();
    tokio::spawn(async move {
        let mut present = followed.view();
        // The request is a long poll, so this interval matters only while `control` is absent.
        let mut timings = tokio::time::interval(Duration::from_millis(50));
        timings.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while followed.is_watched() {
            timings.tick().await;
            let Some(update) = newer(&endpoint, control, present.epoch).await else { continue };
            if update.view.as_ref().is_some_and(|view| view.cluster != present.cluster) {
                continue;
            }
            if let Some(view) = followed.take(&update) {
                apply(&endpoint, Some(&present), &view);
                present = view;
                timings.reset_immediately();
            }
        }
    });
    history
}

async fn newer(endpoint: &Endpoint, control: Peer, than: u64) -> Option<TableUpdate> {
    let sender = endpoint.local().node.0;
    let request = Request {
        sender,
        incarnation: u64::MAX,
        epoch: than,
        ask: Some(RequestBody::Newer(UpdateRequest { than })),
    };
    let message = Message { head: Bytes::from(request.encode_to_vec()), bulk: Bytes::new() };
    let deadline = LONG_POLL_TIMEOUT * 2;
    let call = endpoint.call(control, service::MEMBERSHIP, Priority::Control, message, deadline);
    match RpcReply::decode(call.await.ok()?.head).ok()?.say {
        Some(ReplyBody::News(update)) => Some(update),
        _ => None,
    }
}

fn apply(endpoint: &Endpoint, before: Option<&View>, view: &View) {
    peers::apply(endpoint, endpoint.local().node, before, view);
    for row in view.nodes.iter().filter(|row| row.node_id() != endpoint.local().node) {
        peers::set_down(endpoint, row.node_id(), !row.is_alive());
    }
}
