//! Tells whether a store's disk is mounted. All functions block.
//!
//! A file beside the registry remembers where each store was last seen, with one line `KIND DIRECTORY MOUNT-POINT` for
//! each, separated by tabs. It is not a part of the registry, so that older builds can still read that.

use super::{StoreKind, read_if_present, write_durably};
use crate::model::{Error, failed};
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

#[derive(Clone, Debug, PartialEq)]
pub struct StoreLocation {
    pub directory: PathBuf,
    /// `None` until a store has been seen there.
    pub mount_point: Option<PathBuf>,
}

#[derive(Clone, Default, PartialEq)]
pub struct StoreLocations(pub BTreeMap<StoreKind, StoreLocation>);

impl StoreLocations {
    fn file(registry: &Path) -> PathBuf {
        registry.with_extension("disks")
    }

    pub fn load(registry: &Path) -> Result<StoreLocations, Error> {
        Ok(StoreLocations::parse(&read_if_present(&StoreLocations::file(registry))?.unwrap_or_default()))
    }

    fn parse(text: &str) -> StoreLocations {
        let entry = |line: &str| {
            let [kind, directory, mount_point] = line.split('\t').collect::<Vec<_>>()[..] else {
                return None;
            };
            let mount_point = (!mount_point.is_empty()).then(|| mount_point.into());
            Some((StoreKind::parse(kind)?, StoreLocation { directory: directory.into(), mount_point }))
        };
        StoreLocations(text.lines().filter_map(entry).collect())
    }

    fn text(&self) -> String {
        let line = |(kind, location): (&StoreKind, &StoreLocation)| {
            let mount_point = location.mount_point.clone().unwrap_or_default();
            format!("{}\t{}\t{}\n", kind.name(), location.directory.display(), mount_point.display())
        };
        self.0.iter().map(line).collect()
    }

    pub fn save(&self, registry: &Path) -> Result<(), Error> {
        let path = StoreLocations::file(registry);
        write_durably(&path, &self.text()).map_err(failed(&path))
    }

    /// Where the disk of the store was mounted, if the store was in this directory.
    pub fn mount_point(&self, kind: StoreKind, directory: &Path) -> Option<PathBuf> {
        self.0.get(&kind).filter(|location| location.directory == directory)?.mount_point.clone()
    }
}

fn is_mount_point(path: &Path) -> bool {
    rustix::fs::statx(CWD, path, AtFlags::empty(), StatxFlags::empty()).is_ok_and(|stat| {
        let is_told = stat.stx_attributes_mask.contains(StatxAttributes::MOUNT_ROOT);
        !is_told || stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT)
    })
}

/// Where the filesystem of an existing directory is mounted.
pub fn mount_point_of(directory: &Path) -> Option<PathBuf> {
    directory.canonicalize().ok()?.ancestors().find(|above| is_mount_point(above)).map(Path::to_owned)
}

/// A mount point without a disk that `directory` depends on: the one that its store had `before`, or one in /etc/fstab.
pub fn missing_mount(directory: &Path, before: Option<PathBuf>) -> Option<PathBuf> {
    let table = std::fs::read("/etc/fstab").unwrap_or_default();
    let expected = mount_points_above(&String::from_utf8_lossy(&table), directory);
    before.into_iter().chain(expected).find(|point| !is_mount_point(point))
}

fn mount_points_above(fstab: &str, directory: &Path) -> Vec<PathBuf> {
    let entries = fstab.lines().filter(|line| !line.trim_start().starts_with('#'));
    let points =
        entries.filter_map(|line| Some(PathBuf::from(line.split_whitespace().nth(1)?.replace("\\040", " "))));
    // In a container or a chroot, the root need not be a mount point.
    points
        .filter(|point| point.is_absolute() && point.parent().is_some() && directory.starts_with(point))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::DiskNumber;

    #[test]
    fn only_the_entries_of_fstab_above_the_directory_count() {
        let fstab = "# /dev/a /data ext4\r\nUUID=1 / ext4\n\n/dev/b\t/data/my\\040disk/ xfs\n/dev/c /data/my xfs\nx none swap";
        assert_eq!(mount_points_above(fstab, "/data/my disk/ost".as_ref()), [Path::new("/data/my disk")]);
    }

    proptest::proptest! {
        #[test]
        fn locations_round_trip(disk: u16, directory in "/[ -~é]{0,9}", mount_point in proptest::option::of("/[ -~]{0,9}")) {
            let location = StoreLocation { directory: directory.into(), mount_point: mount_point.map(PathBuf::from) };
            let locations = StoreLocations([(StoreKind::Objects(DiskNumber(disk)), location)].into());
            proptest::prop_assert!(StoreLocations::parse(&locations.text()) == locations);
        }
    }
}
