//! Debian packages that are downloaded and unpacked, and never installed: some begin services when they are.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::error::Error;
use crate::run::Run;
use crate::sys;

/// For 70 megabytes on a slow line.
pub const DOWNLOAD_LIMIT: Duration = Duration::from_secs(900);
const UNPACK_LIMIT: Duration = Duration::from_secs(180);

/// Does what needs the index of packages; once more with a new one, if it is absent or older than what there is now.
pub fn with_index<T>(work: impl Fn() -> Result<T, Error>) -> Result<T, Error> {
    match work() {
        Err(Error::Interrupted) => Err(Error::Interrupted),
        Err(_) if sys::is_root() => {
            Run::line("apt-get update -q").limit(DOWNLOAD_LIMIT).checked()?;
            work()
        }
        other => other,
    }
}

/// Downloads packages into a directory.
pub fn download(packages: &[&str], directory: &Path) -> Result<(), Error> {
    let run = Run::line("apt-get download -q -o APT::Sandbox::User=root").args(packages);
    run.directory(directory).limit(DOWNLOAD_LIMIT).checked().map(drop)
}

/// Unpacks every package of a directory into a tree.
pub fn unpack(directory: &Path, tree: &Path) -> Result<(), Error> {
    let entries = fs::read_dir(directory).map_err(Error::io(format!("read {}", directory.display())))?;
    let packages: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    for package in packages.iter().filter(|path| path.extension().is_some_and(|end| end == "deb")) {
        Run::line("dpkg-deb -x").args([package.as_path(), tree]).limit(UNPACK_LIMIT).checked()?;
    }
    Ok(())
}

/// Makes a directory of what is in packages. It appears whole, by one rename, or not at all.
pub fn unpacked(packages: &[&str], directory: &Path) -> Result<(), Error> {
    if directory.exists() {
        return Ok(());
    }
    let stage = directory.with_extension(format!("stage-{}", std::process::id()));
    fs::create_dir_all(&stage).map_err(Error::io(format!("make {}", stage.display())))?;
    let tree = stage.join("tree");
    let made = with_index(|| download(packages, &stage)).and_then(|()| unpack(&stage, &tree));
    let made = made.and_then(|()| match fs::rename(&tree, directory) {
        // Somebody else was faster.
        Err(_) if directory.exists() => Ok(()),
        other => other.map_err(Error::io(format!("make {}", directory.display()))),
    });
    fs::remove_dir_all(&stage).map_err(Error::io(format!("remove {}", stage.display())))?;
    made
}

/// As [`unpacked`], with those dependencies of the packages that are not installed.
pub fn unpacked_with_dependencies(packages: &[&str], directory: &Path) -> Result<(), Error> {
    if directory.exists() {
        return Ok(());
    }
    let simulate = Run::line("apt-get install --simulate --reinstall --no-install-recommends").args(packages);
    let simulate = simulate.limit(UNPACK_LIMIT);
    let plan = with_index(|| simulate.checked())?.text();
    let needed: Vec<&str> =
        plan.lines().filter_map(|line| line.strip_prefix("Inst ")?.split(' ').next()).collect();
    println!(
        "setup: unpacking {} in {} ({} packages)",
        packages.join(", "),
        directory.display(),
        needed.len()
    );
    unpacked(&needed, directory)
}
