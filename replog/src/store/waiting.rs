//! A log's directory in which a write that finds the disk full waits for space.

use super::{Directory, Disk};
use bytes::Bytes;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// A [`Directory`] that makes a full disk look like a slow one: the member acknowledges nothing meanwhile, and a leader transfers
/// leadership.
#[derive(Debug)]
pub struct WaitingDirectory {
    directory: Directory,
    stopping: Arc<AtomicBool>,
}

impl WaitingDirectory {
    /// While `stopping` is set, a write returns its error instead of waiting.
    pub fn new(directory: Directory, stopping: Arc<AtomicBool>) -> WaitingDirectory {
        WaitingDirectory { directory, stopping }
    }

    fn with_room(&mut self, mut write: impl FnMut(&mut Directory) -> io::Result<()>) -> io::Result<()> {
        let is_full =
            |error: &io::Error| matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
        let mut is_logged = false;
        loop {
            match write(&mut self.directory) {
                Err(error) if is_full(&error) && !self.stopping.load(Ordering::Relaxed) => {
                    if !std::mem::replace(&mut is_logged, true) {
                        let path = self.directory.path().display();
                        tracing::error!(
                            "cannot write to {path}: {error}; this node does not vote until there is room"
                        );
                    }
                    std::thread::park_timeout(RETRY_INTERVAL);
                }
                result => return result,
            }
        }
    }
}

impl Disk for WaitingDirectory {
    fn list(&self) -> io::Result<Vec<String>> {
        self.directory.list()
    }

    fn read(&self, name: &str) -> io::Result<Bytes> {
        self.directory.read(name)
    }

    fn read_at(&self, name: &str, offset: u64, length: usize) -> io::Result<Bytes> {
        self.directory.read_at(name, offset, length)
    }

    fn create(&mut self, name: &str) -> io::Result<()> {
        self.with_room(|directory| directory.create(name))
    }

    fn append(&mut self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let path = self.directory.path().join(name);
        let start = path.metadata()?.len();
        self.with_room(|directory| {
            let written = usize::try_from(path.metadata()?.len().saturating_sub(start)).ok();
            let rest = written.and_then(|written| bytes.get(written..)).ok_or(ErrorKind::InvalidData)?;
            directory.append(name, rest)
        })
    }

    fn overwrite(&mut self, name: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.with_room(|directory| directory.overwrite(name, offset, bytes))
    }

    fn truncate(&mut self, name: &str, length: u64) -> io::Result<()> {
        self.with_room(|directory| directory.truncate(name, length))
    }

    /// A failed sync is never retried, because a second one would succeed without writing anything.
    fn sync(&mut self, name: &str) -> io::Result<()> {
        self.directory.sync(name)
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        self.with_room(|directory| directory.rename(from, to))
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        self.directory.remove(name)
    }

    fn sync_dir(&mut self) -> io::Result<()> {
        self.directory.sync_dir()
    }
}
