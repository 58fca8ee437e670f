//! Keeps a moved process's output ahead of what the process causes afterwards on its home node.
//!
//! Its writes return before they arrive. So whatever could make a child write waits for the output that the two share, and the
//! process's end waits for its relays and its [stores](UnconfirmedStores). `ssi-init` carries the standard streams
//! and the end.

use super::Hold;
use super::relay::LoanRelay;
use super::unconfirmed_stores::UnconfirmedStores;
use futures_util::future::join_all;
use parking_lot::Mutex;
use pm::loans::{EXITED, FLUSHED, StreamRole};
use rustix::io::Result;
use rustix::net::{RecvFlags, SendFlags, recv, send};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;

/// Counts the requests to `ssi-init`.
#[derive(Default)]
struct Requests {
    sent: u64,
    answered: u64,
}

#[derive(Default)]
pub struct Sequencer {
    children: Mutex<Vec<Weak<Hold>>>,
    shared_streams: AtomicU8,
    relays: Mutex<Vec<(Weak<LoanRelay>, StreamRole)>>,
    init: OnceLock<AsyncFd<Arc<OwnedFd>>>,
    requests: watch::Sender<Requests>,
    stores: Mutex<UnconfirmedStores>,
}

impl Sequencer {
    pub(super) fn add_child(self: &Arc<Self>, child: &Arc<Hold>) {
        self.children.lock().push(Arc::downgrade(child));
        self.shared_streams.fetch_or(child.loan.shared_streams as u8, Relaxed);
        child.parent.get_or_init(|| self.clone());
    }

    pub(super) fn add_relay(&self, relay: &Arc<LoanRelay>, role: StreamRole) {
        self.relays.lock().push((Arc::downgrade(relay), role));
    }

    pub(super) fn start(self: &Arc<Self>, init: OwnedFd, init_knows_stores: bool) -> Result<()> {
        let _ = self.init.set(crate::sys::register(init).map_err(super::errno_of)?);
        if init_knows_stores {
            self.change_stores(UnconfirmedStores::start_reports);
        }
        service::task::spawn(self.clone().listen());
        Ok(())
    }

    pub(super) fn change_stores(&self, change: impl FnOnce(&mut UnconfirmedStores)) {
        let mut stores = self.stores.lock();
        change(&mut stores);
        stores.report(|notice| self.send(notice));
    }

    pub(super) async fn has_lost_stores(&self) -> bool {
        let probes = self.stores.lock().probe_hosts();
        !probes.await
    }

    pub fn has_children(&self) -> bool {
        self.children.lock().iter().any(|child| child.strong_count() > 0)
    }

    /// Returns when the shared output so far has been written on the home node.
    pub async fn flush(&self) {
        self.flush_shared_relays().await;
        let (streams, mut requests) = (self.shared_streams.load(Relaxed), self.requests.subscribe());
        let _ = requests.wait_for(|requests| requests.answered >= requests.sent).await;
        if streams != 0 && self.send(streams) {
            self.requests.send_modify(|requests| requests.sent += 1);
            let own = requests.borrow().sent;
            let _ = requests.wait_for(|requests| requests.answered >= own).await;
        }
    }

    async fn flush_shared_relays(&self) {
        let flushes: Vec<_> = {
            let relays = self.relays.lock();
            let shared = relays.iter().filter(|each| each.1 == StreamRole::Shared);
            shared.filter_map(|each| Some(each.0.upgrade()?.flush())).collect()
        };
        join_all(flushes).await;
    }

    fn send(&self, message: u8) -> bool {
        self.init
            .get()
            .is_some_and(|init| send(init, &[message], SendFlags::DONTWAIT | SendFlags::NOSIGNAL).is_ok())
    }

    async fn listen(self: Arc<Self>) {
        let (Some(init), mut message) = (self.init.get(), [0]) else { return };
        while let Ok((1, _)) =
            init.async_io(Interest::READABLE, |init| Ok(recv(init, &mut message, RecvFlags::DONTWAIT)?)).await
        {
            match message[0] {
                FLUSHED => self.requests.send_modify(|requests| requests.answered += 1),
                end => drop(service::task::spawn(self.clone().finish(end == EXITED))),
            }
        }
        self.requests.send_modify(|requests| requests.answered = u64::MAX);
    }

    async fn finish(self: Arc<Self>, has_exited: bool) {
        if has_exited {
            self.flush_shared_relays().await;
            if !self.has_lost_stores().await {
                self.change_stores(UnconfirmedStores::close);
            }
        }
        let relays: Vec<_> = self.relays.lock().iter().filter_map(|each| each.0.upgrade()).collect();
        join_all(relays.into_iter().map(LoanRelay::flush_unless_full)).await;
        self.send(FLUSHED);
    }
}
