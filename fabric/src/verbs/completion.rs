//! Completion queues and their event channels.
//!
//! Invariant: `drain` yields each completion once, and a `Completion` cannot be copied, so only its holder can act on it. Every
//! event read from the channel is acknowledged at once, so destroying the queue never blocks.
//!
//! To wait without losing a wake-up: `poll` until empty, `arm`, `poll` once more, sleep until the descriptor is readable,
//! `acknowledge`. The caller decides how long to poll before sleeping.
#![allow(unsafe_code)]

use super::ffi::{self, CompChannel, Cq, Wc};
use super::{Device, Error};
use std::fmt;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::ptr::NonNull;
use std::sync::Arc;

/// The most completions that one poll takes.
pub const COMPLETIONS_MAX: usize = 32;

/// This bit of a `wr_id` is set for a receive queue and clear for a send queue.
const RECEIVE: u64 = 1 << 63;

/// The work request that a completion belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkId {
    /// A work request of a send queue. Its completion also completes all earlier requests of that queue.
    Send {
        /// The request's sequence number in its queue pair.
        sequence: u64,
    },
    /// A receive buffer, which holds a message or was flushed.
    Receive {
        /// Identity of the shared receive queue.
        queue: u32,
        /// The buffer's index in that queue.
        slot: u32,
    },
}

impl WorkId {
    pub(super) fn wr_id(self) -> u64 {
        match self {
            WorkId::Send { sequence } => sequence & !RECEIVE,
            WorkId::Receive { queue, slot } => {
                RECEIVE | u64::from(queue & 0x7fff_ffff) << 32 | u64::from(slot)
            }
        }
    }

    fn from_wr_id(identity: u64) -> Self {
        match identity & RECEIVE {
            0 => WorkId::Send { sequence: identity },
            _ => WorkId::Receive {
                queue: ((identity & !RECEIVE) >> 32) as u32,
                slot: (identity & u64::from(u32::MAX)) as u32,
            },
        }
    }
}

/// Why a work request failed. The queue pair is then in the error state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompletionError {
    /// The queue pair had failed before; a remote write may or may not have been carried out.
    Flushed,
    /// The peer's key is not, or no longer, valid for this address and operation.
    RemoteAccess,
    /// The peer refused the request as malformed.
    RemoteRequest,
    /// The peer could not carry out the request.
    RemoteOperation,
    /// The local memory is not, or no longer, registered for this operation.
    LocalProtection,
    /// The local device could not carry out the request (some devices report this instead of `LocalProtection`).
    LocalOperation,
    /// A receive buffer was too short for the message.
    LocalLength,
    /// The retries were exhausted without an acknowledgement.
    NoAnswer,
    /// The peer had no receive buffer for too long (RNR).
    NotReady,
    /// The completion does not belong to this receive queue.
    Foreign,
    /// Anything else: the library's status and the vendor's code.
    Other {
        /// `enum ibv_wc_status`.
        status: u32,
        /// The vendor's error code.
        vendor: u32,
    },
}

impl CompletionError {
    fn of(wc: &Wc) -> Option<Self> {
        Some(match wc.status {
            0 => return None,
            1 => CompletionError::LocalLength,
            2 => CompletionError::LocalOperation,
            4 | 8 => CompletionError::LocalProtection,
            5 => CompletionError::Flushed,
            9 => CompletionError::RemoteRequest,
            10 => CompletionError::RemoteAccess,
            11 => CompletionError::RemoteOperation,
            12 | 20 => CompletionError::NoAnswer,
            13 => CompletionError::NotReady,
            status => CompletionError::Other { status, vendor: wc.vendor_err },
        })
    }
}

impl fmt::Display for CompletionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            CompletionError::Flushed => "the queue pair had failed before",
            CompletionError::RemoteAccess => "remote access error: the key does not cover this memory",
            CompletionError::RemoteRequest => "the peer refused the request",
            CompletionError::RemoteOperation => "the peer could not carry the request out",
            CompletionError::LocalProtection => "local protection error: the memory is not registered",
            CompletionError::LocalOperation => "local device error",
            CompletionError::LocalLength => "a receive buffer is too short",
            CompletionError::NoAnswer => "the peer does not answer",
            CompletionError::NotReady => "the peer has no receive buffers",
            CompletionError::Foreign => "unexpected completion",
            CompletionError::Other { status, vendor } => {
                return write!(f, "completion status {status}, vendor's code {vendor:#x}");
            }
        })
    }
}

