//! /dev/null as a standard stream: a remote task opens its own node's, and nothing is relayed.

use crate::wire::STDIN;
use rustix::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use rustix::fs::{FileType, Mode, OFlags, fcntl_getfl, fstat, makedev};
use rustix::io::Errno;

/// True if the descriptor is /dev/null, null(4), under whatever name it was opened.
pub(crate) fn is_null(fd: impl AsFd) -> bool {
    fstat(fd).is_ok_and(|stat| {
        FileType::from_raw_mode(stat.st_mode) == FileType::CharacterDevice && stat.st_rdev == makedev(1, 3)
    })
}

/// True if the descriptor is a directory, which cannot be read as a file.
pub(crate) fn is_directory(fd: impl AsFd) -> bool {
    fstat(fd).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::Directory)
}

/// True if /dev/null can replace the standard stream `fd`: it is /dev/null open in the right direction, or an unreadable input.
pub(crate) fn can_replace(fd: BorrowedFd<'_>) -> bool {
    let is_input = fd.as_raw_fd() == STDIN as i32;
    let useless = if is_input { OFlags::WRONLY } else { OFlags::RDONLY };
    // nohup(1) has its input open for writing.
    let is_useless = fcntl_getfl(fd).is_ok_and(|flags| flags & OFlags::RWMODE == useless);
    if is_input { is_null(fd) || is_useless } else { is_null(fd) && !is_useless }
}

/// Opens /dev/null as a shell does for this stream.
pub(crate) fn open(stream: u32) -> Result<OwnedFd, Errno> {
    let way = if stream == STDIN { OFlags::RDONLY } else { OFlags::WRONLY };
    rustix::fs::open("/dev/null", way | OFlags::CLOEXEC, Mode::empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::STDOUT;
    use std::fs::File;

    #[test]
    fn it_is_known_by_its_device_and_not_by_its_name() {
        assert!(is_null(open(STDIN).unwrap()) && is_null(open(STDOUT).unwrap()));
        assert!(!is_null(File::open("/dev/zero").unwrap()) && !is_null(File::open("/").unwrap()));
    }
}
