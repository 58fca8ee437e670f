//! Matches the directories in a node's configuration with its object stores.
//!
//! A store is known by its identity file, so directories may be reordered and disks swapped. A directory without one
//! stands for the store that was last seen there, and otherwise for a new disk.

use super::mounts::{self, StoreLocation, StoreLocations};
use super::{IdentityError, SetupStage, StoreKind, StoreRegistry, read_if_present};
use crate::model::{DiskNumber, Error};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// What was found in a directory.
#[derive(Clone, Default)]
pub struct DirectoryProbe {
    identity: Option<String>,
    /// The device of its filesystem; `None` if the directory does not exist.
    device: Option<u64>,
    is_on_root: bool,
    /// It has other entries than `lost+found`.
    has_files: bool,
    mount_point: Option<PathBuf>,
    missing_mount: Option<PathBuf>,
}

impl DirectoryProbe {
    /// Blocks, for as long as the disk hangs.
    pub fn of(directory: &Path, locations: &StoreLocations) -> DirectoryProbe {
        let device_of = |path: &Path| path.metadata().ok().map(|stat| stat.dev());
        let before = locations.0.keys().find_map(|kind| locations.mount_point(*kind, directory));
        DirectoryProbe {
            identity: read_if_present(&directory.join("identity")).ok().flatten(),
            device: device_of(directory),
            is_on_root: device_of(directory) == device_of("/".as_ref()),
            has_files: directory
                .read_dir()
                .into_iter()
                .flatten()
                .flatten()
                .any(|entry| entry.file_name() != "lost+found"),
            mount_point: mounts::mount_point_of(directory),
            missing_mount: mounts::missing_mount(directory, before),
        }
    }
}

/// How the node is configured.
#[derive(Clone, Copy)]
pub struct DiskRules {
    /// The directories come from `ost_dirs`, so each should be a disk of its own.
    pub is_list: bool,
    /// The node belongs to a local cluster, whose disks are just directories.
    pub shares_machine: bool,
    pub adds_stores: bool,
}

pub struct AssignedDisk {
    pub directory: PathBuf,
    /// Why the store must not be opened.
    pub refusal: Option<IdentityError>,
}

/// A directory, and what was found in it, unless its disk has not answered.
pub type ProbedDirectory = (PathBuf, Option<DirectoryProbe>);

/// Returns all stores of the node with their directories. New ones are added to the registry and the locations.
pub fn assign(
    registry: &mut StoreRegistry,
    locations: &mut StoreLocations,
    directories: &[ProbedDirectory],
    rules: DiskRules,
) -> Result<BTreeMap<DiskNumber, AssignedDisk>, Error> {
    let claims = claim(registry, locations, directories, rules)?;
    let mut disks = BTreeMap::new();
    for disk in registry.disks() {
        let kind = StoreKind::Objects(disk);
        let Some((directory, probe)) = claims.get(&disk).map(|at| &directories[*at]) else {
            // Its place is forgotten, so that an empty disk there counts as a new one.
            let directory = locations.0.remove(&kind).map(|location| location.directory).unwrap_or_default();
            disks.insert(disk, AssignedDisk { directory, refusal: Some(IdentityError::Unlisted) });
            continue;
        };
        let (before, is_new) =
            (locations.mount_point(kind, directory), registry.stage(kind) == Some(SetupStage::Create));
        let is_present = probe.as_ref().is_some_and(|probe| registry.disk_in(probe) == Some(disk));
        let is_strict = rules.is_list && !rules.shares_machine;
        let shares_filesystem = |probe: &DirectoryProbe| {
            // The store that is there already keeps its place, and of two that are equal the older one.
            let precedes = |(other, at): &(&DiskNumber, &usize)| {
                directories[**at].1.as_ref().is_some_and(|found| {
                    let rank = (registry.disk_in(found) != Some(**other), **other);
                    let is_usable =
                        !rank.0 || registry.stage(StoreKind::Objects(**other)) == Some(SetupStage::Create);
                    found.device == probe.device && is_usable && rank < (!is_present, disk)
                })
            };
            claims
                .iter()
                .find(precedes)
                .map(|(_, at)| directories[*at].0.clone())
                .filter(|_| probe.device.is_some())
        };
        let original = probe
            .as_ref()
            .and_then(|probe| claims.get(&registry.disk_in(probe)?))
            .map(|at| directories[*at].0.clone());
        let refusal = match probe {
            None => Some(IdentityError::NoAnswer),
            Some(probe) if !is_present && !is_new => {
                probe.missing_mount.clone().map(IdentityError::NotMounted)
            }
            Some(DirectoryProbe { missing_mount: Some(point), .. }) if !is_present => {
                Some(IdentityError::NotMounted(point.clone()))
            }
            Some(_) if !is_present && original.is_some() => original.map(IdentityError::Duplicate),
            Some(probe) if rules.is_list && !is_present && before.is_none() && probe.has_files => {
                Some(IdentityError::NotEmpty)
            }
            Some(_) if !is_strict => None,
            Some(probe) if !is_present && before.is_none() && probe.device.is_none() => {
                Some(IdentityError::NoDirectory)
            }
            Some(probe) if !is_present && before.is_none() && probe.is_on_root => Some(IdentityError::OnRoot),
            Some(probe) => shares_filesystem(probe).map(IdentityError::SameFilesystem),
        };
        let is_usable = refusal.is_none() && (is_present || is_new);
        let mount_point =
            probe.as_ref().filter(|_| is_usable).and_then(|probe| probe.mount_point.clone()).or(before);
        locations.0.insert(kind, StoreLocation { directory: directory.clone(), mount_point });
        disks.insert(disk, AssignedDisk { directory: directory.clone(), refusal });
    }
    Ok(disks)
}

