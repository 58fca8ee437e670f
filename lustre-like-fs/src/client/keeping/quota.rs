//! Refuses a truncation or a punch whose old data a quota has no room for, before any of that is kept.
//!
//! What has been kept stays charged until its snapshot goes, even if the change is then refused.

use super::knowledge::Remainder;
use super::{STEP_BYTES, is_zero};
use crate::client::Client;
use crate::client::file::{File, Replacement};
use crate::model::{Error, Extent, ObjectRef};
use crate::rpc::{CHUNK_BYTES, Chunks, SnapshotCall, SnapshotResponse};
use rustix::io::Errno;
use std::ops::Range;

impl Client {
    /// EDQUOT if keeping the old data of this range would be refused halfway.
    pub(super) async fn require_quota_for_removal(
        &self,
        file: &File,
        range: &Range<u64>,
    ) -> Result<(), Error> {
        match self.try_out_keeping(file, range).await {
            refused @ Err(Error::Errno(Errno::DQUOT)) => refused,
            // The keeping itself deals with damage, with a snapshot that is being taken, and with an older leader.
            _ => Ok(()),
        }
    }

    async fn try_out_keeping(&self, file: &File, range: &Range<u64>) -> Result<(), Error> {
        let (mut parts, mut room) = (Vec::new(), u64::MAX);
        for record in &file.map.objects {
            let object = record.reference(file.attr.ino);
            let Range { start, end } = file.layout.object_range(object.stripe, range.clone());
            if start < end {
                let reply = self.unkept_chunks(file, object, 0..0).await?;
                let end = end.next_multiple_of(CHUNK_BYTES).min(reply.length);
                parts.push((object, (start / CHUNK_BYTES * CHUNK_BYTES).min(end)..end));
                room = reply.charged_room.unwrap_or(room);
            }
        }
        if parts.iter().map(|(_, part)| part.end - part.start).sum::<u64>() > room {
            for (object, part) in parts {
                room = self.room_after(file, object, part, room).await?;
            }
        }
        Ok(())
    }

    /// What keeping these whole chunks would leave of `room`. Only reading them tells which are zeros, and so are free.
    /// As in the keeping, a run of chunks is accepted while any room is left.
    async fn room_after(
        &self,
        file: &File,
        object: ObjectRef,
        mut rest: Range<u64>,
        mut room: u64,
    ) -> Result<u64, Error> {
        let (source, mut since) = (file.clone().for_old_data(), None);
        while !rest.is_empty() {
            let gap = match self.kept.remainder(object.into(), since, &rest) {
                Remainder::Restart(latest) if since.is_none() => {
                    since = Some(latest);
                    continue;
                }
                Remainder::Restart(_) | Remainder::Unknown => rest.clone(),
                Remainder::Gap(gap) => gap,
                Remainder::Free(_) => break,
            };
            if let Some(end) = self.hole_at(file, object, &gap, Replacement::Hole).await? {
                rest.start = end;
                continue;
            }
            rest.start = gap.end.min((gap.start / STEP_BYTES + 1) * STEP_BYTES);
            let reply = self.unkept_chunks(file, object, gap.start..rest.start).await?;
            for numbers in reply.unkept.numbers.chunk_by(|one, next| one + 1 == *next) {
                let offset = numbers[0] * CHUNK_BYTES;
                let length = (numbers.len() as u64 * CHUNK_BYTES).min(reply.length - offset);
                let bytes = self.read_exactly(&source, object.stripe, Extent { offset, length }).await?;
                let chunks = Vec::from_iter(bytes.chunks(CHUNK_BYTES as usize));
                for run in chunks.split(|chunk| is_zero(chunk)).filter(|run| !run.is_empty()) {
                    (room > 0).then_some(()).ok_or(Errno::DQUOT)?;
                    room = room.saturating_sub(run.iter().map(|chunk| chunk.len() as u64).sum());
                }
            }
        }
        Ok(room)
    }

    async fn unkept_chunks(
        &self,
        file: &File,
        object: ObjectRef,
        bytes: Range<u64>,
    ) -> Result<SnapshotResponse, Error> {
        let numbers = (bytes.start / CHUNK_BYTES..bytes.end.div_ceil(CHUNK_BYTES)).collect();
        let asked = Chunks { object, numbers, ..Chunks::default() };
        let reply = self.call_snapshots(SnapshotCall::Unkept(asked.clone())).await?;
        self.kept.learn(file.tree, &asked, &reply);
        Ok(reply)
    }
}
