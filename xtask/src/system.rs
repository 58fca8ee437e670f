//! `cargo xtask test --system`: runs tasks in a bootstrapped Debian, on the host's kernel and with the host's Rust.
//!
//! `target/CODENAME` holds that system's `root`, and the `target` that it sees in the place of the host's.

use std::path::PathBuf;

use crate::debian::Release;
use crate::error::Error;
use crate::run::Cmd;
use crate::setup::{self, Prerequisites};
use crate::summary::TestSummary;
use crate::{apt, paths, sys, verbs};

/// What the README asks for, and what every installation has. The tasks install the rest, as they do for a user.
const PACKAGES: &str = "--include=ca-certificates,gcc,git,libc6-dev,mount,netbase,passwd,tzdata";
/// The cargo commands that `test --long` runs in Debian 13.
const LONG_RUN: [&str; 4] = [
    "xtask demo",
    "xtask test --no-lint",
    "test --workspace --test cluster -- --ignored shares::",
    "xtask test-shares",
];

/// The start of a cargo command in the system, which is made on first use.
pub fn cargo(release: Release) -> Result<Cmd, Error> {
    if !sys::is_root() {
        return Err(Error::Missing("only root can make and enter a Debian root".into()));
    }
    setup::packages_for(Prerequisites::OtherSystem)?;
    let target = paths::target()?;
    let system = target.join(release.codename());
    apt::staged(&system.join("root"), |_, tree| release.bootstrap(&[PACKAGES], tree))?;
    let toolchain = Cmd::line("rustc --print sysroot").directory(paths::root()).checked()?.text();
    let toolchain = PathBuf::from(toolchain.trim_end());
    if toolchain.as_os_str() == "/usr" {
        return Err(Error::Missing(
            "another system cannot use the Rust in /usr; install one with rustup".into(),
        ));
    }
    let enter = paths::root().join("xtask/src/system/enter.sh");
    Ok(Cmd::line("unshare --mount sh")
        .args([enter, system, paths::root(), target, toolchain])
        .args(["cargo"]))
}

/// The part of `test --long` on an older host. Each command counts as one test.
pub fn test() -> Result<TestSummary, Error> {
    let mut all = TestSummary::default();
    if Release::of_host() == Release::Debian13 {
        return Ok(all);
    }
    for words in LONG_RUN {
        let title = format!("debian13 cargo {words}");
        all += match cargo(Release::Debian13).and_then(|cargo| cargo.args(words.split(' ')).on_terminal()) {
            Ok(()) => TestSummary { passed: 1, ..TestSummary::default() },
            Err(Error::Interrupted) => return Err(Error::Interrupted),
            Err(Error::Missing(why)) => verbs::skipped(&title, &why),
            Err(error) => TestSummary::failure(&title, &error.to_string()),
        };
    }
    Ok(all)
}
