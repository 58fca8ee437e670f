//! The simulation's checker: the permitted memory contents, transfer results and arrival counts.

use crate::frame::ReplyStatus;
use crate::region::{Memory, Span};
use std::collections::HashSet;
use std::sync::Arc;

/// Bytes of the region, and of the guard behind it in the same memory.
pub const REGION_BYTES: usize = 4096;
pub const GUARD_BYTES: usize = 512;
/// The region is divided into cells of this size, each used by one transfer at a time.
pub const CELL_BYTES: usize = 512;
/// A byte value that must never reach the target's memory.
pub const BAD: u8 = 0xee;
/// The initial value of local buffers.
pub const BLANK: u8 = 0x11;

/// A set of byte values.
#[derive(Clone, Copy, Default)]
struct ByteSet([u64; 4]);

impl ByteSet {
    fn only(byte: u8) -> ByteSet {
        let mut bytes = ByteSet::default();
        bytes.add(byte);
        bytes
    }

    fn add(&mut self, byte: u8) {
        self.0[usize::from(byte >> 6)] |= 1 << (byte & 63);
    }

    fn has(&self, byte: u8) -> bool {
        self.0[usize::from(byte >> 6)] & 1 << (byte & 63) != 0
    }
}

/// The expected result of a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpectedResult {
    Good,
    Refused(ReplyStatus),
}

pub struct TransferRecord {
    pub write: bool,
    pub notify: bool,
    pub expected: ExpectedResult,
    /// The offset in the region.
    pub offset: usize,
    pub content: Vec<u8>,
    /// The transfer's buffer at the initiator.
    pub local: Span,
    pub spans: Vec<Span>,
    pub verdict: Option<ReplyStatus>,
    pub is_cancelled: bool,
    /// The contents of `local` when the transfer finished.
    after: Vec<u8>,
}

pub struct Checker {
    pub entries: Vec<TransferRecord>,
    /// The permitted values of each byte of the region.
    allowed: Vec<ByteSet>,
    theirs: Arc<Memory>,
    /// The transfers whose `Done` was sent: (slot, sequence).
    pub done: HashSet<(u16, u64)>,
    pub revocations: u32,
}

pub fn bytes(memory: &Arc<Memory>, offset: usize, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    Span::of(memory, offset, length).expect("within").copy_to(&mut bytes);
    bytes
}

fn gathered(spans: &[Span]) -> Vec<u8> {
    let parts: Vec<Vec<u8>> =
        spans.iter().map(|span| bytes(span.memory().0, span.memory().1, span.length())).collect();
    parts.concat()
}

impl Checker {
    pub fn new(theirs: Arc<Memory>) -> Checker {
        Checker {
            entries: Vec::new(),
            allowed: vec![ByteSet::only(0); REGION_BYTES],
            theirs,
            done: HashSet::new(),
            revocations: 0,
        }
    }

    pub fn is_cell_free(&self, cell: usize) -> bool {
        let there = |entry: &&TransferRecord| entry.offset / CELL_BYTES == cell && entry.verdict.is_none();
        !self.entries.iter().any(|entry| there(&entry))
    }

    /// Records a new transfer, and returns its ticket.
    pub fn begin(&mut self, entry: TransferRecord) -> u64 {
        if entry.write && entry.expected == ExpectedResult::Good {
            for (at, byte) in entry.content.iter().enumerate() {
                self.allowed[entry.offset + at].add(*byte);
            }
        }
        self.entries.push(entry);
        self.entries.len() as u64 - 1
    }

