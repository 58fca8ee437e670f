//! File I/O that does not make a thread of the runtime wait for a disk, monitored by a [`Watchdog`].

use super::ObjectError;
use super::direct;
use super::ring::Ring;
use super::volume::SharedFile;
use super::watchdog::{DiskFailure, SyscallKind, Watchdog};
use crate::model::{BLOCK, Error};
use crate::peers::Buffer;
use bytes::Bytes;
use parking_lot::Mutex;
use rustix::fs::OFlags;
use rustix::io::{Errno, ReadWriteFlags, preadv2};
use std::io::IoSliceMut;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// Longer reads pass the ring by, because it copies cached data under its lock, one read after the other.
const RING_BYTES_MAX: usize = 64 << 10;
/// The objects of a group stay locked until all their calls have ended.
const GROUP_MAX: usize = 24;

pub enum IoBackend {
    /// Short reads through io_uring; the rest as `Threads`. On ext4, io_uring would hand each write to a kernel thread.
    Ring(Ring),
    /// The runtime's pool of blocking threads.
    Threads,
    /// Plain system calls. tmpfs never waits for a disk, yet io_uring would hand each call to a kernel thread.
    Memory,
    #[cfg(test)]
    Simulated(crate::sim::DiskQueue),
}

impl IoBackend {
    /// The best engine for the filesystem of `directory`.
    pub fn for_directory(directory: &Path) -> IoBackend {
        if crate::host::space::is_in_memory(directory) {
            return IoBackend::Memory;
        }
        Ring::new().map(IoBackend::Ring).unwrap_or_else(|error| {
            tracing::info!(%error, "io_uring is not available; the object server uses a thread pool");
            IoBackend::Threads
        })
    }
}

/// Makes its system calls, and returns what reports their result.
type GatheredCall = Box<dyn FnOnce() -> Box<dyn FnOnce()> + Send>;

pub struct DiskIo {
    engine: IoBackend,
    /// The calls for which a thread is being woken, by their [`SyscallKind`].
    gathered: [Arc<Mutex<Vec<GatheredCall>>>; 3],
    pub watchdog: Arc<Watchdog>,
}

impl DiskIo {
    pub fn new(engine: IoBackend) -> Arc<DiskIo> {
        Arc::new(DiskIo { engine, gathered: Default::default(), watchdog: Arc::default() })
    }

