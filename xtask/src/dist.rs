//! `cargo xtask package`: a Debian package, an RPM and a tarball, from the files of `install` and of `packaging/`.
//! A second Debian package and tarball have the debug information.

mod debug_info;
mod glibc;
mod install_test;
mod rpm;

pub use glibc::{Glibc, SUPPORTED};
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
    /// The Debian package and that of its debug information; `None` without dpkg-deb.
    debs: Option<[PathBuf; 2]>,
    rpm: PathBuf,
    tarball: PathBuf,
    debug_tarball: PathBuf,
}

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Pack the build in DIR instead of building
    #[arg(long, value_name = "DIR")]
    from: Option<PathBuf>,
    /// Then install them in a Debian root: the RPM here, and the others under systemd in a virtual machine (as root)
    #[arg(long)]
    test: bool,
    /// Fail if the programs need a newer glibc than this
    #[arg(long, value_name = "VERSION", default_value_t = SUPPORTED)]
    max_glibc: Glibc,
}

/// Runs `cargo xtask package`.
pub fn command(options: &Options) -> Result<(), Error> {
    let (built, out) = (install::built(options.from.as_deref())?, paths::target()?.join("package"));
    let packages = build(&built, &out, options.max_glibc)?;
    for file in
        packages.debs.iter().flatten().chain([&packages.rpm, &packages.tarball, &packages.debug_tarball])
    {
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
pub fn build(built: &Path, out: &Path, max_glibc: Glibc) -> Result<Packages, Error> {
    setup::packages_for(Prerequisites::Package)?;
    let glibc = glibc::needed(built, max_glibc)?;
    let stage = out.join("stage");
    // An interrupted run may have left the staging directory.
    let _ = fs::remove_dir_all(&stage);
    let debug = stage.join("debug");
    debug_info::extract(built, &debug.join("usr"))?;
    let system = stage.join("system");
    fill_system(built, &system)?;
    let debs = || {
        Ok::<_, Error>([
            deb(&system, glibc, "gzip", out)?,
            pack_deb(&debug, "ssi-dbg", "control-dbg", glibc, "gzip", out)?,
        ])
    };
    let packages = Packages {
        // The RPM comes first, because the Debian packages add files of their own to the trees.
        rpm: rpm::pack(&system, VERSION, glibc, out)?,
        tarball: tarball(built, &stage, out)?,
        debug_tarball: tar(&debug, "usr", "ssi-dbg", out)?,
        debs: setup::program("dpkg-deb").map(|_| debs()).transpose()?,
    };
    fs::remove_dir_all(&stage).map_err(Error::io(format!("remove {}", stage.display())))?;
    Ok(packages)
}

/// As [`build`], for a test that needs only the Debian package.
pub fn uncompressed_deb(built: &Path, out: &Path) -> Result<PathBuf, Error> {
    setup::packages_for(Prerequisites::Package)?;
    let stage = out.join("stage");
    let _ = fs::remove_dir_all(&stage);
    fill_system(built, &stage)?;
    let file = deb(&stage, glibc::needed(built, Glibc::for_tests())?, "none", out)?;
    fs::remove_dir_all(&stage).map_err(Error::io(format!("remove {}", stage.display())))?;
    Ok(file)
}

/// Fills `tree` with the files that the Debian package and the RPM have in common.
fn fill_system(built: &Path, tree: &Path) -> Result<(), Error> {
    fill(built, &tree.join("usr"), "/usr")?;
    install::put(&root().join("packaging/logrotate"), &tree.join("etc/logrotate.d/ssi"), 0o644)
}

/// Fills the staging directory `tree` with the files that a package installs under `prefix`.
fn fill(built: &Path, tree: &Path, prefix: &str) -> Result<(), Error> {
    install::install(built, tree)?;
    install::units(tree, prefix)?;
    for name in
        ["README.md", "CHANGELOG.md", "SECURITY.md", "LICENSE-MIT", "LICENSE-APACHE", "packaging/logrotate"]
    {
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

fn deb(tree: &Path, glibc: Glibc, compressor: &str, out: &Path) -> Result<PathBuf, Error> {
    let source = root().join("packaging");
    install::put(&source.join("debian/copyright"), &tree.join("usr/share/doc/ssi/copyright"), 0o644)?;
    let debian = tree.join("DEBIAN");
    install::write(&debian.join("conffiles"), b"/etc/logrotate.d/ssi\n")?;
    install::write(&debian.join("triggers"), b"activate-noawait ldconfig\n")?;
    for script in ["postinst", "prerm", "postrm"] {
        install::put(&source.join("scripts").join(script), &debian.join(script), 0o755)?;
    }
    pack_deb(tree, "ssi", "control", glibc, compressor, out)
}

/// Packs `tree` as the Debian package `package`. `template` names its control file in packaging/debian.
fn pack_deb(
    tree: &Path,
    package: &str,
    template: &str,
    glibc: Glibc,
    compressor: &str,
    out: &Path,
) -> Result<PathBuf, Error> {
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
        .replace("@GLIBC@", &glibc.to_string())
        .replace("@KIB@", &word(Cmd::line("du -sk").args([tree]), 0)?);
    install::write(&tree.join("DEBIAN/control"), control.as_bytes())?;
    normalise(tree)?;
    let file = out.join(format!("{package}_{VERSION}_{arch}.deb"));
    Cmd::line(&format!("dpkg-deb --root-owner-group -Z{compressor} --build"))
        .args([tree, &file])
        .timeout(COMPRESS_TIMEOUT)
        .checked()?;
    Ok(file)
}
