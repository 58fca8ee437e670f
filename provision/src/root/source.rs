//! Surveys a system, and copies it with rsync(1).

use super::record::{KEPT, MACHINE_ID};
use super::{Name, Refusal};
use crate::error::{Error, at, step};
use crate::system;
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags};
use std::collections::BTreeSet;
use std::io::{ErrorKind, IsTerminal, Seek, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use tempfile::TempDir;

/// rsync's exit code if files were removed while it ran, as is usual on a live system.
const VANISHED: i32 = 24;

/// What a tree is copied from.
#[derive(Debug)]
pub enum Source {
    /// A directory or a tar archive; `/` is the host.
    Path(PathBuf),
    /// Another tree, of which nothing is left out.
    Tree(Name),
}

/// Unpacks an archive into `tree` in a private directory on a local disk, where it can be checked before anything changes.
pub fn unpack(archive: &Path) -> Result<TempDir, Error> {
    if !archive.is_file() {
        return Err(Refusal::NotSource(archive.into()).into());
    }
    let parent = PathBuf::from(std::env::var_os("TMPDIR").unwrap_or_else(|| "/var/tmp".into()));
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    let scratch = tempfile::Builder::new()
        .prefix("ssi-root")
        .permissions(private)
        .tempdir_in(&parent)
        .map_err(at(&parent))?;
    let top = scratch.path().join("tree");
    system::own_directory(&top, 0o755)?;
    let mut tar = Command::new(system::program("tar")?);
    tar.args([
        "--extract",
        "--preserve-permissions",
        "--numeric-owner",
        "--acls",
        "--xattrs",
        "--xattrs-include=*",
    ]);
    tar.args(["--anchored", "--exclude=./dev/*", "--exclude=dev/*"]);
    if std::io::stderr().is_terminal() {
        tar.args(["--checkpoint=20000", "--checkpoint-action=echo=%{unpacked}T"]);
    }
    system::run(
        system::tie(tar.arg("--file").arg(archive).arg("--directory").arg(top)).stdin(Stdio::null()),
    )?;
    Ok(scratch)
}

/// What a copy would take, and what it leaves out.
#[derive(Default)]
pub struct Survey {
    pub bytes: u64,
    /// The other filesystems, as paths in the tree.
    pub mounts: Vec<PathBuf>,
    /// rsync's patterns, each ended by NUL.
    patterns: Vec<u8>,
}

enum Treatment {
    Copy,
    /// A directory is copied without its contents.
    Empty,
    Omit,
}

/// Decides on the entry at `real`, which is `path` in the tree.
fn treatment(path: &Path, real: &Path, is_directory: bool) -> Treatment {
    let is_one_of = |all: &[&str]| all.iter().any(|each| path == Path::new("/").join(each));
    let has = |name| real.join(name).exists();
    match is_directory {
        true if is_one_of(&KEPT) || is_one_of(&["tmp", "var/tmp", "var/lib/ssi"]) => Treatment::Empty,
        true if has("node.toml") && (has("key") || has("stores")) => Treatment::Omit,
        false if path.as_os_str().as_bytes().starts_with(b"/etc/ssh/ssh_host_") => Treatment::Omit,
        false if path.parent().is_some_and(|parent| parent.starts_with("/var/log")) => Treatment::Omit,
        false if is_one_of(&[MACHINE_ID, "var/lib/dbus/machine-id"]) || is_one_of(&KEPT) => Treatment::Omit,
        _ => Treatment::Copy,
    }
}

fn is_mount_point(path: &Path) -> bool {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::STATX_DONT_SYNC;
    match rustix::fs::statx(CWD, path, flags, StatxFlags::empty()) {
        Ok(found) => found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT),
        // Another user's FUSE mount refuses even root.
        Err(errno) => errno == rustix::io::Errno::ACCESS,
    }
}

