//! A private tmpfs as a test's temporary directory. On a disk, creating, syncing and removing the stores is much of a short
//! cluster test.

use std::ffi::OsStr;
use std::fs;
use std::path::PathBuf;

use crate::run::Cmd;

/// An empty directory, on which each command mounts its own tmpfs in its own mount namespace.
pub struct Tmpfs(PathBuf);

impl Tmpfs {
    /// `None` if this user cannot mount one.
    pub fn new() -> Option<Self> {
        let path = crate::surroundings::temporary_directory().join(format!("ssi{}", std::process::id()));
        fs::create_dir(&path).ok()?;
        let tmpfs = Self(path);
        tmpfs.command("true").checked().is_ok().then_some(tmpfs)
    }

    /// Runs `program` with `TMPDIR` on a new tmpfs.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Cmd {
        let script = r#"mount -t tmpfs tmpfs "$TMPDIR" && exec "$@""#;
        Cmd::line("unshare -m --propagation slave sh -c")
            .args([script, "sh"])
            .args([program])
            .env("TMPDIR", &self.0)
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}
