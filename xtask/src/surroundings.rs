//! Gives the tests and the demo the same surroundings, wherever the clone lies and whoever runs them.

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use crate::error::Error;
use crate::run::Cmd;
use crate::{install, paths, sys};

/// The trees below `target/` whose programs run as other users, or cannot cope with a space in their own path.
const TOOLS: [&str; 8] = ["chrony", "fence", "nginx", "nss-systemd", "ocf", "openssh", "postgresql", "slurm"];
/// Where cluster tests start. Every user can enter it, and no test mounts over it.
const WORKING_DIRECTORY: &str = "/usr/share";
/// A longer temporary directory leaves too little of the 107 bytes of a socket's path.
const TEMPORARY_BYTES_MAX: usize = 24;
/// A node does not see the host's files below these.
const PRIVATE_TO_NODES: [&str; 2] = ["/dev", "/run"];

/// The surroundings of one run. They include a directory with copies of the tools, which is removed on drop.
pub struct Surroundings {
    tools: PathBuf,
}

impl Surroundings {
    /// Also sets this process's umask, and lets other users run the built programs. The directories above those keep
    /// their modes.
    pub fn new() -> Result<Self, Error> {
        sys::set_umask(0o022);
        let target = paths::target()?;
        let built = install::PROGRAMS
            .iter()
            .chain(&install::LIBRARIES)
            .map(|(name, _)| target.join("debug").join(name));
        for file in built
            .filter(|file| file.metadata().is_ok_and(|about| about.permissions().mode() & 0o055 != 0o055))
        {
            Cmd::line("chmod go+rx").args([file]).checked()?;
        }
        let made = Cmd::line("mktemp -d").args([temporary_directory().join("ssi-tools.XXXXXX")]).checked()?;
        let this = Self { tools: made.text().trim_end().into() };
        Cmd::line("chmod 755").args([&this.tools]).checked()?;
        for tree in TOOLS.iter().map(|name| target.join(name)).filter(|tree| tree.exists()) {
            Cmd::line("cp -RH --preserve=mode").args([&tree, &this.tools]).checked()?;
        }
        Ok(this)
    }

    /// Adds what a cluster test needs beyond [`for_any_test`].
    pub fn for_cluster_test(&self, test: Cmd) -> Cmd {
        // The tests are to use the programs that set-up has installed. A wrapper such as pyenv's slows each start of
        // Python.
        test.env("PATH", search_path("/usr/bin:"))
            .env("SSI_TEST_TOOLS", &self.tools)
            .directory(WORKING_DIRECTORY)
    }
}

impl Drop for Surroundings {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.tools);
    }
}

/// Sets the time zone and the search path. [`Cmd`] itself sets the locale.
pub fn for_any_test(test: Cmd) -> Cmd {
    test.env("TZ", "UTC").env("PATH", search_path(""))
}

/// An ordinary user's `PATH` lacks the sbin directories.
fn search_path(first: &str) -> OsString {
    let mut path = OsString::from(first);
    path.push(std::env::var_os("PATH").unwrap_or_else(|| "/bin".into()));
    path.push(":/usr/sbin:/sbin");
    path
}

/// `TMPDIR` if the tests can use it, or else /tmp.
pub fn temporary_directory() -> PathBuf {
    fs::canonicalize(std::env::temp_dir())
        .ok()
        .filter(|path| is_usable(path) && sys::allows_execution(path))
        .unwrap_or_else(|| "/tmp".into())
}

/// True if the path is short and needs no quoting, and all users can create files there.
fn is_usable(directory: &Path) -> bool {
    let bytes = directory.as_os_str().as_encoded_bytes();
    let allows =
        |path: &Path, bit: u32| path.metadata().is_ok_and(|about| about.permissions().mode() & bit != 0);
    bytes.len() <= TEMPORARY_BYTES_MAX
        && bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || b"/._-".contains(byte))
        && !PRIVATE_TO_NODES.iter().any(|top| directory.starts_with(top))
        && allows(directory, 0o002)
        && directory.ancestors().all(|path| allows(path, 0o001))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_temporary_directory_is_short_plain_and_open_to_all() {
        let top = tempfile::tempdir_in("/tmp").unwrap();
        let usable = |name: &str, mode| {
            let path = top.path().join(name);
            fs::create_dir_all(&path).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            is_usable(&path)
        };
        assert!(!usable("", 0o755) && usable("a", 0o1777));
        assert!(!usable("a b", 0o1777) && !usable("a-rather-long-name", 0o1777));
        assert!(!usable("b", 0o700) && !usable("b/c", 0o1777));
        assert!(!is_usable(Path::new("/dev/shm")));
    }

    /// Such a test would pass for its author, and fail in a clone whose path has a space.
    #[test]
    fn no_cluster_test_formats_the_programs_path_without_quoting_it() {
        let search =
            Cmd::line("grep -rnF --include=*.rs ssi_binary().display() tests").directory(paths::root());
        let found = search.output().unwrap();
        assert_eq!(found.status.code(), Some(1), "use ssi_tests::quoted(ssi_binary()):\n{}", found.all());
    }
}
