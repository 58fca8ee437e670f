//! Makes the tasks of a starting node wait for its root, exports and mounts, which need the daemons. They would use the directories underneath.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

/// Has the [`Stage`] of a view that is not ready.
pub const PENDING: &str = "/run/ssi/starting";
/// The program that makes the mounts, and so does not wait for them.
pub const MOUNT_PROGRAM: &str = "/bin/mount";
/// The longest wait in [`Stage::Mounts`].
pub const MOUNTS_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How far a node view has got.
#[derive(Debug, PartialEq, Eq)]
pub enum Stage {
    /// Tasks wait for the root.
    Root,
    /// Tasks fail, because for this reason there is no root yet.
    NoRoot(String),
    /// Tasks wait until the node has tried each export and mount once.
    Mounts,
    /// Tasks run.
    Ready,
}

impl Stage {
    /// `file` is the caller's path to the view's [`PENDING`].
    pub fn read(file: &Path) -> Stage {
        match fs::read_to_string(file).as_deref() {
            Ok("root") => Stage::Root,
            Ok("mounts") => Stage::Mounts,
            Ok(reason) => Stage::NoRoot(reason.into()),
            Err(_) => Stage::Ready,
        }
    }

    /// Replaces the stage atomically.
    ///
    /// # Errors
    /// The view is gone, or its /run is full.
    pub fn write(&self, file: &Path) -> io::Result<()> {
        let text = match self {
            Stage::Root => "root",
            Stage::NoRoot(reason) => reason,
            Stage::Mounts => "mounts",
            Stage::Ready => return fs::remove_file(file),
        };
        let draft = file.with_extension("new");
        fs::write(&draft, text).and_then(|()| fs::rename(draft, file))
    }

    /// True once the root is in place.
    pub fn has_root(&self) -> bool {
        matches!(self, Stage::Mounts | Stage::Ready)
    }
}

/// The reason of [`Stage::NoRoot`].
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct NoRoot(String);

/// Waits until a task with these NUL-terminated arguments may run. Not for `ssi-init` itself.
pub(crate) fn wait(argv: &[u8]) -> Result<(), NoRoot> {
    let is_mount = argv.split(|byte| *byte == 0).next() == Some(MOUNT_PROGRAM.as_bytes());
    let mut waited = Duration::ZERO;
    while waited < MOUNTS_TIMEOUT {
        match Stage::read(PENDING.as_ref()) {
            Stage::Root => {}
            Stage::NoRoot(reason) => return Err(NoRoot(reason)),
            Stage::Mounts if !is_mount => waited += POLL_INTERVAL,
            Stage::Mounts | Stage::Ready => return Ok(()),
        }
        #[expect(clippy::disallowed_methods, reason = "a forked child has no connection to the daemon")]
        std::thread::sleep(POLL_INTERVAL);
    }
    eprintln!("ssi: warning: this node does not have all exports and mounts yet; see `ssi doctor`");
    Ok(())
}
