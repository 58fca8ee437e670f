//! Reads and changes attributes, also extended ones.

use super::files::FileId;
use super::inodes::{Inode, reopen};
use super::tree::{Job, Tree, TreeKind};
use crate::wire::{Credentials, Reply};
use fuse::{SetAttr, SetTime, abi};
use rustix::fs::{self, AtFlags, CWD, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid};
use rustix::io::{Errno, Result};
use std::ffi::OsStr;
use zerocopy::IntoBytes;

/// Programs size their buffers by this, and each buffer costs a round trip.
const BLOCK_BYTES: u32 = 128 << 10;
const XATTR_BYTES_MAX: u32 = 64 << 10;

impl Tree {
    /// Keeps the numbers of different btrfs subvolumes, or of /dev and /dev/pts, apart.
    pub fn inode_number(&self, device: u64, number: u64) -> u64 {
        if device == self.inodes.root.identity.0 {
            number
        } else {
            number ^ u64::from(fs::minor(device)) << 48
        }
    }

    pub fn describe(&self, inode: &Inode) -> Result<Reply> {
        let usage = self.orphans.as_ref().map(|_| inode.usage.lock());
        let stat = fs::statx(&inode.fd, c"", AtFlags::EMPTY_PATH, fs::StatxFlags::BASIC_STATS)?;
        let is_orphan = usage.is_some_and(|usage| usage.is_orphan);
        let mut attr = abi::AttrOut {
            ino: self.inode_number(inode.identity.0, stat.stx_ino),
            size: stat.stx_size,
            blocks: stat.stx_blocks,
            atime: stat.stx_atime.tv_sec.cast_unsigned(),
            mtime: stat.stx_mtime.tv_sec.cast_unsigned(),
            ctime: stat.stx_ctime.tv_sec.cast_unsigned(),
            atimensec: stat.stx_atime.tv_nsec,
            mtimensec: stat.stx_mtime.tv_nsec,
            ctimensec: stat.stx_ctime.tv_nsec,
            mode: stat.stx_mode.into(),
            nlink: stat.stx_nlink.saturating_sub(is_orphan.into()),
            uid: stat.stx_uid,
            gid: stat.stx_gid,
            rdev: fs::makedev(stat.stx_rdev_major, stat.stx_rdev_minor) as u32,
            blksize: BLOCK_BYTES,
            flags: 0,
        };
        if self.kind == TreeKind::Devices {
            super::devices::show_as_file(inode.kind, &mut attr);
        }
        if let Some(terms) = &self.loan {
            attr.mode = terms.shown_mode(inode, attr.mode);
        }
        let has_xattrs = fs::listxattr(inode.path(), &mut [0u8; 1]) != Ok(0);
        inode.had_no_xattrs.store(!has_xattrs, std::sync::atomic::Ordering::Relaxed);
        Ok(Reply { inode: inode.handle.clone(), has_xattrs, ..Reply::with(attr.as_bytes()) })
    }

    pub fn set_attributes(&self, job: &Job, inode: &Inode, change: &SetAttr) -> Result<Reply> {
        let &SetAttr { fh, mode, uid, gid, size, atime, mtime, .. } = change;
        let file = fh.map(|fh| self.file(FileId(job.client(), fh))).transpose()?;
        job.caller()?.apply(|| {
            let chown = || {
                fs::chownat(
                    &inode.fd,
                    c"",
                    uid.map(Uid::from_raw),
                    gid.map(Gid::from_raw),
                    AtFlags::EMPTY_PATH,
                )
            };
            if uid.or(gid).is_some() {
                chown()?;
            } else if *change == SetAttr::default() {
                // chown(-1, -1), which clears set-user-id bits. The kernel sends the same before a write by another user.
                let _ = chown();
            }
            if let Some(mode) = mode {
                if inode.kind == FileType::Symlink {
                    return Err(Errno::OPNOTSUPP);
                }
                fs::chmod(inode.path(), Mode::from_raw_mode(mode))?;
            }
            match size {
                // A program that takes a device for a regular file truncates it.
                Some(size) if inode.kind != FileType::RegularFile => {
                    file.iter().try_for_each(|file| file.refuse_hole_before(size))
                }
                Some(size) => {
                    let _alone = inode.contents.write();
                    match &file {
                        Some(file) => fs::ftruncate(&file.fd, size),
                        None => fs::ftruncate(reopen(&inode.fd, OFlags::WRONLY)?, size),
                    }
                }
                None if atime.or(mtime).is_some() => {
                    let times =
                        Timestamps { last_access: timespec(atime), last_modification: timespec(mtime) };
                    fs::utimensat(CWD, inode.path(), &times, AtFlags::empty())
                }
                None => Ok(()),
            }
        })?;
        self.commit(inode)?;
        self.describe(inode)
    }
}

fn timespec(time: Option<SetTime>) -> Timespec {
    match time {
        None => Timespec { tv_sec: 0, tv_nsec: fs::UTIME_OMIT },
        Some(SetTime::Now) => Timespec { tv_sec: 0, tv_nsec: fs::UTIME_NOW },
        Some(SetTime::At(at)) => Timespec { tv_sec: at.seconds, tv_nsec: at.nanos.into() },
    }
}

pub fn statfs(root: &Inode) -> Result<Reply> {
    let stat = fs::fstatvfs(&root.fd)?;
    let out = abi::StatFsOut {
        blocks: stat.f_blocks,
        bfree: stat.f_bfree,
        bavail: stat.f_bavail,
        files: stat.f_files,
        ffree: stat.f_ffree,
        bsize: stat.f_bsize as u32,
        namelen: stat.f_namemax as u32,
        frsize: stat.f_frsize as u32,
        ..Default::default()
    };
    Ok(Reply::with(out.as_bytes()))
}

/// The value, or its length if `size` is 0.
fn sized(size: u32, read: impl FnOnce(&mut [u8]) -> Result<usize>) -> Result<Reply> {
    let mut buffer = vec![0; if size == 0 { XATTR_BYTES_MAX } else { size.min(XATTR_BYTES_MAX) } as usize];
    let length = read(&mut buffer)?;
    let only_length = abi::GetXattrOut { size: length as u32, padding: 0 };
    Ok(Reply::with(if size == 0 { only_length.as_bytes() } else { &buffer[..length] }))
}

pub fn get_xattr(inode: &Inode, name: &OsStr, size: u32) -> Result<Reply> {
    // The client's kernel would deny access if it could not read the ACL.
    sized(size, |buffer| fs::getxattr(inode.path(), name, buffer))
        .map_err(|errno| if errno == Errno::OPNOTSUPP { Errno::NODATA } else { errno })
}

pub fn list_xattrs(inode: &Inode, caller: &Credentials, size: u32) -> Result<Reply> {
    caller.apply(|| sized(size, |buffer| fs::listxattr(inode.path(), buffer)))
}
