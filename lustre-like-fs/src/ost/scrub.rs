//! Reads and compares the copies of an object. The primary can rewrite bad blocks from a good copy, and has a copy that
//! cannot be read or rewritten marked stale, so that it is rebuilt.

use super::Fault;
use super::copies::{Copies, checked};
use crate::buffers::Exposure;
use crate::checksum::{self, BLOCK};
use crate::error::Error;
use crate::rpc::{
    Damage, Extent, ObjectCall, ObjectList, ObjectRef, ObjectRequest, ObjectResponse, Scrub,
    TRANSFER_BYTES_MAX,
};
use base::NodeId;
use bytes::Bytes;
use futures_util::future::join_all;
use rustix::fs::SeekFrom;

/// A piece of one copy.
struct Piece {
    node: NodeId,
    bytes: Bytes,
    /// For each block, whether it matches its checksum.
    is_valid: Vec<bool>,
}

impl Piece {
    fn block(&self, index: usize) -> Option<Bytes> {
        let start = index * BLOCK as usize;
        let range = start..self.bytes.len().min(start + BLOCK as usize);
        self.is_valid.get(index)?.then(|| self.bytes.slice(range))
    }
}

impl Copies {
    pub async fn scrub(
        &self,
        object: ObjectRef,
        Scrub { extent, repairs }: Scrub,
    ) -> Result<ObjectResponse, Fault> {
        let (entry, mut response) = (self.placements.entry(object.into()), ObjectResponse::default());
        let (mut offset, wanted) = (extent.offset / BLOCK * BLOCK, extent.length + extent.offset % BLOCK);
        while response.length < wanted {
            let length = (wanted - response.length).min(TRANSFER_BYTES_MAX as u64).next_multiple_of(BLOCK);
            let _lock = entry.lock(offset..offset + length).await;
            let placement = self.require_current(object).await?;
            // Another copy does not have the lock that orders writes.
            let repairs = repairs && placement.primary() == Some(self.peers.local());
            let nodes = placement.nodes().collect();
            let read = self
                .scrub_piece(object, nodes, Extent { offset, length }, repairs, &mut response.damage)
                .await?;
            response.length += read;
            let data = async {
                self.store.get(object).await.ok()??.seek(SeekFrom::Data(offset + length)).await.ok()
            };
            match data.await {
                _ if read < length => return Ok(response),
                Some(None) => return Ok(response),
                Some(Some(data)) => offset = data / BLOCK * BLOCK,
                None => offset += length,
            }
        }
        Ok(ObjectResponse { offset: Some(offset), ..response })
    }

    /// Returns the length of the longest copy's piece.
    async fn scrub_piece(
        &self,
        object: ObjectRef,
        nodes: Vec<NodeId>,
        extent: Extent,
        repairs: bool,
        damage: &mut Vec<Damage>,
    ) -> Result<u64, Fault> {
        let reads = join_all(nodes.iter().map(|node| self.read_piece(*node, object, extent))).await;
        let length = reads.iter().flatten().flatten().map(|piece| piece.bytes.len()).max();
        let (mut pieces, mut broken) = (Vec::new(), Vec::new());
        for (node, read) in nodes.into_iter().zip(reads) {
            match read {
                Ok(Some(piece)) if Some(piece.bytes.len()) < length => broken.push((node, Fault::Truncated)),
                Ok(piece) => pieces.extend(piece),
                Err(fault) => broken.push((node, fault)),
            }
        }
        let blocks = 0..length.unwrap_or(0).div_ceil(BLOCK as usize);
        let good = |index| pieces.iter().find_map(|piece| Some((piece.node, piece.block(index)?)));
        let is_whole = !pieces.is_empty() && blocks.clone().all(|index| good(index).is_some());
        let mut note = |node: NodeId, what: String, repaired| {
            if !damage.iter().any(|known| (known.node, known.repaired) == (node.0, repaired)) {
                tracing::warn!(object.ino, object.stripe, %node, repaired, "damaged copy: {what}");
                damage.push(Damage { node: node.0, what, repaired });
            }
        };
        for piece in &pieces {
            let is_bad = |index: &usize| {
                piece.block(*index).is_none_or(|own| good(*index).is_some_and(|(_, best)| best != own))
            };
            let bad: Vec<usize> = blocks.clone().filter(is_bad).collect();
            let Some(&first) = bad.first() else { continue };
            let offset = |index| extent.offset + index as u64 * BLOCK;
            let fixes: Vec<_> = bad.iter().filter_map(|&index| Some((offset(index), good(index)?))).collect();
            let how = if piece.is_valid[first] { "differs from the first copy" } else { "checksum mismatch" };
            let (what, is_complete) =
                (format!("{how} at offset {} of the object", offset(first)), fixes.len() == bad.len());
            match repairs && !fixes.is_empty() {
                true if self.rewrite(piece.node, object, fixes).await.is_ok() => {
                    note(piece.node, what, is_complete)
                }
                true => broken.push((piece.node, Fault::Other(what))),
                false => note(piece.node, what, false),
            }
        }
        let nodes: Vec<NodeId> = broken.iter().map(|(node, _)| *node).collect();
        let repaired = repairs && is_whole && !nodes.is_empty() && self.mark_stale(object, &nodes).await?;
        broken.into_iter().for_each(|(node, fault)| note(node, fault.to_string(), repaired));
        Ok(length.unwrap_or(0) as u64)
    }

    /// `None` if the node is DOWN.
    async fn read_piece(
        &self,
        node: NodeId,
        object: ObjectRef,
        extent: Extent,
    ) -> Result<Option<Piece>, Fault> {
        let request =
            ObjectRequest { is_direct: true, ..ObjectRequest::new(object, ObjectCall::Read(extent)) };
        let (response, bytes) =
            match self.peers.object(node, request, Bytes::new(), &Exposure::default()).await {
                Err(Error::Down { .. }) => return Ok(None),
                reply => reply?,
            };
        let (stored, actual) = (checked(response)?.checksums, checksum::of_range(extent.offset, &bytes));
        let is_valid =
            actual.iter().enumerate().map(|(index, actual)| stored.get(index) == Some(actual)).collect();
        Ok(Some(Piece { node, bytes, is_valid }))
    }

    /// Writes blocks, each with its offset and the node that it is from, durably and without changing the object's time.
    async fn rewrite(
        &self,
        node: NodeId,
        object: ObjectRef,
        blocks: Vec<(u64, (NodeId, Bytes))>,
    ) -> Result<(), Fault> {
        let stat = ObjectCall::Stat(ObjectList { objects: vec![object] });
        let stats = self.peers.store(blocks[0].1.0, stat).await?.stats;
        let time = stats.first().map_or(0, |stat| stat.mtime);
        for (offset, (_, bytes)) in blocks {
            let checksums = checksum::of_range(offset, &bytes);
            let write =
                ObjectRequest { checksums, time, ..ObjectRequest::new(object, ObjectCall::Write(offset)) };
            self.apply_on(node, write, &bytes.into()).await?;
        }
        self.apply_on(node, ObjectRequest::new(object, ObjectCall::Sync(())), &Bytes::new().into())
            .await
            .map(drop)
    }
}
