//! The daemons' state for the two directions of a task's stream. Offsets count bytes from the start of the stream; its end counts
//! as one more.
//!
//! Invariant: `OutputWindow::forward` passes exactly the stream, without duplicates or gaps. `InputQueue` holds exactly what the client sent
//! and `ssi-init` has not accepted.

use crate::wire::{Chunk, FlowWindow};
use base::rope;
use base::stream::repeated;
use bytes::Buf;
use std::collections::VecDeque;

#[doc(hidden)]
pub use crate::compat::control_streams::*;

/// The offset just past the chunk.
pub fn end_offset(chunk: &Chunk) -> u64 {
    chunk.offset.saturating_add(chunk.data.len() as u64).saturating_add(u64::from(chunk.end))
}

/// The part of the chunk from `offset` on; `None` if there is nothing of it, or a gap before it.
fn rest_from(mut chunk: Chunk, offset: u64) -> Option<Chunk> {
    let known =
        repeated(offset, chunk.offset, chunk.data.len()).ok().filter(|_| offset < end_offset(&chunk))?;
    chunk.data.advance(known);
    chunk.offset = offset;
    Some(chunk)
}

/// Why a client's input cannot be taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InputError {
    /// The chunk starts beyond the next expected offset.
    #[error("input leaves a gap before offset {0}")]
    Gap(u64),
    /// The client has sent more than one window of unaccepted input.
    #[error("more than a window of input was sent without being accepted")]
    Window,
}

/// Input on its way to a task.
#[derive(Debug, Default)]
pub struct InputQueue {
    pieces: VecDeque<Chunk>,
    bytes: usize,
    next: Option<u64>,
    accepted: u64,
}

impl InputQueue {
    /// Takes a chunk from the client and returns its new part.
    ///
    /// # Errors
    /// The client has violated the protocol.
    pub fn offer(&mut self, chunk: Chunk) -> Result<Option<Chunk>, InputError> {
        // Bytes accepted under a previous daemon leave no gap, whether or not they are resent.
        let next = (*self.next.get_or_insert(chunk.offset)).max(self.accepted);
        if chunk.offset > next {
            return Err(InputError::Gap(chunk.offset));
        }
        let Some(new) = rest_from(chunk, next) else { return Ok(None) };
        // Allow the wide window: a new daemon does not yet know whether the task is wide, or what was accepted.
        if self.bytes + new.data.len() > FlowWindow::of(true, new.stream, next).bytes {
            return Err(InputError::Window);
        }
        // Retained data may live long, and must not pin a much larger message buffer.
        let new = Chunk { data: rope::compact(new.data), ..new };
        self.next = Some(end_offset(&new));
        self.bytes += new.data.len();
        self.pieces.push_back(new.clone());
        Ok(Some(new))
    }

    /// Records that `ssi-init` has accepted everything before `offset`. False if that was already known.
    pub fn accepted(&mut self, offset: u64) -> bool {
        let event = offset > self.accepted;
        self.accepted = self.accepted.max(offset);
        // Trim partly accepted chunks too, because the client counts its window in bytes.
        while self.pieces.front().is_some_and(|chunk| chunk.offset < self.accepted) {
            let Some(chunk) = self.pieces.pop_front() else { break };
            self.bytes -= chunk.data.len();
            if let Some(rest) = rest_from(chunk, self.accepted) {
                self.bytes += rest.data.len();
                self.pieces.push_front(rest);
            }
        }
        event
    }

    /// The offset up to which `ssi-init` has accepted input.
    pub fn mark(&self) -> u64 {
        self.accepted
    }

    /// The input that `ssi-init` has not accepted, in order.
    pub fn unaccepted(&self) -> impl Iterator<Item = &Chunk> {
        self.pieces.iter()
    }
}

/// Output on its way to the client.
#[derive(Clone, Copy, Debug, Default)]
pub struct OutputWindow {
    sent: u64,
    acknowledged: u64,
    /// One more than the offset of the last gap that was reported; 0 if there was none.
    gap: u64,
}

