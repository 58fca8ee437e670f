//! The segments' files, each named after its id. Users reach them only through `shmat`.

use forwarder::extension::Credentials;
use rustix::fs::{self, AtFlags, Gid, Mode, OFlags, Uid};
use rustix::io::{Errno, Result};
use std::os::fd::OwnedFd;
use std::path::PathBuf;

/// In the root of the shared filesystem.
pub const DIRECTORY: &str = ".ssi-segments";
const FLAGS: OFlags = OFlags::CLOEXEC.union(OFlags::NOFOLLOW);

/// With the daemon's path to [`DIRECTORY`].
pub struct Files(pub PathBuf);

impl Files {
    fn directory(&self) -> Result<OwnedFd> {
        let directory = fs::open(&self.0, FLAGS | OFlags::PATH | OFlags::DIRECTORY, Mode::empty())?;
        let stat = fs::fstat(&directory)?;
        if stat.st_uid != rustix::process::geteuid().as_raw() || stat.st_mode & 0o022 != 0 {
            tracing::error!(
                "shared memory is refused while others can write to {DIRECTORY} in the shared filesystem; give it to root, with the mode 700"
            );
            return Err(Errno::ACCESS);
        }
        Ok(directory)
    }

    /// The file counts against its creator's quota.
    pub fn create(&self, id: i32, bytes: u64, creator: &Credentials) -> Result<()> {
        let _ = fs::mkdir(&self.0, Mode::RWXU);
        self.remove(id)?;
        let flags = FLAGS | OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY;
        let file = fs::openat(self.directory()?, id.to_string(), flags, Mode::empty())?;
        let pages = bytes.checked_next_multiple_of(rustix::param::page_size() as u64);
        fs::ftruncate(&file, pages.ok_or(Errno::INVAL)?)?;
        fs::fchown(&file, Some(Uid::from_raw(creator.uid)), Some(Gid::from_raw(creator.gid)))
    }

    /// A store for which the filesystem has no room would be lost.
    pub fn reserve(&self, id: i32) -> Result<()> {
        let file = self.open(id, OFlags::WRONLY)?;
        fs::fallocate(&file, fs::FallocateFlags::empty(), 0, fs::fstat(&file)?.st_size.cast_unsigned())
    }

    pub fn open(&self, id: i32, access: OFlags) -> Result<OwnedFd> {
        fs::openat(self.directory()?, id.to_string(), FLAGS | access, Mode::empty())
    }

    pub fn remove(&self, id: i32) -> Result<()> {
        match self.directory().and_then(|directory| fs::unlinkat(directory, id.to_string(), AtFlags::empty()))
        {
            Err(Errno::NOENT) => Ok(()),
            result => result,
        }
    }
}
