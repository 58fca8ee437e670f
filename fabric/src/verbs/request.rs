//! Work requests, and their translation to `ibv_send_wr`.
//!
//! Invariant: a request borrows everything that the CPU reads while posting it (inline bytes, segment lists, their regions), so
//! none of it can be freed before `post` returns. What the device reads later is protected by its registration.

use super::Error;
use super::completion::WorkId;
use super::ffi::{self, SendWr, SendWrRemote, Sge};
use super::memory::{RemoteAddress, ScatterGatherEntry};
use std::io::IoSlice;

/// Where the bytes of a request come from.
#[derive(Clone, Copy)]
pub enum DataSource<'a> {
    /// The device reads the bytes from registered memory, after the request is posted.
    Regions(&'a [ScatterGatherEntry<'a>]),
    /// The CPU copies the bytes into the request. For short payloads only; their memory can be reused at once.
    Inline(&'a [IoSlice<'a>]),
}

/// The operation of a work request.
#[derive(Clone, Copy)]
pub enum Operation<'a> {
    /// Sends a message into one of the peer's receive buffers.
    Send {
        /// The message.
        from: DataSource<'a>,
        /// Immediate data to send with it.
        immediate: Option<u32>,
    },
    /// Writes into a peer's region. With immediate data it consumes one of the peer's receive buffers and notifies it.
    Write {
        /// The bytes.
        from: DataSource<'a>,
        /// The remote destination.
        to: RemoteAddress,
        /// Immediate data to send with the write.
        immediate: Option<u32>,
    },
    /// Reads from a peer's region.
    Read {
        /// The local destination.
        into: &'a [ScatterGatherEntry<'a>],
        /// The remote source.
        from: RemoteAddress,
    },
    /// Replaces an aligned word in a peer's region if it is `expected`, and stores its previous value in `old` (8 bytes).
    CompareSwap {
        /// Receives the previous value.
        old: ScatterGatherEntry<'a>,
        /// The word.
        at: RemoteAddress,
        /// The value to compare with.
        expected: u64,
        /// The value to store.
        desired: u64,
    },
    /// Adds to an aligned word in a peer's region, and stores its previous value in `old` (8 bytes).
    FetchAdd {
        /// Receives the previous value.
        old: ScatterGatherEntry<'a>,
        /// The word.
        at: RemoteAddress,
        /// The wrapping addend.
        add: u64,
    },
}

/// A work request for a send queue.
#[derive(Clone, Copy)]
pub struct WorkRequest<'a> {
    /// The operation to perform.
    pub operation: Operation<'a>,
    /// Always generate a completion. Other requests get one periodically, which covers all before them.
    pub signalled: bool,
    /// Begin only when the reads and atomics before it are done.
    pub fenced: bool,
}

impl<'a> WorkRequest<'a> {
    /// A request that always generates a completion.
    pub fn signalled(operation: Operation<'a>) -> Self {
        Self { operation, signalled: true, fenced: false }
    }

    /// An unsignalled request.
    pub fn quiet(operation: Operation<'a>) -> Self {
        Self { operation, signalled: false, fenced: false }
    }

    pub(super) fn segments(&self) -> usize {
        match self.operation {
            Operation::Send { from, .. } | Operation::Write { from, .. } => match from {
                DataSource::Regions(segments) => segments.len(),
                DataSource::Inline(parts) => parts.len(),
            },
            Operation::Read { into, .. } => into.len(),
            Operation::CompareSwap { .. } | Operation::FetchAdd { .. } => 1,
        }
    }

    fn inline_length(&self) -> Option<usize> {
        match self.operation {
            Operation::Send { from: DataSource::Inline(parts), .. }
            | Operation::Write { from: DataSource::Inline(parts), .. } => {
                Some(parts.iter().map(|part| part.len()).sum())
            }
            _ => None,
        }
    }

