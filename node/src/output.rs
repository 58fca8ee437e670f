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

/// Prints a line to standard error and ignores failure: a long-running process's log may be on a full disk.
#[macro_export]
macro_rules! note {
    ($($part:tt)*) => {{
        use std::io::Write as _;
        // A single write, so that lines of concurrent writers do not interleave.
        let line = format!($($part)*) + "\n";
        let _ = std::io::stderr().write_all(line.as_bytes());
    }};
}

/// Writes one line to standard output like `println!`, but returns the error.
#[macro_export]
macro_rules! say {
    ($($text:tt)*) => { $crate::output::line(format_args!($($text)*)) };
}
