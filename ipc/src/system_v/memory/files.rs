//! The segments' files, each named after its id. Users reach them only through `shmat`.

use crate::system_v::namespace::{Inside, Namespace};
use forwarder::extension::Credentials;
use rustix::fs::{self, AtFlags, Mode, OFlags};
use rustix::io::{Errno, Result};
use rustix::thread::CapabilitySet;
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
            tracing::warn!("others can write to {DIRECTORY}; the next new segment takes it back");
            return Err(Errno::ACCESS);
        }
        Ok(directory)
    }

    /// Creates the directory. A user may have taken its name.
    fn claim(&self) -> Result<()> {
        if self.0.symlink_metadata().is_ok_and(|found| !found.is_dir()) {
            fs::rename(&self.0, self.0.with_extension(crate::sys::random()?.to_string()))?;
        }
        let _ = fs::mkdir(&self.0, Mode::RWXU);
        let directory = fs::open(&self.0, FLAGS | OFlags::DIRECTORY, Mode::empty())?;
        fs::fchown(&directory, Some(rustix::process::geteuid()), None)?;
        fs::fchmod(&directory, Mode::RWXU)
    }

    /// The file counts against its creator's quota. So the creator makes it: root's `chown` is never refused.
    pub fn create(
        &self,
        namespace: &Namespace,
        inside: Inside,
        id: i32,
        bytes: u64,
        creator: &Credentials,
    ) -> Result<()> {
        if self.directory().is_err() {
            self.claim()?;
        }
        self.remove(id)?;
        let flags = FLAGS | OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY;
        let creator = Credentials { capabilities: CapabilitySet::DAC_OVERRIDE.bits(), ..creator.clone() };
        let directory = self.directory()?;
        let file = namespace
            .as_caller(inside, &creator, || fs::openat(directory, id.to_string(), flags, Mode::empty()))?;
        let pages = bytes.checked_next_multiple_of(rustix::param::page_size() as u64);
        fs::ftruncate(&file, pages.ok_or(Errno::INVAL)?)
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
