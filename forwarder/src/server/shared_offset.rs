//! Lets a moved process write to a file at the offset that it shares with processes of its home.
//!
//! The borrower's kernel has an offset of its own, and sends it with each write. A write that continues the previous one
//! goes through the original description, and so lands behind what the others have written. Any other follows a seek.
//!
//! Invariant: once another process has moved the shared offset, the borrower's positions from there on are not the
//! file's. A seek among them fails its write, because it would overwrite the wrong bytes.

use parking_lot::Mutex;
use rustix::fs::{self, SeekFrom};
use rustix::io::{self, Errno, Result};
use std::os::fd::OwnedFd;

pub struct SharedOffset {
    pub description: OwnedFd,
    positions: Mutex<Positions>,
}

/// As the borrower counts them.
struct Positions {
    /// Where a write begins that continues the previous one.
    next: u64,
    /// The positions up to this one are the same in the file.
    exact_until: u64,
}

impl Positions {
    fn compare(&mut self, shared: u64) {
        if shared != self.next {
            self.exact_until = self.exact_until.min(self.next);
        }
    }
}

impl SharedOffset {
    /// `offset` is the one with which the borrower begins.
    pub fn new(description: OwnedFd, offset: u64) -> SharedOffset {
        SharedOffset { description, positions: Mutex::new(Positions { next: offset, exact_until: u64::MAX }) }
    }

    /// ESPIPE if the place that the borrower means is unknown.
    pub fn write(&self, offset: u64, data: &[u8]) -> Result<usize> {
        let (file, mut positions) = (&self.description, self.positions.lock());
        positions.compare(fs::tell(file)?);
        if offset != positions.next {
            let (end, size) = (offset + data.len() as u64, fs::fstat(file)?.st_size.cast_unsigned());
            if end > positions.exact_until && offset != size {
                tracing::warn!(
                    "a moved process gets ESPIPE: it seeks in output that another process has written to"
                );
                return Err(Errno::SPIPE);
            }
            // A seek cannot be told from pwrite(2). The others go on behind a write that reaches the end of the file.
            if end < size {
                return io::pwrite(file, data, offset);
            }
            positions.next = fs::seek(file, SeekFrom::Start(offset))?;
        }
        let length = io::write(file, data)?;
        positions.next += length as u64;
        Ok(length)
    }

    /// Applies a seek that no write has followed, for a process that returns with `offset`. False if it cannot be applied.
    pub fn catch_up(&self, offset: u64) -> Result<bool> {
        let mut positions = self.positions.lock();
        positions.compare(fs::tell(&self.description)?);
        if offset != positions.next && positions.exact_until == u64::MAX {
            positions.next = fs::seek(&self.description, SeekFrom::Start(offset))?;
        }
        Ok(offset == positions.next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A file with a header, as the home and as the borrower write to it.
    fn start() -> (OwnedFd, SharedOffset) {
        let file = fs::memfd_create("output", fs::MemfdFlags::CLOEXEC).unwrap();
        io::write(&file, b"n=? ").unwrap();
        let shared = SharedOffset::new(file.try_clone().unwrap(), 4);
        (file, shared)
    }

    fn text(file: &OwnedFd) -> String {
        std::fs::read_to_string(super::super::inodes::path_of(file)).unwrap()
    }

    #[test]
    fn writers_follow_each_other_and_a_seek_is_exact_or_fails() {
        let (home, moved) = start();
        moved.write(4, b"a ").unwrap();
        io::write(&home, b"HOME ").unwrap();
        moved.write(6, b"b ").unwrap();
        moved.write(2, b"2").unwrap();
        assert_eq!(moved.write(6, b"x"), Err(Errno::SPIPE));
        assert_eq!([7, 8].map(|offset| moved.catch_up(offset)), [Ok(false), Ok(true)]);
        // It has sought the end.
        moved.write(13, b"c ").unwrap();
        io::write(&home, b"END").unwrap();
        assert_eq!(text(&home), "n=2 a HOME b c END");
    }

    #[test]
    fn the_home_goes_on_behind_a_file_that_was_rewritten() {
        let (home, moved) = start();
        fs::ftruncate(&home, 0).unwrap();
        moved.write(0, b"a").unwrap();
        io::write(&home, b"b").unwrap();
        assert_eq!(text(&home), "ab");
    }
}
