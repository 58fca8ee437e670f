//! Another node's forwarder: calls in both directions, and what we hold for it until it ends.

use crate::slots::{CalleeSlots, CallerSlots, Ticket};
use crate::wire::{HandleId, Operation, Reply, Request};
use bytes::Bytes;
use forwarder::extension::{AbandonedCalls, Link};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message;
use rustix::io::{Errno, Result};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::sync::{SetOnce, oneshot};
use tokio::time::{sleep, timeout};

/// The error of a call whose peer has ended. The call may have run.
pub const LOST: Errno = Errno::HOSTDOWN;
const HANDLES_MAX: usize = 4_096;
/// A call that takes longer frees its place on the fabric, and is answered by [`Operation::Finished`].
const HOLD_TIME: Duration = Duration::from_millis(20);
const PING_INTERVAL: Duration = Duration::from_millis(500);

/// Something that happens once.
#[derive(Clone, Default)]
pub struct Event(Arc<SetOnce<()>>);

impl Event {
    pub fn set(&self) {
        let _ = self.0.set(());
    }

    pub fn is_set(&self) -> bool {
        self.0.initialized()
    }

    pub async fn wait(&self) {
        self.0.wait().await;
    }

    /// Runs `work` until it ends, or has to wait after this event.
    pub async fn unless<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            value = work => Some(value),
            () = self.wait() => None,
        }
    }
}

/// A call that has arrived.
pub struct Call {
    pub handle: Handle,
    pub operation: Operation,
    pub data: Bytes,
    pub cancelled: Event,
}

pub type Answer = BoxFuture<'static, Result<Reply>>;

/// What a handle stands for on this node.
pub trait Resource: Send + Sync {
    fn answer(self: Arc<Self>, call: Call) -> Answer;

    /// The data for the peer's [`Resource::closed_by_peer`], when this side closes the handle.
    fn closing(&self) -> Bytes {
        Bytes::new()
    }

    fn closed_by_peer(&self, _data: Bytes) {}
}

/// With the event of its closing.
type Held = (Arc<dyn Resource>, Event);

#[derive(Default)]
struct Execution {
    first_reply: SetOnce<Reply>,
    cancelled: Event,
}

pub struct Peer {
    pub link: Link,
    pub lost: Event,
    /// Reads and writes of FIFOs whose callers have got a signal.
    pub abandoned: AbandonedCalls<()>,
    slots: Mutex<CallerSlots>,
    waiting: Mutex<HashMap<u64, oneshot::Sender<Reply>>>,
    executions: Mutex<CalleeSlots<Arc<Execution>>>,
    resources: Mutex<HashMap<HandleId, Held>>,
}

impl Peer {
    pub fn start(link: Link) -> Arc<Peer> {
        let (lost, abandoned, slots, waiting, executions, resources) = Default::default();
        let peer = Arc::new(Peer { link, lost, abandoned, slots, waiting, executions, resources });
        service::task::spawn(peer.clone().monitor());
        peer
    }

    async fn monitor(self: Arc<Self>) {
        while self.lost.unless(sleep(PING_INTERVAL)).await.is_some() {
            if !self.resources.lock().is_empty() || !self.waiting.lock().is_empty() {
                self.ping().await;
            }
        }
        let resources = std::mem::take(&mut *self.resources.lock());
        resources.values().for_each(|(_, closed)| closed.set());
    }

    /// False if the peer has ended.
    pub async fn ping(&self) -> bool {
        if !self.link.is_alive().await {
            self.lost.set();
        }
        !self.lost.is_set()
    }

    pub fn handle(self: &Arc<Self>, id: u64) -> Handle {
        Handle { peer: self.clone(), id: HandleId(id) }
    }

    pub fn new_handle(self: &Arc<Self>) -> Result<Handle> {
        Ok(self.handle(crate::sys::random()?))
    }

    /// Answers a request. `opener` gets the calls for handles that do not exist yet.
    pub async fn answer(self: Arc<Self>, request: Request, data: Bytes, opener: Arc<dyn Resource>) -> Reply {
        let Request { slot, number, handle, operation } = request;
        let Some(operation) = operation else { return Reply::failed(Errno::PROTO) };
        if let Operation::Finished(reply) = operation {
            if let Some(caller) = self.waiting.lock().remove(&number) {
                let _ = caller.send(Reply { data, ..reply });
            }
            return Reply::default();
        }
        let (ticket, handle) = (Ticket { slot, number }, self.handle(handle));
        let Some((execution, is_new)) = self.executions.lock().admit(ticket) else {
            return Reply::failed(Errno::ALREADY);
        };
        if let Operation::Cancel(()) = operation {
            execution.cancelled.set();
            return Reply::default();
        }
        if is_new {
            let call =
                Call { handle: handle.clone(), operation, data, cancelled: execution.cancelled.clone() };
            let mut work = Box::pin(self.execute(call, opener));
            match work.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(reply) => drop(execution.first_reply.set(reply)),
                Poll::Pending => drop(service::task::spawn(handle.finish(ticket, execution.clone(), work))),
            }
        }
        execution.first_reply.wait().await.clone()
    }

    async fn execute(self: Arc<Self>, call: Call, opener: Arc<dyn Resource>) -> Reply {
        if let Operation::Close(()) = call.operation {
            call.handle.remove().inspect(|resource| resource.closed_by_peer(call.data));
            return Reply::default();
        }
        let found = self.resources.lock().get(&call.handle.id).cloned();
        let (resource, closed) = found.unwrap_or_else(|| (opener, self.lost.clone()));
        closed.unless(resource.answer(call)).await.unwrap_or(Err(Errno::BADF)).unwrap_or_else(Reply::failed)
    }
}

