//! What clients and servers need of their own machine: clocks, mutexes, and the space and identities of its stores.

mod clock;
mod file_mutex;
pub mod identity;
pub mod space;

pub use clock::*;
pub use file_mutex::FileMutex;
