//! Standard output of commands.
//!
//! Invariant: all output goes through this module, so a failed write (a full disk) is an ordinary error, where `println!` would
//! panic. A closed pipe ends the process by SIGPIPE (see `sys`).

use crate::Error;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::fmt::Arguments;
use std::io::Write;

#[doc(hidden)]
pub use crate::compat::output::*;

/// Writes one line.
///
/// # Errors
/// The write failed.
pub fn line(text: Arguments) -> Result<(), Error> {
    let mut out = std::io::stdout();
    // Flush at once, because an error while flushing at exit would go unreported.
    out.write_fmt(text)
        .and_then(|()| out.write_all(b"\n"))
        .and_then(|()| out.flush())
        .map_err(Error::step("write the output"))
}

/// True if standard output is a pipe whose reader has closed it.
pub fn is_closed() -> bool {
    let out = std::io::stdout();
    let mut asked = [PollFd::new(&out, PollFlags::empty())];
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut asked, Some(&now)).is_ok() && asked[0].revents().intersects(PollFlags::ERR | PollFlags::HUP)
}

/// Writes one line to standard output like `println!`, but returns the error.
#[macro_export]
macro_rules! say {
    ($($text:tt)*) => { $crate::cli::output::line(format_args!($($text)*)) };
}
