//! The daemon's requests to its node's movers, through `ssi-init`.

use crate::daemon::RuntimeState;
use crate::wire::init::{FromInit, InitReport, Request, ToInit};
use crate::wire::migration::{StepReply, StepRequest};
use parking_lot::Mutex;
use prost::Message;
use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{OnceLock, Weak};
use tokio::sync::{Notify, oneshot};

/// The daemon's outstanding requests to movers, and the interrupted moves that `ssi-init` has reported.
#[derive(Default)]
pub struct MoverRequests {
    waiting: Mutex<HashMap<u64, oneshot::Sender<StepReply>>>,
    /// Moves that the previous daemon left unfinished.
    interrupted: Mutex<Vec<StepReply>>,
    has_interrupted: Notify,
    /// The service, once it has started.
    pub(super) service: OnceLock<Weak<super::MigrationService>>,
}

impl MoverRequests {
    /// Consumes a report about a migration, and returns any other.
    pub fn take_reply(&self, message: FromInit) -> Option<FromInit> {
        let waiting =
            (message.request_id != 0).then(|| self.waiting.lock().remove(&message.request_id)).flatten();
        let reply = match (&message.report, &waiting) {
            (Some(InitReport::Migration(reply)), _) => StepReply::decode(reply.clone())
                .unwrap_or_else(|_| StepReply::refusal("ssi-init sent a malformed reply")),
            (_, Some(_)) => StepReply::refusal("ssi-init predates migration; restart the node"),
            (_, None) => return Some(message),
        };
        match waiting {
            Some(sender) => drop(sender.send(reply)),
            None if message.request_id == 0 => {
                self.interrupted.lock().push(reply);
                self.has_interrupted.notify_one();
            }
            None => {}
        }
        None
    }

    pub(super) async fn next_interrupted(&self) -> StepReply {
        loop {
            if let Some(reply) = self.interrupted.lock().pop() {
                return reply;
            }
            self.has_interrupted.notified().await;
        }
    }
}

impl RuntimeState {
    /// Executes a step on this node. `ssi-init` always replies, or this daemon exits.
    pub(super) async fn step(&self, order: &StepRequest) -> StepReply {
        let request_id = self.next_request_id.fetch_add(1, Ordering::Relaxed);
        let (sender, receiver) = oneshot::channel();
        self.movers.waiting.lock().insert(request_id, sender);
        let request = Some(Request::Migration(order.encode_to_vec().into()));
        self.send_to_init(&ToInit { task: None, request_id, request });
        receiver.await.expect("the sender is kept until it has sent")
    }
}
