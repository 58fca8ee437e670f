//! File I/O that does not make a thread of the runtime wait for a disk, monitored by a [`Watchdog`].

use super::Fault;
use super::ring::Ring;
use super::volume::SharedFile;
use super::watchdog::{Kind, Watchdog};
use crate::buffers::Buffer;
use crate::error::Error;
use bytes::Bytes;
use rustix::io::Errno;
use std::path::Path;
use std::sync::Arc;

pub enum Engine {
    /// Reads and writes through io_uring; the rest as `Threads`.
    Ring(Ring),
    /// The runtime's pool of blocking threads.
    Threads,
    /// Plain system calls. tmpfs never waits for a disk, yet io_uring would hand each call to a kernel thread.
    Memory,
    #[cfg(test)]
    Simulated(crate::sim::DiskQueue),
}

impl Engine {
    /// The best engine for the filesystem of `directory`.
    pub fn for_directory(directory: &Path) -> Engine {
        if super::space::is_in_memory(directory) {
            return Engine::Memory;
        }
        Ring::new().map(Engine::Ring).unwrap_or_else(|error| {
            tracing::info!(%error, "io_uring is not available; the object server uses a thread pool");
            Engine::Threads
        })
    }
}

pub struct Disk {
    engine: Engine,
    pub watchdog: Arc<Watchdog>,
}

impl Disk {
    pub fn new(engine: Engine) -> Arc<Disk> {
        Arc::new(Disk { engine, watchdog: Arc::default() })
    }

    pub fn name(&self) -> &'static str {
        match self.engine {
            Engine::Ring(_) => "io_uring",
            Engine::Threads => "threads",
            _ => "memory",
        }
    }

    /// Runs blocking system calls.
    pub async fn run<T: Send + 'static>(
        &self,
        calls: impl FnOnce() -> Result<T, Fault> + Send + 'static,
    ) -> Result<T, Fault> {
        self.run_as(Kind::Transfer, calls).await
    }

    /// Runs calls that sync. Linux reports a failed write-back once and forgets the data, so the whole store fails with it.
    pub async fn sync(
        &self,
        calls: impl FnOnce() -> Result<(), Errno> + Send + 'static,
    ) -> Result<(), Fault> {
        let watchdog = self.watchdog.clone();
        self.run_as(Kind::Sync, move || Ok(calls().inspect_err(|errno| watchdog.fail(*errno))?)).await
    }

    pub async fn run_as<T: Send + 'static>(
        &self,
        kind: Kind,
        calls: impl FnOnce() -> Result<T, Fault> + Send + 'static,
    ) -> Result<T, Fault> {
        // Freeing a large file takes long on tmpfs too.
        if matches!(self.engine, Engine::Memory) && kind != Kind::Long {
            return calls();
        }
        let running = self.watchdog.begin(kind);
        let watched = move || (calls(), drop(running)).0;
        let task = match &self.engine {
            #[cfg(test)]
            Engine::Simulated(queue) => queue.spawn(kind, watched),
            _ => tokio::task::spawn_blocking(watched),
        };
        task.await.map_err(|_| Error::Stopped.errno())?
    }

    /// Fills the first `length` bytes of `buffer`, or fewer where the file ends.
    pub async fn read(
        &self,
        file: &SharedFile,
        offset: u64,
        mut buffer: Buffer,
        length: usize,
    ) -> Result<(Buffer, usize), Fault> {
        if let Engine::Ring(ring) = &self.engine {
            let result;
            (buffer, result) =
                ring.read(file, offset, buffer, length, self.watchdog.begin(Kind::Transfer)).await;
            if let Some(read) = result.ok().filter(|read| [0, length].contains(read)) {
                return Ok((buffer, read));
            }
        }
        let file = file.clone();
        self.run(move || Ok(file.read_fully(offset, &mut buffer[..length]).map(|read| (buffer, read))?)).await
    }

    pub async fn write(&self, file: &SharedFile, offset: u64, bytes: Bytes) -> Result<(), Fault> {
        if let Engine::Ring(ring) = &self.engine
            && ring.write(file, offset, bytes.clone(), self.watchdog.begin(Kind::Transfer)).await
                == Ok(bytes.len())
        {
            return Ok(());
        }
        let file = file.clone();
        self.run(move || Ok(file.write_fully(offset, &bytes)?)).await
    }
}
