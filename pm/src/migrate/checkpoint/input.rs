//! The supervisor's standard input. The start of a pipe is only peeked at until the command has read it, so that a command in a
//! `while read` loop leaves the loop's lines alone.

use crate::sys::pipe;
use rustix::io::Errno;
use rustix::stdio::stdin;

/// A command that has read this much is taken to want all.
pub const PEEKED_BYTES: u64 = pipe::PEEK_BYTES as u64;

#[derive(Debug)]
pub struct Input {
    is_pipe: bool,
    /// The position up to which bytes have been handed out.
    sent: u64,
    /// How many of those are still in the pipe.
    peeked: u64,
}

impl Input {
    pub fn new(position: u64) -> Input {
        Input { is_pipe: rustix::pipe::fcntl_getpipe_size(stdin()).is_ok(), sent: position, peeked: 0 }
    }

    /// False while the command has yet to read what was peeked at.
    pub fn may_read(&self) -> bool {
        self.peeked == 0
    }

    /// Up to `most` bytes; none at the end.
    pub fn read(&mut self, most: usize) -> Result<Vec<u8>, Errno> {
        let mut bytes;
        if self.is_pipe && self.sent < PEEKED_BYTES {
            bytes = pipe::peek(stdin(), most.min((PEEKED_BYTES - self.sent) as usize))?;
            self.peeked = bytes.len() as u64;
        } else {
            bytes = vec![0; most];
            let length = rustix::io::read(stdin(), &mut bytes[..])?;
            bytes.truncate(length);
        }
        self.sent += bytes.len() as u64;
        Ok(bytes)
    }

    /// The command has read up to `position`.
    pub fn consume(&mut self, position: u64) {
        let length = self.peeked.saturating_sub(self.sent.saturating_sub(position));
        pipe::skip(stdin(), length as usize);
        self.peeked -= length;
    }
}
