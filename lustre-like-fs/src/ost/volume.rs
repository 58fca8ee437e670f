//! The system calls that an object store makes, as two traits, so that the simulator can supply a disk. All of them block.

use crate::host::space;
use crate::model::DiskSpace;
use rangemap::RangeSet;
use rustix::fs::{Advice, AtFlags, FallocateFlags, Mode, OFlags, SeekFrom, Timespec, Timestamps, XattrFlags};
use rustix::io::{Errno, ReadWriteFlags};
use std::fs::{self, File};
use std::io::{self, IoSlice};
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;

const NANOS: i64 = 1_000_000_000;
/// With fewer free inodes a disk counts as full.
const INODES_RESERVED: u64 = 64;
const ATTRIBUTE: &str = "user.ssi.appends";

pub type SharedFile = Arc<dyn StoredFile>;

/// A store's directory. Names are relative to it.
pub trait Volume: Send + Sync {
    /// Opens a file; `None` if it is absent and not to be created.
    fn open(&self, name: &str, create: bool) -> Result<Option<SharedFile>, Errno>;
    /// Removes a file. Succeeds if it is absent.
    fn remove(&self, name: &str) -> Result<(), Errno>;
    /// The names in a directory.
    fn list(&self, directory: &str) -> Result<Vec<String>, Errno>;
    /// Moves a file into a directory, which is created. Succeeds if the file is absent.
    fn move_into(&self, name: &str, directory: &str) -> Result<(), Errno>;
    /// Makes the file's directory entry durable.
    fn sync_entry(&self, name: &str) -> Result<(), Errno>;
    /// Fails if any write-back on the disk has failed since the last call.
    fn sync_all(&self) -> Result<(), Errno>;
    fn space(&self) -> Result<DiskSpace, Errno>;
    /// A count of the writes that the device has completed, for any program. `None` if it keeps none.
    fn completed_writes(&self) -> Option<u64>;
    /// A number that differs between a file and a copy or snapshot of it, until the machine restarts.
    fn location_of(&self, name: &str) -> Option<u64>;
}

pub struct FileStat {
    pub length: u64,
    /// Allocated blocks of 512 bytes.
    pub blocks: u64,
    /// Nanoseconds since 1970.
    pub mtime: i64,
    pub is_linked: bool,
}

pub trait StoredFile: Send + Sync {
    /// Fills `buffer`, or less where the file ends.
    fn read_fully(&self, offset: u64, buffer: &mut [u8]) -> Result<usize, Errno>;
    fn write_fully(&self, offset: u64, bytes: &[u8]) -> Result<(), Errno>;
    /// Writes a few bytes and syncs only those.
    fn write_durably(&self, offset: u64, bytes: &[u8]) -> Result<(), Errno>;
    /// Overwrites a few durable bytes. The new ones are durable after the next sync of any file of the store.
    fn overwrite_unflushed(&self, offset: u64, bytes: &[u8]) -> Result<(), Errno> {
        self.write_durably(offset, bytes)
    }
    /// Starts to write the range's dirty pages to the disk. The next sync reports a failure.
    fn start_write_back(&self, _range: Range<u64>) {}
    /// A hint that the range's clean pages will not be needed again.
    fn free_pages(&self, _range: Range<u64>) {}
    fn sync(&self) -> Result<(), Errno>;
    fn stat(&self) -> Result<FileStat, Errno>;
    fn resize(&self, length: u64) -> Result<(), Errno>;
    fn allocate(&self, flags: FallocateFlags, range: Range<u64>) -> Result<(), Errno>;
    /// The parts of `range` that have blocks, written or not; `None` if the filesystem does not tell.
    fn extents(&self, _range: Range<u64>) -> Result<Option<RangeSet<u64>>, Errno> {
        Ok(None)
    }
    /// Whether [`FileStat::blocks`] may include blocks that the filesystem has allocated on speculation.
    fn speculates(&self) -> bool {
        false
    }
    /// The blocks without those, for a file to whose `gaps` nothing has been written. It may change the mtime.
    fn own_blocks(&self, _gaps: &[Range<u64>]) -> Result<u64, Errno> {
        Ok(self.stat()?.blocks)
    }
    /// Any blocks from here on are speculative.
    fn own_end(&self) -> Result<u64, Errno> {
        Ok(u64::MAX)
    }
    /// SEEK_DATA or SEEK_HOLE; `None` if there is none before the end.
    fn find(&self, from: SeekFrom) -> Result<Option<u64>, Errno>;
    fn set_mtime(&self, nanos: i64) -> Result<(), Errno>;
    /// The record of appends; empty without one.
    fn attribute(&self) -> Result<Vec<u8>, Errno>;
    /// On a filesystem without extended attributes nothing is saved.
    fn set_attribute(&self, value: &[u8]) -> Result<(), Errno>;
    /// Whether the filesystem has extended attributes.
    fn keeps_attribute(&self) -> bool {
        true
    }
    /// Drops the file's clean pages. After a failed write-back they hold data that the disk lacks.
    fn drop_cache(&self);
    /// The file descriptor, for io_uring.
    fn descriptor(&self) -> Option<BorrowedFd<'_>>;
}

