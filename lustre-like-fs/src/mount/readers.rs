//! Reading requests from `/dev/fuse`.
//!
//! One task on the daemon's runtime reads them, so that a request passes no thread boundary. While that runtime is busy
//! with large transfers, or the task falls behind, threads of their own read too. They answer what is cached at once.

use super::Mount;
use fuse::ReceiveOutcome;
use parking_lot::{Condvar, Mutex};
use rustix::event::{PollFd, PollFlags, Timespec};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Instant;
use tokio::io::Interest;
use tokio::io::unix::{AsyncFd, AsyncFdReadyGuard};

/// With this many large writes under way, the runtime takes milliseconds to come back to the reading task.
const BUSY_WRITES: usize = 8;
/// The task is behind when it has read this many requests without finding the queue empty.
const BACKLOG_REQUESTS: u32 = 64;
/// Reading a write of this size takes longer than waking another thread.
const LONG_COPY_BYTES: usize = 128 << 10;
/// An assisting thread sleeps again when it has waited this long for a request.
const LINGER: Timespec = Timespec { tv_sec: 0, tv_nsec: 20_000_000 };

/// Where the assisting threads sleep.
#[derive(Default)]
pub struct Standby {
    /// Whether the task has called for help since a thread last looked.
    is_called: Mutex<bool>,
    called: Condvar,
    /// Whether a long write has been read since a reader last looked.
    has_copied: AtomicBool,
}

impl Standby {
    fn call(&self) {
        *self.is_called.lock() = true;
        self.called.notify_one();
    }

    /// Reading a write copies its data, so a request that has come meanwhile gets another thread.
    fn share_copying(&self, device: impl AsFd) {
        if self.has_copied.swap(false, Relaxed) && has_request(device, &Timespec::default()) {
            self.call();
        }
    }

    fn wait(&self) {
        let mut is_called = self.is_called.lock();
        self.called.wait_while(&mut is_called, |is_called| !std::mem::take(is_called));
    }
}

fn has_request(device: impl AsFd, within: &Timespec) -> bool {
    rustix::event::poll(&mut [PollFd::new(&device, PollFlags::IN)], Some(within)).is_ok_and(|ready| ready > 0)
}

impl Mount {
    /// Called with the size of each request.
    pub(super) fn note_copy(&self, bytes: usize) {
        if bytes >= LONG_COPY_BYTES && self.shared.client.options.io_threads > 1 {
            self.standby.has_copied.store(true, Relaxed);
        }
    }

    /// Whether so many large writes keep all workers busy. Writes that wait for a store leave one to watch the device.
    fn is_busy_with(&self, writes: usize) -> bool {
        self.shared.requests.large() >= writes && {
            let metrics = self.runtime.metrics();
            (0..metrics.num_workers())
                .all(|worker| metrics.worker_park_unpark_count(worker).is_multiple_of(2))
        }
    }

    /// Reads the requests of a session of this mount until it is unmounted; `device` is a copy of its descriptor.
    /// Unlike [`fuse::Session::run`], this hands no request from one thread to another, and keeps to the bound on
    /// buffers.
    ///
    /// # Errors
    /// The device cannot be read.
    pub async fn serve(&self, session: &fuse::Session, device: OwnedFd) -> std::io::Result<()> {
        #[expect(
            deprecated,
            reason = "its replacement is unsafe for descriptors that may be closed, which an OwnedFd is not"
        )]
        let device = AsyncFd::with_interest(device, Interest::READABLE)?;
        // The journal may hold requests of the last daemon.
        let mut ready: Option<AsyncFdReadyGuard<'_, OwnedFd>> = None;
        let (mut polling, mut backlog) = (fuse::AdaptivePolling::default(), 0);
        let has_cores = self.runtime.metrics().num_workers() > 1;
        loop {
            self.shared.requests.room().await;
            match session.receive().map_err(std::io::Error::other)? {
                ReceiveOutcome::Request => {
                    polling.note_request();
                    self.standby.share_copying(&device);
                    backlog = (backlog + 1) % BACKLOG_REQUESTS;
                    if (backlog == 0 && has_cores) || self.is_busy_with(BUSY_WRITES) {
                        self.standby.call();
                    }
                    tokio::task::coop::consume_budget().await;
                    continue;
                }
                ReceiveOutcome::Nothing if polling.should_poll(Instant::now()) => {
                    tokio::task::yield_now().await
                }
                ReceiveOutcome::Unmounted => return Ok(()),
                ReceiveOutcome::Nothing => {
                    ready.take().iter_mut().for_each(AsyncFdReadyGuard::clear_ready);
                    ready = Some(device.ready(Interest::READABLE | Interest::ERROR).await?);
                }
            }
            backlog = 0;
        }
    }

    /// Reads requests beside [`Mount::serve`] whenever that cannot keep up. Any number of threads may call it. Blocks,
    /// and returns only if the mount ends while this thread is reading.
    ///
    /// # Errors
    /// The device cannot be read.
    #[doc(hidden)]
    pub fn assist(&self, session: &fuse::Session, device: impl AsFd) -> std::io::Result<()> {
        let requests = &self.shared.requests;
        loop {
            self.standby.wait();
            while !requests.is_full() {
                match session.receive().map_err(std::io::Error::other)? {
                    ReceiveOutcome::Request => self.standby.share_copying(&device),
                    ReceiveOutcome::Nothing
                        if self.is_busy_with(BUSY_WRITES / 2) && has_request(&device, &LINGER) => {}
                    ReceiveOutcome::Nothing => break,
                    ReceiveOutcome::Unmounted => return Ok(()),
                }
            }
        }
    }
}