    /// Checks the result of a finished transfer.
    pub fn finish(&mut self, ticket: u64, verdict: ReplyStatus) -> Result<(), String> {
        let revoked = self.revocations > 0;
        let entry = self.entries.get_mut(ticket as usize).ok_or(format!("ticket {ticket} from nowhere"))?;
        if let Some(before) = entry.verdict.replace(verdict) {
            return Err(format!("ticket {ticket} finished as {before:?} and as {verdict:?}"));
        }
        let fits = match verdict {
            ReplyStatus::Answered => entry.expected == ExpectedResult::Good,
            ReplyStatus::Unheard => entry.is_cancelled,
            ReplyStatus::Revoked => revoked,
            _ => entry.expected == ExpectedResult::Refused(verdict),
        };
        if !fits {
            return Err(format!("ticket {ticket}, {:?}, finished as {verdict:?}", entry.expected));
        }
        entry.after = entry.local_bytes();
        if verdict == ReplyStatus::Answered {
            let there = bytes(&self.theirs, entry.offset, entry.content.len());
            let wanted = if entry.write { &entry.content } else { &gathered(&entry.spans) };
            if there != *wanted {
                return Err(format!("ticket {ticket} is done, but not all of it is there"));
            }
            if entry.write {
                for (at, byte) in entry.content.iter().enumerate() {
                    self.allowed[entry.offset + at] = ByteSet::only(*byte);
                }
            }
        }
        Ok(())
    }

    /// Records a revocation: from now on only new transfers may change the region.
    pub fn revoke(&mut self) {
        self.revocations += 1;
        let now = bytes(&self.theirs, 0, REGION_BYTES);
        self.allowed.iter_mut().zip(now).for_each(|(allowed, byte)| *allowed = ByteSet::only(byte));
    }

    /// Checks that the target's memory holds only permitted values.
    pub fn check_memory(&self) -> Result<(), String> {
        let now = bytes(&self.theirs, 0, REGION_BYTES + GUARD_BYTES);
        let wrong = self.allowed.iter().zip(&now).position(|(allowed, byte)| !allowed.has(*byte));
        if let Some(at) = wrong {
            return Err(format!("byte {at} is {}, which it may not be", now[at]));
        }
        let outside = now[REGION_BYTES..].iter().any(|byte| *byte != 0);
        if outside { Err("a byte behind the region has changed".into()) } else { Ok(()) }
    }

    /// The checks at the end of a simulation.
    pub fn check_end(&self, arrivals: u64) -> Result<(), String> {
        self.check_memory()?;
        let mut surely = 0;
        let mut perhaps = 0;
        for (ticket, entry) in self.entries.iter().enumerate() {
            let Some(verdict) = entry.verdict else { return Err(format!("ticket {ticket} never finished")) };
            if entry.local_bytes() != entry.after {
                return Err(format!("memory of ticket {ticket} changed after it was over"));
            }
            self.check_local(ticket, entry)?;
            match (verdict, entry.write && entry.notify) {
                (ReplyStatus::Answered, true) => surely += 1,
                (ReplyStatus::Unheard | ReplyStatus::Revoked, true) => {
                    perhaps += u64::from(entry.expected == ExpectedResult::Good);
                }
                _ => {}
            }
        }
        if (surely..=surely + perhaps).contains(&arrivals) {
            return Ok(());
        }
        Err(format!("{arrivals} arrivals, but {surely} notifying writes (and perhaps {perhaps})"))
    }

    /// Checks that a read has changed nothing outside its spans.
    fn check_local(&self, ticket: usize, entry: &TransferRecord) -> Result<(), String> {
        if entry.write {
            return Ok(());
        }
        let mut now = entry.after.clone();
        for span in &entry.spans {
            let at = span.memory().1 - entry.local.memory().1;
            now[at..at + span.length()].fill(BLANK);
        }
        let untouched = now.iter().all(|byte| *byte == BLANK);
        if untouched { Ok(()) } else { Err(format!("ticket {ticket} read beside its pieces")) }
    }
}

impl TransferRecord {
    pub fn new(
        write: bool,
        offset: usize,
        content: Vec<u8>,
        local: Span,
        spans: Vec<Span>,
    ) -> TransferRecord {
        TransferRecord {
            write,
            notify: false,
            expected: ExpectedResult::Good,
            offset,
            content,
            local,
            spans,
            verdict: None,
            is_cancelled: false,
            after: Vec::new(),
        }
    }

    fn local_bytes(&self) -> Vec<u8> {
        gathered(std::slice::from_ref(&self.local))
    }
}
