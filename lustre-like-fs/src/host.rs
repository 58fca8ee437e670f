//! What clients and servers need of their own machine: clocks, mutexes, and the space and identities of its stores.

mod clock;
mod file_mutex;
pub mod identity;
pub mod space;

#[cfg(test)]
pub use crate::sim::spawn_blocking;
pub use clock::*;
pub use file_mutex::FileMutex;
#[cfg(not(test))]
pub use tokio::task::spawn_blocking;
