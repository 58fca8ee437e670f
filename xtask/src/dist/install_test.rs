//! Installs the packages in a clean Debian root that runs under systemd, inside the virtual machine.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use super::Packages;
use crate::apt::DOWNLOAD_TIMEOUT;
use crate::error::Error;
use crate::paths::{self, root};
use crate::run::Cmd;
use crate::setup::{self, Prerequisites};
use crate::summary::TestSummary;
use crate::vm::{GuestScript, quoted};
use crate::{sys, verbs};

const TITLE: &str = "vm the packages install and run under systemd";
const TIMEOUT: Duration = Duration::from_secs(900);

/// Installs and uses the packages. The RPM counts as one test, and the other two as another.
pub fn test(packages: &Packages) -> Result<TestSummary, Error> {
    if !sys::is_root() {
        return Ok(verbs::skipped(TITLE, "only root can make a Debian root"));
    }
    let Some([deb, _]) = &packages.debs else { return Ok(verbs::skipped(TITLE, "a Debian root needs dpkg")) };
    setup::packages_for(Prerequisites::PackageTest)?;
    let mut all = super::rpm::test(&packages.rpm, &debian_root()?)?;
    let heat = paths::target()?.join("package/heat");
    let source = root().join("examples/heat/heat.c");
    Cmd::line("mpicc.mpich -O2 -o").args([&heat, &source]).args(["-lm"]).checked()?;
    let line = format!(
        "ROOT={}\nDEB={}\nTARBALL={}\nHEAT={}\n{}",
        quoted(debian_root()?),
        quoted(deb),
        quoted(&packages.tarball),
        quoted(&heat),
        include_str!("install_test.sh")
    );
    println!("test: installing the packages in a virtual machine");
    let summary = verbs::run_as_test(&GuestScript { title: TITLE.into(), line, timeout: TIMEOUT });
    fs::remove_file(&heat).map_err(Error::io("remove heat"))?;
    all += summary?;
    Ok(all)
}

/// A minimal Debian 12 with systemd, rpm and an MPI library, made once.
fn debian_root() -> Result<PathBuf, Error> {
    let tree = paths::target()?.join("package-root");
    if tree.exists() {
        return Ok(tree);
    }
    println!("setup: bootstrapping Debian in {}", tree.display());
    let stage = tree.with_extension(format!("stage-{}", std::process::id()));
    let bootstrap = "mmdebstrap --quiet --variant=apt --include=systemd,iproute2,procps,logrotate,libmpich12,rpm bookworm";
    // In a mount namespace of its own, so that an interrupted run leaves nothing mounted.
    Cmd::line("unshare --mount")
        .args(bootstrap.split(' '))
        .args([&stage])
        .timeout(DOWNLOAD_TIMEOUT)
        .checked()?;
    fs::rename(&stage, &tree).map_err(Error::io(format!("make {}", tree.display())))?;
    Ok(tree)
}
