//! Notices a replica that returns with older contents. As a voter it could elect a leader that lacks what it once acknowledged.
//!
//! The file `NAME.committed`, beside the replica's directory, has its disk id and a committed index that it has stored. Raft never
//! removes such an entry, so the log ends before it only after a rollback. A file that is missing or unreadable proves nothing.

use super::store::{Store, StoreError};
use bytes::Bytes;
use replog::{DiskId, Handle, Index, StateMachine, Voters};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::watch;

pub const EXTENSION: &str = "committed";
/// The least time between two writes of the file.
const PAUSE: Duration = Duration::from_millis(250);

/// A state machine that announces its changes, on followers too.
pub struct Observed<M> {
    pub machine: M,
    pub changed: watch::Sender<()>,
}

impl<M> Observed<M> {
    fn change(&mut self) -> &mut M {
        self.changed.send_replace(());
        &mut self.machine
    }
}

impl<M: StateMachine> StateMachine for Observed<M> {
    fn apply(&mut self, index: Index, command: &[u8]) -> Bytes {
        self.change().apply(index, command)
    }

    fn try_apply(&mut self, index: Index, command: &[u8]) -> Result<Bytes, String> {
        self.change().try_apply(index, command)
    }

    fn snapshot(&mut self) -> Bytes {
        self.machine.snapshot()
    }

    fn try_snapshot(&mut self) -> Result<Bytes, String> {
        self.machine.try_snapshot()
    }

    fn restore(&mut self, snapshot: Bytes) -> Result<(), String> {
        self.change().restore(snapshot)
    }

    fn voters(&mut self, index: Index, voters: &Voters) {
        self.change().voters(index, voters);
    }
}

fn path(store: &Store) -> PathBuf {
    store.0.with_extension(EXTENSION)
}

fn read(path: &Path) -> Option<(DiskId, Index)> {
    let text = fs::read_to_string(path).ok()?;
    let (disk, index) = text.trim().split_once(' ')?;
    Some((DiskId(u128::from_str_radix(disk, 16).ok()?), Index(index.parse().ok()?)))
}

/// The highest committed index that this node is known to have stored. Blocks.
pub fn committed(store: &Store) -> Option<Index> {
    Some(read(&path(store))?.1)
}

/// The line has a fixed length and is overwritten in place, which also works on a full disk.
fn raise(path: &Path, disk: DiskId, index: Index) -> io::Result<()> {
    if read(path).is_some_and(|known| known.0 == disk && known.1 >= index) {
        return Ok(());
    }
    let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
    file.write_all(format!("{:032x} {:020}\n", disk.0, index.0).as_bytes())?;
    file.sync_data()
}

/// Fails if the stopped replica has been rolled back, or is one that this node has replaced since. Blocks.
pub fn check(store: &Store) -> Result<(), StoreError> {
    let Some((disk, committed)) = read(&path(store)) else { return Ok(()) };
    let (log, last) = store.open()?;
    if log.id() != disk || last.index < committed {
        Err(StoreError::RolledBack(store.0.clone()))
    } else {
        Ok(())
    }
}

/// Accepts whatever the replica has from now on. Blocks.
pub fn forget(store: &Store) -> Result<(), StoreError> {
    match fs::remove_file(path(store)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(StoreError::Io(path(store), error)),
        _ => Ok(()),
    }
}

/// Keeps the file up to date while the member runs. Stops a member whose directory is removed, which would go on writing to unlinked files.
pub async fn record<M: StateMachine>(store: Store, log: Handle<M>, mut changes: watch::Receiver<()>) {
    while changes.changed().await.is_ok() {
        let Ok(status) = log.status().await else { return };
        let (path, disk, index) = (path(&store), status.me.disk, status.commit.min(status.safe));
        let store = store.clone();
        let written = tokio::task::spawn_blocking(move || (raise(&path, disk, index), store.is_lost())).await;
        if matches!(written, Ok((_, true))) {
            return log.stop();
        }
        if index < status.commit || !matches!(written, Ok((Ok(()), _))) {
            changes.mark_changed();
        }
        tokio::time::sleep(PAUSE).await;
    }
}