/// Names are resolved from the open directory. So after a lazy unmount nothing reaches the directory beneath the disk.
pub struct DirectoryVolume {
    top: File,
}

impl DirectoryVolume {
    pub fn open(path: &Path) -> io::Result<DirectoryVolume> {
        Ok(DirectoryVolume { top: File::open(path)? })
    }

    fn directory(&self, name: &str) -> Result<OwnedFd, Errno> {
        rustix::fs::openat(&self.top, name, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
    }
}

impl Volume for DirectoryVolume {
    fn open(&self, name: &str, create: bool) -> Result<Option<SharedFile>, Errno> {
        let flags = OFlags::RDWR | OFlags::CLOEXEC | if create { OFlags::CREATE } else { OFlags::empty() };
        let opened =
            rustix::io::retry_on_intr(|| rustix::fs::openat(&self.top, name, flags, Mode::RUSR | Mode::WUSR));
        Ok(if_present(opened)?.map(|file| Arc::new(File::from(file)) as SharedFile))
    }

    fn remove(&self, name: &str) -> Result<(), Errno> {
        if_present(rustix::fs::unlinkat(&self.top, name, AtFlags::empty())).map(drop)
    }

    fn list(&self, directory: &str) -> Result<Vec<String>, Errno> {
        rustix::fs::Dir::new(self.directory(directory)?)?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect()
    }

    fn move_into(&self, name: &str, directory: &str) -> Result<(), Errno> {
        match rustix::fs::mkdirat(&self.top, directory, Mode::RWXU) {
            Err(Errno::EXIST) => {}
            made => made?,
        }
        let target = format!("{directory}/{}", name.rsplit('/').next().unwrap_or(name));
        if_present(rustix::fs::renameat(&self.top, name, &self.top, target)).map(drop)
    }

    fn sync_entry(&self, name: &str) -> Result<(), Errno> {
        let parent = name.rsplit_once('/').map_or(".", |(parent, _)| parent);
        rustix::fs::fsync(self.directory(parent)?)
    }

    fn sync_all(&self) -> Result<(), Errno> {
        rustix::fs::syncfs(&self.top)
    }

    fn space(&self) -> Result<DiskSpace, Errno> {
        let stat = rustix::fs::fstatvfs(&self.top)?;
        // Some filesystems count no inodes.
        let is_out_of_inodes = stat.f_files > 0 && stat.f_favail < INODES_RESERVED;
        let space = space::from_statvfs(&stat);
        Ok(DiskSpace { available: if is_out_of_inodes { 0 } else { space.available }, ..space })
    }

    fn completed_writes(&self) -> Option<u64> {
        let device = self.top.metadata().ok()?.dev();
        let path = format!("/sys/dev/block/{}:{}/stat", rustix::fs::major(device), rustix::fs::minor(device));
        fs::read_to_string(path).ok()?.split_whitespace().nth(4)?.parse().ok()
    }

    fn location_of(&self, name: &str) -> Option<u64> {
        let opened = rustix::fs::openat(&self.top, name, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
        let stat = File::from(opened.ok()?).metadata().ok()?;
        // A new file may get the inode number of a removed one.
        let born = stat.created().ok().and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok());
        Some(stat.dev().rotate_left(32) ^ stat.ino() ^ born.unwrap_or_default().as_nanos() as u64)
    }
}

impl StoredFile for File {
    fn read_fully(&self, offset: u64, buffer: &mut [u8]) -> Result<usize, Errno> {
        let mut done = 0;
        while done < buffer.len() {
            let read = || rustix::io::pread(self, &mut buffer[done..], offset + done as u64);
            match rustix::io::retry_on_intr(read)? {
                0 => break,
                read => done += read,
            }
        }
        Ok(done)
    }

    fn write_fully(&self, offset: u64, bytes: &[u8]) -> Result<(), Errno> {
        self.write_all_at(bytes, offset).map_err(errno)
    }

    fn write_durably(&self, offset: u64, bytes: &[u8]) -> Result<(), Errno> {
        let written = rustix::io::pwritev2(self, &[IoSlice::new(bytes)], offset, ReadWriteFlags::DSYNC)?;
        if written == bytes.len() { Ok(()) } else { Err(Errno::NOSPC) }
    }

