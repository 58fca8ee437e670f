//! Finds the mounts of the cluster's filesystem in `/proc/PID/mountinfo`.

use procfs_core::process::MountInfo;
use std::path::{Path, PathBuf};

/// A mount of the cluster's filesystem.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SsiMount {
    pub(crate) point: PathBuf,
    /// `MAJOR:MINOR`.
    pub(crate) device: String,
}

/// The `mountinfo` in `process`, a directory in procfs; empty if unreadable. Bytes that are not UTF-8 are replaced.
pub(crate) fn mountinfo(process: &Path) -> String {
    String::from_utf8_lossy(&std::fs::read(process.join("mountinfo")).unwrap_or_default()).into_owned()
}

/// The mounts that `process`, a directory in procfs, sees, in the kernel's order.
pub(crate) fn ssi_mounts(process: &Path) -> Vec<SsiMount> {
    mounts_where(process, |mount| mount.fs_type == "fuse" && mount.mount_source.as_deref() == Some("ssi"))
        .into_iter()
        .map(|mount| SsiMount { point: unescape(&mount.mount_point), device: mount.majmin })
        .collect()
}

/// The mounts of any filesystem that `process` sees and that `is_wanted` accepts.
pub(crate) fn mounts_where(process: &Path, is_wanted: impl Fn(&MountInfo) -> bool) -> Vec<MountInfo> {
    // Line by line, because `MountInfos` fails as a whole if one line does not parse.
    mountinfo(process).lines().filter_map(|line| MountInfo::from_line(line).ok()).filter(is_wanted).collect()
}

/// Decodes the kernel's four octal escapes, which procfs-core leaves in. The backslash is last, so nothing is decoded twice.
pub(crate) fn unescape(path: &Path) -> PathBuf {
    let path = path.to_string_lossy();
    path.replace(r"\040", " ").replace(r"\011", "\t").replace(r"\012", "\n").replace(r"\134", r"\").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounts_are_found_despite_escapes_and_odd_neighbours() {
        let lines: [&[u8]; 6] = [
            b"22 1 0:20 / / rw - tmpfs ssi rw",
            b"30 22 8:16 / /media/\xff rw - vfat /dev/sdb rw",
            b"nonsense",
            b"31 22 0:26 / /proc rw - fuse ssi-proc rw,user_id=0",
            br"32 22 0:27 / /a\040b\011c\012d\134040 rw shared:5 - fuse ssi rw,user_id=0",
            b"33 22 0:28 / /ssi rw - fuse ssi rw,user_id=0",
        ];
        let process = tempfile::tempdir().unwrap();
        assert_eq!(ssi_mounts(process.path()), []);
        std::fs::write(process.path().join("mountinfo"), lines.join(&b'\n')).unwrap();
        let mount = |point: &str, device: &str| SsiMount { point: point.into(), device: device.into() };
        assert_eq!(ssi_mounts(process.path()), [mount("/a b\tc\nd\\040", "0:27"), mount("/ssi", "0:28")]);
    }
}
