//! A byte queue that holds large buffers by reference and copies only small ones.
//!
//! ```text
//!  | part ........ | part | open: small pieces, copied back to back |
//!  ^ advance: drops consumed bytes
//! ```
//!
//! A large stream passes through several processes, and each copy costs as much as a system call. So large [`Bytes`] are passed
//! on by reference, and a message that contains them is encoded around them.
#![allow(unsafe_code)]

use bytes::buf::UninitSlice;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use std::collections::VecDeque;
use std::io::IoSlice;

/// The smallest buffer that is held by reference. A reference keeps its whole allocation alive.
const PART_BYTES_MIN: usize = 16 << 10;
/// Parts that are written with one system call.
const SLICES_MAX: usize = 16;

/// Takes the bytes read into `buffer`. A large buffer is moved out; a small one is copied and kept for reuse. Either way the
/// result holds no spare capacity.
pub fn take_read(buffer: &mut Vec<u8>) -> Bytes {
    if buffer.len() >= PART_BYTES_MIN {
        // The allocator shrinks the buffer in place.
        return std::mem::take(buffer).into_boxed_slice().into();
    }
    let read = Bytes::copy_from_slice(buffer);
    buffer.clear();
    read
}

/// Copies small `bytes`, so that keeping them does not pin a large allocation.
pub fn compact(bytes: Bytes) -> Bytes {
    if bytes.len() < PART_BYTES_MIN { Bytes::copy_from_slice(&bytes) } else { bytes }
}

/// A byte queue of shared parts, followed by one growable buffer.
#[derive(Debug, Default)]
pub struct Rope {
    parts: VecDeque<Bytes>,
    /// Bytes in `parts`.
    held: usize,
    open: BytesMut,
}

impl Rope {
    /// The number of bytes.
    pub fn len(&self) -> usize {
        self.held + self.open.len()
    }

    /// True if the rope holds no bytes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Appends `bytes`, copying them only if they are few.
    pub fn push(&mut self, bytes: Bytes) {
        if bytes.len() < PART_BYTES_MIN {
            return self.open.extend_from_slice(&bytes);
        }
        self.close();
        self.add(bytes);
    }

    /// Appends a copy of `bytes`.
    pub fn extend(&mut self, bytes: &[u8]) {
        self.open.extend_from_slice(bytes);
    }

    /// Appends all of `other`.
    pub fn append(&mut self, other: Rope) {
        if self.is_empty() {
            *self = other;
            return;
        }
        other.parts.into_iter().for_each(|part| self.push(part));
        self.push(other.open.freeze());
    }

    fn add(&mut self, part: Bytes) {
        self.held += part.len();
        self.parts.push_back(part);
    }

    /// Freezes the growable tail buffer (`open`) and appends it to `parts`.
    fn close(&mut self) {
        if !self.open.is_empty() {
            let open = self.open.split().freeze();
            self.add(open);
        }
    }

    /// Drops the first `n` bytes, or all if there are fewer.
    pub fn advance(&mut self, mut n: usize) {
        while n > 0
            && let Some(part) = self.parts.front_mut()
        {
            let dropped = part.len().min(n);
            part.advance(dropped);
            if part.is_empty() {
                self.parts.pop_front();
            }
            (n, self.held) = (n - dropped, self.held - dropped);
        }
        self.open.advance(self.open.len().min(n));
    }

    /// The first contiguous chunk.
    pub fn front(&self) -> &[u8] {
        self.parts.front().map_or(&self.open, |part| part)
    }

    /// Copies all bytes into one vector.
    pub fn to_vec(&self) -> Vec<u8> {
        let mut all = Vec::with_capacity(self.len());
        self.parts.iter().for_each(|part| all.extend_from_slice(part));
        all.extend_from_slice(&self.open);
        all
    }

    /// The first chunks, for one vectored write.
    pub fn slices(&self) -> Vec<IoSlice<'_>> {
        let parts = self.parts.iter().map(|part| &part[..]);
        parts.chain([&self.open[..]]).take(SLICES_MAX).map(IoSlice::new).collect()
    }

    /// A contiguous run of at most `most` bytes from offset `from`; empty only past the end. Only bytes of the open buffer are
    /// copied.
    pub fn piece(&self, mut from: usize, most: usize) -> Bytes {
        for part in &self.parts {
            match from.checked_sub(part.len()) {
                Some(rest) => from = rest,
                None => return part.slice(from..part.len().min(from + most)),
            }
        }
        let rest = self.open.get(from..).unwrap_or_default();
        Bytes::copy_from_slice(&rest[..rest.len().min(most)])
    }
}

// SAFETY: all memory that is handed out or taken is that of a BytesMut, which keeps the contract.
unsafe impl BufMut for Rope {
    fn remaining_mut(&self) -> usize {
        self.open.remaining_mut()
    }

    unsafe fn advance_mut(&mut self, n: usize) {
        // SAFETY: the caller has written `n` bytes to the slice from `chunk_mut`, which belongs to `open`.
        unsafe { self.open.advance_mut(n) }
    }

    fn chunk_mut(&mut self) -> &mut UninitSlice {
        self.open.chunk_mut()
    }

    fn put<T: Buf>(&mut self, mut source: T) {
        match source.remaining() {
            // `copy_to_bytes` does not copy if the source is `Bytes`, which is the type of large message fields.
            length @ PART_BYTES_MIN.. => self.push(source.copy_to_bytes(length)),
            _ => self.open.put(source),
        }
    }

    fn put_slice(&mut self, bytes: &[u8]) {
        self.extend(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn long_bytes_are_held_and_short_ones_copied() {
        let (long, short) = (Bytes::from(vec![1; PART_BYTES_MIN]), Bytes::from(vec![2; 3]));
        let mut rope = Rope::default();
        rope.put(&short[..]);
        rope.put(long.clone());
        rope.put(short.clone());
        assert_eq!(rope.to_vec(), [&short[..], &long, &short].concat());
        assert_eq!(rope.piece(3, usize::MAX).as_ptr(), long.as_ptr(), "the same memory");
        rope.advance(4);
        assert_eq!(rope.front().as_ptr(), long[1..].as_ptr());
    }

    proptest! {
        #[test]
        fn a_rope_is_a_queue_of_bytes(
            steps in prop::collection::vec((any::<u8>(), 0..3 * PART_BYTES_MIN, 0..4 * PART_BYTES_MIN), 0..12)
        ) {
            let (mut rope, mut expected) = (Rope::default(), Vec::new());
            for (byte, pushed, dropped) in steps {
                rope.push(vec![byte; pushed].into());
                expected.extend(vec![byte; pushed]);
                let from = dropped.min(expected.len());
                let piece = rope.piece(from, 100);
                prop_assert!(expected[from..].starts_with(&piece));
                prop_assert_eq!(piece.is_empty(), from == expected.len());
                rope.advance(dropped);
                expected.drain(..from);
                prop_assert_eq!(rope.len(), expected.len());
                prop_assert!(expected.starts_with(rope.front()));
            }
            let mut copy = Rope::default();
            copy.append(rope);
            prop_assert_eq!(copy.to_vec(), expected);
        }
    }
}
