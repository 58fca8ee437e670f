//! Reads and changes the attributes of a FIFO's own inode, for its stand-in.

use crate::blocking::briefly;
use crate::inodes::{Inodes, path_of};
use forwarder::extension::Credentials;
use fuse::{Attr, SetAttr, SetTime, Timestamp};
use rustix::fs::{self, AtFlags, Gid, Mode, StatxFlags, StatxTimestamp, Timespec, Timestamps, Uid};
use rustix::io::{Errno, Result};

/// Applies `change`, if any, and returns the attributes. A FIFO without a name has only the `known` ones.
pub async fn update(inodes: &Inodes, known: Attr, change: Option<(SetAttr, Credentials)>) -> Result<Attr> {
    let set = change.as_ref().map(|(set, _)| *set).unwrap_or_default();
    let pinned = if known.nlink == 0 { Err(Errno::NOENT) } else { inodes.pin(known.ino).await };
    let inode = match pinned {
        Err(Errno::NOENT) => {
            let mode = set.mode.map_or(known.mode, |mode| known.mode & libc::S_IFMT | mode & !libc::S_IFMT);
            let (uid, gid) = (set.uid.unwrap_or(known.uid), set.gid.unwrap_or(known.gid));
            return Ok(Attr { mode, uid, gid, nlink: 0, ..known });
        }
        pinned => pinned?,
    };
    let stat = briefly(move || {
        if let Some((_, caller)) = change {
            caller.apply(|| apply(&path_of(&inode), set))?;
        }
        fs::statx(&inode, "", AtFlags::EMPTY_PATH, StatxFlags::BASIC_STATS)
    });
    let stat = stat.await?;
    let [atime, mtime, ctime] = [stat.stx_atime, stat.stx_mtime, stat.stx_ctime]
        .map(|StatxTimestamp { tv_sec, tv_nsec, .. }| Timestamp { seconds: tv_sec, nanos: tv_nsec });
    let (mode, nlink, uid, gid) = (stat.stx_mode.into(), stat.stx_nlink, stat.stx_uid, stat.stx_gid);
    Ok(Attr { mode, nlink, uid, gid, atime, mtime, ctime, ..known })
}

fn apply(path: &str, set: SetAttr) -> Result<()> {
    if set.uid.or(set.gid).is_some() {
        fs::chown(path, set.uid.map(Uid::from_raw), set.gid.map(Gid::from_raw))?;
    }
    if let Some(mode) = set.mode {
        fs::chmod(path, Mode::from_raw_mode(mode))?;
    }
    let [last_access, last_modification] = [set.atime, set.mtime].map(|time| match time {
        Some(SetTime::At(time)) => Timespec { tv_sec: time.seconds, tv_nsec: time.nanos.into() },
        Some(SetTime::Now) => Timespec { tv_sec: 0, tv_nsec: fs::UTIME_NOW },
        None => Timespec { tv_sec: 0, tv_nsec: fs::UTIME_OMIT },
    });
    fs::utimensat(fs::CWD, path, &Timestamps { last_access, last_modification }, AtFlags::empty())
}
