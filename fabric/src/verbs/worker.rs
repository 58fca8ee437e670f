//! Threads for the verbs calls that create, modify and destroy queues.
//!
//! Each such call is a command to the adapter's firmware and can take milliseconds. An engine hands them to a
//! [`Worker`], so that its other links go on meanwhile.

use parking_lot::Mutex;
use rustix::event::{EventfdFlags, eventfd};
use std::io;
use std::ops::{Deref, DerefMut};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::mpsc::{SendError, Sender, channel};

type Work = Box<dyn FnOnce() + Send>;

/// A thread that does work in order. It starts with the first work, and ends after the last clone is dropped.
#[derive(Clone, Default)]
pub struct Worker(Arc<Mutex<Option<Sender<Work>>>>);

impl Worker {
    /// Queues `work`. If no thread can be started, the caller does it.
    pub fn run(&self, work: impl FnOnce() + Send + 'static) {
        let sent = self.0.lock().get_or_insert_with(start_thread).send(Box::new(work));
        if let Err(SendError(work)) = sent {
            *self.0.lock() = None;
            work();
        }
    }

    /// Queues work that has a result. It is skipped if the job is dropped before its turn.
    ///
    /// # Errors
    /// A file descriptor cannot be created.
    pub fn start<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<Job<T>> {
        let done = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let state = Arc::new(JobState { done, result: Mutex::new(None) });
        let wanted = Arc::downgrade(&state);
        self.run(move || {
            if let Some(state) = wanted.upgrade() {
                let result = work();
                *state.result.lock() = Some(result);
                // The only write to an eventfd cannot fail.
                let _ = rustix::io::write(&state.done, &1u64.to_ne_bytes());
            }
        });
        Ok(Job(state))
    }

    /// Wraps a value that this worker is to drop.
    pub fn drop_later<T: Send + 'static>(&self, value: T) -> DropLater<T> {
        DropLater { value: Some(value), worker: Some(self.clone()) }
    }

    /// Waits for all work that was queued before.
    pub async fn flush(&self) {
        if self.0.lock().is_none() {
            return;
        }
        let (sender, dropped) = tokio::sync::oneshot::channel::<()>();
        self.run(move || drop(sender));
        let _ = dropped.await;
    }
}

fn start_thread() -> Sender<Work> {
    let (sender, queue) = channel::<Work>();
    let thread = std::thread::Builder::new().name("ssi-verbs".into());
    if let Err(error) = thread.spawn(move || queue.into_iter().for_each(|work| work())) {
        tracing::warn!(%error, "cannot start a thread for RDMA queues");
    }
    sender
}

struct JobState<T> {
    done: OwnedFd,
    result: Mutex<Option<T>>,
}

/// Work in progress. Its descriptor becomes readable when the result is there.
pub struct Job<T>(Arc<JobState<T>>);

impl<T> Job<T> {
    /// Takes the result, if the work is done.
    pub fn take(&self) -> Option<T> {
        self.0.result.lock().take()
    }
}

impl<T> AsFd for Job<T> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.done.as_fd()
    }
}

/// A value whose destructor runs on a worker.
pub struct DropLater<T: Send + 'static> {
    value: Option<T>,
    worker: Option<Worker>,
}

const PRESENT: &str = "the value is taken only when its wrapper ends";

impl<T: Send + 'static> DropLater<T> {
    pub fn into_inner(mut self) -> T {
        self.value.take().expect(PRESENT)
    }

    /// Makes the destructor run on the thread that drops this wrapper after all.
    pub fn make_synchronous(&mut self) {
        self.worker = None;
    }
}

impl<T: Send + 'static> Deref for DropLater<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.value.as_ref().expect(PRESENT)
    }
}

impl<T: Send + 'static> DerefMut for DropLater<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.value.as_mut().expect(PRESENT)
    }
}

impl<T: Send + 'static> Drop for DropLater<T> {
    fn drop(&mut self) {
        if let (Some(value), Some(worker)) = (self.value.take(), &self.worker) {
            worker.run(move || drop(value));
        }
    }
}

#[cfg(test)]
impl Worker {
    /// Keeps the thread busy until the result is dropped, as a slow adapter would.
    pub fn occupy(&self) -> Sender<()> {
        let (hold, held) = channel();
        self.run(move || held.into_iter().for_each(|()| {}));
        hold
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_busy_worker_delays_no_caller_and_skips_abandoned_jobs() {
        let (worker, runs) = (Worker::default(), Arc::new(Mutex::new(0)));
        let hold = worker.occupy();
        let [abandoned, kept] = [(runs.clone(), 1), (runs.clone(), 10)]
            .map(|(runs, weight)| worker.start(move || *runs.lock() += weight).unwrap());
        let [later, mut at_once] = [(); 2].map(|()| worker.drop_later(runs.clone()));
        at_once.make_synchronous();
        drop((abandoned, later, at_once));
        assert_eq!((kept.take(), Arc::strong_count(&runs)), (None, 4));
        drop(hold);
        worker.flush().await;
        assert_eq!(rustix::io::read(&kept, &mut [0; 8]), Ok(8));
        assert_eq!((kept.take(), *runs.lock(), Arc::strong_count(&runs)), (Some(()), 10, 1));
    }
}
