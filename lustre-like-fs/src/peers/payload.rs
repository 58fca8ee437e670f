//! The data of a write, in the forms that it has taken on this node.

use super::access::{ONE_SIDED_BYTES_MIN, PAYLOAD_RIGHTS, RegisteredPlace, RegisteredRegion};
use super::buffers::Buffer;
use super::pool::PooledBuffer;
use crate::model::BLOCK;
use crate::model::checksum::RangeChecksums;
use bytes::Bytes;
use fabric::Endpoint;
use fabric::payload::{Cipher, Seal};
use fabric::region::Memory;
use std::ops::Range;
use std::sync::Arc;

/// Data to be written. Only a client's write-back has it in several parts.
#[derive(Clone, Default)]
pub struct WritePayload {
    parts: Vec<Part>,
    pub(super) sealed: Option<Arc<SealedPayload>>,
}

#[derive(Clone)]
struct Part {
    bytes: Bytes,
    place: Option<RegisteredPlace>,
}

/// Ciphertext at the start of a buffer.
pub(super) struct SealedPayload {
    pub buffer: PooledBuffer,
    pub seal: Seal,
}

impl SealedPayload {
    pub fn new(cipher: Cipher, parts: &[&[u8]], buffer: PooledBuffer) -> Option<SealedPayload> {
        let into = buffer.place.span(0..parts.iter().map(|part| part.len()).sum())?;
        Some(SealedPayload { seal: Seal::new(cipher, parts, &into).ok()?, buffer })
    }
}

/// Where a buffer holds `length` bytes for `offset` of an object. Whole blocks are then aligned for direct I/O.
pub fn aligned_range(offset: u64, length: usize) -> Range<usize> {
    (offset % BLOCK) as usize..(offset % BLOCK) as usize + length
}

/// A journal slot's region, and whether this call has registered it with an RDMA device.
fn register_slot(endpoint: &Endpoint, slot: &fuse::Slot) -> (Option<Arc<RegisteredRegion>>, bool) {
    let mut is_exposed = false;
    let region = slot.attachment(|file, offset, length| {
        let memory = Memory::in_file(file.try_clone_to_owned().ok()?, offset, length).ok()?;
        let region = RegisteredRegion::new(endpoint, memory)?;
        is_exposed = region.region().register_ahead(Some(PAYLOAD_RIGHTS));
        Some(region)
    });
    (region, is_exposed)
}

impl WritePayload {
    /// The data of the FUSE WRITE in `slot`. The slot is registered on its first use. With RDMA, the other slots
    /// that the journal keeps are registered then too, for the reason given at [`PooledBuffer::register`].
    pub fn in_slot(endpoint: Option<&Endpoint>, slot: &fuse::Slot, bytes: Bytes) -> WritePayload {
        let Some(endpoint) = endpoint.filter(|_| bytes.len() >= ONE_SIDED_BYTES_MIN) else {
            return bytes.into();
        };
        let (registered, is_exposed) = register_slot(endpoint, slot);
        if is_exposed {
            let endpoint = endpoint.clone();
            slot.prepare_idle_slots(move |idle| {
                let region = register_slot(&endpoint, idle).0;
                region.is_some_and(|region| region.region().register_ahead(Some(PAYLOAD_RIGHTS)))
            });
        }
        let offset = slot.as_ref().len() - bytes.len();
        WritePayload::of(Part { bytes, place: registered.map(|memory| RegisteredPlace { memory, offset }) })
    }

    fn of(part: Part) -> WritePayload {
        WritePayload { parts: vec![part], sealed: None }
    }

    pub(super) fn in_buffer(buffer: Buffer, range: Range<usize>) -> WritePayload {
        let place = buffer.pooled().map(|pooled| pooled.place.skipping(range.start));
        WritePayload::of(Part { bytes: Bytes::from_owner(buffer).slice(range), place })
    }

    pub fn len(&self) -> usize {
        self.parts.iter().map(|part| part.bytes.len()).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn is_contiguous(&self) -> bool {
        self.parts.len() <= 1
    }

    /// All bytes. They are copied unless they are contiguous.
    pub fn bytes(&self) -> Bytes {
        match &self.parts[..] {
            [only] => only.bytes.clone(),
            _ => self.slices().concat().into(),
        }
    }

    pub(super) fn slices(&self) -> Vec<&[u8]> {
        self.parts.iter().map(|part| &part.bytes[..]).collect()
    }

    /// Where all bytes lie, if that is in one registered region.
    pub(super) fn place(&self) -> Option<&RegisteredPlace> {
        self.parts.first()?.place.as_ref().filter(|_| self.is_contiguous())
    }

    pub fn slice(&self, range: Range<usize>) -> WritePayload {
        let (mut parts, mut at) = (Vec::new(), 0);
        for Part { bytes, place } in &self.parts {
            let own = range.start.saturating_sub(at)..range.end.saturating_sub(at).min(bytes.len());
            if !own.is_empty() {
                let place = place.as_ref().map(|place| place.skipping(own.start));
                parts.push(Part { bytes: bytes.slice(own), place });
            }
            at += bytes.len();
        }
        WritePayload { parts, sealed: None }
    }

    /// Returns the buffer of the ciphertext, for a payload that will not be forwarded as it is.
    pub fn without_ciphertext(self) -> WritePayload {
        WritePayload { sealed: None, ..self }
    }

    /// As [`crate::model::checksum::of_range`].
    pub fn checksums(&self, offset: u64) -> Vec<u32> {
        let mut checksums = RangeChecksums::at(offset);
        self.parts.iter().for_each(|part| checksums.add(&part.bytes));
        checksums.finish()
    }

    /// A contiguous copy at the [`aligned_range`] of a buffer.
    pub fn copied_into(&self, buffer: PooledBuffer, offset: u64) -> WritePayload {
        let (mut buffer, range) = (Buffer::Pooled(buffer), aligned_range(offset, self.len()));
        let mut at = range.start;
        for Part { bytes, .. } in &self.parts {
            buffer[at..at + bytes.len()].copy_from_slice(bytes);
            at += bytes.len();
        }
        WritePayload::in_buffer(buffer, range)
    }
}

impl From<Bytes> for WritePayload {
    fn from(bytes: Bytes) -> WritePayload {
        WritePayload::of(Part { bytes, place: None })
    }
}

impl FromIterator<WritePayload> for WritePayload {
    fn from_iter<T: IntoIterator<Item = WritePayload>>(payloads: T) -> WritePayload {
        WritePayload { parts: payloads.into_iter().flat_map(|payload| payload.parts).collect(), sealed: None }
    }
}
