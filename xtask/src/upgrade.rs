//! `cargo xtask test-upgrade`: packs the last release and this tree, and runs the cluster test that upgrades from one
//! package to the other.

use std::fs;
use std::path::{Path, PathBuf};

use crate::dist::{self, Glibc};
use crate::error::Error;
use crate::paths::{self, cargo, root};
use crate::run::Cmd;
use crate::setup::{self, Prerequisites};
use crate::{shares, sys, test, verbs};

/// The commit of the last release.
const RELEASE: &str = "4765d7e";
const TEST: &str = "upgrade::packages::a_rolling_upgrade_under_jobs_and_a_share_loses_nothing";

/// Runs `cargo xtask test-upgrade`.
pub fn command() -> Result<(), Error> {
    if !sys::is_root() || setup::program("dpkg").is_none() {
        return verbs::skipped(TEST, "it needs root and dpkg").conclude();
    }
    setup::ready_for(Prerequisites::Shares)?;
    shares::unpack_server()?;
    let (target, directory) = (paths::target()?, paths::target()?.join("upgrade"));
    let old = directory.join(RELEASE).with_extension("deb");
    if !old.exists() {
        let scratch = directory.join(RELEASE);
        fs::rename(pack_release(&scratch)?, &old).map_err(Error::io(format!("make {}", old.display())))?;
        fs::remove_dir_all(&scratch).map_err(Error::io(format!("remove {}", scratch.display())))?;
    }
    paths::build(test::CLUSTER_BUILD)?;
    let new = dist::uncompressed_deb(&target.join("debug"), &directory)?;
    println!("test-upgrade: from {} to {}", old.display(), new.display());
    test::one_cluster_test(TEST, &[("SSI_TEST_OLD_PACKAGE", &old), ("SSI_TEST_NEW_PACKAGE", &new)])?
        .conclude()
}

/// Builds the release in `tree`, and lets its own xtask pack it. Returns the Debian package.
fn pack_release(tree: &Path) -> Result<PathBuf, Error> {
    let git = |words: &str| Cmd::line(words).args([RELEASE]).directory(root());
    if !git("git cat-file -e").output()?.status.success() {
        return Err(Error::Missing(format!(
            "this clone lacks commit {RELEASE}; run `git fetch --unshallow`"
        )));
    }
    println!("test-upgrade: building the package of {RELEASE}, which later runs reuse");
    fs::create_dir_all(tree).map_err(Error::io(format!("make {}", tree.display())))?;
    git("git archive").args(["--output"]).args([tree.join("source.tar")]).checked()?;
    // The files get the time of the commit, so an interrupted build continues.
    Cmd::line("tar -xf source.tar").directory(tree).checked()?;
    let target = tree.join("target");
    let in_tree = |command: Cmd| {
        command.directory(tree).env("CARGO_TARGET_DIR", &target).env("CARGO_INCREMENTAL", "0").on_terminal()
    };
    // Optimising would take far longer than the test.
    let build = cargo("build --locked --config profile.dev.opt-level=0 --config profile.dev.codegen-units=1");
    in_tree(
        build
            .args(["node", "libssi", "libdlm", "libdlm_lt", "xtask"].map(|name| format!("--package={name}"))),
    )?;
    let pack = Cmd::new([target.join("debug/xtask")]).env("DPKG_DEB_COMPRESSOR_LEVEL", "1");
    in_tree(pack.args(["package", "--from=target/debug", &format!("--max-glibc={}", Glibc::for_tests())]))?;
    let found = Cmd::line("find package -name ssi_*.deb").directory(&target).checked()?.text();
    let package = found.lines().next().map(|path| target.join(path));
    package.ok_or_else(|| Error::check("the release has made a Debian package", target.display().to_string()))
}
