//! Answers the requests of a node that tests its paths to this one, or that passes on a command's request.

use super::measure::{self, BUFFER_BYTES};
use super::ports;
use super::wire::{Loan, NodeReport, Operation, PairReport, PeerRequest};
use fabric::{Endpoint, Message, Peer, Region, Reply, Rights, Service};
use prost::Message as _;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The most buffers that are lent at once. A test borrows one at a time.
const LOANS_MAX: usize = 16;
/// The longest that a buffer stays lent to a node that does not return it.
const LOAN_TIME_MAX: Duration = Duration::from_secs(120);

pub struct Responder {
    endpoint: Endpoint,
    listens: Vec<SocketAddr>,
    loans: Mutex<HashMap<u64, Region>>,
    next_loan: AtomicU64,
}

impl Responder {
    pub fn new(endpoint: Endpoint, listens: Vec<SocketAddr>) -> Responder {
        Responder { endpoint, listens, loans: Mutex::default(), next_loan: AtomicU64::new(0) }
    }

    fn loans(&self) -> MutexGuard<'_, HashMap<u64, Region>> {
        self.loans.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reading a port's attributes may wait for the adapter's firmware, so it has a thread of its own.
    async fn describe(&self) -> NodeReport {
        let (rdma, listens) = (self.endpoint.rdma_status(), self.listens.clone());
        service::task::spawn_blocking(move || ports::describe(&listens, rdma)).await.unwrap_or_default()
    }

    fn lend(self: Arc<Self>, to: Peer, time: Duration) -> Result<Loan, String> {
        if self.loans().len() >= LOANS_MAX {
            return Err(format!("it takes part in {LOANS_MAX} tests already"));
        }
        let region = self.endpoint.register(BUFFER_BYTES).map_err(|error| error.to_string())?;
        // Cached memory still holds the bytes of its last use.
        region.span().fill(&vec![0; BUFFER_BYTES]);
        let key = region.grant(to, Rights::ALL).map_err(|error| error.to_string())?.encode().to_vec();
        let number = self.next_loan.fetch_add(1, Relaxed);
        self.loans().insert(number, region);
        service::task::spawn(async move {
            tokio::time::sleep(time.min(LOAN_TIME_MAX)).await;
            self.loans().remove(&number);
        });
        Ok(Loan { number, key, ..Loan::default() })
    }
}

fn reply(message: &impl prost::Message) -> Message {
    Message { head: message.encode_to_vec().into(), ..Message::default() }
}

impl Service for Responder {
    fn handle(self: Arc<Self>, from: Peer, request: Message) -> Reply {
        match PeerRequest::decode(request.head).ok().and_then(|request| request.operation) {
            Some(Operation::Test(pair)) => Reply::later(async move {
                let from = Some(self.describe().await);
                reply(&PairReport { from, ..measure::pair(&self.endpoint, pair).await })
            }),
            Some(Operation::Describe(())) => Reply::later(async move { reply(&self.describe().await) }),
            Some(Operation::Lend(seconds)) => {
                let lent = self.lend(from, Duration::from_secs(seconds));
                Reply::Now(reply(&lent.unwrap_or_else(|error| Loan { error, ..Loan::default() })))
            }
            Some(Operation::Return(number)) => {
                self.loans().remove(&number);
                Reply::Now(Message::default())
            }
            Some(Operation::Ping(())) | None => Reply::Now(Message::default()),
        }
    }
}
