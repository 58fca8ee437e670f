//! File I/O that does not make a thread of the runtime wait for a disk.

use super::Fault;
use super::ring::Ring;
use crate::buffers::Buffer;
use crate::error::Error;
use bytes::Bytes;
use rustix::io::Errno;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

pub enum Disk {
    /// Reads and writes through io_uring; the rest as `Threads`.
    Ring(Ring),
    /// The runtime's pool of blocking threads.
    Threads,
    /// Plain system calls. tmpfs never waits for a disk, yet io_uring would hand each call to a kernel thread.
    Memory,
}

impl Disk {
    /// The best for the filesystem of `directory`.
    pub fn for_directory(directory: &Path) -> Disk {
        if super::space::is_in_memory(directory) {
            return Disk::Memory;
        }
        Ring::new().map(Disk::Ring).unwrap_or_else(|error| {
            tracing::info!(%error, "io_uring is not available; the object server uses a thread pool");
            Disk::Threads
        })
    }

    pub fn name(&self) -> &'static str {
        match self {
            Disk::Ring(_) => "io_uring",
            Disk::Threads => "threads",
            Disk::Memory => "memory",
        }
    }

    /// Runs blocking system calls.
    pub async fn run<T: Send + 'static>(
        &self,
        calls: impl FnOnce() -> Result<T, Fault> + Send + 'static,
    ) -> Result<T, Fault> {
        match self {
            Disk::Memory => calls(),
            _ => tokio::task::spawn_blocking(calls).await.map_err(|_| Error::Stopped.errno())?,
        }
    }

    /// Fills the first `length` bytes of `buffer`, or fewer where the file ends.
    pub async fn read(
        &self,
        file: &Arc<File>,
        offset: u64,
        mut buffer: Buffer,
        length: usize,
    ) -> Result<(Buffer, usize), Fault> {
        if let Disk::Ring(ring) = self {
            let result;
            (buffer, result) = ring.read(file, offset, buffer, length).await;
            if let Some(read) = result.ok().filter(|read| [0, length].contains(read)) {
                return Ok((buffer, read));
            }
        }
        let file = file.clone();
        self.run(move || Ok(read_fully(&file, offset, &mut buffer[..length]).map(|read| (buffer, read))?))
            .await
    }

    pub async fn write(&self, file: &Arc<File>, offset: u64, bytes: Bytes) -> Result<(), Fault> {
        if let Disk::Ring(ring) = self
            && ring.write(file, offset, bytes.clone()).await == Ok(bytes.len())
        {
            return Ok(());
        }
        let file = file.clone();
        self.run(move || Ok(file.write_all_at(&bytes, offset)?)).await
    }
}

/// Fills `buffer`, or less where the file ends. Blocks.
pub fn read_fully(file: &File, offset: u64, buffer: &mut [u8]) -> Result<usize, Errno> {
    let mut done = 0;
    while done < buffer.len() {
        match rustix::io::retry_on_intr(|| {
            rustix::io::pread(file, &mut buffer[done..], offset + done as u64)
        })? {
            0 => break,
            read => done += read,
        }
    }
    Ok(done)
}
