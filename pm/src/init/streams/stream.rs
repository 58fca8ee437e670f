//! The two directions of a task's stream: the stream core, with the windows and messages of `wire`. Pure.
//!
//! ```text
//!  Output   acknowledged ......... sent ......... read from the task
//!           |  kept, sent to the daemon | kept      |   at most a window is kept
//!  Input    accepted ............ received
//!           |  kept, not yet written to the task    |   the client may drop what is accepted
//! ```

use crate::wire::migration::StreamState;
use crate::wire::{Chunk, FlowWindow, StreamOffset};
use base::stream::Retained;
use bytes::Bytes;

fn resumed(offset: u64, has_ended: bool) -> Retained {
    let mut kept = Retained::starting_at(offset);
    if has_ended {
        kept.finish();
    }
    kept
}

/// An output stream, from the task to its client.
#[derive(Debug)]
pub struct OutputStream {
    stream: u32,
    wide: bool,
    kept: Retained,
    sent: u64,
    end_sent: bool,
}

impl OutputStream {
    /// An empty stream with this number.
    pub fn new(stream: u32) -> OutputStream {
        OutputStream { stream, wide: false, kept: Retained::default(), sent: 0, end_sent: false }
    }

    /// The stream that [`OutputStream::save`] described, without its bytes.
    pub fn resumed(state: &StreamState) -> OutputStream {
        let (kept, sent) = (resumed(state.acknowledged, state.ended), state.acknowledged);
        OutputStream { kept, sent, ..OutputStream::new(state.output()) }
    }

    /// Saves the stream's state for another node, and returns the retained bytes.
    pub fn save(&self, state: &mut StreamState) -> Vec<Chunk> {
        (state.output, state.acknowledged, state.ended) =
            (Some(self.stream), self.kept.start(), self.kept.is_finished());
        let pieces = self.kept.pieces(self.kept.start(), FlowWindow::NARROW.piece);
        pieces.map(|(_, data)| Chunk { stream: self.stream, data, ..Chunk::default() }).collect()
    }

    /// The stream number.
    pub fn number(&self) -> u32 {
        self.stream
    }

    /// Enables the wide window.
    pub fn widen(&mut self) {
        self.wide = true;
    }

    /// The current window.
    pub fn window(&self) -> FlowWindow {
        FlowWindow::of(self.wide, self.stream, self.kept.start())
    }

    /// How many bytes may be read from the task now.
    pub fn room(&self) -> usize {
        self.kept.room(self.window().bytes)
    }

    /// Appends the task's output.
    pub fn push(&mut self, bytes: Bytes) {
        self.kept.push(bytes);
    }

    /// The task will write no more.
    pub fn finish(&mut self) {
        self.kept.finish();
    }

    /// True if only end of file remains to be sent.
    pub fn only_ends(&self) -> bool {
        self.kept.is_finished() && !self.end_sent && self.sent == self.length()
    }

    /// The number of bytes read from the task.
    pub fn length(&self) -> u64 {
        self.kept.end()
    }

    /// The number of bytes that the client has acknowledged.
    pub fn acknowledged(&self) -> u64 {
        self.kept.start()
    }

    /// The next chunk not yet sent to this daemon.
    pub fn next_chunk(&mut self) -> Option<Chunk> {
        let data = self.kept.piece(self.sent, self.window().piece);
        let offset = self.sent;
        let behind = offset + data.len() as u64;
        let is_end = self.kept.is_finished() && behind == self.length() && !self.end_sent;
        if data.is_empty() && !is_end {
            return None;
        }
        self.sent = behind;
        self.end_sent |= is_end;
        Some(Chunk { stream: self.stream, offset, data, end: is_end })
    }

    /// The client has everything up to `offset`.
    pub fn acknowledge(&mut self, offset: u64) {
        self.kept.release(offset);
        self.sent = self.sent.max(self.kept.start());
    }

    /// Resends the retained bytes from `offset` on.
    pub fn rewind(&mut self, offset: u64) {
        self.sent = offset.clamp(self.kept.start(), self.length());
        self.end_sent = false;
    }
}

/// An input stream, from the client to the task.
#[derive(Debug)]
pub struct InputStream {
    stream: u32,
    wide: bool,
    /// It starts after the accepted bytes.
    kept: Retained,
    /// The accepted bytes that were written to the task.
    written: u64,
    /// The offset last acknowledged to the client.
    acknowledged: u64,
    /// An acknowledgement is due at once.
    is_urgent: bool,
    closed: bool,
    broken: bool,
}

impl InputStream {
    /// An empty stream with this number.
    pub fn new(stream: u32) -> InputStream {
        InputStream {
            stream,
            wide: false,
            kept: Retained::default(),
            written: 0,
            acknowledged: 0,
            is_urgent: false,
            closed: false,
            broken: false,
        }
    }

