//! A FIFO that nobody has open moves to the node that opens it next, so that use within one node stays in its kernel.
//!
//! Invariant: a FIFO is open only on its host. A host gives it up under the FIFO's mutex, and only if its kernel lacks the inode.
//! An opener holds the inode, and then has the host checked under that mutex.

#[cfg(test)]
mod simulation;

use crate::model::{EntryName, Error};
use crate::rpc::SetHost;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

const MUTEXES: usize = 32;
/// The longest time from an opener's lookup to its permission check.
const OPENING_TIME: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct FifoState {
    mutexes: [tokio::sync::Mutex<()>; MUTEXES],
    /// The FIFO that each thread is about to open. It stays here meanwhile, so that racing openers do not take it from each other.
    opening: Mutex<HashMap<u32, (u64, Instant)>>,
}

impl FifoState {
    fn mutex(&self, ino: u64) -> &tokio::sync::Mutex<()> {
        &self.mutexes[ino as usize % MUTEXES]
    }

    fn is_being_opened(&self, ino: u64) -> bool {
        let mut opening = self.opening.lock();
        opening.retain(|_, (_, since)| since.elapsed() < OPENING_TIME);
        opening.values().any(|(opened, _)| *opened == ino)
    }
}

/// A node's part in the protocol. The required methods are its view of the kernel, the metadata and the other nodes.
pub(super) trait Hosting {
    fn fifos(&self) -> &FifoState;
    fn node(&self) -> u32;
    fn is_alive(&self, node: u32) -> bool;
    fn kernel_has(&self, ino: u64) -> bool;
    /// Tries to make the kernel forget an inode that nobody uses.
    async fn drop_names(&self, ino: u64, name: EntryName);
    async fn stored_host(&self, ino: u64) -> Result<u32, Error>;
    /// Compares and swaps.
    async fn set_host(&self, set: SetHost);
    /// Has `host` run [`Hosting::hand_over`]: perhaps never, later, or twice.
    async fn ask(&self, host: u32, ino: u64, name: &EntryName);

    /// The FIFO's host, once no hand-over from this node is under way.
    async fn host(&self, ino: u64) -> Result<u32, Error> {
        let _settled = self.fifos().mutex(ino).lock().await;
        self.stored_host(ino).await
    }

    async fn hand_over(&self, ino: u64, name: EntryName, to: u32) {
        if self.kernel_has(ino) {
            self.drop_names(ino, name).await;
        }
        let _moving = self.fifos().mutex(ino).lock().await;
        if !self.fifos().is_being_opened(ino) && !self.kernel_has(ino) {
            self.set_host(SetHost { ino, from: self.node(), to }).await;
        }
    }

    /// Tries to become the FIFO's host, and returns the host.
    async fn claim(&self, ino: u64, name: &EntryName) -> Result<u32, Error> {
        match self.host(ino).await? {
            host if host == self.node() => return Ok(host),
            host if self.is_alive(host) => self.ask(host, ino, name).await,
            host => self.set_host(SetHost { ino, from: host, to: self.node() }).await,
        }
        self.host(ino).await
    }

    /// The host, for an opener's lookup.
    async fn host_at_lookup(&self, thread: u32, ino: u64, name: &EntryName) -> Result<u32, Error> {
        self.fifos().opening.lock().insert(thread, (ino, Instant::now()));
        let host = self.claim(ino, name).await?;
        if host != self.node() {
            self.fifos().opening.lock().remove(&thread);
        }
        Ok(host)
    }

    /// The host, for a thread that holds the inode.
    async fn host_at_check(&self, thread: u32, ino: u64) -> Result<u32, Error> {
        self.fifos().opening.lock().remove(&thread);
        self.host(ino).await
    }
}