/// A work completion.
pub struct Completion {
    pub(super) raw: Wc,
}

impl Completion {
    /// The number of the queue pair that the completion belongs to.
    pub fn queue_pair(&self) -> u32 {
        self.raw.qp_num
    }

    /// The work request that completed.
    pub fn work(&self) -> WorkId {
        WorkId::from_wr_id(self.raw.wr_id)
    }

    /// The completion's status.
    ///
    /// # Errors
    /// The work request failed.
    pub fn outcome(&self) -> Result<(), CompletionError> {
        CompletionError::of(&self.raw).map_or(Ok(()), Err)
    }
}

impl fmt::Debug for Completion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} of queue pair {}: {:?}", self.work(), self.queue_pair(), self.outcome())
    }
}

/// A reusable buffer for polled completions.
pub struct CompletionBuffer {
    raw: [Wc; COMPLETIONS_MAX],
    length: usize,
}

impl CompletionBuffer {
    /// An empty buffer.
    pub fn new() -> Self {
        // SAFETY: only integers, for which zero is valid.
        Self { raw: unsafe { std::mem::zeroed() }, length: 0 }
    }

    /// Removes and yields all completions, in order.
    pub fn drain(&mut self) -> impl Iterator<Item = Completion> + '_ {
        let length = std::mem::take(&mut self.length);
        self.raw[..length].iter().map(|raw| Completion { raw: *raw })
    }
}

impl Default for CompletionBuffer {
    fn default() -> Self {
        Self::new()
    }
}

/// A completion queue with a channel of its own.
pub struct CompletionQueue {
    raw: NonNull<Cq>,
    channel: NonNull<CompChannel>,
    device: Arc<Device>,
}

// SAFETY: see `Device`: the library and the operations of a context serve any thread.
unsafe impl Send for CompletionQueue {}
// SAFETY: as above.
unsafe impl Sync for CompletionQueue {}

impl CompletionQueue {
    /// Creates a queue for at least `depth` completions; it fails if it overflows. Size it for every request of each send queue
    /// (in the error state unsignalled ones complete too) and every buffer of a shared receive queue.
    ///
    /// # Errors
    /// `TooMuch` if `depth` exceeds the device's limit, `Device` if there are too many queues.
    pub fn create(device: &Arc<Device>, depth: u32, vector: u32) -> Result<Arc<Self>, Error> {
        let limit = device.limits().completions;
        if depth > limit {
            let (value, limit) = (depth as usize, limit as usize);
            return Err(Error::TooMuch { what: "completions of a queue", value, limit });
        }
        let library = device.library();
        // SAFETY: an open context.
        let channel = NonNull::new(unsafe { (library.create_comp_channel)(device.context()) })
            .ok_or_else(|| device.failed("make a completion channel"))?;
        let vector = vector.checked_rem(device.completion_vectors()).unwrap_or(0);
        // SAFETY: an open context, a channel of it that outlives the queue, and numbers within the limits (which are ints).
        let raw = unsafe {
            let no_context = std::ptr::null_mut();
            (library.create_cq)(device.context(), depth as i32, no_context, channel.as_ptr(), vector as i32)
        };
        let Some(raw) = NonNull::new(raw) else {
            let error = device.failed("make a completion queue");
            // SAFETY: nothing uses the channel.
            unsafe { (library.destroy_comp_channel)(channel.as_ptr()) };
            return Err(error);
        };
        let queue = Self { raw, channel, device: Arc::clone(device) };
        rustix::io::ioctl_fionbio(queue.as_fd(), true).map_err(|error| Error::Device {
            device: device.name().to_owned(),
            action: "make a completion channel nonblocking",
            source: error.into(),
        })?;
        Ok(Arc::new(queue))
    }

    pub(super) fn raw(&self) -> *mut Cq {
        self.raw.as_ptr()
    }