    /// Checks the request against a queue pair's limits.
    pub(super) fn check(&self, segments_max: usize, inline_max: usize) -> Result<(), Error> {
        let segments = self.segments();
        if segments > segments_max {
            return Err(Error::TooMuch {
                what: "segments of a request",
                value: segments,
                limit: segments_max,
            });
        }
        if let Some(length) = self.inline_length().filter(|length| *length > inline_max) {
            return Err(Error::TooMuch {
                what: "inline bytes of a request",
                value: length,
                limit: inline_max,
            });
        }
        if let Operation::CompareSwap { old, .. } | Operation::FetchAdd { old, .. } = self.operation
            && old.raw.length != 8
        {
            let value = old.raw.length as usize;
            return Err(Error::TooMuch { what: "bytes of an atomic's old word", value, limit: 8 });
        }
        Ok(())
    }

    /// Writes the request's segments into `into`, which must have room, and returns their number.
    pub(super) fn write_segments(&self, into: &mut [Sge]) -> usize {
        let registered = |segments: &[ScatterGatherEntry<'_>], into: &mut [Sge]| {
            into.iter_mut().zip(segments).for_each(|(to, from)| *to = from.raw);
        };
        match self.operation {
            Operation::Send { from, .. } | Operation::Write { from, .. } => match from {
                DataSource::Regions(segments) => registered(segments, into),
                DataSource::Inline(parts) => into.iter_mut().zip(parts).for_each(|(to, from)| {
                    // `check` has limited the length to what a queue pair takes inline.
                    *to = Sge { addr: from.as_ptr().addr() as u64, length: from.len() as u32, lkey: 0 };
                }),
            },
            Operation::Read { into: segments, .. } => registered(segments, into),
            Operation::CompareSwap { old, .. } | Operation::FetchAdd { old, .. } => registered(&[old], into),
        }
        self.segments()
    }

    /// Builds the `ibv_send_wr`, with this sequence number and the segments at `list`.
    pub(super) fn work_request(&self, sequence: u64, list: *mut Sge, signal: bool) -> SendWr {
        let (opcode, immediate, target) = self.code();
        let flag = |wanted: bool, flag: u32| if wanted { flag } else { 0 };
        SendWr {
            wr_id: WorkId::Send { sequence }.wr_id(),
            next: std::ptr::null_mut(),
            sg_list: list,
            num_sge: self.segments() as i32,
            opcode,
            send_flags: flag(signal, ffi::SEND_SIGNALED)
                | flag(self.fenced, ffi::SEND_FENCE)
                | flag(self.inline_length().is_some(), ffi::SEND_INLINE),
            imm_data: immediate.to_be(),
            target,
            xrc_srqn: 0,
            _bind_mw: [0; 6],
        }
    }

    fn code(&self) -> (u32, u32, SendWrRemote) {
        let rdma = |place: RemoteAddress| SendWrRemote::rdma(place.address, place.key);
        match self.operation {
            Operation::Send { immediate: None, .. } => (ffi::WR_SEND, 0, SendWrRemote::NONE),
            Operation::Send { immediate: Some(number), .. } => {
                (ffi::WR_SEND_WITH_IMM, number, SendWrRemote::NONE)
            }
            Operation::Write { to, immediate: None, .. } => (ffi::WR_RDMA_WRITE, 0, rdma(to)),
            Operation::Write { to, immediate: Some(number), .. } => {
                (ffi::WR_RDMA_WRITE_WITH_IMM, number, rdma(to))
            }
            Operation::Read { from, .. } => (ffi::WR_RDMA_READ, 0, rdma(from)),
            Operation::CompareSwap { at, expected, desired, .. } => {
                (ffi::WR_ATOMIC_CMP_AND_SWP, 0, SendWrRemote::atomic(at.address, at.key, expected, desired))
            }
            Operation::FetchAdd { at, add, .. } => {
                (ffi::WR_ATOMIC_FETCH_AND_ADD, 0, SendWrRemote::atomic(at.address, at.key, add, 0))
            }
        }
    }
}
