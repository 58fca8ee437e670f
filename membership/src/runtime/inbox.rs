//! The core's input queue.
//!
//! Invariant: each input wakes the caller of a driven membership.

use crate::core::{Event, Status};
use crate::rpc::{Request, RpcReply};
use base::NodeId;
use std::sync::mpsc::{Receiver, SendError, SyncSender, TrySendError, sync_channel};
use std::task::Waker;
use tokio::sync::oneshot;

/// The maximum number of inputs queued for the core.
pub const INBOX_MAX: usize = 4_096;

/// An input to the core's thread.
pub(crate) enum Input {
    Event(Event),
    Request { from: NodeId, request: Request, reply: oneshot::Sender<RpcReply> },
    Status(oneshot::Sender<Status>),
    Wake,
}

/// The sending end of the queue. Clones share it.
#[derive(Clone)]
pub(crate) struct Inbox {
    queue: SyncSender<Input>,
    /// Only for a driven membership; the core's thread blocks on the queue instead.
    waker: Option<Waker>,
}

impl Inbox {
    /// Creates an empty queue and its receiver.
    pub(crate) fn new(waker: Option<Waker>) -> (Inbox, Receiver<Input>) {
        let (queue, events) = sync_channel(INBOX_MAX);
        (Inbox { queue, waker }, events)
    }

    /// Queues an input without blocking.
    ///
    /// # Errors
    /// The queue is full, or the core is gone.
    #[expect(clippy::result_large_err, reason = "what does not fit is given back")]
    pub(crate) fn try_send(&self, input: Input) -> Result<(), TrySendError<Input>> {
        self.queue.try_send(input)?;
        self.wake();
        Ok(())
    }

    /// Queues an input, waiting for space.
    ///
    /// # Errors
    /// The core is gone.
    #[expect(clippy::result_large_err, reason = "what does not fit is given back")]
    pub(crate) fn send(&self, input: Input) -> Result<(), SendError<Input>> {
        self.queue.send(input)?;
        self.wake();
        Ok(())
    }

    fn wake(&self) {
        if let Some(waker) = &self.waker {
            waker.wake_by_ref();
        }
    }
}
