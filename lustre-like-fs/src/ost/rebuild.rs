//! A primary's part in rebuilding a stale copy. The copy is emptied and then gets every change, while the data is sent to
//! it piece by piece under the range lock. So the object stays in use, and the work ends however busy it is.

use super::copies::{Copies, WHOLE};
use super::object::Data;
use super::placement::Entry;
use super::{Fault, append};
use crate::buffers::{Buffer, Payload};
use crate::checksum::BLOCK;
use crate::rpc::{
    MISDIRECTED, ObjectCall, ObjectList, ObjectRef, ObjectRequest, ObjectResponse, Rebuild, RebuildStep,
    TRANSFER_BYTES_MAX,
};
use base::NodeId;
use bytes::Bytes;
use rustix::fs::SeekFrom;

const PIECES_PER_STEP: usize = 4;

impl Copies {
    pub async fn rebuild(&self, object: ObjectRef, step: RebuildStep) -> Result<ObjectResponse, Fault> {
        let (entry, rebuild, target) =
            (self.placements.entry(object.into()), step.rebuild, NodeId(step.rebuild.target));
        let copy = ObjectRef { must_exist: false, ..object };
        let nothing = Payload::from(Bytes::new());
        let send = |call, time| {
            self.apply_on(target, ObjectRequest { time, ..ObjectRequest::new(copy, call) }, &nothing)
        };
        let mut response = ObjectResponse::default();
        let lock = entry.lock(if step.offset.is_none() { WHOLE } else { 0..0 }).await;
        self.require_rebuild(&entry, object, rebuild).await?;
        let source = self.store.get(object).await?;
        if step.offset.is_none() {
            self.peers.store(target, ObjectCall::Destroy(ObjectList { objects: vec![copy] })).await?;
            if source.is_some() {
                send(ObjectCall::RecordAppends(Vec::new()), 0).await?;
            }
        }
        drop(lock);
        let Some(source) = source else { return Ok(response) };
        let mut offset = step.offset.unwrap_or(0);
        for piece in 0.. {
            let Some(data) = source.seek(SeekFrom::Data(offset)).await? else { break };
            let start = data / BLOCK * BLOCK;
            if piece == PIECES_PER_STEP {
                return Ok(ObjectResponse { offset: Some(start), ..response });
            }
            offset = start + TRANSFER_BYTES_MAX as u64;
            let hole = source.seek(SeekFrom::Hole(data)).await?.unwrap_or(offset);
            offset = offset.min(hole.max(start + 1).next_multiple_of(BLOCK));
            let _lock = entry.lock(start..offset).await;
            self.require_rebuild(&entry, object, rebuild).await?;
            // The target verifies the checksums, so corrupt data is not copied.
            let Data { buffer, range, checksums } =
                source.read(start..offset, Buffer::heap((offset - start) as usize)).await?;
            if !range.is_empty() {
                let payload = self.buffers.share(Bytes::from_owner(buffer).slice(range));
                let write = ObjectRequest { checksums, ..ObjectRequest::new(copy, ObjectCall::Write(start)) };
                response.length += self.apply_on(target, write, &payload).await?.length;
            }
        }
        let lock = entry.lock(WHOLE).await;
        self.require_rebuild(&entry, object, rebuild).await?;
        let stat = source.stat(object.stripe).await?;
        send(ObjectCall::Truncate(stat.length), stat.mtime).await?;
        send(ObjectCall::RecordAppends(append::load_history(&self.store, &source).await?), 0).await?;
        drop(lock);
        send(ObjectCall::Sync(()), 0).await.map(|_| response)
    }

    async fn require_rebuild(&self, entry: &Entry, object: ObjectRef, rebuild: Rebuild) -> Result<(), Fault> {
        let known = self.require_primary(entry, object).await?;
        if known.placement.rebuild == Some(rebuild) { Ok(()) } else { Err(MISDIRECTED.into()) }
    }
}
