//! Recovers the end-of-file keys that were typed before our terminal entered raw mode.
//!
//! In canonical mode the kernel queues such a key as a NUL byte with a mark, and leaving that mode drops the marks. The
//! task's terminal needs the key itself. A NUL that was really typed in canonical mode looks the same, and is taken for
//! that key too.

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::ioctl_fionread;
use rustix::termios::{LocalModes, SpecialCodeIndex, tcgetattr};
use std::os::fd::BorrowedFd;

/// The end-of-file key of `terminal`, if that is in canonical mode and has not hung up.
pub(super) fn end_key(terminal: BorrowedFd<'_>) -> Option<u8> {
    let modes = tcgetattr(terminal).ok().filter(|modes| modes.local_modes.contains(LocalModes::ICANON))?;
    let mut fds = [PollFd::from_borrowed_fd(terminal, PollFlags::empty())];
    let has_hung_up = poll(&mut fds, Some(&Timespec::default())) == Ok(1);
    // A control character of 0 is disabled.
    Some(modes.special_codes[SpecialCodeIndex::VEOF]).filter(|key| *key != 0 && !has_hung_up)
}

/// The start of a terminal's queued input, which was typed in canonical mode.
#[derive(Debug, Default)]
pub(super) struct TypedEnds {
    key: u8,
    length: usize,
}

impl TypedEnds {
    /// The input that waits on `terminal`, which has just left canonical mode. `key` is its end-of-file key.
    pub fn queued(terminal: BorrowedFd<'_>, key: u8) -> TypedEnds {
        TypedEnds { key, length: ioctl_fionread(terminal).map_or(0, |length| length as usize) }
    }

    /// Puts the keys back into `bytes`, which are the next ones read from the terminal.
    pub fn restore(&mut self, bytes: &mut [u8]) {
        let length = self.length.min(bytes.len());
        bytes[..length].iter_mut().filter(|byte| **byte == 0).for_each(|byte| *byte = self.key);
        self.length -= length;
    }
}
