//! Finds the holes and the data of a file in a snapshot.

use crate::client::Client;
use crate::client::file::File;
use crate::model::{Error, Extent, ObjectRef};
use crate::rpc::{ObjectCall, SnapshotCall, SourceRun};
use rustix::io::Errno;
use std::collections::BTreeSet;

/// How far the search in one object has come.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Cursor {
    offset: u64,
    is_found: bool,
}

impl Client {
    /// lseek(2) with SEEK_HOLE, or else SEEK_DATA, in a snapshot. Inline bytes and kept chunks count as data.
    pub(crate) async fn seek_in_snapshot(&self, ino: u64, offset: u64, hole: bool) -> Result<u64, Error> {
        let File { attr, layout, map, .. } = self.fetch(ino).await?;
        (offset < attr.size).then_some(()).ok_or(Errno::NXIO)?;
        let start = offset.max(map.inline.length);
        if offset < start && !hole {
            return Ok(offset);
        }
        let place =
            |stripe, at: Cursor| (layout.file_end(stripe, at.offset.saturating_add(1)) - 1, stripe, at);
        let first =
            |stripe| place(stripe, Cursor { offset: layout.object_length(stripe, start), is_found: false });
        let mut cursors = BTreeSet::from_iter((0..layout.count()).map(first));
        while let Some((in_file, stripe, cursor)) = cursors.pop_first().filter(|(at, ..)| *at < attr.size) {
            if cursor.is_found {
                return Ok(in_file);
            }
            let from = SourceRun { ino, stripe, extent: Extent { offset: cursor.offset, length: 0 } };
            match self.seek_in_run(from, hole).await {
                // What is lost has to be read, so that it gives its error. A leader of release 0.4 lacks the call.
                Err(Error::Errno(Errno::IO | Errno::NOSYS)) => {
                    return Ok(if hole { attr.size } else { in_file });
                }
                next => cursors.insert(place(stripe, next?)),
            };
        }
        Ok(hole.then_some(attr.size).ok_or(Errno::NXIO)?)
    }

    /// As with a read, the present object's answer counts only as far as it is still the source afterwards.
    async fn seek_in_run(&self, from: SourceRun, hole: bool) -> Result<Cursor, Error> {
        let (offset, mut answer) = (from.extent.offset, None);
        loop {
            let mut reply = self.call_snapshots(SnapshotCall::RunFrom(from)).await?;
            let run = reply.runs.pop().ok_or(Errno::IO)?;
            let end = offset.saturating_add(run.extent.length);
            let found = match (reply.inodes.pop(), answer) {
                (None, _) => ((run.ino == 0) == hole).then_some(offset),
                (Some(_), Some(found)) => found,
                (Some(present), None) => {
                    let call = if hole { ObjectCall::SeekHole } else { ObjectCall::SeekData };
                    let seek = |object: ObjectRef| (object.stripe == from.stripe).then(|| call(offset));
                    let file = File::of_inode(present)?.for_old_data();
                    let mut replies = Box::pin(self.call_objects(&file, seek)).await?;
                    answer = Some(replies.pop().ok_or(Errno::IO)?.1.offset);
                    continue;
                }
            };
            let offset = found.map_or(end, |found| found.min(end));
            return Ok(Cursor { offset, is_found: offset < end });
        }
    }
}
