//! A connection's share of a receive pool, and its return when the connection ends.
//!
//! A failed queue pair may still complete receives until the device reports `IBV_EVENT_QP_LAST_WQE_REACHED`. Destroying
//! it earlier discards those completions, and the pool would lose their slots unnoticed. So it drains first.

use super::adapter::Adapter;
use super::completion::{Completion, CompletionBuffer, CompletionQueue};
use super::pool::SlotReservation;
use super::queue_pair::{QueuePair, RawQueuePair};
use super::srq::SharedReceiveQueue;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// How long to wait for `IBV_EVENT_QP_LAST_WQE_REACHED`, which some devices never report (Soft-RoCE on Linux 6.1).
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// What the device has reported about a queue pair.
#[derive(Default)]
pub(super) struct QueuePairStatus {
    pub failed: AtomicBool,
    /// The failed queue pair takes no more buffers from the shared receive queue.
    pub drained: AtomicBool,
}

/// The receiving side of a connection. Dropping it ends the connection.
pub(super) struct ReceivePoolShare {
    adapter: Arc<Adapter>,
    queue: Arc<SharedReceiveQueue>,
    status: Arc<QueuePairStatus>,
    /// `None` once closed.
    open: Option<ConnectionResources>,
    /// Whether the queue pair was connected, so that messages may have come.
    pub connected: bool,
    /// Receive completions that were polled but not handled yet.
    pub backlog: Vec<Completion>,
}

struct ConnectionResources {
    pair: Arc<RawQueuePair>,
    completions: Arc<CompletionQueue>,
    reservation: SlotReservation,
}

/// A closed connection that waits for its last completions.
pub(super) struct DrainingConnection {
    resources: ConnectionResources,
    status: Arc<QueuePairStatus>,
    since: Instant,
}

impl ReceivePoolShare {
    pub fn new(
        adapter: &Arc<Adapter>,
        pair: &QueuePair,
        completions: &Arc<CompletionQueue>,
        reservation: SlotReservation,
    ) -> ReceivePoolShare {
        ReceivePoolShare {
            adapter: adapter.clone(),
            queue: reservation.queue().clone(),
            status: adapter.register_connection(pair.number()),
            open: Some(ConnectionResources {
                pair: pair.raw.clone(),
                completions: completions.clone(),
                reservation,
            }),
            connected: false,
            backlog: Vec::new(),
        }
    }

    pub fn queue(&self) -> &Arc<SharedReceiveQueue> {
        &self.queue
    }

    pub fn has_failed(&self) -> bool {
        self.status.failed.load(Relaxed)
    }

    /// Ends the connection without draining, so that the queue pair is destroyed with its owner. Any reserved slot may
    /// be lost then.
    pub fn abort(&mut self) {
        if let Some(mut resources) = self.close() {
            resources.recycle();
            resources.reservation.forfeit(u32::MAX);
        }
    }

    fn close(&mut self) -> Option<ConnectionResources> {
        self.status.failed.store(true, Relaxed);
        self.backlog.drain(..).for_each(|completion| drop(self.queue.take(completion)));
        // Moving the queue pair to the error state fails only if the device is gone.
        self.open.take().inspect(|resources| drop(resources.pair.fail()))
    }
}

impl Drop for ReceivePoolShare {
    fn drop(&mut self) {
        if self.connected
            && let Some(resources) = self.close()
        {
            self.adapter.drain(DrainingConnection {
                resources,
                status: self.status.clone(),
                since: Instant::now(),
            });
        }
    }
}

impl ConnectionResources {
    /// Returns the slots of all completed receives to the pool.
    fn recycle(&self) {
        let mut polled = CompletionBuffer::new();
        while self.completions.poll(&mut polled).is_ok_and(|count| count > 0) {
            polled.drain().for_each(|completion| drop(self.reservation.queue().take(completion)));
        }
    }
}

impl DrainingConnection {
    /// True once the connection has drained or timed out, and so can be dropped. Its slots are then back in the pool.
    pub fn finish(&mut self) -> bool {
        let drained = self.status.drained.load(Relaxed);
        if !drained && self.since.elapsed() < DRAIN_TIMEOUT {
            return false;
        }
        self.resources.recycle();
        // A device that never reported the drain does not flush a partly received message either, so count one slot as lost.
        self.resources.reservation.forfeit(u32::from(!drained));
        true
    }
}
