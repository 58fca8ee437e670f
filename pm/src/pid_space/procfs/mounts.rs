//! This crate's parser of `mountinfo`: finds the shared filesystem's mount point, and procfs's `hidepid` option.
//!
//! procfs-core is not used: it allocates two maps for each mount, and the file is parsed for each link that a peer reads.

use super::LOCAL_PROC;
use super::snapshot::{ReaderIds, read_at};
use rustix::fd::BorrowedFd;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// The fields that we use of a `mountinfo` line, with their escapes.
struct MountInfoLine<'a> {
    device: &'a [u8],
    root: &'a [u8],
    point: &'a [u8],
    flags: &'a [u8],
    kind: &'a [u8],
    source: &'a [u8],
    options: &'a [u8],
}

impl MountInfoLine<'_> {
    /// Parses a line like `36 35 98:0 /root /point rw,noatime master:1 - ext3 /dev/root rw,errors=continue`.
    fn of_line(line: &[u8]) -> Option<MountInfoLine<'_>> {
        let mut fields = line.split(|&byte| byte == b' ');
        let (device, root, point) = (fields.nth(2)?, fields.next()?, fields.next()?);
        let flags = fields.next()?;
        fields.find(|field| *field == b"-")?;
        Some(MountInfoLine {
            device,
            root,
            point,
            flags,
            kind: fields.next()?,
            source: fields.next()?,
            options: fields.next().unwrap_or_default(),
        })
    }

    /// The mount point, with the kernel's octal escapes decoded (`\040` is a space).
    fn path(&self) -> PathBuf {
        let (mut path, mut rest) = (Vec::with_capacity(self.point.len()), self.point);
        loop {
            let byte;
            (byte, rest) = match rest {
                [b'\\', high @ b'0'..=b'3', middle @ b'0'..=b'7', low @ b'0'..=b'7', tail @ ..] => {
                    ((high - b'0') << 6 | (middle - b'0') << 3 | (low - b'0'), tail)
                }
                [plain, tail @ ..] => (*plain, tail),
                [] => return OsString::from_vec(path).into(),
            };
            path.push(byte);
        }
    }
}

fn parse(mountinfo: &[u8]) -> impl DoubleEndedIterator<Item = MountInfoLine<'_>> {
    mountinfo.split(|&byte| byte == b'\n').filter_map(MountInfoLine::of_line)
}

/// A link to where the node view has the shared filesystem. A view of an older release lacks it.
pub(crate) const MOUNT_LINK: &str = "/run/ssi/filesystem";

pub(crate) fn shared_mount() -> Option<PathBuf> {
    std::fs::read_link(MOUNT_LINK).ok()
}

/// The caller's mount points at which another filesystem than the shared one is on top.
pub(crate) fn foreign_mounts() -> std::io::Result<Vec<PathBuf>> {
    let text = std::fs::read(format!("{LOCAL_PROC}/self/mountinfo"))?;
    let devices =
        std::collections::BTreeMap::from_iter(parse(&text).map(|mount| (mount.path(), mount.device)));
    let shared = shared_mount().and_then(|point| devices.get(&point).copied());
    Ok(devices.into_iter().filter(|(_, device)| Some(*device) != shared).map(|(point, _)| point).collect())
}

/// Tells which paths of a node view are on the shared filesystem: those below its mount point, and most of a shared root.
#[derive(Debug, Default)]
pub(crate) struct SharedPaths(Vec<(PathBuf, bool)>);

impl SharedPaths {
    fn parse(mountinfo: &[u8], point: Option<PathBuf>) -> SharedPaths {
        // A mount that only this node has, such as one of `ssi mount`, does not count.
        let mut is_first = true;
        let mut is_shared = |mount: &MountInfoLine<'_>| {
            mount.kind == b"fuse"
                && mount.source == b"ssi"
                && (mount.root.starts_with(b"/.roots/")
                    || point
                        .as_ref()
                        .map_or_else(|| std::mem::take(&mut is_first), |point| mount.path() == *point))
        };
        SharedPaths(parse(mountinfo).map(|mount| (mount.path(), is_shared(&mount))).collect())
    }

    /// For the view of `procfs`.
    pub(crate) fn of_view(procfs: BorrowedFd<'_>) -> SharedPaths {
        let link = rustix::fs::readlinkat(procfs, format!("1/root{MOUNT_LINK}"), Vec::new());
        let point = link.ok().map(|point| OsString::from_vec(point.into_bytes()).into());
        SharedPaths::parse(&read_at(procfs, "1/mountinfo").unwrap_or_default(), point)
    }

    /// For the calling process.
    pub(crate) fn own() -> SharedPaths {
        SharedPaths::parse(
            &std::fs::read(format!("{LOCAL_PROC}/self/mountinfo")).unwrap_or_default(),
            shared_mount(),
        )
    }

    pub(crate) fn contains(&self, path: &Path) -> bool {
        let above = self.0.iter().filter(|(point, _)| path.starts_with(point));
        above.max_by_key(|(point, _)| point.as_os_str().len()).is_some_and(|(_, is_shared)| *is_shared)
    }
}

