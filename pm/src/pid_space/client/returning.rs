//! Prepares a shadow (home-node stand-in) to be replaced by its task, which is migrating back to this node.

use super::Error;
use crate::pid_space::STUB;
use crate::sys::clone::{exit_at_once, fork_whole};
use crate::sys::inject;
use crate::sys::signal::block_all;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::process::{WaitOptions, waitpid};
use rustix::stdio::{dup2_stdin, dup2_stdout, stdin, stdout};

/// Makes `unread` the next bytes of standard input. A pipe cannot take bytes back, so a background process writes them to a new one, followed by
/// the rest of the old one.
pub(super) fn put_back(unread: &[u8]) -> Result<(), Error> {
    if unread.is_empty() {
        return Ok(());
    }
    let failed = || Error::system("keep the unread input");
    let (reader, writer) = std::io::pipe().map_err(failed())?;
    // The relay must not become a child of the returning process.
    let _ = rustix::process::set_child_subreaper(None);
    let Some(child) = fork_whole().map_err(failed())? else {
        block_all();
        let is_ready = dup2_stdout(&writer).is_ok();
        match fork_whole() {
            Ok(None) if is_ready => {
                let _ = rustix::thread::set_name(c"ssi-input");
                inject::close_from(2);
                let _ = relay(unread);
                exit_at_once(0)
            }
            forked => exit_at_once(i32::from(forked.is_err() || !is_ready)),
        }
    };
    let status = rustix::io::retry_on_intr(|| waitpid(Some(child), WaitOptions::empty()));
    if status.is_ok_and(|found| found.is_some_and(|(_, status)| status.exit_status() != Some(0))) {
        return Err(failed()(Errno::AGAIN.into()));
    }
    dup2_stdin(reader).map_err(|errno| failed()(errno.into()))
}

/// Copies `first`, then standard input, to standard output, until either ends.
fn relay(first: &[u8]) -> Result<(), Errno> {
    let write_all = |mut bytes: &[u8]| {
        while !bytes.is_empty() {
            bytes = &bytes[rustix::io::write(stdout(), bytes)?..];
        }
        Ok::<(), Errno>(())
    };
    write_all(first)?;
    let mut buffer = vec![0; 64 << 10];
    loop {
        let mut fds = [(stdin(), PollFlags::IN), (stdout(), PollFlags::empty())]
            .map(|(fd, wanted)| PollFd::from_borrowed_fd(fd, wanted));
        poll(&mut fds, None)?;
        if !fds[1].revents().is_empty() {
            return Ok(());
        }
        match rustix::io::read(stdin(), &mut buffer[..]) {
            Ok(0) => return Ok(()),
            Err(Errno::AGAIN) => {}
            length => write_all(&buffer[..length?])?,
        }
    }
}

/// Executes the migration stub, the idle program into which the returning task is restored. Keeps the signal mask; returns only on failure.
pub(super) fn become_stub() -> Error {
    Error::system("make room for the returning process")(inject::execute(STUB))
}
