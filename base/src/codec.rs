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

/// Bytes of the length in front.
const LENGTH_BYTES: usize = 4;
/// Bytes that are read at once, if no longer frame is expected.
const READ_BYTES: usize = 64 << 10;
/// Bytes that are read of what follows a longer one. That is likely to be another, whose beginning is copied to memory of its length.
const BEHIND_BYTES: usize = 1 << 10;

/// What a peer's bytes can be besides a frame.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The length in front is larger than any frame may be.
    #[error("a frame of {0} bytes is announced; the maximum is {FRAME_BYTES_MAX}")]
    TooLong(usize),
    /// The bytes are no message of the expected kind.
    #[error("a frame does not decode: {0}")]
    Malformed(#[from] prost::DecodeError),
}

/// The first frame that a client sends on a node's admin socket: which conversation follows.
#[derive(Clone, PartialEq, Message)]
pub struct ServiceHello {
    /// The conversation's name: `tasks`, ...
    #[prost(string, tag = "1")]
    pub service: String,
    /// The version of that conversation which the client speaks.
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

/// Adds the frame that carries `message` to `frames`. Long bytes that the message holds are not copied.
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

/// Takes bytes as they arrive and gives back whole messages. Pure: it does not know where the bytes come from.
///
/// What a message holds as [`Bytes`] stays where it was read. Invariant: `frames` or `arriving` is empty.
#[derive(Debug, Default)]
pub struct FrameReader {
    /// In front of them is a whole one.
    frames: Bytes,
    /// What has come since there was none.
    arriving: Vec<u8>,
    /// How long the last one was.
    last: usize,
}

/// How long the frame in front is, its length included; `None`: that has not come yet.
fn announced(bytes: &[u8]) -> Option<usize> {
    let length = u32::from_le_bytes(*bytes.first_chunk()?);
    Some(LENGTH_BYTES + length as usize)
}

impl FrameReader {
    /// Adds bytes as they came from the stream.
    pub fn push(&mut self, bytes: &[u8]) {
        self.put_back();
        self.arriving.extend_from_slice(bytes);
    }

    /// Lets `read` append bytes of the stream to those that have come, as far as there is capacity.
    pub fn fill<R>(&mut self, read: impl FnOnce(&mut Vec<u8>) -> R) -> R {
        self.put_back();
        let room = match announced(&self.arriving) {
            Some(length) if length > READ_BYTES => {
                length.min(LENGTH_BYTES + FRAME_BYTES_MAX).saturating_sub(self.arriving.len()) + BEHIND_BYTES
            }
            None if self.last > READ_BYTES => BEHIND_BYTES,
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
    /// [`FrameError`]: the stream cannot be read on; close it.
    #[allow(clippy::should_implement_trait, reason = "each call may ask for another kind of message")]
    pub fn next<M: Message + Default>(&mut self) -> Result<Option<M>, FrameError> {
        let bytes = if self.frames.is_empty() { &self.arriving[..] } else { &self.frames };
        let Some(length) = announced(bytes) else { return Ok(None) };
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
        if announced(&self.frames).is_none_or(|length| length > self.frames.len()) {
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
    struct Sample {
        #[prost(bytes = "vec", tag = "1")]
        body: Vec<u8>,
    }

    proptest! {
        #[test]
        fn frames_survive_any_cutting(bodies in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..50), 0..8), cut in 1usize..20) {
            let sent: Vec<Sample> = bodies.into_iter().map(|body| Sample { body }).collect();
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
                while let Some(sample) = reader.next::<Sample>().unwrap() {
                    received.push(sample);
                }
            }
            prop_assert_eq!(received, sent);
        }

        #[test]
        fn garbage_is_an_error_or_nothing(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let mut reader = FrameReader::default();
            reader.push(&bytes);
            while let Ok(Some(_)) = reader.next::<Sample>() {}
        }
    }
}