/// The type of the mounts whose files are on another node: exports and /cluster.
pub const FORWARDED_TYPE: &str = "fuse.ssi-forward";

/// True if the caller's node view has a mount of [`FORWARDED_TYPE`] with this device number.
pub(crate) fn is_forwarded(device: u64) -> bool {
    let number = format!("0:{}", rustix::fs::minor(device));
    let matches = |mount: MountInfoLine<'_>| {
        mount.kind == FORWARDED_TYPE.as_bytes() && mount.device == number.as_bytes()
    };
    rustix::fs::major(device) == 0
        && std::fs::read(format!("{LOCAL_PROC}/self/mountinfo")).is_ok_and(|text| parse(&text).any(matches))
}

/// Filesystems that are the same on every node that has them.
const NETWORK_TYPES: [&str; 13] = [
    "autofs",
    "nfs",
    "nfs4",
    "smb3",
    "cifs",
    "lustre",
    "gpfs",
    "beegfs",
    "ceph",
    "panfs",
    "gfs2",
    "ocfs2",
    FORWARDED_TYPE,
];

/// Local filesystems for files whose device number is not a disk's.
const DISKLESS_TYPES: [&str; 5] = ["tmpfs", "ramfs", "btrfs", "zfs", "overlay"];

/// A mount, as migration sees it.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Mount {
    pub point: PathBuf,
    pub device: u64,
    /// It is a directory that a moved process has left on another node.
    pub is_borrowed: bool,
    /// It is of the cluster filesystem, an export or a network filesystem.
    pub is_global: bool,
    /// It stores files on this node.
    pub is_storage: bool,
    pub is_read_only: bool,
    root: Vec<u8>,
}

#[derive(Debug)]
pub(crate) struct MountTable(pub Vec<Mount>);

impl MountTable {
    pub(crate) fn parse(mountinfo: &[u8]) -> MountTable {
        let describe = |line: MountInfoLine<'_>| {
            let (major, minor) = str::from_utf8(line.device).ok()?.split_once(':')?;
            let is_borrowed = line.kind == FORWARDED_TYPE.as_bytes()
                && line.source == crate::wire::loans::MOUNT_SOURCE.as_bytes();
            let is_network = NETWORK_TYPES.iter().any(|kind| kind.as_bytes() == line.kind);
            Some(Mount {
                point: line.path(),
                device: rustix::fs::makedev(major.parse().ok()?, minor.parse().ok()?),
                is_borrowed,
                is_global: is_network && !is_borrowed || line.kind == b"fuse" && line.source == b"ssi",
                is_storage: major != "0" && !is_network
                    || DISKLESS_TYPES.iter().any(|kind| kind.as_bytes() == line.kind),
                root: line.root.to_vec(),
                is_read_only: line.flags.starts_with(b"ro"),
            })
        };
        MountTable(parse(mountinfo).filter_map(describe).collect())
    }

    /// The mount that has `path`. A borrowed directory hides the node's own mounts below it.
    pub(crate) fn at(&self, path: &Path) -> Option<&Mount> {
        let above = || self.0.iter().filter(|mount| path.starts_with(&mount.point));
        let is_covered = above().any(|mount| mount.is_borrowed);
        above()
            .filter(|mount| !is_covered || mount.is_borrowed || mount.is_global)
            .max_by_key(|mount| mount.point.as_os_str().len())
    }

    /// True if these are the mounts of `view` and some borrowed directories.
    pub(crate) fn only_borrows_over(&self, view: &MountTable) -> bool {
        let (borrowed, own): (BTreeSet<_>, BTreeSet<_>) = self.0.iter().partition(|mount| mount.is_borrowed);
        !borrowed.is_empty() && own == view.0.iter().collect()
    }
}

/// The procfs mount options `hidepid` and `gid`, which hide other users' processes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HidePid {
    /// 0: nothing is hidden; 1: other users' process directories cannot be entered; 2 and more: they are not listed.
    pub level: u8,
    /// Members of this group see everything.
    pub group: Option<u32>,
}

