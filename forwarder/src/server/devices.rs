//! What is special about a node's /dev.

use super::files::OpenFile;
use super::inodes::{Inode, reopen};
use super::tree::Job;
use crate::ioctls::{Argument, BYTES_MAX, Ioctl};
use crate::wire::Reply;
use fuse::{Operation, abi};
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::fs::{self, FileType, OFlags};
use rustix::io::{Errno, Result};
use std::path::Path;
use zerocopy::IntoBytes;

/// Directories that hold no devices, and links that would lead to the caller's own node.
pub const HIDDEN: [&str; 8] = ["shm", "mqueue", "hugepages", "fd", "stdin", "stdout", "stderr", "core"];
/// The classes of character devices whose reads and writes are plain data. Others, such as sg and infiniband, take addresses in
/// the calling process, which would be the forwarder.
const CLASSES: [&str; 5] = ["tty", "printer", "usbmisc", "input", "hidraw"];
/// Tapes can only be read. Their driver writes the last data and the filemark in close(2), and FUSE reports the last
/// close only after it has returned, so a writer would never learn of a failure.
const TAPE_CLASS: &str = "scsi_tape";
const POLL_TIME: Timespec = Timespec { tv_sec: 0, tv_nsec: 500_000_000 };
const SECTOR_BYTES: u64 = 512;

/// The client's kernel would open a device node itself, so devices are shown as regular files. `None` hides the entry.
pub fn shown_type(kind: FileType) -> Option<FileType> {
    match kind {
        FileType::CharacterDevice | FileType::BlockDevice => Some(FileType::RegularFile),
        FileType::Directory | FileType::Symlink => Some(kind),
        _ => None,
    }
}

pub fn show_as_file(kind: FileType, attr: &mut abi::AttrOut) {
    attr.mode = attr.mode & !libc::S_IFMT | shown_type(kind).unwrap_or(kind).as_raw_mode();
    // mkfs takes this for the size of a sector.
    attr.blksize = 4096;
    if kind == FileType::BlockDevice {
        let path =
            format!("/sys/dev/block/{}:{}/size", fs::major(attr.rdev.into()), fs::minor(attr.rdev.into()));
        attr.blocks =
            std::fs::read_to_string(path).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0);
        attr.size = attr.blocks * SECTOR_BYTES;
    }
}

pub fn may_wait(operation: &Operation) -> bool {
    use Operation::{Ioctl, Open, Poll, Read, Write};
    matches!(operation, Open { .. } | Read { .. } | Write { .. } | Ioctl { .. } | Poll { .. })
}

pub fn check_open(inode: &Inode, flags: OFlags) -> Result<()> {
    let device = fs::fstat(&inode.fd)?.st_rdev;
    match (inode.kind, fs::major(device), fs::minor(device)) {
        // FUSE does not pass `O_EXCL` on, by which mkfs and fsck would find that a disk is mounted.
        (FileType::BlockDevice, ..) => {
            static PROBING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
            let is_claimed = || {
                let _alone = PROBING.lock();
                reopen(&inode.fd, OFlags::EXCL | OFlags::NONBLOCK).err() == Some(Errno::BUSY)
            };
            if flags.intersects(OFlags::WRONLY | OFlags::RDWR) && is_claimed() {
                Err(Errno::BUSY)
            } else {
                Ok(())
            }
        }
        // null, zero, full, random, urandom and kmsg; the hardware's random numbers; pseudo-terminals.
        (FileType::CharacterDevice, 1, 3 | 5 | 7..=9 | 11)
        | (FileType::CharacterDevice, 10, 183)
        | (FileType::CharacterDevice, 136..=143, _) => Ok(()),
        (FileType::CharacterDevice, major, minor) => {
            let class =
                std::fs::read_link(format!("/sys/dev/char/{major}:{minor}/subsystem")).unwrap_or_default();
            if is_supported(&class, flags) { Ok(()) } else { Err(Errno::OPNOTSUPP) }
        }
        _ => Err(Errno::NOENT),
    }
}

fn is_supported(class: &Path, flags: OFlags) -> bool {
    CLASSES.iter().any(|known| class.ends_with(known))
        || class.ends_with(TAPE_CLASS) && !flags.intersects(OFlags::WRONLY | OFlags::RDWR)
}

pub fn poll(file: &OpenFile, events: u32, waits: bool) -> Result<Reply> {
    let mut polled = [PollFd::new(&file.fd, PollFlags::from_bits_truncate(events as u16))];
    let limit = if waits { POLL_TIME } else { Timespec::default() };
    rustix::io::retry_on_intr(|| rustix::event::poll(&mut polled, Some(&limit)))?;
    Ok(Reply::with(abi::PollOut { revents: polled[0].revents().bits().into(), padding: 0 }.as_bytes()))
}

pub fn ioctl(file: &OpenFile, job: &Job, command: u32, value: u64) -> Result<Reply> {
    // Another driver may have another meaning for the same number.
    let fits = |ioctl: &Ioctl| match file.inode.kind {
        FileType::BlockDevice => ioctl.is_for_disks(),
        _ => !ioctl.is_for_disks() && rustix::termios::isatty(&file.fd),
    };
    let ioctl = Ioctl::find(command).filter(fits).ok_or(Errno::NOTTY)?;
    let (mut buffer, input) = ([0; BYTES_MAX], &job.request.input);
    buffer.get_mut(..input.len()).ok_or(Errno::INVAL)?.copy_from_slice(input);
    job.caller()?.apply(|| crate::sys::ioctl(&file.fd, ioctl, value, &mut buffer))?;
    Ok(if let Argument::Out(length) = ioctl.argument() {
        Reply::with(&buffer[..length])
    } else {
        Reply::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tape_can_only_be_read() {
        let modes = [OFlags::RDONLY, OFlags::WRONLY, OFlags::RDWR];
        let allowed = |class: &str| modes.map(|flags| is_supported(class.as_ref(), flags));
        assert_eq!(allowed("../../class/scsi_tape"), [true, false, false]);
        assert_eq!(
            [allowed("../../class/tty"), allowed("../../class/scsi_generic")],
            [[true; 3], [false; 3]]
        );
    }
}
