//! The user's terminal.

use crate::sys::session;
use crate::sys::signal::block;
use crate::wire::WindowSize;
use crate::wire::placeholder::STOP;
use rustix::io::Errno;
use rustix::termios::{
    LocalModes, OptionalActions, Termios, isatty, tcgetattr, tcgetpgrp, tcgetwinsize, tcsetattr,
};
use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd};

/// Raw mode, in which keys go to the task's pty unchanged. Dropping it restores the terminal; a shadow's stop is deferred until
/// then.
#[derive(Debug)]
pub struct RawMode<'fd> {
    fd: BorrowedFd<'fd>,
    before: Termios,
    raw: Termios,
}

impl<'fd> RawMode<'fd> {
    /// Enters raw mode; `None` if we are not in the foreground of `fd`. `before` holds the modes to restore. `shared` keeps
    /// output processing and signal keys, for other local processes that use the terminal.
    pub fn enter(fd: BorrowedFd<'fd>, before: Termios, shared: bool) -> Option<RawMode<'fd>> {
        // From the background, tcsetattr would stop us with SIGTTOU.
        if !in_foreground(fd) {
            return None;
        }
        let mut raw = before.clone();
        raw.make_raw();
        if shared {
            raw.output_modes = before.output_modes;
            raw.local_modes |= before.local_modes & LocalModes::ISIG;
        }
        block(STOP, true);
        let mode = RawMode { fd, before, raw };
        tcsetattr(fd, OptionalActions::Now, &mode.raw).ok()?;
        Some(mode)
    }

    /// Re-enters raw mode if another member of the pipeline has restored the terminal on exit. True if so.
    pub fn renew(&mut self) -> bool {
        let modes = tcgetattr(self.fd).ok().filter(|modes| modes.local_modes.contains(LocalModes::ICANON));
        let Some(modes) = modes.filter(|_| in_foreground(self.fd)) else { return false };
        self.before = modes;
        tcsetattr(self.fd, OptionalActions::Now, &self.raw).is_ok()
    }
}

impl Drop for RawMode<'_> {
    fn drop(&mut self) {
        if in_foreground(self.fd) {
            // A terminal that is gone needs no restoring.
            let _ = tcsetattr(self.fd, OptionalActions::Now, &self.before);
        }
        block(STOP, false);
    }
}

/// Opens our controlling terminal and never closes it; `None` if the session has none.
pub(super) fn of_session() -> Option<BorrowedFd<'static>> {
    let terminal = File::options().read(true).write(true).open("/dev/tty").ok()?;
    let terminal: &'static File = Box::leak(Box::new(terminal));
    Some(terminal.as_fd())
}

/// True if `fd` is our controlling terminal; for any other descriptor tcgetpgrp(3) fails with ENOTTY.
pub(super) fn is_of_session(fd: BorrowedFd<'_>) -> bool {
    !matches!(tcgetpgrp(fd), Err(Errno::NOTTY))
}

/// True if this process may read the terminal `fd` without being stopped; also true if it is no controlling terminal.
pub fn in_foreground<Fd: AsFd>(fd: Fd) -> bool {
    isatty(&fd) && has_foreground(&fd).unwrap_or(true)
}

/// Whether our group is in the terminal's foreground; `None` if `fd` is not, or no longer, our controlling terminal.
pub(super) fn has_foreground<Fd: AsFd>(fd: Fd) -> Option<bool> {
    let group = tcgetpgrp(fd).ok()?;
    Some(group.as_raw_nonzero().get().unsigned_abs() == session::group())
}

/// The terminal's size; `None` if `fd` is not a terminal.
pub(crate) fn window_size<Fd: AsFd>(fd: Fd) -> Option<WindowSize> {
    let size = tcgetwinsize(fd).ok()?;
    Some(WindowSize { rows: u32::from(size.ws_row), columns: u32::from(size.ws_col), foreground: false })
}
