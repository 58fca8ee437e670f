//! Containers: the processes of a parallel job on one node, in namespaces that let them be saved and restored together.
//!
//! ```text
//!  task --fork--> keeper (pid 1) --exec--> first process --> its descendants
//!                    '--fork--> restorer --ptrace--> stubs, which become those processes
//! ```
//!
//! docs/design/saved-jobs.md has the design. The launcher's keeper calls this module, and decides nothing itself.
//!
//! Invariant: all of this runs as the user. The keeper has capabilities that no process of the job ever gets, and no
//! process with a capability is given code or registers from an image, or memory at an address that its code uses.

#[doc(hidden)]
pub mod anchor;
mod descriptors;
mod endpoints;
mod frozen;
mod identities;
mod manifest;
mod marks;
mod namespaces;
mod network;
mod pages;
mod program;
mod queues;
mod read_only;
mod restorer;
mod sharing;
mod staging;
mod storage;
mod tcp;

pub use frozen::{FileDigests, FrozenContainer};
pub use manifest::Connection;
pub use marks::FileMark;
#[doc(hidden)]
pub use namespaces::enter_confined;
pub use namespaces::{PRIVATE_DIRECTORIES, drop_inheritance, enter};
pub use network::{Member, Network};
pub use program::PROGRAM_PREFIX;
pub use restorer::RestoredContainer;

use super::format::{Reader, Writer};
use super::{CheckpointError, disk};
use crate::image::{Error, ErrorContext};
use crate::wire::TaskSpec;
use crate::wire::ranges::Range;
use bytes::Bytes;
use std::fs::File;
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

/// The first argument with which the `ssi` binary acts as a keeper.
pub const ARGUMENT: &str = "job-keeper";

/// Why a container cannot be made, saved or restored.
#[derive(Debug, thiserror::Error)]
pub enum ContainerError {
    /// The obstacle usually passes by itself.
    #[error("{0}")]
    Busy(String),
    /// Any other obstacle or failure.
    #[error(transparent)]
    Failed(CheckpointError),
}

impl From<Error> for ContainerError {
    fn from(error: Error) -> ContainerError {
        match error {
            Error::Ended => ContainerError::Busy("one of its processes is exiting".into()),
            error => ContainerError::Failed(error.into()),
        }
    }
}

/// What `ssi-init` starts for a task with [`TaskSpec::keeps_container`]. That task gets capabilities, so its client
/// chooses neither the program nor anything that affects the dynamic linker.
pub(crate) fn keeper_task(spec: TaskSpec) -> TaskSpec {
    let first = [super::helper::PROGRAM, ARGUMENT].map(Bytes::from);
    TaskSpec {
        argv: first.into_iter().chain(spec.argv.iter().skip(1).cloned()).collect(),
        program: Vec::new(),
        env: Vec::new(),
        channel_env: "SSI_AGENT_FD".into(),
        cwd: "/".into(),
        restored_ids: Vec::new(),
        ..spec
    }
}

/// Makes the files durable that the processes of the caller's container have written and closed.
#[doc(hidden)]
pub fn sync_files() -> Result<(), ContainerError> {
    Ok(super::own_files::sync(rustix::process::geteuid().as_raw())?)
}

fn malformed() -> Error {
    Error::refused("the image is malformed")
}

fn create(path: &Path) -> io::Result<Writer> {
    File::options().write(true).create_new(true).mode(0o600).open(path).map(Writer::new)
}

fn append(writer: &mut Writer, keys: &[Range], record: &mut [u8]) -> io::Result<()> {
    // No page is written twice, and the hashes of a large job would take much memory.
    writer.forget_pages();
    writer.add_pages(keys, record)
}

/// Like a program, an image runs any code that is in it. So only the caller may have written it.
fn open_own(path: &Path) -> Result<File, Error> {
    let opening = format!("open {}", path.display());
    let file = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path).context(&opening)?;
    let found = file.metadata().context(&opening)?;
    if found.uid() != rustix::process::geteuid().as_raw() || found.mode() & 0o022 != 0 {
        let path = path.display();
        return Err(Error::refused(format!("{path} belongs to another user, or others can write it")));
    }
    Ok(file)
}

fn open(path: &Path) -> Result<Reader, Error> {
    Reader::open(open_own(path)?).map_err(|error| Error::refused(format!("{}: {error}", path.display())))
}

/// Why [`store_record`] has failed.
#[derive(Debug)]
pub struct StoreError {
    /// The system's error.
    pub source: io::Error,
    /// The file may have the new record nevertheless.
    pub is_undecided: bool,
}

/// Replaces the file at `path` by a checksummed `record`, atomically and durably. The caller must be its only writer.
///
/// # Errors
/// The file then has either the old record or the new one.
pub fn store_record(path: &Path, record: &[u8]) -> Result<(), StoreError> {
    let partial = path.with_extension("part");
    // An interrupted call may have left it.
    let _ = std::fs::remove_file(&partial);
    let staged = create(&partial).and_then(|mut writer| writer.commit(record));
    staged.map_err(|source| StoreError { source, is_undecided: false })?;
    let renamed = disk::rename(&partial, path).and_then(|()| disk::sync_name(path));
    renamed.map_err(|source| StoreError { source, is_undecided: true })
}

/// Reads a record of any user, which the caller must only show.
pub fn peek_record(path: &Path) -> Option<Vec<u8>> {
    let file = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path).ok()?;
    Reader::open(file).ok()?.manifest().ok().map(<[u8]>::to_vec)
}

/// Reads what [`store_record`] has written; `None` if there is no such file.
///
/// # Errors
/// The file is damaged or foreign, or another user could have written it.
pub fn load_record(path: &Path) -> Result<Option<Vec<u8>>, CheckpointError> {
    if !path.try_exists().context(format!("open {}", path.display()))? {
        return Ok(None);
    }
    let record = open(path)?.manifest().map(<[u8]>::to_vec);
    Ok(Some(record.map_err(|error| Error::refused(format!("{}: {error}", path.display())))?))
}
