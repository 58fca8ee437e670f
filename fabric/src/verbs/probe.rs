//! Tests a device's actual capabilities on a loopback connection between two of its queue pairs.
//!
//! Invariant: a feature that gives a wrong or late result is reported as missing; only failing to run the test is an error.

use super::completion::{CompletionBuffer, CompletionQueue, WorkId};
use super::memory::{MemoryRegion, ProtectionDomain, RemoteAccess};
use super::port::PortAddress;
use super::queue_pair::{QueuePair, QueuePairConfig};
use super::request::{DataSource, Operation, WorkRequest};
use super::srq::{ReceivedMessage, SharedReceiveQueue};
use super::{AtomicScope, Device, Error};
use rustix::event::{PollFd, PollFlags, Timespec};
use std::io::IoSlice;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

/// The timeout of one test operation.
const TIMEOUT: Timespec = Timespec { tv_sec: 2, tv_nsec: 0 };
/// Inline sizes that are tried, the best first.
const INLINE_SIZES: [u32; 4] = [256, 128, 64, 0];
/// The size of a test's receive buffers.
const SLOT: u32 = 512;

/// The features that were observed to work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capabilities {
    /// Bytes of a request that can go inline; 0 if none.
    pub inline: u32,
    /// Compare-and-swap and fetch-and-add return and store the right values.
    pub atomics: bool,
    /// A write with immediate data notifies the other end, with the bytes in place.
    pub write_immediate: bool,
}

/// Tests a device at one of its addresses. Takes a few round trips, or seconds if the device misbehaves.
///
/// # Errors
/// `Device` or `TooMuch` if the test cannot be set up.
pub fn probe(device: &Arc<Device>, own: PortAddress) -> Result<Capabilities, Error> {
    let mut inline = 0;
    for size in INLINE_SIZES.into_iter().filter(|size| *size > 0) {
        // A device refuses to create the queue pair if the inline size is too large.
        let Ok(mut trial) = LoopbackConnection::prepare(device, own, size) else { continue };
        if trial.inline_is_right(size)? {
            inline = size;
            break;
        }
    }
    let write_immediate = LoopbackConnection::prepare(device, own, 0)?.write_immediate_is_right()?;
    // Use a separate connection, because a faulty atomic may break it.
    let claims = device.limits().atomics != AtomicScope::None;
    let atomics = claims && LoopbackConnection::prepare(device, own, 0)?.atomics_are_right()?;
    Ok(Capabilities { inline, atomics, write_immediate })
}

/// Two queue pairs that are connected to each other.
struct LoopbackConnection {
    near: QueuePair,
    far: QueuePair,
    region: MemoryRegion,
    receives: Arc<SharedReceiveQueue>,
    completions: Arc<CompletionQueue>,
}

/// The completions of a test operation.
#[derive(Default)]
struct ProbeCompletions {
    sent: bool,
    received: Option<ReceivedMessage>,
}

impl LoopbackConnection {
    fn prepare(device: &Arc<Device>, own: PortAddress, inline: u32) -> Result<Self, Error> {
        let domain = ProtectionDomain::create(device)?;
        let completions = CompletionQueue::create(device, 64, 0)?;
        let receives = SharedReceiveQueue::create(&domain, 4, SLOT)?;
        let config =
            QueuePairConfig { depth: 8, segments: 2, inline, signal_every: 1, ..QueuePairConfig::default() };
        let near = QueuePair::create(&domain, &completions, &receives, own, config)?;
        let far = QueuePair::create(&domain, &completions, &receives, own, config)?;
        near.connect(&far.coordinates())?;
        far.connect(&near.coordinates())?;
        let atomic = device.limits().atomics != AtomicScope::None;
        let region =
            MemoryRegion::allocate(&domain, 4096, RemoteAccess { atomic, ..RemoteAccess::READ_WRITE })?;
        Ok(Self { near, far, region, receives, completions })
    }

