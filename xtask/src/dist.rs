//! `cargo xtask package`: a Debian package and a tarball, from the files of `install` and of `packaging/`.
//! A second package and tarball have the debug information.

mod debug_info;
mod install_test;

pub use install_test::test;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::error::Error;
use crate::install;
use crate::paths::{self, root};
use crate::run::Cmd;
use crate::setup::{self, Prerequisites};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const COMPRESS_TIMEOUT: Duration = Duration::from_secs(600);

/// The files that `package` writes.
pub struct Packages {
    deb: PathBuf,
    tarball: PathBuf,
    debug_deb: PathBuf,
    debug_tarball: PathBuf,
}

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Pack the build in DIR instead of building
    #[arg(long, value_name = "DIR")]
    from: Option<PathBuf>,
    /// Then install both under systemd, in a virtual machine (as root)
    #[arg(long)]
    test: bool,
}

/// Runs `cargo xtask package`.
pub fn command(options: &Options) -> Result<(), Error> {
    let packages = build(&install::built(options.from.as_deref())?, &paths::target()?.join("package"))?;
    for file in [&packages.deb, &packages.tarball, &packages.debug_deb, &packages.debug_tarball] {
        println!("{}", file.display());
    }
    if options.test {
        let summary = test(&packages)?;
        print!("{}", summary.report());
        println!("{}", summary.line());
        if summary.failed > 0 {
            return Err(Error::TestsFailed);
        }
    }
    Ok(())
}

/// Packs the programs and libraries in `built` into the directory `out`.
pub fn build(built: &Path, out: &Path) -> Result<Packages, Error> {
    setup::packages_for(Prerequisites::Package)?;
    let stage = out.join("stage");
    // An interrupted run may have left the staging directory.
    let _ = fs::remove_dir_all(&stage);
    let debug = stage.join("debug");
    debug_info::extract(built, &debug.join("usr"))?;
    let packages = Packages {
        deb: deb(built, &stage.join("deb"), out)?,
        tarball: tarball(built, &stage, out)?,
        debug_tarball: tar(&debug, "usr", "ssi-dbg", out)?,
        debug_deb: pack_deb(&debug, "ssi-dbg", "control-dbg", out)?,
    };
    fs::remove_dir_all(&stage).map_err(Error::io(format!("remove {}", stage.display())))?;
    Ok(packages)
}

/// Fills the staging directory `tree` with the files that a package installs under `prefix`.
fn fill(built: &Path, tree: &Path, prefix: &str) -> Result<(), Error> {
    install::install(built, tree)?;
    install::units(tree, prefix)?;
    for name in ["README.md", "CHANGELOG.md", "LICENSE-MIT", "LICENSE-APACHE", "packaging/logrotate"] {
        let to = tree.join("share/doc/ssi").join(name.trim_start_matches("packaging/"));
        install::put(&root().join(name), &to, 0o644)?;
    }
    Cmd::line("cp -r").args([root().join("docs"), tree.join("share/doc/ssi")]).checked()?;
    Ok(())
}

/// Makes the modes independent of our umask.
fn normalise(tree: &Path) -> Result<(), Error> {
    Cmd::line("chmod -R u=rwX,go=rX").args([tree]).checked().map(drop)
}

fn tarball(built: &Path, stage: &Path, out: &Path) -> Result<PathBuf, Error> {
    let name = format!("ssi-{VERSION}-{}-linux", std::env::consts::ARCH);
    fill(built, &stage.join(&name), "/usr/local")?;
    tar(stage, &name, "ssi", out)
}

/// Packs the directory `top` of `stage` as the tarball of `package`.
fn tar(stage: &Path, top: &str, package: &str, out: &Path) -> Result<PathBuf, Error> {
    normalise(&stage.join(top))?;
    let file = out.join(format!("{package}-{VERSION}-{}-linux.tar.gz", std::env::consts::ARCH));
    let tar = Cmd::line("tar --owner=0 --group=0 --numeric-owner --sort=name -czf").args([&file]).args([top]);
    tar.directory(stage).timeout(COMPRESS_TIMEOUT).checked()?;
    Ok(file)
}

/// The address in `DEBEMAIL`, which may also hold a name; without it, the local administrator's.
fn maintainer_address() -> String {
    let given = std::env::var("DEBEMAIL").unwrap_or_default();
    let mut words = given.split(|letter: char| letter.is_whitespace() || "<>".contains(letter));
    words.find(|word| word.contains('@')).unwrap_or("root@localhost").to_owned()
}

fn deb(built: &Path, tree: &Path, out: &Path) -> Result<PathBuf, Error> {
    fill(built, &tree.join("usr"), "/usr")?;
    let source = root().join("packaging");
    install::put(&source.join("logrotate"), &tree.join("etc/logrotate.d/ssi"), 0o644)?;
    install::put(&source.join("debian/copyright"), &tree.join("usr/share/doc/ssi/copyright"), 0o644)?;
    let debian = tree.join("DEBIAN");
    install::write(&debian.join("conffiles"), b"/etc/logrotate.d/ssi\n")?;
    install::write(&debian.join("triggers"), b"activate-noawait ldconfig\n")?;
    for script in ["postinst", "prerm", "postrm"] {
        install::put(&source.join("debian").join(script), &debian.join(script), 0o755)?;
    }
    pack_deb(tree, "ssi", "control", out)
}

/// Packs `tree` as the Debian package `package`. `template` names its control file in packaging/debian.
fn pack_deb(tree: &Path, package: &str, template: &str, out: &Path) -> Result<PathBuf, Error> {
    let word = |run: Cmd, at: usize| {
        run.checked().map(|output| output.text().split_whitespace().nth(at).unwrap_or_default().to_owned())
    };
    let arch = word(Cmd::line("dpkg --print-architecture"), 0)?;
    let control = fs::read_to_string(root().join("packaging/debian").join(template))
        .map_err(Error::io(format!("read debian/{template}")))?;
    let control = control
        .replace("@VERSION@", VERSION)
        .replace("@EMAIL@", &maintainer_address())
        .replace("@ARCH@", &arch)
        .replace("@GLIBC@", &word(Cmd::line("getconf GNU_LIBC_VERSION"), 1)?)
        .replace("@KIB@", &word(Cmd::line("du -sk").args([tree]), 0)?);
    install::write(&tree.join("DEBIAN/control"), control.as_bytes())?;
    normalise(tree)?;
    let file = out.join(format!("{package}_{VERSION}_{arch}.deb"));
    Cmd::line("dpkg-deb --root-owner-group -Zgzip --build")
        .args([tree, &file])
        .timeout(COMPRESS_TIMEOUT)
        .checked()?;
    Ok(file)
}
