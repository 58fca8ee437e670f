//! How much of a stream may be under way.
//!
//! ```text
//!  NARROW --its task is wide, and WIDE_FROM bytes have arrived--> WIDE
//! ```
//!
//! A narrow window reads little ahead of a command, and costs little for each of thousands of ranks. But it holds two pieces, and a stream passes
//! four processes: they would work by turns. `ssi-init` decides which tasks are wide.
//!
//! Invariant: the receiver's credit is that of the offset which it told last, and the sender's window that of the offset which it heard last. Windows
//! never shrink. So a sender who has heard all never waits for an acknowledgement that is not due.

use super::CHANNEL;

/// A stream of which so much has arrived is likely to go on.
pub const WIDE_FROM: u64 = 4 << 20;

/// The measures of a stream, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    /// What its sender keeps until it is acknowledged, at most.
    pub bytes: usize,
    /// What may arrive without the sender being told: a command that says little costs no acknowledgement.
    pub credit: usize,
    /// One [`Piece`](super::Piece), at most.
    pub piece: usize,
    /// What is read at once, at most. A pipe that carries much is made to hold that.
    pub batch: usize,
}

impl Window {
    /// What every stream begins with, and all that earlier versions know.
    pub const NARROW: Window =
        Window { bytes: 256 << 10, credit: 32 << 10, piece: 128 << 10, batch: 256 << 10 };
    /// For bulk. A piece and its message fit into one frame of the fabric, so nobody has to put them together.
    pub const WIDE: Window = {
        let piece = 252 << 10;
        Window { bytes: 16 * piece, credit: 4 * piece, piece, batch: 4 * piece }
    };

    /// That of a stream which is acknowledged up to `offset`; `wide`: see [`Started::wide`](super::Started::wide). Signals and the terminal stay narrow:
    /// whatever is under way is still shown after ^C.
    pub fn of(wide: bool, stream: u32, offset: u64) -> Window {
        if wide && stream <= CHANNEL && offset >= WIDE_FROM { Window::WIDE } else { Window::NARROW }
    }
}
