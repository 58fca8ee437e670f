//! Keeps what a moved process has left on a node usable from its new one. [`pm::loans`] has the terms and the movers' orders.
//!
//! ```text
//!  process -- mount, relay or proxy -- ssi-forward (Hold) ==fabric==> ssi-forward (Host) -- the kernel's object
//! ```
//!
//! Invariant: every call may be repeated or dropped at any point.

mod child;
mod host;
mod mapping_guard;
mod orders;
mod relay;
mod sequencer;
#[cfg(test)]
mod sim;
mod stream;
mod stream_state;
mod unconfirmed_stores;
mod wire;

pub use mapping_guard::MappingGuard;
pub use sequencer::Sequencer;

use crate::mount::Mount;
use crate::peers::{Link, Peers};
use crate::sentinel::Sentinel;
use crate::server::Server;
use crate::wire::{Purpose, Reply, Request, RunId, TreeId};
use base::NodeId;
use bytes::Bytes;
use fabric::Priority;
use futures_util::future::BoxFuture;
use host::{Borrower, Host};
use parking_lot::Mutex;
use pm::loans::{Loan, ObjectId};
use prost::Message;
use rustix::io::{Errno, Result};
use std::collections::HashMap;
use std::io;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;
use wire::{Call, CallKind, CallResult, HoldId};

/// A call that waits for longer frees its place on the fabric. It is repeated when the host says so, or after `WAIT_MAX`.
const HOLD_TIME: Duration = Duration::from_millis(20);
const WAIT_MAX: Duration = Duration::from_secs(5);

pub struct Loans {
    peers: Arc<Peers>,
    host: Arc<Host>,
    /// By the mount, relay or proxy that stands for the loan here.
    borrowed: Mutex<HashMap<ObjectId, Weak<Hold>>>,
    /// By the call's ticket.
    waiting: Mutex<HashMap<u64, oneshot::Sender<()>>>,
    sentinel: Arc<Sentinel>,
}

fn errno_of(error: io::Error) -> Errno {
    Errno::from_io_error(&error).unwrap_or(Errno::IO)
}

impl Loans {
    /// Serves the movers that connect to `listener`.
    pub fn start(peers: Arc<Peers>, server: Arc<Server>, listener: tokio::net::UnixListener) -> Arc<Loans> {
        let (host, (borrowed, waiting)) = (Host::start(peers.clone(), server), Default::default());
        let loans = Arc::new(Loans { peers, host, borrowed, waiting, sentinel: Arc::default() });
        service::task::spawn(orders::accept(loans.clone(), listener));
        loans
    }

    pub async fn answer(self: &Arc<Self>, node: NodeId, request: Request, data: Bytes) -> Reply {
        let Ok(call) = Call::decode(request.extension) else { return Reply::failed(Errno::PROTO) };
        let (kind, ticket, from) =
            (call.kind(), call.ticket, Borrower { node, run: RunId(request.client_run) });
        if kind == CallKind::Wake {
            self.waiting.lock().remove(&ticket);
            return Reply::default();
        }
        let mut work = Box::pin(self.host.clone().answer(from, Call { data, ..call }));
        let result =
            if kind.may_wait() { timeout(HOLD_TIME, &mut work).await } else { Ok((&mut work).await) };
        let result = result.unwrap_or_else(|_| {
            let loans = self.clone();
            service::task::spawn(async move {
                let _ = timeout(WAIT_MAX, work).await.ok()?;
                let link = loans.peers.link(node, false).await?;
                loans.send(&link, Call { ticket, ..Call::of(CallKind::Wake, 0) }).await.ok()
            });
            Err(Errno::INPROGRESS)
        });
        result.map_or_else(Reply::failed, |mut result| {
            let payload = std::mem::take(&mut result.data);
            Reply { extension: result.encode_to_vec().into(), payload, ..Reply::default() }
        })
    }

    pub fn mount(&self, tree: TreeId, device: u64) -> Option<Arc<Mount>> {
        let hold = self.borrowed.lock().get(&ObjectId::mount(device))?.upgrade()?;
        hold.mount.get().filter(|_| hold.loan.id == tree.0).cloned()
    }

