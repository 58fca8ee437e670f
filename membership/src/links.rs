//! Forwards the fabric's link events for other `ssid`s to the core.
//!
//! Invariant: no link change is lost. If the fabric's event queue overflows, the state of all links is read again.

use crate::core::Event;
use crate::runtime::{Inbox, Input};
use fabric::{Endpoint, LinkEvent, Peer, Role};
use std::sync::mpsc;

/// Forwards link events until the endpoint or the core is gone.
pub(crate) async fn watch(endpoint: Endpoint, inbox: Inbox) {
    let mut links = endpoint.links();
    let mut missed = true;
    loop {
        if std::mem::take(&mut missed) {
            for status in endpoint.status().peers {
                if send_link_event(&inbox, status.peer, status.connected).await.is_none() {
                    return;
                }
            }
        }
        let told = match links.recv().await {
            Ok(LinkEvent::Connected(peer)) => send_link_event(&inbox, peer, true).await,
            Ok(LinkEvent::Lost(peer)) => send_link_event(&inbox, peer, false).await,
            Err(tokio::sync::broadcast::error::RecvError::Lagged(_)) => {
                missed = true;
                Some(())
            }
            Err(tokio::sync::broadcast::error::RecvError::Closed) => None,
        };
        if told.is_none() {
            return;
        }
    }
}

/// Returns `None` once the core is gone. Waits if the inbox is full, because a link event must not be lost.
async fn send_link_event(inbox: &Inbox, peer: Peer, linked: bool) -> Option<()> {
    if peer.role != Role::Control {
        return Some(());
    }
    match inbox.try_send(Input::Event(Event::Link { peer: peer.node, linked })) {
        Ok(()) => Some(()),
        Err(mpsc::TrySendError::Disconnected(_)) => None,
        Err(mpsc::TrySendError::Full(input)) => {
            let inbox = inbox.clone();
            let sent = tokio::task::spawn_blocking(move || inbox.send(input).is_ok()).await;
            sent.unwrap_or(false).then_some(())
        }
    }
}
