//! The guest's kernel: Debian's, which has Soft-RoCE. It is downloaded and unpacked, never installed.
//!
//! Invariant: a kernel's directory appears atomically, by one rename.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::Arch;
use crate::apt::{self, AptIndex};
use crate::error::Error;
use crate::run::Cmd;

/// Provides the programs of the initramfs.
const BUSYBOX: &str = "busybox-static";
const UNPACK_TIMEOUT: Duration = Duration::from_secs(180);

/// The modules to load; their dependencies are added. `fuse` and `overlay` are for running whole nodes in the guest.
const MODULES: [&str; 14] = [
    "virtio_pci",
    "virtio_console",
    "virtio_net",
    "9p",
    "9pnet_virtio",
    "rdma_rxe",
    // Adding a Soft-RoCE (rxe) device needs this module, but no other module declares that dependency.
    "crc32_generic",
    "ib_uverbs",
    "rdma_ucm",
    "veth",
    "bridge",
    "sch_netem",
    "fuse",
    "overlay",
];

/// The modules that a script can load with `modprobe -d DIRECTORY`.
const OPTIONAL_MODULES: [&str; 11] = [
    "vxlan",
    "unix_diag",
    "virtio_blk",
    "crc32c_generic",
    "dm_mod",
    "dlm",
    "gfs2",
    "loop",
    "ext4",
    "xfs",
    "nfsv4",
];

/// A series of Linux that Debian 12 has for x86-64.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub enum Kernel {
    #[value(name = "6.1")]
    Older,
    #[value(name = "6.12")]
    Newer,
}

impl Kernel {
    /// The metapackage that names its newest release.
    pub(super) fn package(self) -> &'static str {
        match self {
            Self::Older => Arch::X86_64.kernel_package(),
            Self::Newer => "linux-image-6.12-amd64",
        }
    }
}

/// Returns the directory with `vmlinux`, `busybox`, the modules, and `order`, which lists them in loading order. Downloads them
/// on first use.
pub fn ready(cache: &Path, arch: Arch, index: &AptIndex, package: &str) -> Result<PathBuf, Error> {
    let origin = if matches!(index, AptIndex::Debian12(_)) { "-bookworm" } else { "" };
    // Raise the number in this name whenever a list of modules changes.
    let kernel = cache.join(format!("kernel-5-{package}{origin}"));
    if kernel.join("order").exists() {
        return Ok(kernel);
    }
    let stage = cache.join(format!("stage.{}", std::process::id()));
    fs::create_dir_all(&stage).map_err(Error::io(format!("make {}", stage.display())))?;
    let outcome = fetch(&stage, arch, index, package).and_then(|whole| match fs::rename(&whole, &kernel) {
        // A concurrent run created the directory first.
        Err(_) if kernel.join("order").exists() => Ok(()),
        other => other.map_err(Error::io(format!("make {}", kernel.display()))),
    });
    fs::remove_dir_all(&stage).map_err(Error::io(format!("remove {}", stage.display())))?;
    outcome.map(|()| kernel)
}

/// Downloads and unpacks in `stage`, and returns the directory of the needed files.
fn fetch(stage: &Path, arch: Arch, index: &AptIndex, package: &str) -> Result<PathBuf, Error> {
    let kernel = download_retrying(stage, index, package)?;
    let (tree, whole) = (stage.join("tree"), stage.join("whole"));
    fs::create_dir(&whole).map_err(Error::io("make a directory"))?;
    apt::unpack(stage, &tree)?;
    apt::link_to_usr(&tree)?;
    let version = kernel.trim_start_matches("linux-image-");
    copy(&tree.join("bin/busybox"), &whole.join("busybox"))?;
    let image = tree.join(format!("boot/vmlinuz-{version}"));
    match arch {
        Arch::X86_64 => uncompress(&image, &whole)?,
        Arch::Aarch64 => copy(&image, &whole.join("vmlinux"))?,
    }
    let modules = Path::new("lib/modules").join(version);
    depmod(&tree, version)?;
    take_modules(&tree.join(&modules), &whole, &whole.join(&modules))?;
    depmod(&whole, version)?;
    Ok(whole)
}

pub fn depmod(root: &Path, version: &str) -> Result<(), Error> {
    let depmod = Cmd::new([crate::setup::program("depmod").unwrap_or_else(|| "depmod".into())]);
    depmod
        .args(["-b".as_ref(), root.as_os_str(), version.as_ref()])
        .timeout(UNPACK_TIMEOUT)
        .checked()
        .map(drop)
}

/// Downloads the packages and returns the kernel package's name. A failure is `Error::Missing`, so the tests are skipped.
pub fn downloaded(stage: &Path, arch: Arch) -> Result<String, Error> {
    download_retrying(stage, &arch.index()?, arch.kernel_package())
}

fn download_retrying(stage: &Path, index: &AptIndex, package: &str) -> Result<String, Error> {
    index.retrying(|| download(index, package, stage)).map_err(|error| match error {
        Error::Interrupted => error,
        error => Error::Missing(format!("cannot get a kernel: {error}")),
    })
}

