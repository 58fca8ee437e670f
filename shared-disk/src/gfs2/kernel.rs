//! The kernel lock manager's files in configfs and sysfs. Writing to them may block.

use super::controller::{Effect, SpaceId};
use crate::error::Error;
use crate::state::Host;
use crate::store::{self, names};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

const CONFIGFS: &str = "/sys/kernel/config";
const CLUSTER: &str = "/sys/kernel/config/dlm/cluster";
const LOCKSPACES: &str = "/sys/kernel/dlm";
/// A member's attribute, from Linux 6.18 on: its journal is replayed when it is removed.
const RELEASE_RECOVER: &str = "release_recover";
/// No mount can have this lockspace, because its prefix belongs to LVM.
const FEATURE_PROBE: &str = "lvm_ssi-features";
/// For tests: with this variable set, an older kernel counts as one whose members withdraw.
const FORCED_WITHDRAWAL_VARIABLE: &str = "SSI_TEST_GFS2_WITHDRAWS";
/// The size of `struct sockaddr_storage`.
const ADDRESS_BYTES: usize = 128;

fn write(path: PathBuf, value: impl AsRef<[u8]>) -> Result<(), Error> {
    let file = fs::File::options().write(true).open(&path);
    file.and_then(|mut file| file.write_all(value.as_ref())).map_err(Error::file(path))
}

fn configuration(name: &str) -> PathBuf {
    Path::new(CLUSTER).join(name)
}

fn attribute(space: &str, name: &str) -> PathBuf {
    Path::new(LOCKSPACES).join(space).join(name)
}

fn remove(directory: &Path) -> Result<(), Error> {
    if directory.exists() { fs::remove_dir(directory).map_err(Error::file(directory)) } else { Ok(()) }
}

pub fn is_configured() -> bool {
    Path::new(CLUSTER).exists()
}

/// Lets the kernel create lockspaces. `/dev/dlm-monitor` is never opened: closing it would stop them all.
pub fn configure(own: &Host, cluster: &str) -> Result<(), Error> {
    if !Path::new(CONFIGFS).join("dlm").exists() {
        let mounted =
            rustix::mount::mount("configfs", CONFIGFS, "configfs", rustix::mount::MountFlags::empty(), None);
        mounted.map_err(io::Error::from).map_err(Error::file(CONFIGFS))?;
    }
    let directory = configuration("comms").join(own.node.to_string());
    if fs::read(directory.join("local")).is_ok_and(|flag| flag == b"1\n") {
        return Ok(());
    }
    fs::create_dir_all(CLUSTER).map_err(Error::file(CLUSTER))?;
    write(configuration("cluster_name"), cluster)?;
    write(configuration("recover_callbacks"), "1")?;
    remove(&directory)?;
    add_host(own)?;
    write(directory.join("local"), "1")
}

/// Makes further mounts fail.
pub fn unconfigure() -> Result<(), Error> {
    names(configuration("spaces"))?.iter().try_for_each(|space| remove_space(space))?;
    retain(&configuration("comms"), &BTreeSet::new())?;
    remove(Path::new(CLUSTER))
}

pub fn lockspaces() -> Result<BTreeMap<String, SpaceId>, Error> {
    let mut spaces = BTreeMap::new();
    for name in names(LOCKSPACES)? {
        match fs::read_to_string(attribute(&name, "id")) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENODEV)) => {}
            id => drop(spaces.insert(name, SpaceId(id?.trim().parse().map_err(io::Error::other)?))),
        }
    }
    Ok(spaces)
}

fn add_node(parent: &Path, node: u32) -> Result<PathBuf, Error> {
    let directory = parent.join(node.to_string());
    fs::create_dir(&directory).map_err(Error::file(&directory))?;
    write(directory.join("nodeid"), node.to_string()).map(|()| directory)
}

fn add_host(host: &Host) -> Result<(), Error> {
    let (family, offset, octets) = match host.address.parse().map_err(io::Error::other)? {
        IpAddr::V4(ip) => (libc::AF_INET, 4, ip.octets().to_vec()),
        IpAddr::V6(ip) => (libc::AF_INET6, 8, ip.octets().to_vec()),
    };
    let mut address = [0; ADDRESS_BYTES];
    address[..2].copy_from_slice(&(family as u16).to_ne_bytes());
    address[offset..][..octets.len()].copy_from_slice(&octets);
    write(add_node(&configuration("comms"), host.node)?.join("addr"), address)
}

