//! Write-back buffers. A WRITE that is answered before its data is stored stays in its journal slot, where a restarted daemon
//! finds it. Later contiguous writes are appended to it.
//!
//! ```text
//!  slot:  | request header | data of the first write | data of further writes ... | trailer |
//! ```
#![allow(unsafe_code)]

use crate::abi;
use crate::journal::{Slot, SlotLease};
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

const DATA_START: usize = size_of::<abi::InHeader>() + size_of::<abi::WriteIn>();

/// The metadata of a retained write, in the last bytes of its slot. No request overwrites it: a slot is a page larger than the
/// longest WRITE.
#[repr(C)]
pub(crate) struct SlotTrailer {
    /// The inode number of the written file; 0 unless the slot holds a retained write.
    ino: AtomicU64,
    offset: AtomicU64,
    length: AtomicU64,
    /// The id of the last request appended. `length_before_last` is the data's length without that request.
    last_unique: AtomicU64,
    length_before_last: AtomicU64,
    time: AtomicU64,
}

impl SlotTrailer {
    pub(crate) fn is_retained(&self) -> bool {
        self.ino.load(SeqCst) != 0
    }
}

/// Data of one or more writes that outlives the daemon until [`RetainedWrite::finish`]. Dropping it keeps the data for the
/// next session.
#[derive(Debug)]
pub struct RetainedWrite(Arc<SlotLease>);

impl RetainedWrite {
    /// Retains the `length` bytes of the WRITE `unique` in `slot`, for `offset` of the file `ino`.
    ///
    /// # Panics
    /// The slot holds no WRITE of that length, or is retained already.
    pub fn new(slot: &Slot, unique: u64, ino: u64, offset: u64, length: usize) -> RetainedWrite {
        assert_eq!(slot.as_ref().len(), DATA_START + length, "the slot holds this write");
        let trailer = slot.lease().trailer();
        assert!(!trailer.is_retained(), "a slot is retained once");
        trailer.offset.store(offset, SeqCst);
        trailer.length.store(length as u64, SeqCst);
        trailer.length_before_last.store(0, SeqCst);
        trailer.last_unique.store(unique, SeqCst);
        trailer.ino.store(ino, SeqCst);
        RetainedWrite(slot.lease().clone())
    }

    pub(crate) fn inherit(lease: SlotLease) -> RetainedWrite {
        RetainedWrite(Arc::new(lease))
    }

    /// The inode number of the written file.
    pub fn ino(&self) -> u64 {
        self.0.trailer().ino.load(SeqCst)
    }

    /// Where the data belongs in the file.
    pub fn range(&self) -> std::ops::Range<u64> {
        let trailer = self.0.trailer();
        let offset = trailer.offset.load(SeqCst);
        offset..offset + trailer.length.load(SeqCst)
    }

    /// The time last passed to [`RetainedWrite::set_time`].
    pub fn time(&self) -> i64 {
        self.0.trailer().time.load(SeqCst).cast_signed()
    }

    /// Stores the time of the latest write with the data.
    pub fn set_time(&mut self, time: i64) {
        self.0.trailer().time.store(time.cast_unsigned(), SeqCst);
    }

    /// The id of the last request whose data was added.
    pub fn last_unique(&self) -> u64 {
        self.0.trailer().last_unique.load(SeqCst)
    }

    /// The number of bytes that can still be appended.
    pub fn room(&self) -> usize {
        self.0.payload_bytes_max() - self.length()
    }

    /// Adds the data of the request `unique` at the end.
    ///
    /// # Panics
    /// There is no room.
    pub fn extend(&mut self, unique: u64, data: &[u8]) {
        assert!(data.len() <= self.room(), "the data fits into the slot");
        let (trailer, length) = (self.0.trailer(), self.length());
        trailer.length_before_last.store(length as u64, SeqCst);
        trailer.last_unique.store(unique, SeqCst);
        // SAFETY: the written range is inside the mapping. No `Slot` view of this lease covers it, because the length only grows while such views
        // exist, and a slot has one `RetainedWrite`.
        unsafe {
            self.0.start().add(DATA_START + length).copy_from_nonoverlapping(data.as_ptr(), data.len())
        };
        trailer.length.store((length + data.len()) as u64, SeqCst);
    }

    /// Removes the last request's data, because that request will be executed again.
    pub fn roll_back(self) -> RetainedWrite {
        let trailer = self.0.trailer();
        trailer.length.store(trailer.length_before_last.load(SeqCst), SeqCst);
        self
    }

    /// The journal slot and the retained data. The data is the last bytes of the slot's contents.
    pub fn data(&self) -> (Slot, Bytes) {
        let slot = Slot::new(self.0.clone(), DATA_START + self.length());
        (slot.clone(), Bytes::from_owner(slot).slice(DATA_START..))
    }

    /// Stops retaining the data, once it is stored or abandoned.
    pub fn finish(self) {
        self.0.trailer().ino.store(0, SeqCst);
    }

    fn length(&self) -> usize {
        self.0.trailer().length.load(SeqCst) as usize
    }
}