    pub fn name(&self) -> &'static str {
        match self.engine {
            IoBackend::Ring(_) => "io_uring",
            IoBackend::Threads => "threads",
            _ => "memory",
        }
    }

    /// As [`Watchdog::trouble`]. Memory never counts as hung: a long call there only waits for a processor.
    pub async fn trouble(
        &self,
        limit: impl Fn() -> Duration,
        completed_writes: impl Fn() -> Option<u64>,
    ) -> DiskFailure {
        let limit = || if matches!(self.engine, IoBackend::Memory) { Duration::MAX } else { limit() };
        self.watchdog.trouble(limit, completed_writes).await
    }

    /// Runs blocking system calls.
    pub async fn run<T: Send + 'static>(
        &self,
        calls: impl FnOnce() -> Result<T, ObjectError> + Send + 'static,
    ) -> Result<T, ObjectError> {
        self.run_as(SyscallKind::Transfer, calls).await
    }

    /// Runs calls that sync. Linux reports a failed write-back once and forgets the data, so the whole store fails with it.
    pub async fn sync(
        &self,
        calls: impl FnOnce() -> Result<(), Errno> + Send + 'static,
    ) -> Result<(), ObjectError> {
        let watchdog = self.watchdog.clone();
        self.run_as(SyscallKind::Sync, move || Ok(calls().inspect_err(|errno| watchdog.fail(*errno))?)).await
    }

    pub async fn run_as<T: Send + 'static>(
        &self,
        kind: SyscallKind,
        calls: impl FnOnce() -> Result<T, ObjectError> + Send + 'static,
    ) -> Result<T, ObjectError> {
        // Freeing a large file takes long on tmpfs too.
        if matches!(self.engine, IoBackend::Memory) && kind != SyscallKind::Long {
            return calls();
        }
        self.spawn(kind, calls).await.map_err(|_| Error::Stopped.errno())?
    }

    /// For calls that mostly take less time than waking a thread, and are made for many objects at once. A group of
    /// those that come before the thread has woken shares it.
    pub async fn run_gathered<T: Send + 'static>(
        &self,
        kind: SyscallKind,
        calls: impl FnOnce() -> Result<T, ObjectError> + Send + 'static,
    ) -> Result<T, ObjectError> {
        if matches!(self.engine, IoBackend::Memory) {
            return self.run_as(kind, calls).await;
        }
        let ((done, result), gathered) = (oneshot::channel(), self.gathered[kind as usize].clone());
        let is_first = {
            let mut gathered = gathered.lock();
            gathered.push(Box::new(move || {
                let result = calls();
                Box::new(move || drop(done.send(result)))
            }));
            gathered.len() % GROUP_MAX == 1
        };
        if is_first {
            let watchdog = self.watchdog.clone();
            // The watchdog judges each call by itself, or many calls on a slow disk would look like one that hangs.
            self.spawn(SyscallKind::Long, move || {
                let mut waiting = gathered.lock();
                let count = waiting.len().min(GROUP_MAX);
                let calls = Vec::from_iter(waiting.drain(..count));
                drop(waiting);
                let watched = |call: GatheredCall| (watchdog.begin(kind), call()).1;
                Vec::from_iter(calls.into_iter().map(watched)).into_iter().for_each(|report| report());
            });
        }
        result.await.map_err(|_| Error::Stopped.errno())?
    }

    fn spawn<T: Send + 'static>(
        &self,
        kind: SyscallKind,
        calls: impl FnOnce() -> T + Send + 'static,
    ) -> JoinHandle<T> {
        let running = self.watchdog.begin(kind);
        let watched = move || (calls(), drop(running)).0;
        match &self.engine {
            #[cfg(test)]
            IoBackend::Simulated(queue) => queue.spawn(kind, watched),
            _ => tokio::task::spawn_blocking(watched),
        }
    }

    /// Fills the first `length` bytes of `buffer`, or fewer where the file ends.
    pub async fn read(
        &self,
        file: &SharedFile,
        offset: u64,
        mut buffer: Buffer,
        length: usize,
    ) -> Result<(Buffer, usize), ObjectError> {
        let mut cached = 0;
        if let IoBackend::Ring(ring) = &self.engine {
            if length <= BLOCK as usize || length > RING_BYTES_MAX {
                cached = read_cached(file, offset, &mut buffer[..length]);
                if cached == length {
                    return Ok((buffer, length));
                }
            }
            if length <= RING_BYTES_MAX {
                let result;
                (buffer, result) =
                    ring.read(file, offset, buffer, length, self.watchdog.begin(SyscallKind::Transfer)).await;
                if let Some(read) = result.ok().filter(|read| [0, length].contains(read)) {
                    return Ok((buffer, read));
                }
            }
        }
        let file = file.clone();
        let read_rest = move || {
            let read = file.read_fully(offset + cached as u64, &mut buffer[cached..length])?;
            Ok((buffer, cached + read))
        };
        self.run(read_rest).await
    }

    /// As [`DiskIo::read`], past the page cache if that works. The offset and the buffer are aligned to blocks.
    pub async fn read_directly(
        &self,
        file: &SharedFile,
        offset: u64,
        mut buffer: Buffer,
        length: usize,
    ) -> Result<(Buffer, usize), ObjectError> {
        if let Some(direct) = direct::reopen(&**file, OFlags::RDONLY) {
            let rounded = length.next_multiple_of(BLOCK as usize);
            let read;
            (buffer, read) = match &self.engine {
                IoBackend::Ring(ring) => {
                    ring.read(&direct, offset, buffer, rounded, self.watchdog.begin(SyscallKind::Transfer))
                        .await
                }
                _ => {
                    let read = move || {
                        let read = direct.read_fully(offset, &mut buffer[..rounded]);
                        Ok((buffer, read))
                    };
                    self.run(read).await?
                }
            };
            if read.is_ok_and(|read| read >= length) {
                return Ok((buffer, length));
            }
        }
        self.read(file, offset, buffer, length).await
    }

    pub async fn write(&self, file: &SharedFile, offset: u64, bytes: Bytes) -> Result<(), ObjectError> {
        let file = file.clone();
        self.run(move || Ok(file.write_fully(offset, &bytes)?)).await
    }
}

/// Does the `work` for several items at a time, so that their calls can be gathered.
pub async fn in_groups<'a, T, F: Future>(items: &'a [T], work: impl Fn(&'a T) -> F) -> Vec<F::Output> {
    let mut results = Vec::with_capacity(items.len());
    for group in items.chunks(GROUP_MAX) {
        let started = Vec::from_iter(group.iter().map(&work));
        results.extend(futures_util::future::join_all(started).await);
    }
    results
}

/// Fills `buffer` as far as the page cache has the data, which spares a hand-off. Returns that length.
fn read_cached(file: &SharedFile, offset: u64, buffer: &mut [u8]) -> usize {
    let read = |fd| preadv2(fd, &mut [IoSliceMut::new(buffer)], offset, ReadWriteFlags::NOWAIT);
    file.descriptor().map(read).and_then(Result::ok).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_long_call_counts_as_hung_on_a_disk_but_not_in_memory() {
        let limit = Duration::from_secs(10);
        let [disk, memory] = [IoBackend::Threads, IoBackend::Memory].map(DiskIo::new);
        let _calls = [&disk, &memory].map(|io| io.watchdog.begin(SyscallKind::Long));
        assert_eq!(disk.trouble(|| limit, || None).await, DiskFailure::Hung(11));
        assert!(tokio::time::timeout(limit * 100, memory.trouble(|| limit, || None)).await.is_err());
        memory.watchdog.fail(Errno::NOENT);
        assert_eq!(memory.trouble(|| limit, || None).await, DiskFailure::Failed(Errno::NOENT));
    }
}