    /// Enables the wide window.
    pub fn widen(&mut self) {
        self.wide = true;
    }

    /// The current window.
    pub fn window(&self) -> FlowWindow {
        FlowWindow::of(self.wide, self.stream, self.kept.start())
    }

    /// The stream that [`InputStream::save`] described. The home node sends again what was not accepted.
    pub fn resumed(state: &StreamState) -> InputStream {
        let StreamState { accepted, written, closed, broken, .. } = *state;
        InputStream {
            kept: resumed(accepted, closed),
            written,
            closed,
            broken,
            ..InputStream::new(state.input())
        }
    }

    /// Saves the stream's state for another node.
    pub fn save(&self, state: &mut StreamState) {
        (state.input, state.accepted, state.written) = (Some(self.stream), self.kept.start(), self.written);
        (state.closed, state.broken) = (self.closed, self.broken);
    }

    /// The number of bytes received from the client.
    pub fn received(&self) -> u64 {
        self.kept.end()
    }

    /// Appends the chunk's new bytes. Duplicates, bytes after a gap and bytes beyond the window are dropped; the client then gets
    /// the accepted offset and resends from there.
    pub fn push(&mut self, chunk: &Chunk) {
        if chunk.offset != self.received() {
            self.acknowledged = 0;
        }
        let window = if self.broken { usize::MAX } else { self.window().bytes };
        if self.kept.receive(chunk.offset, &chunk.data, chunk.end, window).is_ok() && self.broken {
            self.discard();
        }
    }

    /// The next bytes to write to the task.
    pub fn next_bytes(&self) -> &[u8] {
        self.kept.front()
    }

    /// All pending bytes, for a consumer of whole records.
    pub fn rest(&self) -> Vec<u8> {
        self.kept.copy_from(0)
    }

    /// Replaces the pending bytes.
    pub fn replace_rest(&mut self, bytes: &[u8]) {
        self.kept.replace(bytes);
    }

    /// Advances past `n` written bytes.
    pub fn wrote(&mut self, n: usize) {
        self.kept.release(self.kept.start() + n as u64);
        self.written = self.kept.start();
    }

    /// How much of the stream was written into the task.
    pub fn written(&self) -> u64 {
        self.written
    }

    /// Accepts and discards pending and future input, because the reader is gone.
    pub fn discard(&mut self) {
        self.kept.release(self.kept.end());
        self.broken = true;
    }

    /// True after [`InputStream::discard`].
    pub fn is_broken(&self) -> bool {
        self.broken
    }

    /// True, once, when the whole stream has been written and the caller should close the descriptor.
    pub fn take_end(&mut self) -> bool {
        let now = self.kept.is_finished() && self.kept.is_empty() && !self.closed;
        self.closed |= now;
        now
    }

    /// Makes the next acknowledgement due at once.
    pub fn request_ack(&mut self) {
        self.is_urgent = true;
    }

    /// The accepted offset, if an acknowledgement is due.
    pub fn take_ack(&mut self) -> Option<StreamOffset> {
        let credit = FlowWindow::of(self.wide, self.stream, self.acknowledged).credit;
        let is_due = self.is_urgent || self.kept.start() - self.acknowledged >= credit as u64;
        is_due.then(|| {
            (self.acknowledged, self.is_urgent) = (self.kept.start(), false);
            self.mark()
        })
    }