fn download(index: &AptIndex, newest: &str, stage: &Path) -> Result<String, Error> {
    let depends = index.command("apt-cache depends").args([newest]).checked()?.text();
    let kernel = kernel_package(&depends)
        .ok_or_else(|| Error::Missing(format!("the package index has no {newest}")))?;
    println!("setup: fetching {kernel} and {BUSYBOX} (unpacked, not installed)");
    index.download(&[kernel, BUSYBOX], stage)?;
    Ok(kernel.to_owned())
}

/// Finds the name in a line such as `  Depends: linux-image-6.1.0-56-amd64`.
fn kernel_package(depends: &str) -> Option<&str> {
    depends
        .lines()
        .filter_map(|line| line.trim().strip_prefix("Depends: "))
        .find(|name| name.starts_with("linux-image-"))
}

fn copy(from: &Path, to: &Path) -> Result<(), Error> {
    fs::copy(from, to).map(drop).map_err(Error::io(format!("copy {} to {}", from.display(), to.display())))
}

/// Extracts the kernel from its self-decompressing image, which would take an emulated processor four seconds. Falls back to the
/// image, which boots too.
fn uncompress(packed: &Path, whole: &Path) -> Result<(), Error> {
    const XZ: &[u8] = b"\xfd7zXZ\0";
    let bytes = fs::read(packed).map_err(Error::io(format!("read {}", packed.display())))?;
    let begin = bytes.windows(XZ.len()).position(|part| part == XZ);
    if let Some(begin) = begin {
        let path = whole.join("vmlinux.xz");
        let written = fs::File::create(&path).and_then(|mut file| file.write_all(&bytes[begin..]));
        written.map_err(Error::io("write the compressed kernel"))?;
        let unpacked = Cmd::line("xz -dk --single-stream").args([&path]).timeout(UNPACK_TIMEOUT).checked();
        fs::remove_file(&path).map_err(Error::io("remove the compressed kernel"))?;
        if unpacked.is_ok() {
            return Ok(());
        }
    }
    copy(packed, &whole.join("vmlinux"))
}

/// Copies the modules that are needed, and writes the order in which they are loaded. Optional ones go to `optional`.
fn take_modules(modules: &Path, whole: &Path, optional: &Path) -> Result<(), Error> {
    let read = |name: &str| {
        let path = modules.join(name);
        fs::read_to_string(&path).map_err(Error::io(format!("read {}", path.display())))
    };
    let (dep, builtin) = (read("modules.dep")?, read("modules.builtin")?);
    fs::create_dir_all(optional).map_err(Error::io("make a directory"))?;
    for path in loading_order(&dep, &builtin, &OPTIONAL_MODULES)?.into_iter().chain(["modules.builtin"]) {
        copy(&modules.join(path), &optional.join(path.rsplit('/').next().unwrap_or(path)))?;
    }
    let order = loading_order(&dep, &builtin, &MODULES)?;
    let mut names = String::new();
    for path in order {
        let name = path.rsplit('/').next().unwrap_or(path);
        copy(&modules.join(path), &whole.join(name))?;
        names.push_str(name);
        names.push('\n');
    }
    fs::write(whole.join("order"), names).map_err(Error::io("write the list of modules"))
}

/// The modules' files, each after its dependencies. `dep` is modules.dep: lines of `file: dependency ..`, to be loaded from right
/// to left.
fn loading_order<'a>(dep: &'a str, builtin: &str, wanted: &[&str]) -> Result<Vec<&'a str>, Error> {
    let stem = |path: &str| {
        path.rsplit('/').next().and_then(|name| name.split('.').next()).map(|n| n.replace('-', "_"))
    };
    let lines = dep.lines().filter_map(|line| line.split_once(':'));
    let needs: BTreeMap<String, (&str, &str)> =
        lines.filter_map(|(path, needed)| Some((stem(path)?, (path, needed)))).collect();
    let built_in: Vec<String> = builtin.lines().filter_map(stem).collect();
    let mut order = Vec::new();
    for name in wanted {
        let Some((path, needed)) = needs.get(*name) else {
            if built_in.iter().any(|there| there == name) {
                continue;
            }
            return Err(Error::Missing(format!("the kernel has no module {name}")));
        };
        for path in needed.split_whitespace().rev().chain([*path]) {
            if !order.contains(&path) {
                order.push(path);
            }
        }
    }
    Ok(order)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_is_found_among_what_its_package_needs() {
        let depends = "linux-image-amd64\n  Depends: linux-image-6.1.0-56-amd64\n";
        assert_eq!(kernel_package(depends), Some("linux-image-6.1.0-56-amd64"));
        assert_eq!(kernel_package("linux-image-amd64\n"), None);
    }

    #[test]
    fn a_module_is_loaded_after_what_it_needs_and_once() {
        let dep = "k/a.ko: k/c-c.ko k/b.ko\nk/b.ko:\nk/c-c.ko: k/b.ko\nk/d.ko: k/b.ko\n";
        let order = loading_order(dep, "k/e-e.ko\n", &["d", "a", "e_e", "c_c"]).unwrap();
        assert_eq!(order, ["k/b.ko", "k/d.ko", "k/c-c.ko", "k/a.ko"]);
        let error = loading_order(dep, "", &["nothing"]).unwrap_err().to_string();
        assert!(error.contains("nothing"), "{error}");
    }
}
