//! The checks of volumes in `ssi doctor`.

use crate::setup::doctor::{self, Finding};
use crate::units::format_bytes;
use admin::SocketPaths;
use admin::wire::RequestKind;
use rustix::thread::{CapabilitySet, capability_is_in_bounding_set};
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use volume::catalog::{self, VolumeStatus};
use volume::{Filesystem, find_program};

const CHECK: &str = "volumes";
const LIST_TIMEOUT: Duration = Duration::from_secs(4);

/// What this machine lacks is a warning once a volume needs it. If the filesystem does not answer, its own check says so.
pub fn findings(sockets: &SocketPaths) -> Vec<Finding> {
    let Ok(volumes) = catalog::list(sockets, LIST_TIMEOUT) else { return Vec::new() };
    let (mut findings, mut unneeded) = (Vec::new(), Vec::new());
    for (filesystem, what, remedy) in missing() {
        if volumes.iter().any(|volume| filesystem.is_none_or(|own| own == volume.label.filesystem())) {
            findings.push(Finding::warning(CHECK, format!("this machine lacks {what}"), remedy));
        } else {
            unneeded.push(what);
        }
    }
    for volume in volumes.iter().filter(|volume| volume.is_unavailable) {
        findings.push(Finding::failed(
            CHECK,
            format!("{} is unavailable", volume.name),
            "see `ssi nodes` and `ssi fs status`",
        ));
    }
    findings.extend(space(sockets, &volumes));
    if findings.is_empty() {
        let in_use = volumes.iter().filter(|volume| volume.node.is_some()).count();
        findings.push(Finding::ok(CHECK, format!("{in_use} of {} in use", volumes.len())));
    }
    if !unneeded.is_empty() {
        findings.push(Finding::ok(CHECK, format!("missing, but not needed yet: {}", unneeded.join(", "))));
    }
    findings
}

/// What this machine lacks, for one filesystem or for all, with the remedy.
fn missing() -> Vec<(Option<Filesystem>, String, String)> {
    let mut missing = Vec::new();
    if !Path::new("/dev/loop-control").exists() {
        missing.push((None, "the module loop".into(), "run `modprobe loop`".into()));
    }
    if capability_is_in_bounding_set(CapabilitySet::SYS_RESOURCE) == Ok(false) {
        let remedy = "give it to the node's container or unit: without it, a volume can hang the node when memory is short";
        missing.push((None, "CAP_SYS_RESOURCE".into(), remedy.into()));
    }
    for filesystem in [Filesystem::Ext4, Filesystem::Xfs] {
        if !has_driver(filesystem.name()) {
            missing.push((
                Some(filesystem),
                format!("the module {}", filesystem.name()),
                "install the kernel's modules".into(),
            ));
        }
        for program in filesystem.programs().iter().filter(|program| find_program(program).is_none()) {
            missing.push((
                Some(filesystem),
                program.to_string(),
                format!("install {}", filesystem.package()),
            ));
        }
    }
    missing
}

/// True if the kernel has the filesystem, or can load it.
fn has_driver(name: &str) -> bool {
    let can_load = |modprobe| {
        Command::new(modprobe).args(["--dry-run", name]).output().is_ok_and(|ran| ran.status.success())
    };
    std::fs::read_to_string("/proc/filesystems")
        .is_ok_and(|all| all.split_whitespace().any(|each| each == name))
        || find_program("modprobe").is_some_and(can_load)
}

/// Warns if the stores could not hold the volumes when they are full, or are too few for their copies.
fn space(sockets: &SocketPaths, volumes: &[VolumeStatus]) -> Vec<Finding> {
    let reply = volumes.first().and_then(|_| sockets.ask_data(RequestKind::Space(())).ok());
    let Some(stores) = reply.map(|reply| reply.space) else { return Vec::new() };
    let (count, free) = (stores.len() as u32, stores.iter().map(|store| store.free).sum());
    let growth = |volume: &VolumeStatus| {
        volume.size.saturating_sub(volume.allocated) * u64::from(volume.copies.min(count))
    };
    let (needed, mut findings) = (volumes.iter().map(growth).sum::<u64>(), Vec::new());
    if needed > free {
        let detail = format!(
            "the volumes' copies can take {} more, but the stores have {} free",
            format_bytes(needed),
            format_bytes(free)
        );
        findings.push(Finding::warning(
            CHECK,
            detail,
            "add storage in time: a volume gets I/O errors when they are full",
        ));
    }
    for volume in volumes.iter().filter(|volume| volume.copies > count) {
        let detail = format!("{} has only {count} of its {} copies", volume.name, volume.copies);
        findings.push(Finding::warning(CHECK, detail, "add a node with storage"));
    }
    findings
}

pub fn warn_of_space(sockets: &SocketPaths) {
    doctor::warn(&space(sockets, &catalog::list(sockets, LIST_TIMEOUT).unwrap_or_default()));
}
