//! An open file description that a moved process shares with processes of its home.
//!
//! Invariant: the description has the only offset. The borrower opens the file as a stream, so its kernel keeps none,
//! and fails every call that would need one with ESPIPE. A hook in the process then repeats lseek(2) as an ioctl.

use parking_lot::Mutex;
use rustix::fs::{self, OFlags, SeekFrom};
use rustix::io::{self, Errno, Result};
use std::os::fd::OwnedFd;
use zerocopy::{FromBytes, IntoBytes};

pub struct SharedOffset {
    pub description: OwnedFd,
    /// Whether the borrower's copy of the flags had `O_APPEND` when it was last seen.
    appends: Mutex<bool>,
}

impl SharedOffset {
    /// `flags` are those with which the borrower begins.
    pub fn new(description: OwnedFd, flags: OFlags) -> SharedOffset {
        SharedOffset { description, appends: Mutex::new(flags.contains(OFlags::APPEND)) }
    }

    /// For the borrower's next node.
    pub fn try_clone(&self) -> Result<SharedOffset> {
        let description = io::fcntl_dupfd_cloexec(&self.description, 0)?;
        Ok(SharedOffset { description, appends: Mutex::new(*self.appends.lock()) })
    }

    /// Passes on only the borrower's own changes, because its copy lacks those of the others.
    pub fn follow_flags(&self, flags: OFlags) -> Result<()> {
        let (mut appends, wanted) = (self.appends.lock(), flags.contains(OFlags::APPEND));
        if *appends != wanted {
            let others = fs::fcntl_getfl(&self.description)? - OFlags::APPEND;
            fs::fcntl_setfl(&self.description, others | flags & OFlags::APPEND)?;
            *appends = wanted;
        }
        Ok(())
    }

    pub fn write(&self, data: &[u8], flags: OFlags) -> Result<usize> {
        self.follow_flags(flags)?;
        io::write(&self.description, data)
    }

    /// Takes and returns the argument of [`pm::loans::SEEK_IOCTL`].
    pub fn seek(&self, argument: &[u8]) -> Result<Vec<u8>> {
        let [offset, whence, _] = <[i64; 3]>::read_from_bytes(argument).map_err(|_| Errno::PROTO)?;
        let place = match whence as i32 {
            libc::SEEK_SET => Ok(SeekFrom::Start(offset.cast_unsigned())),
            libc::SEEK_CUR => Ok(SeekFrom::Current(offset)),
            libc::SEEK_END => Ok(SeekFrom::End(offset)),
            libc::SEEK_DATA => Ok(SeekFrom::Data(offset.cast_unsigned())),
            libc::SEEK_HOLE => Ok(SeekFrom::Hole(offset.cast_unsigned())),
            _ => Err(Errno::INVAL),
        };
        let result = place.and_then(|place| fs::seek(&self.description, place));
        let result = result.map_or_else(|errno| -i64::from(errno.raw_os_error()), u64::cast_signed);
        Ok([offset, whence, result].as_bytes().to_vec())
    }
}