    async fn send(&self, link: &Link, mut call: Call) -> Result<CallResult> {
        let data = std::mem::take(&mut call.data);
        let extension = call.encode_to_vec().into();
        let mut request = Request { purpose: Purpose::Loan.into(), extension, ..Request::default() };
        let priority = if call.kind().may_wait() { Priority::Data } else { Priority::Meta };
        let carriage = self.peers.carriage(data.len(), priority);
        match self.peers.deliver(link, &mut request, &data, carriage).await.map_err(|_| Errno::HOSTDOWN)? {
            Reply { errno: 0, extension, payload, .. } => {
                Ok(CallResult { data: payload, ..CallResult::decode(extension).map_err(|_| Errno::PROTO)? })
            }
            Reply { errno: errno @ 1..512, .. } => Err(Errno::from_raw_os_error(errno)),
            _ => Err(Errno::PROTO),
        }
    }

    /// A hold that the host does not know of yet.
    async fn new_hold(self: &Arc<Self>, loan: Loan) -> Result<Hold> {
        let link = self.peers.link(NodeId(loan.host), false).await.ok_or(Errno::HOSTDOWN)?;
        let id = HoldId(crate::peers::random()?);
        Ok(Hold {
            loans: self.clone(),
            link,
            loan,
            id,
            relay: Mutex::default(),
            mount: OnceLock::new(),
            parent: OnceLock::new(),
        })
    }

    /// Holds a loan, and a stream's data from `offset` on.
    async fn hold(self: &Arc<Self>, loan: &Loan, offset: u64) -> Result<Arc<Hold>> {
        let attach = || async {
            let hold = self.new_hold(loan.clone()).await?;
            hold.call(Call::of(CallKind::Attach, offset)).await.map(|_| Arc::new(hold))
        };
        match attach().await {
            // The link may have led to an earlier run of the host's forwarder.
            Err(Errno::HOSTDOWN) => attach().await,
            result => result,
        }
    }
}

/// Keeps a loan from ending.
struct Hold {
    loans: Arc<Loans>,
    link: Arc<Link>,
    loan: Loan,
    id: HoldId,
    relay: Mutex<Weak<relay::LoanRelay>>,
    mount: OnceLock<Arc<Mount>>,
    /// For a child: what orders its parent's output.
    parent: OnceLock<Arc<Sequencer>>,
}

impl Hold {
    fn stands_for(self: &Arc<Self>, object: ObjectId) {
        let mut borrowed = self.loans.borrowed.lock();
        borrowed.retain(|_, hold| hold.strong_count() > 0);
        borrowed.insert(object, Arc::downgrade(self));
    }

    /// EHOSTDOWN if the host or its forwarder has ended.
    async fn call(&self, call: Call) -> Result<CallResult> {
        loop {
            let (ticket, (sender, woken)) = (self.loans.peers.next_number(), oneshot::channel());
            self.loans.waiting.lock().insert(ticket, sender);
            let call = Call { loan: self.loan.id, hold: self.id.0, ticket, ..call.clone() };
            let result = self.loans.send(&self.link, call).await;
            let is_waiting = result == Err(Errno::INPROGRESS);
            if is_waiting {
                let _ = timeout(WAIT_MAX, woken).await;
            }
            self.loans.waiting.lock().remove(&ticket);
            if !is_waiting {
                return result;
            }
        }
    }
}

impl relay::RemoteStream for Hold {
    fn call(&self, call: Call) -> BoxFuture<'_, Result<CallResult>> {
        Box::pin(Hold::call(self, call))
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let (loans, link) = (self.loans.clone(), self.link.clone());
        let call = Call { loan: self.loan.id, hold: self.id.0, ..Call::of(CallKind::Release, 0) };
        loans.waiting.lock().retain(|_, caller| !caller.is_closed());
        service::task::spawn(async move { loans.send(&link, call).await });
    }
}