fn retain(parent: &Path, kept: &BTreeSet<u32>) -> Result<(), Error> {
    let mut others =
        names(parent)?.into_iter().filter(|name| !name.parse().is_ok_and(|node| kept.contains(&node)));
    others.try_for_each(|name| remove(&parent.join(name)))
}

/// Has the kernel replay the journals of these members of a lockspace, once they are removed.
fn mark_withdrawn(space: &Path, withdrawn: &BTreeSet<u32>) -> Result<(), Error> {
    for node in withdrawn {
        let member = space.join("nodes").join(node.to_string());
        if member.join(RELEASE_RECOVER).exists() {
            write(member.join(RELEASE_RECOVER), "1")?;
        } else if member.exists() {
            // The lockspace stays stopped: removing the member would free its locks over half-written metadata.
            let name = space.file_name().unwrap_or_default().display();
            return Err(Error::Refused(format!(
                "node {node} has withdrawn from {name} after a disk error, and this kernel is too old to replay the \
                 journal of a machine that still runs; reset that machine"
            )));
        }
    }
    Ok(())
}

/// True if this kernel's members can withdraw without being fenced. That shows only in a member's directory, so this
/// configures a member of a lockspace that never runs.
pub fn can_withdraw(own: base::NodeId) -> Result<bool, Error> {
    static KNOWN: Mutex<Option<bool>> = Mutex::new(None);
    let mut known = KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
    if known.is_none() && is_configured() {
        let member = configuration("spaces").join(FEATURE_PROBE).join("nodes").join(own.0.to_string());
        fs::create_dir_all(&member).map_err(Error::file(&member))?;
        let is_forced = std::env::var_os(FORCED_WITHDRAWAL_VARIABLE).is_some();
        *known = Some(is_forced || member.join(RELEASE_RECOVER).exists());
        remove_space(FEATURE_PROBE)?;
    }
    Ok(*known == Some(true))
}

fn remove_space(space: &str) -> Result<(), Error> {
    let directory = configuration("spaces").join(space);
    retain(&directory.join("nodes"), &BTreeSet::new()).and_then(|()| remove(&directory))
}

pub fn apply(own: base::NodeId, effect: Effect) -> Result<(), Error> {
    match effect {
        Effect::Commit(_) => unreachable!("the caller commits"),
        Effect::Save(progress) => store::save(super::PROGRESS, &progress),
        Effect::SetId(space) => write(attribute(&space, "id"), SpaceId::of(&space).0.to_string()),
        Effect::Stop(space) => write(attribute(&space, "control"), "0"),
        Effect::Start(space) => write(attribute(&space, "control"), "1"),
        Effect::Finish(space) => write(attribute(&space, "event_done"), "0"),
        Effect::Refuse(space, why) => {
            if space != super::probe::LOCKSPACE {
                tracing::warn!("gfs2: refusing to mount {space}: {why}");
            }
            write(attribute(&space, "event_done"), (-libc::EPERM).to_string())
        }
        Effect::SetMembers { space, kept, all, withdrawn } => {
            tracing::info!("gfs2: the nodes of {space} are {all:?}");
            let directory = configuration("spaces").join(space);
            fs::create_dir_all(&directory).map_err(Error::file(&directory))?;
            mark_withdrawn(&directory, &withdrawn)?;
            retain(&directory.join("nodes"), &kept)?;
            all.difference(&kept).try_for_each(|node| add_node(&directory.join("nodes"), *node).map(drop))
        }
        Effect::RemoveSpace(space) => remove_space(&space),
        Effect::SetPeers { mut kept, all } => {
            kept.insert(own.0);
            retain(&configuration("comms"), &kept)?;
            all.iter().filter(|host| !kept.contains(&host.node)).try_for_each(add_host)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn withdrawn_members_are_marked_in_a_mock_configfs() {
        let space = tempfile::tempdir().unwrap();
        let mark = |node: u32| space.path().join(format!("nodes/{node}/{RELEASE_RECOVER}"));
        for node in [1, 2] {
            fs::create_dir_all(mark(node).with_file_name("")).unwrap();
            fs::write(mark(node), "0").unwrap();
        }
        // Node 3 has been removed already.
        mark_withdrawn(space.path(), &[2, 3].into()).unwrap();
        assert_eq!([1, 2].map(|node| fs::read_to_string(mark(node)).unwrap()), ["0", "1"]);
        fs::remove_file(mark(2)).unwrap();
        let refusal = mark_withdrawn(space.path(), &[2].into()).unwrap_err().to_string();
        assert!(refusal.contains("reset that machine"), "{refusal}");
    }
}
