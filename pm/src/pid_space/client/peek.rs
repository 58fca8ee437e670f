//! The rule for input that other processes may need too: a command consumes only what its task has read.
//!
//! So a pipe, a stream socket or a file is peeked at, and its bytes are consumed when the runner reports that the task
//! has read them. That costs a round trip for each batch. The command reads ahead instead once that is known to be
//! harmless: when no other process can read the source, or when it is a file, which can be rewound.

use super::sole_reader::is_sole_reader;
use crate::sys::pipe;
use base::limits::shrinkable;
use rustix::buffer::spare_capacity;
use rustix::fs::{FileType, SeekFrom, fstat, seek, tell};
use rustix::io::{Errno, pread, read};
use rustix::net::sockopt::socket_type;
use rustix::net::{RecvFlags, SocketType, recv};
use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_getpipe_size, pipe_with, splice, tee};
use std::os::fd::{BorrowedFd, OwnedFd};

/// The search for other readers is repeated whenever the input has grown by this factor, since they may have exited.
const SEARCH_GROWTH: u64 = 16;

/// Why input could not be passed on exactly once.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InputError {
    #[error(
        "another process has read the same bytes; let one process at a time read it, and give the others /dev/null"
    )]
    OtherReader,
    #[error(transparent)]
    System(#[from] Errno),
}

/// The kinds of descriptor that can be peeked at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SourceKind {
    Pipe,
    Socket,
    File,
}

/// A warning that `lost` bytes were read ahead from a source that cannot be peeked at, if another process may miss them.
pub(crate) fn loss_warning(fd: BorrowedFd<'_>, lost: usize) -> Option<String> {
    // Another node's FIFO may look like a regular file that cannot seek.
    let kind = || fstat(fd).map(|stat| FileType::from_raw_mode(stat.st_mode));
    (lost > 0 && matches!(kind(), Ok(FileType::Fifo | FileType::RegularFile))).then(|| {
        format!("{lost} bytes of its input were read ahead and are lost; pass this FIFO through `cat |`")
    })
}

/// A source, and the bytes at its head that have been peeked at.
#[derive(Debug)]
pub(crate) struct Peeker {
    fd: BorrowedFd<'static>,
    kind: SourceKind,
    /// The read and write ends of the pipe through which a pipe's bytes are copied.
    scratch: Option<(OwnedFd, OwnedFd)>,
    /// A file's offset at the first peek.
    start: Option<u64>,
    consumed: u64,
    seen: Vec<u8>,
    /// Other processes may read the source, so bytes are never consumed before the task has read them.
    is_shared: bool,
    /// The position at which to search for those processes.
    next_search: u64,
}

impl Peeker {
    /// `None` if the descriptor cannot be peeked at.
    pub fn of(fd: BorrowedFd<'static>) -> Option<Peeker> {
        let stat = fstat(fd).ok()?;
        let kind = match FileType::from_raw_mode(stat.st_mode) {
            // Another node's FIFO has this type too, but is no pipe of this kernel.
            FileType::Fifo if fcntl_getpipe_size(fd).is_ok() => SourceKind::Pipe,
            FileType::Socket if socket_type(fd) == Ok(SocketType::STREAM) => SourceKind::Socket,
            // The files of /proc have no size, and may give other bytes at each read.
            FileType::RegularFile if stat.st_size > 0 && tell(fd).is_ok() => SourceKind::File,
            _ => return None,
        };
        // A short input is not worth the search.
        let (is_shared, next_search) = (kind != SourceKind::File, shrinkable(pipe::SHARED_BYTES as u64, 1));
        Some(Peeker {
            fd,
            kind,
            scratch: None,
            start: None,
            consumed: 0,
            seen: Vec::new(),
            is_shared,
            next_search,
        })
    }

    /// True until reading ahead is known to be harmless.
    pub fn is_shared(&self) -> bool {
        self.is_shared
    }

    /// For a runner of an older release, which reports only how much of the first `PEEK_BYTES` the task has read.
    pub fn stop_sharing(&mut self) {
        self.is_shared = false;
    }

    /// How much to peek at next, when the task has read `position` bytes. `None` if the caller may read ahead.
    pub fn next_batch(&mut self, position: u64) -> Option<usize> {
        if self.is_shared && position >= self.next_search {
            self.next_search = position.saturating_mul(SEARCH_GROWTH);
            self.is_shared = !is_sole_reader(self.fd);
        }
        // The batches grow with the input, so that little is sent to a task that reads little.
        let batch = position.clamp(pipe::PEEK_BYTES as u64, pipe::SHARED_BYTES as u64) as usize;
        (self.is_shared || position < pipe::PEEK_BYTES as u64).then_some(batch)
    }

    pub fn kind(&self) -> SourceKind {
        self.kind
    }

    /// The bytes that have been peeked at and not consumed.
    pub fn seen(&self) -> &[u8] {
        &self.seen
    }

    /// Peeks at the first bytes, at most `most`. Returns true if the source ends behind them.
    ///
    /// # Errors
    /// `AGAIN`: there are no bytes yet. Otherwise as read(2).
    pub fn peek(&mut self, most: usize) -> Result<bool, Errno> {
        self.seen = self.copy(most, false)?;
        Ok(match self.kind {
            SourceKind::Pipe => pipe::ends_after(self.fd, self.seen.len()),
            SourceKind::Socket => self.seen.is_empty(),
            SourceKind::File => self.seen.len() < most,
        })
    }

