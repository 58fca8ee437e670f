//! Frames on a byte stream: a length (u32, little-endian), then one tagged message of that many bytes.
//!
//! ```text
//!  0        4                4 + length
//!  | length | message ...    |
//! ```

use crate::Rope;
use crate::limits::FRAME_BYTES_MAX;
use crate::rope::take_read;
use bytes::{BufMut, Bytes};
use prost::Message;

/// Size of the length prefix.
const LENGTH_BYTES: usize = 4;
/// The default read size, unless a longer frame is expected.
const READ_BYTES: usize = 64 << 10;
/// How many bytes to read past the end of a long frame. Kept small: the next frame is probably long too, and whatever is read of it must be copied to
/// a buffer of its own.
const LOOKAHEAD_BYTES: usize = 1 << 10;

/// Invalid framing from a peer.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The length prefix exceeds the maximum frame size.
    #[error("a frame of {0} bytes is announced; the maximum is {FRAME_BYTES_MAX}")]
    TooLong(usize),
    /// The payload does not decode as the expected message.
    #[error("a frame does not decode: {0}")]
    Malformed(#[from] prost::DecodeError),
}

/// A client's first frame on a node's admin socket, which selects the service.
#[derive(Clone, PartialEq, Message)]
pub struct ServiceHello {
    /// The service's name, such as `tasks`.
    #[prost(string, tag = "1")]
    pub service: String,
    /// The client's version of that service's protocol.
    #[prost(uint32, tag = "2")]
    pub version: u32,
}

/// The frame that carries `message`.
pub fn encode_frame<M: Message>(message: &M) -> Vec<u8> {
    let length = length_of(message);
    let mut frame = Vec::with_capacity(LENGTH_BYTES + length);
    put_frame(&mut frame, length, message);
    frame
}

/// Appends the frame that carries `message` to `frames`. Large `Bytes` fields are not copied.
pub fn push_frame<M: Message>(frames: &mut Rope, message: &M) {
    put_frame(frames, length_of(message), message);
}

fn length_of(message: &impl Message) -> usize {
    let length = message.encoded_len();
    assert!(length <= FRAME_BYTES_MAX, "the sender keeps its messages within FRAME_BYTES_MAX");
    length
}

fn put_frame(buffer: &mut impl BufMut, length: usize, message: &impl Message) {
    buffer.put_u32_le(length as u32);
    message.encode(buffer).expect("it grows");
}

/// An incremental frame decoder: takes bytes as they arrive and yields whole messages. It does no I/O.
///
/// A message's [`Bytes`] fields point into the read buffer. Invariant: `frames` or `arriving` is empty.
#[derive(Debug, Default)]
pub struct FrameReader {
    /// Buffered bytes that start with a complete frame.
    frames: Bytes,
    /// The read buffer, used while `frames` is empty.
    arriving: Vec<u8>,
    /// Length of the last frame.
    last: usize,
}

/// The length of the first frame including its prefix; `None` if the prefix is incomplete.
fn frame_length(bytes: &[u8]) -> Option<usize> {
    let length = u32::from_le_bytes(*bytes.first_chunk()?);
    Some(LENGTH_BYTES + length as usize)
}

impl FrameReader {
    /// Adds bytes as they came from the stream.
    pub fn push(&mut self, bytes: &[u8]) {
        self.put_back();
        self.arriving.extend_from_slice(bytes);
    }

    /// Reserves buffer space and lets `read` append to it, up to its capacity.
    pub fn fill<R>(&mut self, read: impl FnOnce(&mut Vec<u8>) -> R) -> R {
        self.put_back();
        let room = match frame_length(&self.arriving) {
            Some(length) if length > READ_BYTES => {
                length.min(LENGTH_BYTES + FRAME_BYTES_MAX).saturating_sub(self.arriving.len())
                    + LOOKAHEAD_BYTES
            }
            None if self.last > READ_BYTES => LOOKAHEAD_BYTES,
            _ => READ_BYTES,
        };
        self.arriving.reserve_exact(room);
        read(&mut self.arriving)
    }

    /// True if the last [`FrameReader::fill`] has used all capacity: there may be more to read.
    pub fn is_full(&self) -> bool {
        self.arriving.len() == self.arriving.capacity()
    }

    fn put_back(&mut self) {
        if !self.frames.is_empty() {
            self.arriving.extend_from_slice(&std::mem::take(&mut self.frames));
        }
    }

    /// The next whole message, `None` while it is incomplete.
    ///
    /// # Errors
    /// [`FrameError`]: the stream is corrupt and must be closed.
    #[allow(clippy::should_implement_trait, reason = "each call may ask for another kind of message")]
    pub fn next<M: Message + Default>(&mut self) -> Result<Option<M>, FrameError> {
        let bytes = if self.frames.is_empty() { &self.arriving[..] } else { &self.frames };
        let Some(length) = frame_length(bytes) else { return Ok(None) };
        if length > LENGTH_BYTES + FRAME_BYTES_MAX {
            return Err(FrameError::TooLong(length - LENGTH_BYTES));
        }
        if bytes.len() < length {
            return Ok(None);
        }
        if self.frames.is_empty() {
            self.frames = take_read(&mut self.arriving);
        }
        self.last = length;
        let frame = self.frames.split_to(length);
        if frame_length(&self.frames).is_none_or(|length| length > self.frames.len()) {
            self.put_back();
        }
        Ok(Some(M::decode(frame.slice(LENGTH_BYTES..))?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[derive(Clone, PartialEq, Message)]
    struct SampleMessage {
        #[prost(bytes = "vec", tag = "1")]
        body: Vec<u8>,
    }

    proptest! {
        #[test]
        fn frames_survive_any_cutting(bodies in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..50), 0..8), cut in 1usize..20) {
            let sent: Vec<SampleMessage> = bodies.into_iter().map(|body| SampleMessage { body }).collect();
            let mut frames = Rope::default();
            sent.iter().for_each(|sample| push_frame(&mut frames, sample));
            let stream: Vec<u8> = sent.iter().flat_map(encode_frame).collect();
            prop_assert_eq!(frames.to_vec(), &stream[..]);
            let mut reader = FrameReader::default();
            let mut received = Vec::new();
            for (turn, piece) in stream.chunks(cut).enumerate() {
                match turn % 2 {
                    0 => reader.push(piece),
                    _ => reader.fill(|buffer| buffer.extend_from_slice(piece)),
                }
                while let Some(sample) = reader.next::<SampleMessage>().unwrap() {
                    received.push(sample);
                }
            }
            prop_assert_eq!(received, sent);
        }

        #[test]
        fn garbage_is_an_error_or_nothing(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let mut reader = FrameReader::default();
            reader.push(&bytes);
            while let Ok(Some(_)) = reader.next::<SampleMessage>() {}
        }
    }
}
