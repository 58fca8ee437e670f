//! State that survives a daemon restart: resumable clients, lockspaces and orphans. Each is a file, in one directory per node
//! incarnation.
//!
//! ```text
//!  FOLDER/INCARNATION/program-TICKET    ClientRecord     while the client is connected
//!                    /space-NAME        LockspaceEntry   from creation to release; the name is in hexadecimal
//!                    /orphan-LKID       LockRow          until it is adopted or purged
//!                    /values            value blocks that only this run knows (runtime/value_file.rs)
//! ```
//!
//! Invariant: a file is written atomically, by rename, before the client gets its reply. Directories of other incarnations are
//! obsolete and are removed.

use super::spaces::LockspaceEntry;
use crate::client::wire::LockRow;
use crate::event::VALUE_BYTES;
use crate::key::Key;
use crate::runtime::ValueFile;
use parking_lot::Mutex;
use prost::Message;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The temporary file that is renamed into place.
const UNFINISHED: &str = "unfinished";
const VALUES: &str = "values";

/// A client that will resume after a restart.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ClientRecord {
    /// An unguessable token that identifies the client when it resumes.
    #[prost(uint64, tag = "1")]
    pub ticket: u64,
    /// The client's pid in its own pid namespace.
    #[prost(uint32, tag = "2")]
    pub pid: u32,
    #[prost(uint32, tag = "3")]
    pub uid: u32,
    /// The name of the client's lockspace.
    #[prost(bytes = "vec", tag = "4")]
    pub space: Vec<u8>,
    /// The client runs on the host, outside the cluster's process view.
    #[prost(bool, tag = "5")]
    pub on_host: bool,
}

/// A change to the recovery store.
#[derive(Clone, Debug, PartialEq)]
pub enum StateChange {
    /// A resumable client opened a lockspace.
    Program(ClientRecord),
    /// The client with this resume ticket disconnected.
    NoProgram(u64),
    /// A lockspace was created or changed.
    Space(LockspaceEntry),
    /// The lockspace with this name was released.
    NoSpace(Vec<u8>),
    /// A lock became an orphan.
    Orphan(LockRow),
    /// The orphan with this lock id was adopted or purged.
    NoOrphan(u32),
}

/// The state that a previous run in this node incarnation saved.
#[derive(Clone, Debug, Default)]
pub struct RecoveredState {
    /// The resumable clients that were connected.
    pub programs: Vec<ClientRecord>,
    /// The lockspaces that this node had joined.
    pub spaces: Vec<LockspaceEntry>,
    /// Orphans, parents before children.
    pub orphans: Vec<LockRow>,
    /// Value blocks that no other node knows.
    pub values: Vec<(Key, [u8; VALUE_BYTES])>,
}

impl RecoveredState {
    /// True if there are no locks or values to reclaim.
    pub fn is_empty(&self) -> bool {
        self.programs.is_empty() && self.orphans.is_empty() && self.values.is_empty()
    }
}

/// The on-disk state for the daemon's next run.
#[derive(Debug)]
pub struct RecoveryStore {
    folder: PathBuf,
    /// Serializes use of the one temporary file.
    writer: Mutex<()>,
    values: Option<ValueFile>,
}

impl RecoveryStore {
    /// Opens the store of the given node incarnation and reads its contents.
    ///
    /// # Errors
    /// The directory cannot be created or read.
    pub fn open(folder: &Path, incarnation: u64) -> io::Result<(RecoveryStore, RecoveredState)> {
        fs::create_dir_all(folder)?;
        let own = folder.join(incarnation.to_string());
        for entry in fs::read_dir(folder)? {
            let path = entry?.path();
            if path != own {
                fs::remove_dir_all(path)?;
            }
        }
        fs::create_dir_all(&own)?;
        let (values, known) = ValueFile::open(&own.join(VALUES))?;
        let store = RecoveryStore { folder: own, writer: Mutex::default(), values: Some(values) };
        let left = RecoveredState { values: known, ..store.read()? };
        Ok((store, left))
    }

    /// Hands the value file to the runtime. Returns it only once.
    pub(crate) fn take_values(&mut self) -> Option<ValueFile> {
        self.values.take()
    }

