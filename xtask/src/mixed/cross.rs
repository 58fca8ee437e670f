//! Builds for aarch64. Debian's Rust compiler and an arm64 root are unpacked under `target/`, never installed.

use std::fs;
use std::path::{Path, PathBuf};

use crate::apt::{self, AptIndex};
use crate::error::Error;
use crate::paths::cargo;
use crate::run::Cmd;

/// Where the guest finds `ssi`.
pub const SSI: &str = "/usr/local/bin/ssi";
const TARGET: &str = "aarch64-unknown-linux-gnu";
const GCC: &str = "aarch64-linux-gnu-gcc";
/// Debian 12's plain `rustc` is too old.
const RUSTC_PACKAGE: &str = "rustc-web";
const STD_PACKAGE: &str = "libstd-rust-web-dev";
/// The Debian packages of the guest's root filesystem.
const ROOT_PACKAGES: [&str; 14] = [
    "base-files",
    "bash",
    "coreutils",
    "dash",
    "diffutils",
    "grep",
    "hostname",
    "iproute2",
    "libc-bin",
    "libgcc-s1",
    "libmpich12",
    "procps",
    "sed",
    "util-linux",
];

/// A minimal Debian arm64 root with MPICH.
pub struct Sysroot(PathBuf);

impl Sysroot {
    /// Returns the arm64 root, and unpacks it on first use.
    pub fn ready(cache: &Path) -> Result<Self, Error> {
        let root = cache.join("root");
        apt::staged(&root, |stage, tree| {
            let index = AptIndex::arm64()?;
            let mut packages = index.with_dependencies(&ROOT_PACKAGES).map_err(unavailable)?;
            // Needed only for mpi.h, so its dependencies, which are compilers, are left out.
            packages.push("libmpich-dev".to_owned());
            println!("setup: unpacking Debian arm64 in {} ({} packages)", root.display(), packages.len());
            index.download(&packages, stage).map_err(unavailable)?;
            apt::unpack(stage, tree)?;
            Cmd::new(["sh", "-ec", include_str!("configure.sh")]).directory(tree).checked().map(drop)
        })?;
        Ok(Self(root))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Copies the node's programs from the directory `built`.
    pub fn install_node(&self, built: &Path) -> Result<(), Error> {
        for name in ["ssi", "ssi-quick"] {
            let to = self.0.join(SSI.trim_start_matches('/')).with_file_name(name);
            Cmd::line("aarch64-linux-gnu-strip --strip-debug -o").args([to, built.join(name)]).checked()?;
        }
        Ok(())
    }

    /// The command that compiles a C program against its MPICH.
    pub fn mpicc(&self, source: &Path, output: &Path) -> Cmd {
        let include = self.0.join("usr/include/aarch64-linux-gnu/mpich");
        let library = self.0.join("usr/lib/aarch64-linux-gnu/libmpich.so.12");
        Cmd::new([GCC, "-O2", "-Wl,--as-needed,--allow-shlib-undefined", "-I"])
            .args([&include, source, &library])
            .args(["-o".as_ref(), output])
    }
}

/// Builds the node, and returns the directory of its programs.
pub fn build_node(cache: &Path) -> Result<PathBuf, Error> {
    let toolchain = cache.join("rust");
    apt::staged(&toolchain, |stage, tree| {
        println!("setup: unpacking Debian's Rust for aarch64 in {}", toolchain.display());
        download_toolchain(stage).map_err(unavailable)?;
        apt::unpack(stage, tree)
    })?;
    let build = cache.join("build");
    fs::create_dir_all(&build).map_err(Error::io(format!("make {}", build.display())))?;
    // Debian's compiler lags behind `rust-version`, but its library for aarch64 needs no rustup.
    cargo("build --ignore-rust-version -p node --bins --target")
        .args([TARGET, "--target-dir"])
        .args([&build])
        .env("RUSTC", toolchain.join("usr/bin/rustc"))
        .env("LD_LIBRARY_PATH", toolchain.join("usr/lib/x86_64-linux-gnu"))
        .env("CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER", GCC)
        .on_terminal()?;
    Ok(build.join(TARGET).join("debug"))
}

/// Downloads the host's compiler, and the arm64 standard library of the same version.
fn download_toolchain(stage: &Path) -> Result<(), Error> {
    let mut packages = AptIndex::Host.with_dependencies(&[RUSTC_PACKAGE, STD_PACKAGE])?;
    packages.retain(|name| name != RUSTC_PACKAGE);
    AptIndex::Host.download(&[RUSTC_PACKAGE], stage)?;
    let rustc =
        fs::read_dir(stage).map_err(Error::io("list the downloads"))?.flatten().map(|entry| entry.path());
    let version = Cmd::line("dpkg-deb --show --showformat=${Version}").args(rustc).checked()?.text();
    AptIndex::Host.download(&packages, stage)?;
    AptIndex::arm64()?.download(&[format!("{STD_PACKAGE}={version}")], stage)
}

fn unavailable(error: Error) -> Error {
    match error {
        Error::Interrupted => error,
        _ => Error::Missing(format!("cannot download the packages for aarch64: {error}")),
    }
}