/// For each store that is configured, the index of its directory.
fn claim(
    registry: &mut StoreRegistry,
    locations: &StoreLocations,
    directories: &[ProbedDirectory],
    rules: DiskRules,
) -> Result<BTreeMap<DiskNumber, usize>, Error> {
    let mut claims = BTreeMap::new();
    let is_at = |disk: DiskNumber, directory: &PathBuf| {
        locations.0.get(&StoreKind::Objects(disk)).is_some_and(|location| location.directory == *directory)
    };
    for (at, (directory, probe)) in directories.iter().enumerate() {
        // Of a store and its clone, the one in the usual place serves.
        if let Some(disk) = probe.as_ref().and_then(|probe| registry.disk_in(probe))
            && (is_at(disk, directory) || !claims.contains_key(&disk))
        {
            claims.insert(disk, at);
        }
    }
    for (at, (directory, _)) in directories.iter().enumerate() {
        if claims.values().any(|claimed| *claimed == at) {
            continue;
        }
        let location = |disk: &DiskNumber| locations.0.get(&StoreKind::Objects(*disk));
        let was_here = |disk: &DiskNumber| is_at(*disk, directory);
        let has_no_place = |disk: &DiskNumber| match rules.is_list {
            true => {
                location(disk).is_none()
                    && registry.stage(StoreKind::Objects(*disk)) != Some(SetupStage::Ready)
            }
            false => *disk == DiskNumber::FIRST,
        };
        let free = || registry.disks().into_iter().filter(|disk| !claims.contains_key(disk));
        match free().find(was_here).or_else(|| free().find(has_no_place)) {
            Some(disk) => claims.insert(disk, at),
            None if rules.adds_stores => claims.insert(registry.add_disk()?, at),
            None => None,
        };
    }
    Ok(claims)
}

impl StoreRegistry {
    fn disks(&self) -> Vec<DiskNumber> {
        let disk = |kind| if let StoreKind::Objects(disk) = kind { Some(disk) } else { None };
        let mut disks: Vec<DiskNumber> = self.entries.iter().filter_map(|entry| disk(entry.kind)).collect();
        disks.sort_unstable();
        disks
    }

    fn disk_in(&self, probe: &DirectoryProbe) -> Option<DiskNumber> {
        let text = probe.identity.as_ref()?;
        let is_it = |disk: &DiskNumber| {
            self.identity(StoreKind::Objects(*disk)).is_some_and(|own| own.format_in(text).is_some())
        };
        self.disks().into_iter().find(is_it)
    }