    /// Polls completions into the free space of `into`, and returns their number. If it is less than the free space, the queue is
    /// empty.
    ///
    /// # Errors
    /// `Device` if the queue has failed.
    pub fn poll(&self, into: &mut CompletionBuffer) -> Result<usize, Error> {
        let Some(poll) = self.device.ops().poll_cq else { return Err(self.unsupported()) };
        let room = &mut into.raw[into.length..];
        // SAFETY: a live queue, and room for the stated number of completions.
        let count = unsafe { poll(self.raw.as_ptr(), room.len() as i32, room.as_mut_ptr()) };
        let count = usize::try_from(count).map_err(|_| self.device.failed("poll a completion queue"))?;
        into.length += count.min(room.len());
        Ok(count)
    }

    /// Makes the next new completion signal the descriptor. Completions already in the queue do not, so poll once more
    /// afterwards.
    ///
    /// # Errors
    /// `Device` if the queue has failed.
    pub fn arm(&self) -> Result<(), Error> {
        let Some(notify) = self.device.ops().req_notify_cq else { return Err(self.unsupported()) };
        // SAFETY: a live queue.
        let status = unsafe { notify(self.raw.as_ptr(), 0) };
        self.device.outcome(status, "arm a completion queue")
    }

    /// Reads and acknowledges the channel's pending events, and returns their number. Does not block.
    ///
    /// # Errors
    /// `Device` if the device is gone.
    pub fn acknowledge(&self) -> Result<u32, Error> {
        let library = self.device.library();
        let mut count = 0;
        let outcome = loop {
            let (mut queue, mut context) = (std::ptr::null_mut(), std::ptr::null_mut());
            // SAFETY: a live channel and valid output pointers.
            let status = unsafe { (library.next_cq_event)(self.channel.as_ptr(), &mut queue, &mut context) };
            if status != 0 {
                let error = io::Error::last_os_error();
                match error.kind() {
                    io::ErrorKind::Interrupted => continue,
                    io::ErrorKind::WouldBlock => break Ok(()),
                    _ => break Err(self.device.failed("read a completion channel")),
                }
            }
            count += 1;
        };
        if count > 0 {
            // SAFETY: the channel has one queue only, so all these events were its own.
            unsafe { (library.ack_cq_events)(self.raw.as_ptr(), count) };
        }
        outcome.map(|()| count)
    }

    fn unsupported(&self) -> Error {
        let source = io::ErrorKind::Unsupported.into();
        Error::Device { device: self.device.name().to_owned(), action: "poll or arm", source }
    }
}

impl AsFd for CompletionQueue {
    /// Readable when there are wake-ups to acknowledge.
    fn as_fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the channel owns the descriptor and lives as long as `self`.
        unsafe { BorrowedFd::borrow_raw((*self.channel.as_ptr()).fd) }
    }
}

impl Drop for CompletionQueue {
    fn drop(&mut self) {
        let library = self.device.library();
        // SAFETY: queue pairs hold an `Arc` of `self`, so none uses it; all events are acknowledged.
        let status = unsafe { (library.destroy_cq)(self.raw.as_ptr()) };
        let queue = self.device.destroyed(status, "destroy a completion queue");
        // SAFETY: the channel's only queue is destroyed; if that failed, libibverbs refuses to destroy the channel.
        let status = unsafe { (library.destroy_comp_channel)(self.channel.as_ptr()) };
        let channel = self.device.destroyed(status, "destroy a completion channel");
        if let Err(error) = queue.and(channel) {
            tracing::warn!("{error}");
        }
    }
}

/// A completion's immediate data, if it has any.
pub(super) fn immediate_of(raw: &Wc) -> Option<u32> {
    (raw.wc_flags & ffi::WC_WITH_IMM != 0).then(|| u32::from_be(raw.imm_data))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_requests_identity_tells_its_work(sequence in 0..RECEIVE, queue in 0..=0x7fff_ffff_u32, slot: u32) {
            for work in [WorkId::Send { sequence }, WorkId::Receive { queue, slot }] {
                prop_assert_eq!(WorkId::from_wr_id(work.wr_id()), work);
            }
        }

        #[test]
        fn only_status_0_is_success(status: u32) {
            // SAFETY: only integers, for which zero is valid.
            let mut wc: Wc = unsafe { std::mem::zeroed() };
            wc.status = status;
            prop_assert_eq!(Completion { raw: wc }.outcome().is_ok(), status == 0);
        }
    }
}
