//! Flow-control windows of task streams.
//!
//! ```text
//!  NARROW --the task is wide, and WIDE_FROM bytes have arrived--> WIDE
//! ```
//!
//! A narrow window reads little ahead of a command, and is cheap for thousands of ranks. But it holds only two chunks, so the
//! four processes that a stream passes would run in turn instead of in parallel. `ssi-init` decides which tasks are wide.
//!
//! Invariant: the receiver's credit follows the offset that it last acknowledged, and the sender's window the last
//! acknowledgement received. Windows never shrink, so a sender that has all acknowledgements never waits for one that is not due.

use super::CHANNEL;

/// The offset from which a stream counts as bulk.
pub const WIDE_FROM: u64 = 4 << 20;

/// A stream's flow-control limits, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlowWindow {
    /// The most unacknowledged data that the sender retains.
    pub bytes: usize,
    /// Data that may arrive before an acknowledgement is due, so that short output needs none.
    pub credit: usize,
    /// The largest chunk.
    pub piece: usize,
    /// The largest single read. A busy pipe is enlarged to this size.
    pub batch: usize,
}

impl FlowWindow {
    /// Every stream's initial window, and the only one that older versions support.
    pub const NARROW: FlowWindow =
        FlowWindow { bytes: 256 << 10, credit: 32 << 10, piece: 128 << 10, batch: 256 << 10 };
    /// For bulk data. A chunk and its envelope fit in one fabric frame, which avoids reassembly.
    pub const WIDE: FlowWindow = {
        let piece = 252 << 10;
        FlowWindow { bytes: 16 * piece, credit: 4 * piece, piece, batch: 4 * piece }
    };

    /// The window of a stream acknowledged up to `offset`; for `wide`, see `StartedTask::wide`. Signals and the terminal stay
    /// narrow, because data in flight is still shown after ^C.
    pub fn of(wide: bool, stream: u32, offset: u64) -> FlowWindow {
        if wide && stream <= CHANNEL && offset >= WIDE_FROM { FlowWindow::WIDE } else { FlowWindow::NARROW }
    }
}