impl OutputWindow {
    /// True if bytes are missing before the chunk; reported once for each gap.
    pub fn misses(&mut self, chunk: &Chunk) -> bool {
        chunk.offset > self.sent && std::mem::replace(&mut self.gap, self.sent + 1) != self.sent + 1
    }

    /// The part of the chunk that the client was not sent yet; the caller sends it.
    pub fn forward(&mut self, chunk: Chunk) -> Option<Chunk> {
        let new = rest_from(chunk, self.sent)?;
        self.sent = end_offset(&new);
        Some(new)
    }

    /// The client has everything before `offset`.
    pub fn acknowledged(&mut self, offset: u64) {
        self.acknowledged = self.acknowledged.max(offset);
        self.sent = self.sent.max(offset);
    }

    /// The client is connected again and has this much: the next chunk it is sent starts there.
    pub fn resume(&mut self, offset: u64) {
        self.sent = offset;
        self.acknowledged = self.acknowledged.max(offset);
    }

    /// The number of bytes sent to the client.
    pub fn sent(&self) -> u64 {
        self.sent
    }

    /// The offset that the client has acknowledged.
    pub fn mark(&self) -> u64 {
        self.acknowledged
    }
}

/// The runner's flow control for output entering the channel to the home. Chunks that find it full are skipped; `ssi-init` still
/// has them.
///
/// Invariant: nothing passes after a hole. Later chunks are already in flight when `ssi-init` is asked to rewind.
#[derive(Clone, Copy, Debug, Default)]
pub struct OutputRelay {
    /// The offset of the first skipped chunk.
    hole: Option<u64>,
    /// `ssi-init` has been asked to resend the output from the first skipped chunk.
    is_rewound: bool,
    acknowledged: u64,
}

impl OutputRelay {
    /// True if the chunk at `offset` is to be sent.
    pub fn passes(&mut self, offset: u64, lane_is_full: bool) -> bool {
        if self.hole.is_some_and(|hole| offset > hole.max(self.acknowledged)) {
            return false;
        }
        (self.hole, self.is_rewound) = (lane_is_full.then_some(offset), false);
        !lane_is_full
    }

    /// Once the channel has room: the offset from which `ssi-init` must resend, once per hole.
    pub fn take_rewind(&mut self) -> Option<u64> {
        self.hole.filter(|_| !std::mem::replace(&mut self.is_rewound, true))
    }

    /// The client has everything before `offset`, which will not come again.
    pub fn acknowledged(&mut self, offset: u64) {
        self.acknowledged = self.acknowledged.max(offset);
    }

