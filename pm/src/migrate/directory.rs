//! Detects whether a process would find a different working directory under the same path on the target.

use super::files::{as_path, as_user};
use super::image::FileId;
use crate::wire::Credentials;
use rustix::fs::{Access, AtFlags, CWD};

/// The statfs(2) types of NFS, SMB, CIFS, Lustre, GPFS, BeeGFS, CephFS, PanFS, GFS2 and OCFS2.
const NETWORK_FILESYSTEMS: [u32; 10] = [
    0x6969,
    0xfe53_4d42,
    0xff53_4d42,
    0x0bd0_0bd0,
    0x4750_4653,
    0x1983_0326,
    0x00c3_6400,
    0xaad7_aaea,
    0x0116_1970,
    0x7461_636f,
];

/// A directory outside the cluster filesystem.
#[derive(Clone, PartialEq, prost::Message)]
pub struct LocalWorkingDirectory {
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    #[prost(uint64, tag = "2")]
    device: u64,
    #[prost(uint64, tag = "3")]
    inode: u64,
    #[prost(uint32, tag = "4")]
    filesystem: u32,
}

impl LocalWorkingDirectory {
    /// `directory`, if it is outside the cluster filesystem and `user` can create files in it.
    pub fn if_writable(directory: &FileId, user: &Credentials) -> Option<LocalWorkingDirectory> {
        let access =
            || rustix::fs::accessat(CWD, as_path(&directory.path), Access::WRITE_OK, AtFlags::EACCESS);
        (!directory.shared && as_user(user, access).is_ok())
            .then(|| LocalWorkingDirectory::at(&directory.path, user))?
    }

    fn at(path: &[u8], user: &Credentials) -> Option<LocalWorkingDirectory> {
        as_user(user, || {
            let (stat, filesystem) =
                (rustix::fs::stat(as_path(path)).ok()?, rustix::fs::statfs(as_path(path)).ok()?);
            let filesystem = filesystem.f_type as u32;
            Some(LocalWorkingDirectory {
                path: path.to_vec(),
                device: stat.st_dev,
                inode: stat.st_ino,
                filesystem,
            })
        })
    }

    /// True if the same path on this node names the same directory.
    pub fn is_here(&self, user: &Credentials, is_same_machine: bool) -> bool {
        LocalWorkingDirectory::at(&self.path, user).is_some_and(|own| {
            self.is_same(&own, is_same_machine)
                || (self.inode, self.filesystem) == (own.inode, own.filesystem)
                    && crate::procfs::is_forwarded(own.device)
        })
    }

    fn is_same(&self, other: &LocalWorkingDirectory, is_same_machine: bool) -> bool {
        (self.inode, self.filesystem) == (other.inode, other.filesystem)
            && (is_same_machine && self.device == other.device
                || NETWORK_FILESYSTEMS.contains(&self.filesystem))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_network_filesystem_has_the_same_directory_on_two_machines() {
        let on =
            |filesystem, device, inode| LocalWorkingDirectory { path: Vec::new(), device, inode, filesystem };
        let (ext4, nfs) = (0xef53, 0x6969);
        assert!(on(ext4, 1, 7).is_same(&on(ext4, 1, 7), true));
        assert!(!on(ext4, 1, 7).is_same(&on(ext4, 1, 7), false));
        assert!(!on(ext4, 1, 7).is_same(&on(ext4, 2, 7), true));
        assert!(on(nfs, 1, 7).is_same(&on(nfs, 2, 7), false));
        assert!(!on(nfs, 1, 7).is_same(&on(nfs, 1, 8), false));
    }
}