    /// Consumes the first `length` of the bytes seen. After an error, the others are forgotten.
    pub fn consume(&mut self, length: usize) -> Result<(), InputError> {
        if length == 0 {
            return Ok(());
        }
        let mut seen = std::mem::take(&mut self.seen);
        let is_intact = if self.kind == SourceKind::File {
            self.consumed += length as u64;
            let is_intact = self.is_file_at(seek(self.fd, SeekFrom::Current(length as i64))?, self.consumed);
            if !is_intact {
                seek(self.fd, SeekFrom::Current(-(length as i64)))?;
            }
            is_intact
        } else {
            // The first comparison spares another reader's bytes. The second catches a reader that came in between.
            [false, true]
                .into_iter()
                .all(|consumes| self.copy(length, consumes).as_deref() == Ok(&seen[..length]))
        };
        if !is_intact {
            return Err(InputError::OtherReader);
        }
        self.seen = seen.split_off(length);
        Ok(())
    }

    /// Leaves the bytes seen to the next reader.
    pub fn forget(&mut self) {
        self.seen.clear();
    }

    /// False if the source is a file, and `offset` is not `bytes` behind the place at which we began to read it.
    pub fn is_file_at(&self, offset: u64, bytes: u64) -> bool {
        self.start.is_none_or(|start| start + bytes == offset)
    }

    fn copy(&mut self, most: usize, consumes: bool) -> Result<Vec<u8>, Errno> {
        let mut bytes = Vec::with_capacity(most);
        match self.kind {
            SourceKind::Pipe => {
                let scratch = self.scratch.take().map_or_else(|| pipe_with(PipeFlags::CLOEXEC), Ok)?;
                let (reader, writer) = &*self.scratch.insert(scratch);
                let length = match consumes {
                    true => splice(self.fd, None, writer, None, most, SpliceFlags::NONBLOCK)?,
                    false => tee(self.fd, writer, most, SpliceFlags::NONBLOCK)?,
                };
                // A read returns at most one packet of a pipe in packet mode.
                while bytes.len() < length {
                    read(reader, spare_capacity(&mut bytes))?;
                }
            }
            SourceKind::Socket => {
                let flags = if consumes { RecvFlags::empty() } else { RecvFlags::PEEK };
                recv(self.fd, spare_capacity(&mut bytes), flags | RecvFlags::DONTWAIT)?;
            }
            SourceKind::File => {
                let start = self.start.map_or_else(|| tell(self.fd), Ok)?;
                self.start = Some(start);
                pread(self.fd, spare_capacity(&mut bytes), start + self.consumed)?;
            }
        }
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Seek, Write};
    use std::os::fd::AsFd;

    /// A pipe, a socket and a file that hold `content`.
    fn sources(content: &[u8]) -> [BorrowedFd<'static>; 3] {
        let (pipe, mut pipe_writer) = std::io::pipe().unwrap();
        let (socket, mut socket_writer) = std::os::unix::net::UnixStream::pair().unwrap();
        let mut file = tempfile::tempfile().unwrap();
        for writer in [&mut pipe_writer as &mut dyn Write, &mut socket_writer, &mut file] {
            writer.write_all(content).unwrap();
        }
        file.rewind().unwrap();
        [OwnedFd::from(pipe), socket.into(), file.into()].map(|fd| OwnedFd::as_fd(Box::leak(Box::new(fd))))
    }

    fn take(fd: BorrowedFd<'_>, most: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(most);
        read(fd, spare_capacity(&mut bytes)).unwrap();
        bytes
    }

    #[test]
    fn only_the_consumed_bytes_are_gone() {
        for fd in sources(b"one two three") {
            let mut peeker = Peeker::of(fd).unwrap();
            assert_eq!((peeker.peek(4), peeker.seen()), (Ok(false), &b"one "[..]));
            assert_eq!(peeker.consume(4), Ok(()));
            assert_eq!((peeker.peek(6), peeker.seen()), (Ok(false), &b"two th"[..]));
            assert_eq!(peeker.consume(4), Ok(()));
            assert_eq!(take(fd, 99), b"three", "{:?}", peeker.kind());
        }
    }

    #[test]
    fn what_is_peeked_at_is_still_there_until_it_is_consumed() {
        let (reader, mut writer) = std::io::pipe().unwrap();
        let mut peeker = Peeker::of(OwnedFd::as_fd(Box::leak(Box::new(reader.into())))).unwrap();
        assert_eq!(peeker.peek(9), Err(Errno::AGAIN));
        [b"one", b"two"].into_iter().for_each(|chunk| writer.write_all(chunk).unwrap());
        assert_eq!((peeker.peek(4), peeker.seen()), (Ok(false), &b"onet"[..]));
        assert_eq!((peeker.consume(1), peeker.seen()), (Ok(()), &b"net"[..]));
        assert_eq!((peeker.consume(3), peeker.peek(9), peeker.seen()), (Ok(()), Ok(false), &b"wo"[..]));
        drop(writer);
        assert_eq!((peeker.peek(1), peeker.peek(9)), (Ok(false), Ok(true)));
        assert_eq!((peeker.consume(2), peeker.peek(9), peeker.seen()), (Ok(()), Ok(true), &b""[..]));
    }

    #[test]
    fn another_reader_is_an_error_only_if_the_task_has_read_too() {
        for (consumed, result) in [(0, Ok(())), (4, Err(InputError::OtherReader))] {
            for fd in sources(b"one two three") {
                let mut peeker = Peeker::of(fd).unwrap();
                peeker.peek(8).unwrap();
                assert_eq!(take(fd, 4), b"one ");
                assert_eq!(peeker.consume(consumed), result, "{:?}", peeker.kind());
                assert_eq!(take(fd, 99), b"two three", "{:?}", peeker.kind());
            }
        }
    }
}
