//! Starts tokio tasks without their own copies of tokio's code.
//!
//! tokio instantiates its whole task machinery for each type of future or closure. Here those are boxed, so that all
//! tasks with the same output share one instance, at the price of one allocation for each task.

use std::pin::Pin;
use tokio::task::JoinHandle;

/// As [`tokio::spawn`].
#[track_caller]
pub fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(Box::pin(work) as Pin<Box<dyn Future<Output = T> + Send>>)
}

/// As [`tokio::task::spawn_blocking`].
#[track_caller]
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    tokio::task::spawn_blocking(Box::new(work) as Box<dyn FnOnce() -> T + Send>)
}
