//! File reads through io_uring, as futures.
//!
//! Invariant: the file and buffer of an operation stay in `pending` until its completion is reaped, also when its future is
//! dropped.
#![allow(unsafe_code)]

use super::volume::SharedFile;
use super::watchdog::SyscallGuard;
use crate::peers::Buffer;
use io_uring::types::Fd;
use io_uring::{IoUring, opcode};
use parking_lot::Mutex;
use rustix::io::Errno;
use slab::Slab;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::task::JoinHandle;

const ENTRIES: u32 = 256;

struct PendingIo {
    buffer: Buffer,
    done: oneshot::Sender<(Buffer, i32)>,
    _file: SharedFile,
    _running: SyscallGuard,
    _permit: OwnedSemaphorePermit,
}

struct Queues {
    ring: IoUring,
    pending: Slab<PendingIo>,
}

impl Queues {
    fn reap(&mut self) {
        for completion in self.ring.completion() {
            let pending = self.pending.remove(completion.user_data() as usize);
            let _ = pending.done.send((pending.buffer, completion.result()));
        }
    }

    /// False if entries are left in the queue: the kernel is short of memory.
    fn submit(&mut self) -> bool {
        let _ = self.ring.submit();
        self.reap();
        self.ring.submission().is_empty()
    }
}

impl Drop for Queues {
    fn drop(&mut self) {
        // Closing a ring does not wait for its operations.
        self.pending.drain().for_each(std::mem::forget);
    }
}

pub struct Ring {
    queues: Arc<Mutex<Queues>>,
    permits: Arc<Semaphore>,
    reaper: JoinHandle<()>,
}

impl Ring {
    /// Fails where io_uring is absent or forbidden. Must be called inside a tokio runtime.
    pub fn new() -> io::Result<Ring> {
        let ring = IoUring::new(ENTRIES)?;
        ring.submit()?;
        // SAFETY: `ring` keeps its descriptor open during this borrow.
        let descriptor = unsafe { BorrowedFd::borrow_raw(ring.as_raw_fd()) }.try_clone_to_owned()?;
        // SAFETY: an OwnedFd stays open and unchanged for as long as the AsyncFd owns it.
        let readable = unsafe { AsyncFd::register_with_interest(descriptor, Interest::READABLE) }?;
        let queues = Arc::new(Mutex::new(Queues { ring, pending: Slab::new() }));
        let shared = queues.clone();
        let reaper = tokio::spawn(async move {
            while let Ok(mut ready) = readable.readable().await {
                ready.clear_ready();
                shared.lock().reap();
            }
        });
        Ok(Ring { queues, permits: Arc::new(Semaphore::new(ENTRIES as usize)), reaper })
    }

    /// One pread(2) into the first `length` bytes of `buffer`.
    pub async fn read(
        &self,
        file: &SharedFile,
        offset: u64,
        mut buffer: Buffer,
        length: usize,
        running: SyscallGuard,
    ) -> (Buffer, Result<usize, Errno>) {
        let entry = opcode::Read::new(descriptor(file), buffer[..length].as_mut_ptr(), length as u32)
            .offset(offset)
            .build();
        let permit = self.permits.clone().acquire_owned().await.expect("never closed");
        let (done, completed) = oneshot::channel();
        {
            let mut queues = self.queues.lock();
            let key = queues.pending.insert(PendingIo {
                buffer,
                done,
                _file: file.clone(),
                _running: running,
                _permit: permit,
            });
            // SAFETY: `entry` refers to `file` and `buffer`, whose bytes do not move (see the invariant).
            unsafe { queues.ring.submission().push(&entry.user_data(key as u64)) }
                .expect("a permit is a free entry");
        }
        while !self.queues.lock().submit() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let (buffer, result) = completed.await.expect("the queues outlive this borrow");
        (buffer, usize::try_from(result).map_err(|_| Errno::from_raw_os_error(-result)))
    }
}

fn descriptor(file: &SharedFile) -> Fd {
    Fd(file.descriptor().map_or(-1, |descriptor| descriptor.as_raw_fd()))
}

impl Drop for Ring {
    fn drop(&mut self) {
        self.reaper.abort();
    }
}
