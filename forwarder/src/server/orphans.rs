//! Keeps files that are removed while open, by a link in a hidden directory. The filesystem would free them when it moves.

use super::inodes::{Inode, Inodes};
use parking_lot::Mutex;
use rustix::fs::{self, AtFlags, CWD, Dir, Mode, OFlags};
use rustix::io::{Errno, Result};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// In the root of the filesystem.
pub const DIRECTORY: &str = ".ssi-orphans";

const RECENT_MAX: usize = 256;

pub struct Orphans {
    directory: OwnedFd,
    /// Held from the lookup of a name to its removal.
    pub removals: Mutex<()>,
    /// Removed a moment ago. Another node may be between its lookup and its open.
    recent: Mutex<Vec<(Instant, Arc<Inode>)>>,
}

fn name(inode: &Inode) -> String {
    inode.handle.iter().map(|byte| format!("{byte:02x}")).collect()
}

impl Orphans {
    pub fn open(root: &OwnedFd) -> Result<Orphans> {
        fs::mkdirat(root, DIRECTORY, Mode::RWXU)
            .or_else(|errno| if errno == Errno::EXIST { Ok(()) } else { Err(errno) })?;
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(Orphans {
            directory: fs::openat(root, DIRECTORY, flags, Mode::empty())?,
            removals: Mutex::default(),
            recent: Mutex::default(),
        })
    }

    /// If the disk is too full for the link, the removal goes ahead, and the file gives EIO after a move.
    pub fn keep(&self, inode: &Arc<Inode>) {
        let mut usage = inode.usage.lock();
        if self.recent.lock().len() < RECENT_MAX && !inode.is_large() {
            self.recent.lock().push((Instant::now(), inode.clone()));
            usage.lingers = true;
        }
        if (usage.lingers || !usage.files.is_empty()) && !usage.is_orphan {
            usage.is_orphan =
                fs::linkat(CWD, inode.path(), &self.directory, name(inode), AtFlags::SYMLINK_FOLLOW).is_ok();
        }
    }

    pub fn remove_if_closed(&self, inode: &Inode) {
        let mut usage = inode.usage.lock();
        if usage.files.is_empty() && usage.is_orphan && !usage.lingers {
            usage.is_orphan = fs::unlinkat(&self.directory, name(inode), AtFlags::empty()).is_err();
        }
    }

    pub fn sweep(&self, age: Duration) {
        let old: Vec<_> =
            self.recent.lock().extract_if(.., |(removed, _)| removed.elapsed() >= age).collect();
        for (_, inode) in old {
            inode.usage.lock().lingers = false;
            self.remove_if_closed(&inode);
        }
    }

    /// Takes over the previous owner's orphans, once all files are open again.
    pub fn adopt(&self, inodes: &Inodes) {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        for entry in Dir::read_from(&self.directory).into_iter().flatten().flatten() {
            let found = fs::openat(&self.directory, entry.file_name(), flags, Mode::empty());
            if let Ok(inode) = found.and_then(|fd| inodes.insert(fd))
                && entry.file_name().to_bytes() == name(&inode).as_bytes()
            {
                inode.usage.lock().is_orphan = true;
                self.remove_if_closed(&inode);
            }
        }
    }
}

impl Drop for Orphans {
    fn drop(&mut self) {
        self.sweep(Duration::ZERO);
    }
}
