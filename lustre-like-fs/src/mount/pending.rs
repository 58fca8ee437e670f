//! The requests that a mount has taken and not answered: their bounds, and the signals that their callers have received.

use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, SetOnce};
use tokio::time::{sleep, timeout};

/// The most unanswered requests. Fewer than the journal has slots.
const REQUESTS_MAX: usize = 16_000;
const EARLY_MAX: usize = 64;
/// How often a writer that sits out looks for room, and when it goes on in any case.
const SIT_OUT_CHECK: Duration = Duration::from_millis(5);
const SIT_OUT_MAX: Duration = Duration::from_secs(1);

#[derive(Default)]
struct RequestTable {
    /// By the kernel's request number. Set when the caller has received a signal.
    requests: HashMap<u64, Arc<SetOnce<()>>>,
    /// Interrupts that another thread may have read before their requests were added.
    early: VecDeque<u64>,
    large: usize,
}

pub struct PendingRequests {
    table: Mutex<RequestTable>,
    large_max: usize,
    ended: Notify,
}

/// One request. Dropping it removes the request from the table.
pub struct PendingRequest {
    requests: Arc<PendingRequests>,
    unique: u64,
    signal: Arc<SetOnce<()>>,
    /// The request uses its journal slot as an I/O buffer.
    is_large: bool,
}

impl PendingRequests {
    pub fn new(large_max: usize) -> Arc<PendingRequests> {
        Arc::new(PendingRequests { table: Mutex::default(), large_max, ended: Notify::new() })
    }

    pub fn add(self: &Arc<Self>, unique: u64, is_large: bool) -> PendingRequest {
        let mut table = self.table.lock();
        let signal = Arc::new(SetOnce::new_with(table.early.contains(&unique).then_some(())));
        table.requests.insert(unique, signal.clone());
        table.large += usize::from(is_large);
        PendingRequest { requests: self.clone(), unique, signal, is_large }
    }

    pub fn interrupt(&self, unique: u64) {
        let mut table = self.table.lock();
        match table.requests.get(&unique) {
            Some(signal) => drop(signal.set(())),
            None => {
                table.early.truncate(EARLY_MAX - 1);
                table.early.push_front(unique);
            }
        }
    }

    /// Whether the request with this number, or its copy that the kernel has resent, has yet to be answered.
    pub fn contains(&self, sequence: u64) -> bool {
        let table = self.table.lock();
        [sequence, sequence | fuse::abi::UNIQUE_RESEND]
            .iter()
            .any(|unique| table.requests.contains_key(unique))
    }

    /// The requests that use a buffer now.
    pub fn large(&self) -> usize {
        self.table.lock().large
    }

    pub fn is_full(&self) -> bool {
        let table = self.table.lock();
        table.large >= self.large_max || table.requests.len() >= REQUESTS_MAX
    }

    /// Waits until another request may be taken.
    pub async fn room(&self) {
        while self.is_full() {
            self.ended.notified().await;
        }
    }
}

/// While it exists, its request does not count against the bound on buffers.
pub struct ParkGuard<'a>(&'a PendingRequest);

impl Drop for ParkGuard<'_> {
    fn drop(&mut self) {
        self.0.requests.table.lock().large += usize::from(self.0.is_large);
    }
}

impl PendingRequest {
    /// Exempts the request from the bound on buffers, during a wait that may depend on further requests being read.
    pub fn park(&self) -> ParkGuard<'_> {
        self.requests.table.lock().large -= usize::from(self.is_large);
        self.requests.ended.notify_one();
        ParkGuard(self)
    }

    pub fn is_large(&self) -> bool {
        self.is_large
    }

    /// Whether so many requests use a buffer that the bound is near.
    pub fn is_crowded(&self) -> bool {
        self.requests.large() > self.requests.large_max * 2 / 3
    }

    /// For a request that has freed its buffer: waits until there is room for its program's next one.
    pub async fn sit_out(&self) {
        let _parked = self.park();
        let room = async {
            while self.requests.large() >= self.requests.large_max / 2 {
                sleep(SIT_OUT_CHECK).await;
            }
        };
        let _ = timeout(SIT_OUT_MAX, room).await;
    }

    pub fn is_interrupted(&self) -> bool {
        self.signal.initialized()
    }

    pub async fn interrupted(&self) {
        self.signal.wait().await;
    }
}

impl Drop for PendingRequest {
    fn drop(&mut self) {
        let mut table = self.requests.table.lock();
        table.requests.remove(&self.unique);
        table.large -= usize::from(self.is_large);
        self.requests.ended.notify_one();
    }
}
