//! Gathers the calls of many small repairs into one request for each store and kind of call.
//!
//! Each object still takes its own steps, so one that waits for a client holds up no other. But they advance in waves,
//! whose changes of the records share a log entry.

use super::Stores;
use crate::model::{Error, ObjectRef, StoreNumber, refused};
use crate::peers::{Peers, RemoteAccessGuard, checked};
use crate::rpc::{self, ObjectCall, ObjectList, ObjectRequest, ObjectResponse};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::mem::{Discriminant, discriminant};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// The most calls in one page.
const PAGE_MAX: usize = 64;
/// Calls gather for the first time for each store, within the other two. A wave scatters over more stores in a large
/// cluster.
const GATHER: [Duration; 3] =
    [Duration::from_micros(250), Duration::from_millis(5), Duration::from_millis(50)];

/// How a call gets to its store.
#[derive(Clone, Copy, PartialEq)]
pub enum Delivery {
    AtOnce,
    InPage,
}

struct WaitingCall {
    object: ObjectRef,
    call: ObjectCall,
    /// It is dropped if the page has brought no response.
    response: oneshot::Sender<ObjectResponse>,
}

type QueueKey = (StoreNumber, Discriminant<ObjectCall>);

/// A queue exists for as long as a task sends its pages, one at a time.
#[derive(Default)]
pub struct PageQueues(Mutex<HashMap<QueueKey, Vec<WaitingCall>>>);

impl PageQueues {
    async fn send_all(self: Arc<Self>, peers: Peers, key: QueueKey, gather: Duration) {
        loop {
            if self.0.lock().get(&key).is_some_and(|waiting| waiting.len() < PAGE_MAX) {
                tokio::time::sleep(gather).await;
            }
            let Some(mut page) = self.next_page(key) else { return };
            let calls =
                page.iter().map(|waiting| ObjectRequest::new(waiting.object, waiting.call.clone())).collect();
            // A call is retried without limit, and a deposed leader's could destroy a copy that is needed again.
            let responses = tokio::select! {
                biased;
                () = page[0].response.closed() => Vec::new(),
                responses = send(&peers, key.0, calls) => responses.unwrap_or_default(),
            };
            page.into_iter()
                .zip(responses)
                .for_each(|(waiting, response)| _ = waiting.response.send(response));
        }
    }

    fn next_page(&self, key: QueueKey) -> Option<Vec<WaitingCall>> {
        let mut queues = self.0.lock();
        let mut page = queues.remove(&key)?;
        // The repairs of a leader end with its term.
        page.retain(|waiting| !waiting.response.is_closed());
        page.first()?;
        queues.insert(key, page.split_off(page.len().min(PAGE_MAX)));
        Some(page)
    }
}

/// Returns the responses to the first calls of the page. An older store executes only one.
async fn send(
    peers: &Peers,
    store: StoreNumber,
    mut page: Vec<ObjectRequest>,
) -> Result<Vec<ObjectResponse>, Error> {
    let mut request = ObjectRequest { is_direct: true, ..page[0].clone() };
    let mut repeats = 1;
    match &mut request.call {
        Some(ObjectCall::Invalidate(list) | ObjectCall::Prefetch(list)) => {
            (*list, repeats) = (ObjectList::of(page.iter().map(|call| call.object)), page.len())
        }
        _ => request.more = page.split_off(1),
    }
    let (response, _) =
        peers.object(store, request, Default::default(), &RemoteAccessGuard::default()).await?;
    Ok(if response.page.is_empty() { vec![response; repeats] } else { response.page })
}

impl Stores {
    /// As [`Peers::copy`], for a call that is about `object` alone.
    pub async fn call(
        &self,
        delivery: Delivery,
        store: StoreNumber,
        object: ObjectRef,
        call: ObjectCall,
    ) -> Result<ObjectResponse, Error> {
        let (peers, mut _turn) = (&self.leader.peers, None);
        if delivery == Delivery::InPage && peers.is_alive(store.node()) {
            match self.enqueue(store, object, call.clone()).await {
                Ok(response) if response.errno == rpc::code(&Error::Stopped) => {}
                Ok(response) if response.cause.is_empty() => return checked(response),
                Ok(response) => return Err(refused(format!("node {store}"), response.cause)),
                Err(_) => {}
            }
            // Every call may be sent twice.
            if matches!(call, ObjectCall::Rebuild(_)) {
                _turn = self.admit_unpaged(store).await;
            }
        }
        Box::pin(peers.copy(store, object, call)).await
    }

    fn enqueue(
        &self,
        store: StoreNumber,
        object: ObjectRef,
        call: ObjectCall,
    ) -> oneshot::Receiver<ObjectResponse> {
        let (key, (response, receiver)) = ((store, discriminant(&call)), oneshot::channel());
        let (mut is_new, waiting) = (false, WaitingCall { object, call, response });
        self.pages
            .0
            .lock()
            .entry(key)
            .or_insert_with(|| {
                is_new = true;
                Vec::new()
            })
            .push(waiting);
        if is_new {
            let gather = (GATHER[0] * self.latest().health.len() as u32).clamp(GATHER[1], GATHER[2]);
            self.leader.peers.transport.spawn(self.pages.clone().send_all(
                self.leader.peers.clone(),
                key,
                gather,
            ));
        }
        receiver
    }
}
