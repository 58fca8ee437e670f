//! Runs a program in a tree alone, outside the cluster.

use super::Refusal;
use super::layout::{self, HOSTS};
use crate::error::{Error, step};
use crate::system;
use rustix::mount::{self, MountFlags, UnmountFlags};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

const BINARY: &str = "/run/ssi/bin/ssi";
const RESOLVER: &str = "/etc/resolv.conf";
const LINKS_MAX: usize = 8;

/// A command whose root is `top`, in a mount namespace of its own. The tree must have its mount points.
/// The command cannot remove or replace the `pinned` paths below the top.
pub fn command(top: &Path, program: &OsStr, pinned: BTreeSet<PathBuf>) -> Result<Command, Error> {
    let binary = std::env::current_exe().map_err(step("find this program"))?;
    let (mut command, top) = (Command::new(program), top.to_owned());
    command.env("PATH", system::SEARCH_PATH).env_remove("SSI_DIR").env_remove("TMPDIR");
    system::before_exec(&mut command, move || enter(&top, &binary, &pinned));
    Ok(command)
}

fn enter(top: &Path, binary: &Path, pinned: &BTreeSet<PathBuf>) -> io::Result<()> {
    system::unshare_mounts()?;
    mount::mount_bind(top, top)?;
    mount::mount_remount(top, MountFlags::BIND | MountFlags::NODEV, "")?;
    std::env::set_current_dir(top)?;
    pinned.iter().try_for_each(|path| mount::mount_bind(path, path))?;
    if layout::below(top, HOSTS).is_ok_and(|point| point.is_file()) && Path::new(HOSTS).is_file() {
        system::bind_read_only(HOSTS.as_ref(), HOSTS[1..].as_ref())?;
    }
    mount::mount("proc", "proc", "proc", MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC, None)?;
    mount::mount("ssi", "run", "tmpfs", MountFlags::NOSUID | MountFlags::NODEV, c"mode=0755")?;
    fs::create_dir_all("run/ssi/bin").and_then(|()| fs::create_dir("run/lock"))?;
    // The file is gone if SSI was upgraded since this process started.
    if binary.exists() {
        File::create(&BINARY[1..])?;
        mount::mount_bind(binary, &BINARY[1..])?;
    }
    for path in ["dev", "sys"] {
        if let Some(own) = Some(PathBuf::from("/").join(path)).filter(|own| own.exists()) {
            fs::create_dir_all(path)?;
            mount::mount_bind_recursive(own, path)?;
        }
    }
    let resolver = fs::read(RESOLVER).unwrap_or_default();
    rustix::process::pivot_root(".", ".")?;
    mount::unmount(".", UnmountFlags::DETACH)?;
    // A tree with a broken link must still open for its repair.
    let _ = supply_resolver(&resolver);
    std::env::set_current_dir("/")
}

/// If the tree's resolv.conf(5) links into /run, where a daemon of the tree would write it, puts `text` there.
fn supply_resolver(text: &[u8]) -> io::Result<()> {
    let mut path = PathBuf::from(RESOLVER);
    for _ in 0..LINKS_MAX {
        let link = path.ancestors().find_map(|each| Some((each, fs::read_link(each).ok()?)));
        let Some((link, target)) = link else { break };
        let rest = path.components().skip(link.components().count());
        path = link.with_file_name(target).components().chain(rest).collect();
    }
    let existing = path.ancestors().find_map(|each| each.canonicalize().ok());
    if existing.is_some_and(|existing| existing.starts_with("/run")) && !path.exists() {
        fs::create_dir_all(path.with_file_name("")).and_then(|()| fs::write(&path, text))?;
    }
    Ok(())
}

/// Checks that a tree is for `arch` and, if this machine is too, that its shell and SSI's commands start in it.
pub fn check(top: &Path, arch: &str) -> Result<(), Error> {
    let found = layout::architecture(top)?;
    if found != arch {
        return Err(Refusal::Architecture(found, format!("must be for {arch}")).into());
    }
    let has_binary = std::env::current_exe().is_ok_and(|binary| binary.exists());
    let trials =
        [("/bin/sh", &["-c", ":"][..])].into_iter().chain(has_binary.then_some((BINARY, &["--version"][..])));
    for (program, arguments) in trials.filter(|_| arch == std::env::consts::ARCH) {
        let why = match command(top, program.as_ref(), BTreeSet::new())?.args(arguments).env_clear().output()
        {
            Ok(output) if output.status.success() => continue,
            Ok(output) => String::from_utf8_lossy(&output.stderr)
                .lines()
                .next()
                .map_or(output.status.to_string(), Into::into),
            Err(error) if error.kind() == io::ErrorKind::NotFound => "its dynamic loader is missing".into(),
            Err(error) => error.to_string(),
        };
        return Err(Refusal::DoesNotRun(program, why).into());
    }
    Ok(())
}