    fn read(&self) -> io::Result<RecoveredState> {
        let mut left = RecoveredState::default();
        for entry in fs::read_dir(&self.folder)? {
            let entry = entry?;
            if entry.file_name() == VALUES {
                continue;
            }
            let (name, bytes) = (entry.file_name(), fs::read(entry.path())?);
            let name = name.to_string_lossy();
            // A file that does not decode is not ours, and is ignored.
            match name.split('-').next() {
                Some("program") => left.programs.extend(ClientRecord::decode(&*bytes)),
                Some("space") => left.spaces.extend(LockspaceEntry::decode(&*bytes)),
                Some("orphan") => left.orphans.extend(LockRow::decode(&*bytes)),
                _ => {}
            }
        }
        left.orphans.sort_by_key(|row| row.lkid);
        Ok(left)
    }

    /// Writes one change.
    ///
    /// # Errors
    /// As write(2). A daemon restart would then lose the change; a warning is logged.
    pub fn write(&self, change: &StateChange) -> io::Result<()> {
        let (name, bytes) = match change {
            StateChange::Program(program) => (program_name(program.ticket), Some(program.encode_to_vec())),
            StateChange::NoProgram(ticket) => (program_name(*ticket), None),
            StateChange::Space(space) => (space_name(&space.name), Some(space.encode_to_vec())),
            StateChange::NoSpace(name) => (space_name(name), None),
            StateChange::Orphan(row) => (orphan_name(row.lkid), Some(row.encode_to_vec())),
            StateChange::NoOrphan(lkid) => (orphan_name(*lkid), None),
        };
        self.put(&name, bytes.as_deref()).inspect_err(|error| {
            let folder = self.folder.display();
            tracing::warn!(%error, "{folder}/{name} cannot be written: a restart of ssid would lose locks");
        })
    }

    fn put(&self, name: &str, bytes: Option<&[u8]>) -> io::Result<()> {
        let path = self.folder.join(name);
        let Some(bytes) = bytes else {
            return match fs::remove_file(path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => Ok(()),
            };
        };
        let _alone = self.writer.lock();
        let unfinished = self.folder.join(UNFINISHED);
        fs::write(&unfinished, bytes)?;
        fs::rename(unfinished, path)
    }
}

fn program_name(ticket: u64) -> String {
    format!("program-{ticket:016x}")
}

fn space_name(name: &[u8]) -> String {
    let hexadecimal: String = name.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("space-{hexadecimal}")
}

fn orphan_name(lkid: u32) -> String {
    format!("orphan-{lkid}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_that_are_written_at_once_are_all_there() {
        let home = tempfile::tempdir().unwrap();
        let (store, _) = RecoveryStore::open(home.path(), 3).unwrap();
        let row = |lkid| LockRow { lkid, name: vec![7; lkid as usize], orphan: true, ..LockRow::default() };
        std::thread::scope(|scope| {
            for writer in 0..4 {
                let store = &store;
                scope.spawn(move || {
                    (1..=200).for_each(|lkid| {
                        store.write(&StateChange::Orphan(row(writer * 200 + lkid))).unwrap()
                    });
                });
            }
        });
        let (_, left) = RecoveryStore::open(home.path(), 3).unwrap();
        assert_eq!(left.orphans, (1..=800).map(row).collect::<Vec<_>>());
    }

    #[test]
    fn a_later_run_reads_what_is_left_and_a_later_life_nothing() {
        let home = tempfile::tempdir().unwrap();
        let program =
            |ticket| ClientRecord { ticket, pid: 7, uid: 1000, space: b"s".to_vec(), on_host: false };
        let row = |lkid| LockRow { lkid, name: b"left".to_vec(), orphan: true, ..LockRow::default() };
        let (store, left) = RecoveryStore::open(home.path(), 3).unwrap();
        assert!(left.programs.is_empty() && left.orphans.is_empty());
        let changes = [
            StateChange::Program(program(1)),
            StateChange::Program(program(2)),
            StateChange::Orphan(row(12)),
            StateChange::Orphan(row(9)),
            StateChange::NoProgram(1),
            StateChange::NoOrphan(77),
        ];
        changes.iter().for_each(|change| store.write(change).unwrap());
        std::fs::write(home.path().join("3/program-of-nobody"), [0xff; 9]).unwrap();
        let (_, left) = RecoveryStore::open(home.path(), 3).unwrap();
        assert_eq!(left.programs, [program(2)]);
        assert_eq!(left.orphans, [row(9), row(12)]);
        let (_, left) = RecoveryStore::open(home.path(), 4).unwrap();
        assert!(left.programs.is_empty() && left.orphans.is_empty());
        assert!(!home.path().join("3").exists());
    }
}
