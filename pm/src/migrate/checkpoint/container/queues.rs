//! Carries the bytes in the TCP queues to and from an image, one queue at a time. Together they can be far more than a
//! save may keep in memory.
//!
//! They are the image's first records: for each endpoint what it has not read, and then what its peer lacks.

use super::super::format::{PAGE, RECORD_PAGES_MAX, Reader, Writer};
use super::manifest::{Connection, Endpoint};
use super::{malformed, tcp};
use crate::image::process::Process;
use crate::image::{Error, ErrorContext};
use crate::wire::ranges::Range;
use rustix::fs::{Mode, OFlags};
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;

/// The copy of a send queue.
#[derive(Clone, Copy)]
pub struct SentBytes {
    /// The sequence number that follows its last byte.
    pub end: u32,
    /// Its place in the spool.
    pub place: Range,
}

/// The send queues at the freeze. Their bytes are in a file, since the kernel drops them once they are acknowledged.
#[derive(Default)]
pub struct Spool {
    file: Option<File>,
    length: u64,
    /// By the socket's inode.
    pub copies: HashMap<u64, SentBytes>,
}

/// One end of a TCP connection of a frozen container.
pub struct OpenConnection {
    /// Its index among the manifest's endpoints.
    pub endpoint: usize,
    /// Absent if the connection is over.
    pub connection: Option<Connection>,
    /// A process that has it open, and the descriptor.
    pub holder: (Process, u32),
    pub spooled: Range,
}

impl Spool {
    pub fn add(&mut self, inode: u64, socket: &OwnedFd) -> Result<(), Error> {
        let (bytes, end) = tcp::send_queue(socket).context("read a TCP socket")?;
        let place = Range { start: self.length, end: self.length + bytes.len() as u64 };
        if !bytes.is_empty() {
            self.file()
                .and_then(|file| file.write_all_at(&bytes, place.start))
                .context("copy a TCP queue to /var/tmp")?;
        }
        self.length = place.end;
        self.copies.insert(inode, SentBytes { end, place });
        Ok(())
    }

    fn file(&mut self) -> io::Result<&File> {
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let (at, path) =
            super::read_only::SPOOL.get().map_or((rustix::fs::CWD, "/var/tmp"), |own| (own.as_fd(), "."));
        let create = || rustix::fs::openat(at, path, flags, Mode::RUSR | Mode::WUSR).map(File::from);
        let file = self.file.take().map_or_else(create, Ok)?;
        Ok(self.file.insert(file))
    }

    /// Writes both queues of a connection, with the lengths that its `endpoint` gives.
    pub fn write(
        &self,
        open: &OpenConnection,
        endpoint: &Endpoint,
        writer: &mut Writer,
    ) -> Result<(), Error> {
        let socket = open.holder.0.descriptor(open.holder.1)?;
        // More may have arrived since the inspection, but the stopped process has read nothing.
        let unread = tcp::unread(&socket, endpoint.unread_bytes as usize).context("read a TCP socket")?;
        let mut undelivered = vec![0; endpoint.undelivered_bytes as usize];
        let start = open.spooled.end - u64::from(endpoint.undelivered_bytes);
        let read = self.file.iter().try_for_each(|file| file.read_exact_at(&mut undelivered, start));
        read.context("read the copy of a TCP queue")?;
        for part in [unread, undelivered].iter().flat_map(|queue| queue.chunks(RECORD_PAGES_MAX * PAGE)) {
            let mut record = [&[0; PAGE], part].concat();
            record.resize(record.len().next_multiple_of(PAGE), 0);
            let pages = [Range { start: 0, end: (record.len() - PAGE) as u64 }];
            super::append(writer, &pages, &mut record).context("write the image")?;
        }
        Ok(())
    }
}

/// The place of a queue in an image.
#[derive(Clone, Copy)]
pub struct StoredQueue {
    records: Range,
    length: u32,
}

impl StoredQueue {
    /// Verifies the next queue of an image, and passes over it.
    pub fn next(reader: &mut Reader, length: u32) -> Result<StoredQueue, Error> {
        let start = reader.unread().start;
        read(reader, length)?;
        Ok(StoredQueue { records: Range { start, end: reader.unread().start }, length })
    }

    pub fn read(self, image: &Reader) -> Result<Vec<u8>, Error> {
        read(&mut image.section(self.records)?, self.length)
    }
}

fn read(reader: &mut Reader, length: u32) -> Result<Vec<u8>, Error> {
    let mut queue = Vec::new();
    while queue.len() < length as usize {
        let record = reader.next_record()?.ok_or_else(malformed)?;
        record
            .runs(&[Range { start: 0, end: u64::MAX }])
            .iter()
            .for_each(|run| queue.extend_from_slice(run.1));
    }
    queue.truncate(length as usize);
    Ok(queue)
}
