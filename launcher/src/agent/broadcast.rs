//! Copies the agent's standard input to all of its ranks.

use bytes::{Buf, BytesMut};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, ioctl_fionbio, read, write};
use std::fs::File;

/// How far a task of `srun` may fall behind. All its tasks get the input by default, although often only the first
/// reads it while the others wait for that one.
const STEP_BACKLOG_BYTES: usize = 8 << 20;
const STALL_WARNING_DELAY: Timespec = Timespec { tv_sec: 30, tv_nsec: 0 };
const STALL_WARNING: &str = "srun: the input waits for a task that has left 8 MiB of it unread; \
                             if only task 0 reads it, pass --input=0";

/// Starts a thread that writes the input to every pipe, at the pace of the slowest reader.
pub fn start(pipes: Vec<File>, is_step: bool) -> std::io::Result<()> {
    pipes.iter().try_for_each(|pipe| ioctl_fionbio(pipe, true))?;
    std::thread::Builder::new().spawn(move || copy(pipes, is_step)).map(drop)
}

fn copy(pipes: Vec<File>, is_step: bool) {
    let (stdin, backlog_max) = (rustix::stdio::stdin(), if is_step { STEP_BACKLOG_BYTES } else { 0 });
    // Each pipe, with the number of bytes at the end of the backlog that it has not taken.
    let mut pipes = Vec::from_iter(pipes.into_iter().map(|pipe| (pipe, 0)));
    let (mut backlog, mut buffer) = (BytesMut::new(), vec![0; 64 << 10]);
    let (mut is_open, mut may_warn) = (true, is_step);
    while is_open || !pipes.is_empty() {
        let reads = is_open && backlog.len() <= backlog_max;
        let mut fds = Vec::from_iter(reads.then(|| PollFd::new(&stdin, PollFlags::IN)));
        fds.extend(
            pipes.iter().filter(|(_, left)| *left > 0).map(|(pipe, _)| PollFd::new(pipe, PollFlags::OUT)),
        );
        if poll(&mut fds, (may_warn && is_open && !reads).then_some(&STALL_WARNING_DELAY)) == Ok(0) {
            crate::messages::say(STALL_WARNING);
            may_warn = false;
        }
        if reads && !fds[0].revents().is_empty() {
            let length = read(stdin, &mut buffer[..]).unwrap_or(0);
            backlog.extend_from_slice(&buffer[..length]);
            pipes.iter_mut().for_each(|(_, left)| *left += length);
            is_open = length > 0;
        }
        pipes.retain_mut(|(pipe, left)| match write(pipe, &backlog[backlog.len() - *left..]) {
            Ok(written) => {
                *left -= written;
                is_open || *left > 0
            }
            Err(errno) => errno == Errno::AGAIN,
        });
        backlog.advance(backlog.len() - pipes.iter().map(|(_, left)| *left).max().unwrap_or(0));
    }
}
