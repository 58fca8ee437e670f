//! Batches frames for clients and `ssi-init`, so that one event costs each of them one write and one wake-up.

use super::ClientId;
use super::runtime::RuntimeState;
use base::{Rope, push_frame};
use prost::Message;
use std::collections::BTreeMap;

/// Encoded frames waiting to be sent, in order.
#[derive(Default)]
pub(super) struct PendingFrames {
    clients: BTreeMap<ClientId, Rope>,
    init: Rope,
}

impl PendingFrames {
    pub(super) fn for_client(&mut self, client: ClientId, message: &impl Message) {
        push_frame(self.clients.entry(client).or_default(), message);
    }

    pub(super) fn for_init(&mut self, message: &impl Message) {
        push_frame(&mut self.init, message);
    }
}

impl RuntimeState {
    /// Sends all batched frames to the clients and `ssi-init`.
    pub(super) fn send_frames(&self) {
        // Hold the lock while sending, so that later frames cannot overtake these.
        let mut frames = self.frames.lock();
        let PendingFrames { clients, init } = std::mem::take(&mut *frames);
        for (client, frames) in clients {
            if let Some(outbox) = self.clients.lock().get(&client) {
                outbox.send(frames);
            }
        }
        if !init.is_empty() {
            self.init.send(init);
        }
    }
}
