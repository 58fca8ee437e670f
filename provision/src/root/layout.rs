//! What a tree must contain. Its symbolic links are never followed out of it.

use super::record::{KEPT, MACHINE_ID};
use super::{Placement, Refusal, Tree};
use crate::error::{Error, at};
use crate::system;
use rustix::fs::{Mode, OFlags, ResolveFlags};
use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io::Read;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

pub const HOSTS: &str = "/etc/hosts";
/// The view shows the host's /run, so a package's scripts would start and stop the host's services.
const POLICY: &str =
    "#!/bin/sh\n# Packages start no daemons in a shared root: use `ssi service`.\nexit 101\n";
const PACKAGE: &str = "Package: ssi-root
Status: install ok installed
Maintainer: SSI
Architecture: all
Version: 1
Description: keeps the top-level directories of a shared root
";
const LOOKUP_ATTEMPTS: usize = 100;

/// The architecture of a tree's shell.
pub fn architecture(top: &Path) -> Result<String, Error> {
    let (directory, mut header) = (File::open(top).map_err(at(top))?, [0; 20]);
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let open = || rustix::fs::openat2(&directory, "bin/sh", flags, Mode::empty(), ResolveFlags::IN_ROOT);
    // A rename anywhere on the machine interrupts a lookup of "..".
    let mut attempts = std::iter::repeat_with(open).take(LOOKUP_ATTEMPTS);
    let opened = attempts.find(|opened| !matches!(opened, Err(rustix::io::Errno::AGAIN)));
    let mut shell = File::from(opened.and_then(Result::ok).ok_or(Refusal::NoShell)?);
    let is_executable = shell.metadata().is_ok_and(|found| found.is_file() && found.mode() & 0o111 != 0);
    if !is_executable || shell.read_exact(&mut header).is_err() || !header.starts_with(b"\x7fELF") {
        return Err(Refusal::NoShell.into());
    }
    Ok(match u16::from_le_bytes([header[18], header[19]]) {
        libc::EM_X86_64 => "x86_64".into(),
        libc::EM_AARCH64 => "aarch64".into(),
        libc::EM_386 => "x86".into(),
        libc::EM_ARM => "arm".into(),
        other => format!("ELF machine {other}"),
    })
}

/// The absolute `path` below `top`, unless a link is on the way, or a user could put one there.
pub fn below(top: &Path, path: &str) -> Result<PathBuf, Refusal> {
    let whole = top.join(path.trim_start_matches('/'));
    let is_open = |found: fs::Metadata| !found.is_dir() || found.uid() != 0 || found.mode() & 0o002 != 0;
    let mut parents = whole.ancestors().skip(1).take_while(|parent| *parent != top);
    if whole.is_symlink() || parents.any(|parent| parent.symlink_metadata().is_ok_and(is_open)) {
        return Err(Refusal::Indirect(path.into()));
    }
    Ok(whole)
}

pub fn make_parents(path: &Path) -> Result<(), Error> {
    fs::create_dir_all(path.with_file_name("")).map_err(at(path))
}

/// Creates the mount points that a tree lacks.
pub fn make_mount_points(top: &Path, tree: &Tree) -> Result<(), Error> {
    let hosts = below(top, HOSTS).is_ok().then_some(HOSTS);
    for path in tree.paths.keys().map(String::as_str).chain(KEPT).chain(hosts) {
        let point = below(top, path)?;
        if point.exists() {
            continue;
        }
        make_parents(&point)?;
        let is_hosts_file = tree.get_paths(path) == Some(Placement::FromHost) && Path::new(path).is_file();
        if is_hosts_file || [MACHINE_ID, HOSTS].contains(&path) {
            File::options().create(true).append(true).open(&point).map_err(at(&point))?;
        } else {
            let mode = Permissions::from_mode(if path.ends_with("/tmp") { 0o1777 } else { 0o755 });
            fs::create_dir_all(&point)
                .and_then(|()| fs::set_permissions(&point, mode))
                .map_err(at(&point))?;
        }
    }
    Ok(())
}

/// The paths below `top` that the mounts of the tree's nodes rely on.
pub fn mounted_paths(top: &Path, tree: &Tree) -> Result<BTreeSet<PathBuf>, Error> {
    let entries = system::entries(top)?.into_iter().filter(|entry| !entry.path().is_symlink());
    let placed = tree.paths.keys().filter(|path| below(top, path).is_ok());
    let placed = placed.flat_map(|path| Path::new(&path[1..]).ancestors()).map(PathBuf::from);
    let all = placed.chain(entries.map(|entry| entry.file_name().into()));
    Ok(all.filter(|path| path.parent().is_some() && top.join(path).exists()).collect())
}

/// Checks that excluding `path` leaves out the files that it names.
pub fn check_excluded(top: &Path, path: &str) -> Result<(), Refusal> {
    let whole = top.join(&path[1..]);
    if whole.ancestors().take_while(|each| *each != top).any(Path::is_symlink) {
        Err(Refusal::Indirect(path.into()))
    } else if matches!(whole.try_exists(), Ok(false)) {
        Err(Refusal::NothingToExclude(path.into()))
    } else {
        Ok(())
    }
}

/// Adds what a new tree needs in a cluster. `profile` is for login shells. SSI's `commands` get links for sudo, which has a PATH of its own.
pub fn adapt(top: &Path, tree: &Tree, profile: &str, commands: &[&str]) -> Result<(), Error> {
    fs::set_permissions(top, Permissions::from_mode(0o755)).map_err(at(top))?;
    for (path, text, mode) in
        [("/etc/profile.d/ssi.sh", profile, 0o644), ("/usr/sbin/policy-rc.d", POLICY, 0o755)]
    {
        if let Some(file) = below(top, path).ok().filter(|file| !file.exists()) {
            make_parents(&file)?;
            system::write(&file, text.as_bytes(), mode)?;
        }
    }
    for name in commands {
        if let Some(link) = below(top, &format!("/usr/local/bin/{name}")).ok().filter(|link| !link.exists()) {
            make_parents(&link)?;
            symlink(Path::new("/run/ssi/bin").join(name), &link).map_err(at(&link))?;
        }
    }
    make_mount_points(top, tree)?;
    keep_top_directories(top)
}

/// With a directory's last package, dpkg removes the directory, such as /opt, and fails on the view's read-only `/`.
/// So an empty package owns them all.
fn keep_top_directories(top: &Path) -> Result<(), Error> {
    let [Ok(status), Ok(list)] =
        ["status", "info/ssi-root.list"].map(|name| below(top, &format!("/var/lib/dpkg/{name}")))
    else {
        return Ok(());
    };
    if !status.is_file() || !list.with_file_name("").is_dir() {
        return Ok(());
    }
    let directories =
        system::entries(top)?.into_iter().filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    let names = directories.filter_map(|entry| entry.file_name().into_string().ok());
    let lines: String = names.filter(|name| !name.contains('\n')).map(|name| format!("/{name}\n")).collect();
    system::write(&list, lines.as_bytes(), 0o644)?;
    system::write(&list.with_extension("md5sums"), b"", 0o644)?;
    let known = fs::read(&status).map_err(at(&status))?;
    if String::from_utf8_lossy(&known).lines().any(|line| Some(line) == PACKAGE.lines().next()) {
        return Ok(());
    }
    system::write(&status, &[&known, &b"\n"[..], PACKAGE.as_bytes()].concat(), 0o644)
}
