//! Installs the packages in a clean Debian root that runs under systemd, inside the virtual machine.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::Packages;
use crate::debian::Release;
use crate::error::Error;
use crate::paths::{self, root};
use crate::run::Cmd;
use crate::setup::{self, Prerequisites};
use crate::summary::TestSummary;
use crate::vm::{GuestScript, quoted};
use crate::{apt, sys, verbs};

const TITLE: &str = "vm the packages install and run under systemd";
const TIMEOUT: Duration = Duration::from_secs(900);

/// Installs and uses the packages. The RPM counts as one test, and the other two as one for each release.
pub fn test(packages: &Packages) -> Result<TestSummary, Error> {
    if !sys::is_root() {
        return Ok(verbs::skipped(TITLE, "only root can make a Debian root"));
    }
    let Some([deb, _]) = &packages.debs else { return Ok(verbs::skipped(TITLE, "a Debian root needs dpkg")) };
    setup::packages_for(Prerequisites::PackageTest)?;
    let mut all = super::rpm::test(&packages.rpm, &debian_root(Release::of_host())?)?;
    for release in Release::ALL.into_iter().filter(|release| *release >= Release::of_host()) {
        all += test_on(release, deb, &packages.tarball)?;
    }
    Ok(all)
}

fn test_on(release: Release, deb: &Path, tarball: &Path) -> Result<TestSummary, Error> {
    let heat = paths::target()?.join("package/heat");
    let source = root().join("examples/heat/heat.c");
    Cmd::line("mpicc.mpich -O2 -o").args([&heat, &source]).args(["-lm"]).checked()?;
    let line = format!(
        "ROOT={}\nDEB={}\nTARBALL={}\nHEAT={}\n{}",
        quoted(debian_root(release)?),
        quoted(deb),
        quoted(tarball),
        quoted(&heat),
        include_str!("install_test.sh")
    );
    println!("test: installing the packages in a virtual machine");
    let summary = verbs::run_as_test(&GuestScript {
        title: format!("{TITLE} on {}", release.codename()),
        line,
        timeout: TIMEOUT,
    });
    fs::remove_file(&heat).map_err(Error::io("remove heat"))?;
    summary
}

/// A minimal Debian with systemd, rpm and an MPI library, made once.
fn debian_root(release: Release) -> Result<PathBuf, Error> {
    const PACKAGES: &str = "--include=systemd,iproute2,procps,logrotate,libmpich12,rpm";
    let root = paths::target()?.join(format!("package-root-{}", release.codename()));
    apt::staged(&root, |_, tree| release.bootstrap(&[PACKAGES], tree))?;
    Ok(root)
}
