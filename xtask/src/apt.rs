//! Downloads and unpacks Debian packages without installing them, since installing some would start services.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::debian::Release;
use crate::error::Error;
use crate::run::Cmd;
use crate::{paths, sys};

/// Enough for 70 megabytes on a slow line.
pub const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(900);
const UNPACK_TIMEOUT: Duration = Duration::from_secs(180);

/// An apt index of packages.
pub enum AptIndex {
    /// The host's index.
    Host,
    /// A private index for arm64, from the host's sources. The host's dpkg does not learn of the architecture.
    Arm64(PathBuf),
    /// A private index of Debian 12, from the mirrors of a newer host.
    Debian12(PathBuf),
}

impl AptIndex {
    /// The arm64 index under `target/`. It is downloaded when first needed.
    pub fn arm64() -> Result<Self, Error> {
        private_state("apt-arm64").map(Self::Arm64)
    }

    /// The index of Debian 12, which has two series of kernels.
    pub fn debian12() -> Result<Self, Error> {
        let host = Release::of_host();
        if host == Release::Debian12 {
            return Ok(Self::Host);
        }
        let state = private_state("apt-bookworm")?;
        let list = Cmd::line("apt-get indextargets --format").args(["deb $(REPO_URI) $(CODENAME) main"]);
        let sources =
            list.args(["Origin: Debian", "Identifier: Packages", "Component: main"]).checked()?.text();
        fs::write(state.join("sources.list"), sources.replace(host.codename(), Release::Debian12.codename()))
            .map_err(Error::io("write a list of sources"))?;
        Ok(Self::Debian12(state))
    }

    /// An `apt-get` or `apt-cache` command that uses this index.
    pub fn command(&self, line: &str) -> Cmd {
        let run = Cmd::line(line).timeout(DOWNLOAD_TIMEOUT);
        let (Self::Arm64(state) | Self::Debian12(state)) = self else { return run };
        let state = state.display();
        let run = run.args([
            format!("-oDir::State::Lists={state}/lists"),
            format!("-oDir::State::status={state}/status"),
            format!("-oDir::Cache={state}"),
            "-oAPT::Sandbox::User=root".into(),
        ]);
        match self {
            Self::Arm64(_) => run.args(["-oAPT::Architecture=arm64", "-oAPT::Architectures=arm64"]),
            _ => run
                .args([&format!("-oDir::Etc::SourceList={state}/sources.list"), "-oDir::Etc::SourceParts=-"]),
        }
    }

    /// Runs `work`. If that fails, updates the index, which may be absent or stale, and runs it again.
    pub fn retrying<T>(&self, work: impl Fn() -> Result<T, Error>) -> Result<T, Error> {
        match work() {
            Err(Error::Interrupted) => Err(Error::Interrupted),
            Err(_) if sys::is_root() || !matches!(self, Self::Host) => {
                self.command("apt-get update -q").checked()?;
                work()
            }
            other => other,
        }
    }

    /// Downloads packages into a directory.
    pub fn download(&self, packages: &[impl AsRef<str>], directory: &Path) -> Result<(), Error> {
        let run = self.command("apt-get download -q -o APT::Sandbox::User=root");
        let run = run.args(packages.iter().map(AsRef::as_ref)).directory(directory);
        self.retrying(|| run.checked()).map(drop)
    }

    /// The packages and those of their dependencies that are not installed. For arm64, that is all dependencies.
    pub fn with_dependencies(&self, packages: &[&str]) -> Result<Vec<String>, Error> {
        let simulate = self.command("apt-get install --simulate --reinstall --no-install-recommends");
        let simulate = simulate.args(packages);
        let plan = self.retrying(|| simulate.checked())?.text();
        let names = plan.lines().filter_map(|line| line.strip_prefix("Inst ")?.split(' ').next());
        Ok(names.map(str::to_owned).collect())
    }
}

/// The directory of a private index, in which no package is installed.
fn private_state(name: &str) -> Result<PathBuf, Error> {
    let state = paths::target()?.join(name);
    fs::create_dir_all(state.join("lists/partial"))
        .and_then(|()| fs::write(state.join("status"), ""))
        .map_err(Error::io(format!("make {}", state.display())))?;
    Ok(state)
}

/// Adds the links `bin` and `lib` to a tree that lacks them, because the packages of Debian 13 have only `usr`.
pub fn link_to_usr(tree: &Path) -> Result<(), Error> {
    let mut missing = ["bin", "lib"].into_iter().filter(|name| !tree.join(name).exists());
    missing
        .try_for_each(|name| std::os::unix::fs::symlink(format!("usr/{name}"), tree.join(name)))
        .map_err(Error::io(format!("make links in {}", tree.display())))
}

/// Unpacks every package of a directory into a tree.
pub fn unpack(directory: &Path, tree: &Path) -> Result<(), Error> {
    let entries = fs::read_dir(directory).map_err(Error::io(format!("read {}", directory.display())))?;
    let packages: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    for package in packages.iter().filter(|path| path.extension().is_some_and(|end| end == "deb")) {
        Cmd::line("dpkg-deb -x").args([package.as_path(), tree]).timeout(UNPACK_TIMEOUT).checked()?;
    }
    Ok(())
}

/// Creates `directory` unless it exists. `fill` gets a scratch directory and the tree to build, which is then renamed into place.
pub fn staged(directory: &Path, fill: impl FnOnce(&Path, &Path) -> Result<(), Error>) -> Result<(), Error> {
    if directory.exists() {
        return Ok(());
    }
    let stage = directory.with_extension(format!("stage-{}", std::process::id()));
    fs::create_dir_all(&stage).map_err(Error::io(format!("make {}", stage.display())))?;
    let tree = stage.join("tree");
    let made = fill(&stage, &tree).and_then(|()| match fs::rename(&tree, directory) {
        // A concurrent run created the directory first.
        Err(_) if directory.exists() => Ok(()),
        other => other.map_err(Error::io(format!("make {}", directory.display()))),
    });
    fs::remove_dir_all(&stage).map_err(Error::io(format!("remove {}", stage.display())))?;
    made
}

/// Unpacks packages of the host's index into `directory`, unless it exists.
pub fn unpacked(packages: &[impl AsRef<str>], directory: &Path) -> Result<(), Error> {
    staged(directory, |stage, tree| {
        AptIndex::Host.download(packages, stage).and_then(|()| unpack(stage, tree))
    })
}

/// As `unpacked`, and includes the dependencies that are not installed.
pub fn unpacked_with_dependencies(packages: &[&str], directory: &Path) -> Result<(), Error> {
    if directory.exists() {
        return Ok(());
    }
    let needed = AptIndex::Host.with_dependencies(packages)?;
    println!(
        "setup: unpacking {} in {} ({} packages)",
        packages.join(", "),
        directory.display(),
        needed.len()
    );
    unpacked(&needed, directory)
}