    /// How far the stream was accepted; its end counts as one more.
    pub fn mark(&self) -> StreamOffset {
        StreamOffset { stream: self.stream, offset: self.kept.start() + u64::from(self.closed) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{TERMINAL, WIDE_FROM};
    use proptest::prelude::*;

    #[test]
    fn a_new_daemon_hears_everything_that_was_not_acknowledged_once_more() {
        let mut output = OutputStream::new(1);
        output.push("hello world".into());
        assert_eq!(output.next_chunk().unwrap().data, b"hello world"[..]);
        assert_eq!(output.next_chunk(), None);
        output.acknowledge(6);
        output.finish();
        output.rewind(0);
        let chunk = output.next_chunk().unwrap();
        assert_eq!((chunk.offset, &chunk.data[..], chunk.end), (6, &b"world"[..], true));
        assert_eq!(output.next_chunk(), None);
        output.acknowledge(12);
        output.rewind(0);
        assert_eq!(
            output.next_chunk().unwrap(),
            Chunk { stream: 1, offset: 11, data: Bytes::new(), end: true }
        );
    }

    #[test]
    fn a_full_window_stops_reading_until_it_is_acknowledged() {
        let mut output = OutputStream::new(1);
        output.push(vec![7; FlowWindow::NARROW.bytes].into());
        assert_eq!(output.room(), 0);
        output.acknowledge(10);
        assert_eq!(output.room(), 10);
    }

    #[test]
    fn input_with_a_gap_or_beyond_the_window_is_not_taken() {
        let mut input = InputStream::new(0);
        input.push(&Chunk { stream: 0, offset: 5, data: Bytes::from_static(b"x"), end: true });
        assert_eq!(input.next_bytes(), b"");
        let much = vec![1; FlowWindow::NARROW.bytes + 9];
        input.push(&Chunk { stream: 0, offset: 0, data: much.into(), end: true });
        input.wrote(FlowWindow::NARROW.bytes);
        assert!(!input.take_end(), "nine bytes and the end have to come again");
        assert_eq!(input.mark().offset, FlowWindow::NARROW.bytes as u64);
    }

    #[test]
    fn what_is_accepted_is_told_when_it_is_worth_a_message_and_to_whoever_sends_it_again() {
        let (mut input, credit) = (InputStream::new(0), FlowWindow::NARROW.credit);
        let chunk = |offset: usize| Chunk {
            stream: 0,
            offset: offset as u64,
            data: vec![1; credit / 2].into(),
            end: false,
        };
        let mut send = |offset| {
            input.push(&chunk(offset));
            input.wrote(input.next_bytes().len());
            input.take_ack().map(|mark| mark.offset as usize)
        };
        assert_eq!((send(0), send(credit / 2), send(credit)), (None, Some(credit), None));
        assert_eq!(send(credit), Some(credit / 2 * 3), "its sender has not heard of it");
    }

    #[test]
    fn a_stream_that_nobody_reads_swallows_everything() {
        let mut input = InputStream::new(0);
        input.push(&Chunk { stream: 0, offset: 0, data: Bytes::from_static(b"abc"), end: false });
        input.discard();
        input.push(&Chunk { stream: 0, offset: 3, data: Bytes::from_static(b"de"), end: true });
        assert!(input.take_end());
        assert_eq!(input.mark().offset, 6);
    }

    #[test]
    fn only_bulk_of_a_wide_task_gets_a_wide_window() {
        let room = |stream, wide, arrived: u64| {
            let mut output = OutputStream { wide, ..OutputStream::new(stream) };
            output.push(vec![0; arrived as usize].into());
            output.acknowledge(arrived);
            output.room()
        };
        assert_eq!(room(1, true, WIDE_FROM), FlowWindow::WIDE.bytes);
        let others =
            [room(1, true, WIDE_FROM - 1), room(1, false, WIDE_FROM), room(TERMINAL, true, WIDE_FROM)];
        assert_eq!(others, [FlowWindow::NARROW.bytes; 3]);
    }

    proptest! {
        #[test]
        fn sender_and_receiver_never_wait_for_each_other_while_the_window_widens(
            steps in prop::collection::vec((20_000usize..300_000, 20_000usize..300_000), 1..8),
        ) {
            let (mut sender, mut receiver) = (OutputStream::new(0), InputStream::new(0));
            sender.widen();
            receiver.widen();
            let zeros = Bytes::from(vec![0; 300_000]);
            for (offered, taken) in steps.into_iter().cycle().take(600) {
                sender.push(zeros.slice(..offered.min(sender.room())));
                std::iter::from_fn(|| sender.next_chunk()).for_each(|chunk| receiver.push(&chunk));
                prop_assert_eq!(receiver.received(), sender.length());
                prop_assert!(!receiver.kept.is_empty());
                receiver.wrote(taken.min(receiver.kept.len()));
                receiver.take_ack().into_iter().for_each(|mark| sender.acknowledge(mark.offset));
            }
            prop_assert_eq!(sender.window(), FlowWindow::WIDE);
        }

        #[test]
        fn input_arrives_whole_however_often_it_is_repeated(
            data in prop::collection::vec(any::<u8>(), 0..200),
            cuts in prop::collection::vec((0usize..200, 0usize..60), 0..40),
        ) {
            let (mut input, mut written) = (InputStream::new(0), Vec::new());
            let whole = Chunk { stream: 0, offset: 0, data: data.clone().into(), end: true };
            let chunks = cuts.into_iter().map(|(at, len)| {
                let at = at.min(data.len());
                let end = data.len().min(at + len);
                Chunk { stream: 0, offset: at as u64, data: Bytes::copy_from_slice(&data[at..end]), end: end == data.len() }
            });
            for chunk in chunks.chain([whole]) {
                input.push(&chunk);
                let n = input.next_bytes().len().div_ceil(2);
                written.extend_from_slice(&input.next_bytes()[..n]);
                input.wrote(n);
            }
            while !input.next_bytes().is_empty() {
                let n = input.next_bytes().len();
                written.extend_from_slice(input.next_bytes());
                input.wrote(n);
            }
            prop_assert_eq!(written, data.clone());
            prop_assert!(input.take_end());
            prop_assert_eq!(input.mark().offset, data.len() as u64 + 1);
        }
    }
}