/// Releases a call's slot, also if the call is dropped.
struct Outstanding<'a>(&'a Peer, Ticket);

impl Drop for Outstanding<'_> {
    fn drop(&mut self) {
        self.0.waiting.lock().remove(&self.1.number);
        self.0.slots.lock().release(self.1.slot);
    }
}

/// Names a resource of the peer, of ours, or of both.
#[derive(Clone)]
pub struct Handle {
    pub peer: Arc<Peer>,
    pub id: HandleId,
}

impl Handle {
    /// Keeps `resource` until either side closes the handle, or the peer ends. Returns that event.
    pub fn insert(&self, resource: Arc<dyn Resource>) -> Result<Event> {
        let mut resources = self.peer.resources.lock();
        if self.peer.lost.is_set() {
            return Err(LOST);
        }
        if resources.len() >= HANDLES_MAX {
            tracing::warn!(
                "at most {HANDLES_MAX} IPC objects can be open with node {}",
                self.peer.link.id.node
            );
            return Err(Errno::NFILE);
        }
        Ok(resources.entry(self.id).or_insert((resource, Event::default())).1.clone())
    }

    /// Runs `work` in a task until `closed`, and closes the handle if it ends before.
    pub fn spawn<T>(&self, closed: Event, work: impl Future<Output = T> + Send + 'static) {
        let handle = self.clone();
        service::task::spawn(async move {
            if closed.unless(async { drop(work.await) }).await.is_some() {
                handle.close().await;
            }
        });
    }

    fn remove(&self) -> Option<Arc<dyn Resource>> {
        let removed = self.peer.resources.lock().remove(&self.id);
        removed.inspect(|(_, closed)| closed.set()).map(|(resource, _)| resource)
    }

    /// Closes both sides.
    pub async fn close(self) {
        let data = self.remove().map(|resource| resource.closing()).unwrap_or_default();
        let _ = self.call(Operation::Close(()), data).await;
    }

    pub async fn call(&self, operation: Operation, data: Bytes) -> Result<Reply> {
        self.call_until(operation, data, &Event::default()).await
    }

    /// After `cancelled`, a call that is waiting at the peer fails with EINTR.
    pub async fn call_until(&self, operation: Operation, data: Bytes, cancelled: &Event) -> Result<Reply> {
        static NUMBERS: AtomicU64 = AtomicU64::new(1);
        let ticket = Ticket { slot: self.peer.slots.lock().take(), number: NUMBERS.fetch_add(1, Relaxed) };
        let (_outstanding, (sender, mut finished)) = (Outstanding(&self.peer, ticket), oneshot::channel());
        self.peer.waiting.lock().insert(ticket.number, sender);
        let reply = self.send(ticket, operation, data).await?;
        if !reply.is_pending {
            return reply.checked();
        }
        let wait = async {
            if let Some(reply) = cancelled.unless(&mut finished).await {
                return reply.ok();
            }
            self.send(ticket, Operation::Cancel(()), Bytes::new()).await.ok()?;
            finished.await.ok()
        };
        self.peer.lost.unless(wait).await.flatten().ok_or(LOST)?.checked()
    }

    async fn send(
        &self,
        Ticket { slot, number }: Ticket,
        operation: Operation,
        bulk: Bytes,
    ) -> Result<Reply> {
        let head =
            Request { slot, number, handle: self.id.0, operation: Some(operation) }.encode_to_vec().into();
        let Some(answer) = self.peer.link.call(fabric::Message { head, bulk }).await else {
            self.peer.lost.set();
            return Err(LOST);
        };
        Ok(Reply { data: answer.bulk, ..Reply::decode(answer.head).map_err(|_| Errno::PROTO)? })
    }

    async fn finish(self, ticket: Ticket, execution: Arc<Execution>, mut work: BoxFuture<'static, Reply>) {
        if let Ok(reply) = timeout(HOLD_TIME, &mut work).await {
            return drop(execution.first_reply.set(reply));
        }
        let _ = execution.first_reply.set(Reply { is_pending: true, ..Reply::default() });
        let mut reply = work.await;
        let data = std::mem::take(&mut reply.data);
        let _ = self.send(ticket, Operation::Finished(reply), data).await;
    }
}