impl HidePid {
    /// The options of the procfs mounted at `point`, from `mountinfo` text.
    pub fn at(mounts: &str, point: &str) -> HidePid {
        let last =
            parse(mounts.as_bytes()).rfind(|mount| mount.kind == b"proc" && mount.path() == Path::new(point));
        let options = last.and_then(|mount| str::from_utf8(mount.options).ok());
        let mut hiding = HidePid::default();
        for option in options.unwrap_or_default().split(',') {
            match option.split_once('=') {
                Some(("hidepid", "noaccess" | "1")) => hiding.level = 1,
                Some(("hidepid", "off" | "0")) => hiding.level = 0,
                Some(("hidepid", "ptraceable" | "4")) => hiding.level = 4,
                Some(("hidepid", _)) => hiding.level = 2,
                Some(("gid", group)) => hiding.group = group.parse().ok(),
                _ => {}
            }
        }
        hiding
    }

    /// The options of the node view's own procfs.
    pub(crate) fn of_view(procfs: BorrowedFd<'_>) -> HidePid {
        let mounts = read_at(procfs, "1/mountinfo").unwrap_or_default();
        HidePid::at(&String::from_utf8_lossy(&mounts), LOCAL_PROC)
    }

    /// True if `hidepid` is at least `level` and hides this owner's processes from a reader with these supplementary groups.
    pub(crate) fn hides(
        self,
        level: u8,
        owner: (u32, u32),
        reader: ReaderIds,
        groups: impl FnOnce() -> Vec<u32>,
    ) -> bool {
        let in_group = |group| reader.gid == group || groups().contains(&group);
        self.level >= level && !reader.may_look(owner) && !self.group.is_some_and(in_group)
    }

    /// As options for mount(2); empty if nothing is hidden.
    pub fn options(self) -> String {
        match (self.level, self.group) {
            (0, _) => String::new(),
            (level, None) => format!("hidepid={level}"),
            (level, Some(group)) => format!("hidepid={level},gid={group}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNTS: &str = "\
22 1 0:20 / / rw - tmpfs ssi rw
30 22 0:25 / /run/ssi/localproc rw,nosuid shared:5 - proc proc rw,gid=77,hidepid=invisible
31 22 0:26 / /proc rw - fuse ssi-proc rw,user_id=0
32 22 0:27 / /shared rw - fuse ssi rw,user_id=0";

    #[test]
    fn the_shared_filesystem_is_known_by_its_source() {
        let root =
            "33 22 0:27 /.roots/a/var /var rw - fuse ssi rw\n34 33 8:1 /x /var/log rw - ext4 /dev/a rw";
        let shared = SharedPaths::parse(format!("{MOUNTS}\n{root}\nnonsense\n1 2 - x").as_bytes(), None);
        let found = ["/shared/a", "/var/lib", "/var/log/a", "/proc/1", "/"]
            .map(|path| shared.contains(path.as_ref()));
        assert_eq!(found, [true, true, false, false, false]);
    }

    #[test]
    fn a_mount_of_the_host_is_not_taken_for_the_shared_one() {
        let mounts = format!("9 1 0:9 / /mnt rw - fuse ssi rw\n{MOUNTS}");
        let shared = SharedPaths::parse(mounts.as_bytes(), Some("/shared".into()));
        assert_eq!(["/mnt/a", "/shared/a"].map(|path| shared.contains(path.as_ref())), [false, true]);
    }

    #[test]
    fn a_mount_point_may_hold_escapes_and_any_bytes() {
        let mounts = b"1 0 0:1 / /\xfe rw - tmpfs  rw\n2 1 0:2 / /a\\040-\\040b\\012\\134040\xff rw shared:1 - fuse ssi rw\n";
        let point = SharedPaths::parse(mounts, None).0.pop().unwrap().0;
        assert_eq!(point.into_os_string().into_vec(), b"/a - b\n\\040\xff");
    }

    #[test]
    fn hiding_is_as_procfs_was_mounted() {
        let hiding = HidePid::at(MOUNTS, "/run/ssi/localproc");
        assert_eq!(hiding, HidePid { level: 2, group: Some(77) });
        assert_eq!(hiding.options(), "hidepid=2,gid=77");
        assert_eq!(HidePid::at(MOUNTS, "/proc"), HidePid::default());
        assert_eq!(HidePid::default().options(), "");
    }

    #[test]
    fn others_are_hidden_from_who_is_not_in_the_group() {
        let hiding = HidePid { level: 2, group: Some(77) };
        let hides =
            |uid, gid, groups: &[u32]| hiding.hides(1, (5, 5), ReaderIds { uid, gid }, || groups.to_vec());
        assert!(hides(6, 6, &[5]) && hides(5, 6, &[]));
        assert!(!hides(0, 0, &[]) && !hides(5, 5, &[]) && !hides(6, 77, &[]) && !hides(6, 6, &[5, 77]));
        assert!(!hiding.hides(3, (5, 5), ReaderIds { uid: 6, gid: 6 }, Vec::new));
    }
}