    fn inline_is_right(&mut self, size: u32) -> Result<bool, Error> {
        let bytes: Vec<u8> = (0..size).map(|at| at as u8 ^ 0x5a).collect();
        let (head, tail) = bytes.split_at(size as usize / 3);
        let parts = [IoSlice::new(head), IoSlice::new(tail)];
        let send = Operation::Send { from: DataSource::Inline(&parts), immediate: None };
        let outcome = self.run(send, true)?;
        Ok(outcome.sent && outcome.received.is_some_and(|received| *received == bytes[..]))
    }

    fn write_immediate_is_right(&mut self) -> Result<bool, Error> {
        self.region.word(0)?.store(u64::from_ne_bytes(*b"written!"), SeqCst);
        let from = [self.region.segment(0, 8)?];
        let to = self.region.place().further(1024);
        let write = Operation::Write { from: DataSource::Regions(&from), to, immediate: Some(0x0102_0304) };
        let outcome = Self::run_on(&mut self.near, &self.completions, &self.receives, write, true)?;
        let there = self.region.word(1024)?.load(SeqCst).to_ne_bytes();
        let told = outcome.received.is_some_and(|received| {
            received.immediate() == Some(0x0102_0304) && received.written() == Some(8)
        });
        Ok(told && there == *b"written!")
    }

    fn atomics_are_right(&mut self) -> Result<bool, Error> {
        let at = self.region.place().further(2048);
        self.region.word(2048)?.store(u64::from(u32::MAX), SeqCst);
        // (expected, operand, old value, new value): a carry over 32 bits, a swap that matches, and one that does not.
        let steps: [(Option<u64>, u64, u64, u64); 3] = [
            (None, 2, 0xffff_ffff, 0x1_0000_0001),
            (Some(0x1_0000_0001), 7 << 40, 0x1_0000_0001, 7 << 40),
            (Some(1), 3, 7 << 40, 7 << 40),
        ];
        for (expected, number, before, after) in steps {
            let old = self.region.segment(0, 8)?;
            let operation = match expected {
                None => Operation::FetchAdd { old, at, add: number },
                Some(expected) => Operation::CompareSwap { old, at, expected, desired: number },
            };
            let outcome = Self::run_on(&mut self.near, &self.completions, &self.receives, operation, false)?;
            let words = (self.region.word(0)?.load(SeqCst), self.region.word(2048)?.load(SeqCst));
            if !outcome.sent || words != (before, after) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn run(&mut self, operation: Operation<'_>, receives: bool) -> Result<ProbeCompletions, Error> {
        Self::run_on(&mut self.near, &self.completions, &self.receives, operation, receives)
    }

    /// Posts an operation and waits for its completion, and for the receive completion if one is expected.
    fn run_on(
        pair: &mut QueuePair,
        completions: &CompletionQueue,
        queue: &Arc<SharedReceiveQueue>,
        operation: Operation<'_>,
        receives: bool,
    ) -> Result<ProbeCompletions, Error> {
        pair.post(&[WorkRequest::signalled(operation)])?;
        let (mut outcome, mut events) = (ProbeCompletions::default(), CompletionBuffer::new());
        loop {
            completions.arm()?;
            completions.poll(&mut events)?;
            for completion in events.drain() {
                if completion.outcome().is_err() {
                    return Ok(ProbeCompletions::default());
                }
                match completion.work() {
                    WorkId::Send { sequence } => {
                        pair.completed(sequence);
                        outcome.sent = true;
                    }
                    WorkId::Receive { .. } => outcome.received = queue.take(completion).ok(),
                }
            }
            if outcome.sent && (outcome.received.is_some() || !receives) {
                return Ok(outcome);
            }
            let mut waiting = [PollFd::from_borrowed_fd(completions.as_fd(), PollFlags::IN)];
            if !matches!(rustix::event::poll(&mut waiting, Some(&TIMEOUT)), Ok(1..)) {
                return Ok(ProbeCompletions::default());
            }
            completions.acknowledge()?;
        }
    }
}

impl Drop for LoopbackConnection {
    fn drop(&mut self) {
        // Fail both ends together, so that neither retransmits to one that is gone. Errors do not matter here.
        let _ = (self.near.fail(), self.far.fail());
    }
}