    fn overwrite_unflushed(&self, offset: u64, bytes: &[u8]) -> Result<(), Errno> {
        // ext4 overwrites in place, and flushes the disk's cache at every sync. Other filesystems may copy on write.
        if !rustix::fs::fstatfs(self).is_ok_and(|stat| stat.f_type == libc::EXT4_SUPER_MAGIC) {
            return self.write_durably(offset, bytes);
        }
        self.write_fully(offset, bytes)?;
        let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE
            | libc::SYNC_FILE_RANGE_WRITE
            | libc::SYNC_FILE_RANGE_WAIT_AFTER;
        sync_file_range(self, offset..offset + bytes.len() as u64, flags)
    }

    fn start_write_back(&self, range: Range<u64>) {
        let _ = sync_file_range(self, range, libc::SYNC_FILE_RANGE_WRITE);
    }

    fn free_pages(&self, range: Range<u64>) {
        let _ = rustix::fs::fadvise(
            self,
            range.start,
            NonZeroU64::new(range.end - range.start),
            Advice::DontNeed,
        );
    }

    fn sync(&self) -> Result<(), Errno> {
        self.sync_data().map_err(errno)
    }

    fn stat(&self) -> Result<FileStat, Errno> {
        let stat = self.metadata().map_err(errno)?;
        let mtime = stat.mtime().saturating_mul(NANOS).saturating_add(stat.mtime_nsec());
        Ok(FileStat { length: stat.len(), blocks: stat.blocks(), mtime, is_linked: stat.nlink() > 0 })
    }

    fn resize(&self, length: u64) -> Result<(), Errno> {
        super::speculation::truncate(self, length)
    }

    fn allocate(&self, flags: FallocateFlags, range: Range<u64>) -> Result<(), Errno> {
        if !flags.contains(FallocateFlags::PUNCH_HOLE) {
            super::speculation::note_allocation(self, range.end)?;
        }
        rustix::io::retry_on_intr(|| rustix::fs::fallocate(self, flags, range.start, range.end - range.start))
    }

    fn extents(&self, range: Range<u64>) -> Result<Option<RangeSet<u64>>, Errno> {
        super::extents::overlapping(self, range)
    }

    fn speculates(&self) -> bool {
        super::speculation::is_on_xfs(self)
    }

    fn own_blocks(&self, gaps: &[Range<u64>]) -> Result<u64, Errno> {
        super::speculation::own_blocks(self, gaps)
    }

    fn own_end(&self) -> Result<u64, Errno> {
        super::speculation::own_end(self)
    }

    fn find(&self, from: SeekFrom) -> Result<Option<u64>, Errno> {
        match rustix::fs::seek(self, from) {
            Err(Errno::NXIO) => Ok(None),
            found => found.map(Some),
        }
    }

    fn set_mtime(&self, nanos: i64) -> Result<(), Errno> {
        let at = Timespec { tv_sec: nanos.div_euclid(NANOS), tv_nsec: nanos.rem_euclid(NANOS) };
        rustix::fs::futimens(self, &Timestamps { last_access: at, last_modification: at })
    }

    fn attribute(&self) -> Result<Vec<u8>, Errno> {
        let mut value = [0; 4_096];
        match rustix::fs::fgetxattr(self, ATTRIBUTE, &mut value) {
            Err(Errno::NODATA | Errno::NOTSUP) => Ok(Vec::new()),
            length => Ok(value[..length?].to_vec()),
        }
    }

    fn set_attribute(&self, value: &[u8]) -> Result<(), Errno> {
        let result = match value.is_empty() {
            true => rustix::fs::fremovexattr(self, ATTRIBUTE),
            false => rustix::fs::fsetxattr(self, ATTRIBUTE, value, XattrFlags::empty()),
        };
        if matches!(result, Err(Errno::NODATA | Errno::NOTSUP)) { Ok(()) } else { result }
    }

    fn keeps_attribute(&self) -> bool {
        rustix::fs::fgetxattr(self, ATTRIBUTE, &mut [0u8; 0]) != Err(Errno::NOTSUP)
    }

    fn drop_cache(&self) {
        let _ = rustix::fs::fadvise(self, 0, None, Advice::DontNeed);
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        Some(self.as_fd())
    }
}

#[expect(unsafe_code, reason = "rustix lacks this system call")]
fn sync_file_range(file: &File, range: Range<u64>, flags: u32) -> Result<(), Errno> {
    let (offset, length) = (range.start.cast_signed(), (range.end - range.start).cast_signed());
    // SAFETY: the call takes no pointer, and `file` keeps the descriptor open.
    let result = unsafe { libc::sync_file_range(file.as_raw_fd(), offset, length, flags) };
    if result == 0 { Ok(()) } else { Err(errno(io::Error::last_os_error())) }
}

fn errno(error: io::Error) -> Errno {
    Errno::from_io_error(&error).unwrap_or(Errno::IO)
}

pub(super) fn if_present<T>(result: Result<T, Errno>) -> Result<Option<T>, Errno> {
    match result {
        Err(Errno::NOENT) => Ok(None),
        result => result.map(Some),
    }
}
