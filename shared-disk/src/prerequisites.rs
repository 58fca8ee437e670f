//! What a node needs for LVM and GFS2.

use crate::daemon::Daemon;
use crate::error::Error;
use crate::wire::{Feature, Problem};
use std::path::{Path, PathBuf};
use tokio::process::Command;

/// The longest cluster name that GFS2 takes.
const CLUSTER_NAME_MAX: usize = 32;

/// A program's path. A daemon's `PATH` may lack the administrator's directories.
pub fn program(name: &'static str) -> Result<PathBuf, Error> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&path).chain(["/usr/sbin", "/sbin"].map(PathBuf::from));
    let found = directories.map(|directory| directory.join(name)).find(|path| path.is_file());
    found.ok_or_else(|| Error::Program(name, "it is not installed".into()))
}

pub async fn run(name: &'static str, arguments: &[&str]) -> Result<(), Error> {
    let output = Command::new(program(name)?).args(arguments).output().await?;
    let failure = || Error::Program(name, String::from_utf8_lossy(&output.stderr).trim().into());
    output.status.success().then_some(()).ok_or_else(failure)
}

/// Our `libdlm_lt`, as installed or in a build tree.
pub fn library() -> Option<PathBuf> {
    let own = std::env::current_exe().ok()?;
    let places = ["../lib/ssi/libdlm_lt.so.3", "liblibdlm_lt.so"];
    places.into_iter().find_map(|place| own.with_file_name(place).canonicalize().ok())
}

fn absent_modules(feature: Feature) -> Vec<&'static str> {
    let signs: &[_] = match feature {
        Feature::Lvm => &[("dm_mod", "/sys/class/misc/device-mapper")],
        Feature::Gfs2 => &[("dlm", "/sys/kernel/dlm"), ("gfs2", "/sys/fs/gfs2")],
    };
    signs.iter().filter(|(_, sign)| !Path::new(sign).exists()).map(|(module, _)| *module).collect()
}

pub async fn load_modules(feature: Feature) -> Result<(), Error> {
    for module in absent_modules(feature) {
        run("modprobe", &[module]).await?;
    }
    Ok(())
}

pub async fn missing(feature: Feature, daemon: &Daemon) -> Vec<Problem> {
    let cluster = &daemon.context.view().cluster;
    let mut missing = Vec::from_iter(daemon.fencing().problem());
    if daemon.config.is_local_cluster || !rustix::process::geteuid().is_root() {
        missing.push(Problem::new(
            "the node does not have a kernel to itself",
            "run it as root, on a machine of its own",
        ));
    }
    for module in absent_modules(feature) {
        if run("modprobe", &["--dry-run", module]).await.is_err() {
            missing.push(Problem::new(
                format!("the kernel module {module} is missing"),
                "install a kernel that has it",
            ));
        }
    }
    let programs: &[_] = match feature {
        Feature::Lvm => &[("lvm", "lvm2"), ("lvmlockd", "lvm2-lockd"), ("unshare", "util-linux")],
        Feature::Gfs2 => &[("mkfs.gfs2", "gfs2-utils")],
    };
    for (name, package) in programs.iter().filter(|(name, _)| program(name).is_err()) {
        missing.push(Problem::new(format!("the program {name} is missing"), format!("install {package}")));
    }
    if feature == Feature::Lvm && library().is_none() {
        missing.push(Problem::new("lib/ssi/libdlm_lt.so.3 is missing", "install SSI with its libraries"));
    }
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if cluster.len() > CLUSTER_NAME_MAX || !cluster.bytes().all(is_plain) {
        let remedy =
            format!("use a cluster whose name has up to {CLUSTER_NAME_MAX} letters, digits, - and _");
        missing
            .push(Problem::new(format!("the cluster name {cluster:?} cannot be stored on a disk"), remedy));
    }
    missing
}
