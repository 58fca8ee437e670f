//! Packs the RPM with the program in packaging/rpm, and tests it with Debian's rpm.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::glibc::{self, Glibc};
use crate::error::Error;
use crate::install;
use crate::paths::{self, cargo, root};
use crate::run::Cmd;
use crate::summary::TestSummary;

const TITLE: &str = "the RPM installs, upgrades, runs a job and is removed";
const TEST_TIMEOUT: Duration = Duration::from_secs(300);

/// Packs `tree` into the directory `out`.
pub fn pack(tree: &Path, version: &str, glibc: Glibc, out: &Path) -> Result<PathBuf, Error> {
    let file = out.join(format!("ssi-{version}-1.{}.rpm", std::env::consts::ARCH));
    let packager = format!("The SSI project authors <{}>", super::maintainer_address());
    cargo("run --quiet --locked --manifest-path packaging/rpm/Cargo.toml --target-dir")
        .args([paths::target()?.join("pack-rpm")])
        .args(["--"])
        .args([tree, &root().join("packaging/scripts")])
        .args([version, &glibc.to_string(), &packager])
        .args([&file])
        .on_terminal()?;
    Ok(file)
}

/// Upgrades from a made-up older package to `rpm`, in a copy of `system`. Counts as one test.
pub fn test(rpm: &Path, system: &Path) -> Result<TestSummary, Error> {
    let scratch = rpm.with_file_name("rpm-test");
    install::write(&scratch.join("tree/usr/share/ssi/obsolete"), b"")?;
    let older = pack(&scratch.join("tree"), "0.0.1", glibc::SUPPORTED, &scratch)?;
    let trial = Cmd::line("unshare --mount --pid --fork --kill-child --net sh -euxc")
        .args([include_str!("rpm_test.sh"), "sh"])
        .args([system, &scratch, &older, rpm]);
    let outcome = trial.timeout(TEST_TIMEOUT).checked();
    fs::remove_dir_all(&scratch).map_err(Error::io(format!("remove {}", scratch.display())))?;
    match outcome {
        Ok(_) => Ok(TestSummary { passed: 1, ..TestSummary::default() }),
        Err(error) if error.is_interruption() => Err(error),
        Err(error) => Ok(TestSummary::failure(TITLE, &error.to_string())),
    }
}