    fn add_disk(&mut self) -> Result<DiskNumber, Error> {
        let next = self.disks().last().map_or(0, |last| last.0.saturating_add(1));
        let disk = Some(DiskNumber(next)).filter(|disk| disk.0 < u16::MAX).ok_or(Errno::RANGE)?;
        self.replace(StoreKind::Objects(disk)).map(|()| disk)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Node {
        _top: tempfile::TempDir,
        registry: StoreRegistry,
        locations: StoreLocations,
    }

    impl Node {
        fn new() -> Node {
            let top = tempfile::tempdir().unwrap();
            let registry = StoreRegistry { path: top.path().join("stores"), entries: Vec::new() };
            Node { _top: top, registry, locations: StoreLocations::default() }
        }

        /// A directory on this device, with the store of that disk. Device 0 is the root's.
        fn probe(&self, device: u64, disk: Option<u16>) -> DirectoryProbe {
            let identity = disk.and_then(|disk| self.registry.identity(StoreKind::Objects(DiskNumber(disk))));
            DirectoryProbe {
                identity: identity.map(|identity| identity.line("format 4")),
                device: Some(device),
                is_on_root: device == 0,
                has_files: disk.is_some(),
                mount_point: Some(format!("/mount{device}").into()),
                missing_mount: None,
            }
        }

        /// Returns each disk's directory and the name of its refusal.
        fn start(&mut self, directories: &[(&str, DirectoryProbe)]) -> String {
            let rules = DiskRules { is_list: true, shares_machine: false, adds_stores: true };
            let probed: Vec<_> =
                directories.iter().map(|(path, probe)| (path.into(), Some(probe.clone()))).collect();
            let mut rows = Vec::new();
            for (disk, found) in assign(&mut self.registry, &mut self.locations, &probed, rules).unwrap() {
                if found.refusal.is_none() {
                    self.registry.mark_ready(StoreKind::Objects(disk)).unwrap();
                }
                let refusal = found.refusal.map(|why| format!(" {why:?}")).unwrap_or_default();
                rows.push(format!("{disk}={}{refusal}", found.directory.display()));
            }
            rows.join(", ")
        }
    }

    #[test]
    fn a_store_keeps_its_number_wherever_it_is_mounted_and_listed() {
        let mut node = Node::new();
        assert_eq!(node.start(&[("a", node.probe(1, None)), ("b", node.probe(2, None))]), "0=a, 1=b");
        let swapped =
            [("c", node.probe(3, None)), ("a", node.probe(2, Some(1))), ("b", node.probe(1, Some(0)))];
        assert_eq!(node.start(&swapped), "0=b, 1=a, 2=c");
        let changed = [("d", node.probe(4, None)), ("c", node.probe(3, Some(2)))];
        assert_eq!(node.start(&changed), "0=b Unlisted, 1=a Unlisted, 2=c, 3=d");
    }

    #[test]
    fn a_clone_and_a_users_files_are_refused_and_a_removed_disk_frees_its_place() {
        let mut node = Node::new();
        node.start(&[("a", node.probe(1, None)), ("b", node.probe(2, None))]);
        let used = DirectoryProbe { has_files: true, ..node.probe(4, None) };
        let found =
            node.start(&[("clone", node.probe(3, Some(0))), ("a", node.probe(1, Some(0))), ("home", used)]);
        assert_eq!(found, r#"0=a, 1=b Unlisted, 2=clone Duplicate("a"), 3=home NotEmpty"#);
        node.start(&[("a", node.probe(1, Some(0)))]);
        let found = node.start(&[("a", node.probe(1, Some(0))), ("b", node.probe(5, None))]);
        assert_eq!(found, "0=a, 1= Unlisted, 2=b, 3= Unlisted");
    }

    #[test]
    fn no_store_is_created_where_a_disk_should_be() {
        let mut node = Node::new();
        node.start(&[("a", node.probe(1, None)), ("b", node.probe(2, None))]);
        node.registry.replace(StoreKind::FIRST_DISK).unwrap();
        let found = node.start(&[
            ("a", DirectoryProbe { missing_mount: Some("m".into()), ..node.probe(0, None) }),
            ("typo", DirectoryProbe::default()),
            ("root", node.probe(0, None)),
            ("beside", node.probe(2, None)),
            ("b", node.probe(2, Some(1))),
        ]);
        let expected =
            r#"0=a NotMounted("m"), 1=b, 2=typo NoDirectory, 3=root OnRoot, 4=beside SameFilesystem("b")"#;
        assert_eq!(found, expected);
    }
}