impl Survey {
    /// Walks the system at `top`, without the real paths `excluded`. Unless `is_verbatim`, it leaves out what belongs to one machine.
    pub fn of(top: &Path, excluded: &[PathBuf], is_verbatim: bool) -> Result<Survey, Error> {
        let (mut survey, mut linked, mut pending) =
            (Survey::default(), BTreeSet::new(), vec![top.to_owned()]);
        while let Some(directory) = pending.pop() {
            let entries = match system::entries(&directory) {
                Err(Error::File(_, error)) if error.kind() == ErrorKind::NotFound => continue,
                entries => entries?,
            };
            for entry in entries {
                let (real, is_directory) = (entry.path(), entry.file_type().is_ok_and(|kind| kind.is_dir()));
                let path = Path::new("/").join(real.strip_prefix(top).expect("the walk stays below the top"));
                let treatment = if excluded.contains(&real) {
                    Treatment::Omit
                } else if is_directory && is_mount_point(&real) {
                    survey.mounts.push(path.clone());
                    Treatment::Omit
                } else if is_verbatim {
                    Treatment::Copy
                } else {
                    treatment(&path, &real, is_directory)
                };
                match treatment {
                    Treatment::Omit => survey.exclude(&path, b""),
                    Treatment::Empty => survey.exclude(&path, b"/*"),
                    Treatment::Copy if is_directory => pending.push(real),
                    Treatment::Copy => {
                        let file = entry
                            .metadata()
                            .ok()
                            .filter(|file| file.nlink() == 1 || linked.insert(file.ino()));
                        survey.bytes += file.map_or(0, |file| file.blocks() * 512);
                    }
                }
            }
        }
        survey.mounts.retain(|path| KEPT.iter().all(|kept| *path != Path::new("/").join(kept)));
        Ok(survey)
    }

    fn exclude(&mut self, path: &Path, suffix: &[u8]) {
        // To rsync a backslash is an escape only in a pattern that has a wildcard.
        let path = path.as_os_str().as_bytes();
        let has_wildcard = path.iter().chain(suffix).any(|byte| b"*?[".contains(byte));
        for byte in path {
            self.patterns.extend(
                (has_wildcard && b"*?[\\".contains(byte)).then_some(b'\\').into_iter().chain([*byte]),
            );
        }
        self.patterns.extend(suffix.iter().chain(&[0]));
    }

    /// Makes `target` a copy of the surveyed `top`, and keeps what is right in it already.
    pub fn copy(&self, top: &Path, target: &Path) -> Result<(), Error> {
        let list = || {
            let mut file =
                std::fs::File::from(rustix::fs::memfd_create("excluded", rustix::fs::MemfdFlags::CLOEXEC)?);
            file.write_all(&self.patterns).and_then(|()| file.rewind()).map(|()| file)
        };
        let mut rsync = Command::new(system::program("rsync")?);
        rsync.args([
            "--archive",
            "--hard-links",
            "--acls",
            "--xattrs",
            "--sparse",
            "--numeric-ids",
            "--no-devices",
        ]);
        // SELinux gives a FUSE filesystem one fixed label, and refuses to set another. Any filter of attributes replaces
        // rsync's own, which leaves out `system.*`; ACLs are copied apart from that.
        rsync.args(["--filter=-xsr security.selinux", "--filter=-xsr system.*"]);
        rsync.args(["--delete-excluded", "--from0", "--exclude-from=-", "--info=nonreg0"]);
        // After a power cut, a file can have its size and time but not its data.
        rsync.arg(if target.exists() { "--checksum" } else { "--inplace" });
        if std::io::stderr().is_terminal() {
            rsync.args(["--info=progress2", "--no-inc-recursive", "--human-readable"]);
        }
        rsync.arg(top.join("")).arg(target).current_dir("/").stdout(std::io::stderr());
        match system::run(system::tie(&mut rsync).stdin(list().map_err(step("list what to leave out"))?)) {
            Err(Error::Program(_, status)) if status.code() == Some(VANISHED) => Ok(()),
            result => result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{XattrFlags, getxattr, setxattr};

    #[test]
    fn a_copy_keeps_extended_attributes_but_no_selinux_label() {
        let (source, target) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (file, label) = (source.path().join("file"), b"system_u:object_r:shadow_t:s0");
        std::fs::write(&file, "").unwrap();
        let names = ["user.kept", "security.selinux"];
        let is_set = names.iter().all(|name| setxattr(&file, *name, label, XattrFlags::empty()).is_ok());
        if !is_set || system::program("rsync").is_err() {
            return println!("skipped: needs root, extended attributes and rsync");
        }
        Survey::default().copy(source.path(), target.path()).unwrap();
        let is_copied = |name| {
            let mut value = [0; 64];
            getxattr(target.path().join("file"), name, &mut value[..])
                .is_ok_and(|length| value[..length] == *label)
        };
        assert_eq!(names.map(is_copied), [true, false]);
    }
}