    /// Clears the hole, because the home has requested its own offset.
    pub fn resume(&mut self) {
        self.hole = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use proptest::prelude::*;

    fn piece(offset: u64, data: &[u8], end: bool) -> Chunk {
        Chunk { stream: 1, offset, data: Bytes::copy_from_slice(data), end }
    }

    #[test]
    fn pieces_that_cross_a_rewind_neither_pass_nor_move_the_hole() {
        let mut relay = OutputRelay::default();
        assert!(relay.passes(0, false) && !relay.passes(10, true));
        assert_eq!((relay.take_rewind(), relay.take_rewind()), (Some(10), None));
        assert!(!relay.passes(20, false) && !relay.passes(30, true));
        assert!(!relay.passes(10, true));
        assert_eq!(relay.take_rewind(), Some(10));
        assert!(relay.passes(10, false) && relay.passes(20, false));
        assert_eq!(relay.take_rewind(), None);
    }

    #[test]
    fn a_hole_in_what_the_client_has_already_is_not_waited_for() {
        let mut relay = OutputRelay::default();
        relay.acknowledged(25);
        assert!(!relay.passes(10, true) && !relay.passes(30, false));
        assert!(relay.passes(25, false));
    }

    /// A restarted daemon may learn the accepted offset before the sender retransmits those bytes; the retransmission must not count as a gap.
    #[test]
    fn what_was_accepted_and_comes_again_leaves_no_gap() {
        let mut input = InputQueue::default();
        assert!(input.accepted(20));
        assert_eq!(input.offer(piece(10, &[7; 10], false)), Ok(None));
        assert!(input.offer(piece(20, b"new", false)).is_ok_and(|new| new.is_some()));
    }

    #[test]
    fn input_is_held_until_accepted_and_never_twice() {
        let mut input = InputQueue::default();
        assert_eq!(input.offer(piece(0, b"abc", false)), Ok(Some(piece(0, b"abc", false))));
        assert_eq!(input.offer(piece(1, b"bcde", true)), Ok(Some(piece(3, b"de", true))));
        assert_eq!(input.offer(piece(5, b"", true)), Ok(None), "the end again");
        assert_eq!(input.offer(piece(9, b"x", false)), Err(InputError::Gap(9)));
        assert!(input.accepted(3) && !input.accepted(2));
        assert_eq!(input.unaccepted().cloned().collect::<Vec<_>>(), [piece(3, b"de", true)]);
        assert!(input.accepted(6));
        assert_eq!(input.unaccepted().count(), 0);
    }

    #[test]
    fn a_gap_in_the_output_is_noticed_once() {
        let mut output = OutputWindow::default();
        assert!(
            !output.misses(&piece(0, b"abc", false)) && output.forward(piece(0, b"abc", false)).is_some()
        );
        let late = piece(5, b"f", false);
        assert!(output.misses(&late) && !output.misses(&late) && output.forward(late).is_none());
        output.forward(piece(3, b"de", false));
        assert!(output.misses(&piece(9, b"x", false)), "another gap");
    }

    #[test]
    fn a_client_that_ignores_the_window_is_refused() {
        let mut input = InputQueue::default();
        assert!(input.offer(piece(0, &vec![0; FlowWindow::NARROW.bytes], false)).is_ok());
        assert_eq!(input.offer(piece(FlowWindow::NARROW.bytes as u64, b"x", false)), Err(InputError::Window));
    }

    #[test]
    fn a_window_opens_by_as_much_as_was_accepted() {
        let (mut input, half) = (InputQueue::default(), FlowWindow::NARROW.bytes / 2);
        assert!(input.offer(piece(0, &vec![0; FlowWindow::NARROW.bytes], false)).is_ok());
        assert!(input.accepted(half as u64));
        assert!(input.offer(piece(FlowWindow::NARROW.bytes as u64, &vec![1; half], true)).is_ok());
        assert_eq!(input.unaccepted().map(|chunk| chunk.data.len()).sum::<usize>(), FlowWindow::NARROW.bytes);
        assert!(input.accepted(u64::MAX - 1));
        assert_eq!((input.unaccepted().count(), input.bytes), (0, 0));
    }

    proptest! {
        #[test]
        fn output_is_the_stream_whatever_is_repeated_or_left_out(
            length in 0usize..300, cuts in prop::collection::vec((0usize..300, 0usize..80), 0..40)
        ) {
            let whole: Vec<u8> = (0..length).map(|n| n as u8).collect();
            let (mut output, mut received, mut ended) = (OutputWindow::default(), Vec::new(), false);
            let sequential = (0..=length).step_by(7).map(|start| (start, 50));
            for (start, size) in cuts.into_iter().chain(sequential) {
                let (start, stop) = (start.min(length), (start + size).min(length));
                let sent = piece(start as u64, &whole[start..stop.max(start)], stop == length);
                if let Some(new) = output.forward(sent) {
                    prop_assert!(!ended);
                    prop_assert_eq!(new.offset, received.len() as u64);
                    received.extend(new.data);
                    ended = new.end;
                }
            }
            prop_assert!(ended);
            prop_assert_eq!(received, whole);
            prop_assert_eq!(output.sent(), length as u64 + 1);
        }
    }
}
