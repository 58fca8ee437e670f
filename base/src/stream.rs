//! The core of every byte stream that outlives its connection: offsets, a window, and retention until acknowledged. Pure.
//!
//! ```text
//!        start                      end            start + window
//!  ......|==========================|..............|
//!  released       retained               room
//! ```
//!
//! A sender retains its bytes until they are acknowledged, and may send any of them again. A receiver drops what it has
//! already, by [`repeated`], and retains the rest until its reader has taken it. So the processes between the two keep
//! nothing, and may lose, repeat or reorder pieces.
//!
//! Invariant: a byte has the same offset at both ends, and is released only by its offset.

use crate::Rope;
use bytes::Bytes;
use std::ops::Range;

/// The bytes at these offsets are missing before a piece.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("bytes {0:?} are missing")]
pub struct Gap(pub Range<u64>);

/// How many of the `length` bytes at `offset` a receiver has already, if it has everything before `received`.
///
/// # Errors
/// The piece starts beyond `received`. It must be dropped, and the sender must go back.
pub fn repeated(received: u64, offset: u64, length: usize) -> Result<usize, Gap> {
    let behind = received.checked_sub(offset).ok_or(Gap(received..offset))?;
    Ok(behind.min(length as u64) as usize)
}

/// The offsets of the bytes that one end retains. [`Retained`] has the bytes in memory; a log keeps them in a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Offsets {
    start: u64,
    end: u64,
}

impl Offsets {
    /// A stream whose first `offset` bytes have been released.
    pub fn starting_at(offset: u64) -> Offsets {
        Offsets { start: offset, end: offset }
    }

    /// The offset of the first retained byte.
    pub fn start(self) -> u64 {
        self.start
    }

    /// The offset after the last byte so far.
    pub fn end(self) -> u64 {
        self.end
    }

    /// The number of retained bytes.
    pub fn count(self) -> u64 {
        self.end - self.start
    }

    /// How many more bytes a window of this size admits.
    pub fn room(self, window: u64) -> u64 {
        window.saturating_sub(self.count())
    }

    /// True if the stream can be repeated from `offset` on.
    pub fn reaches(self, offset: u64) -> bool {
        (self.start..=self.end).contains(&offset)
    }

    /// Adds `length` bytes at `offset`, in place of any that follow it.
    pub fn write_at(&mut self, offset: u64, length: usize) {
        debug_assert!(self.reaches(offset), "a stream has no gaps");
        self.end = offset + length as u64;
    }

    /// Gives up the bytes before `offset`, and returns their number. An earlier offset changes nothing, since
    /// acknowledgements may be reordered.
    pub fn release(&mut self, offset: u64) -> u64 {
        let released = offset.clamp(self.start, self.end) - self.start;
        self.start += released;
        released
    }
}

/// The part of a stream that one end still needs.
#[derive(Debug, Default)]
pub struct Retained {
    offsets: Offsets,
    bytes: Rope,
    is_finished: bool,
}

impl Retained {
    /// A stream whose first `offset` bytes have been released.
    pub fn starting_at(offset: u64) -> Retained {
        Retained { offsets: Offsets::starting_at(offset), ..Retained::default() }
    }

    /// The offset of the first retained byte.
    pub fn start(&self) -> u64 {
        self.offsets.start()
    }

    /// The offset after the last byte so far.
    pub fn end(&self) -> u64 {
        self.offsets.end()
    }

    /// The number of retained bytes.
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// True if all bytes so far have been released.
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// How many more bytes a window of this size admits.
    pub fn room(&self, window: usize) -> usize {
        if self.is_finished { 0 } else { self.offsets.room(window as u64) as usize }
    }

    /// Appends bytes at the sender, which has checked [`Retained::room`].
    pub fn push(&mut self, bytes: Bytes) {
        self.offsets.write_at(self.end(), bytes.len());
        self.bytes.push(bytes);
    }

    /// No more bytes will follow.
    pub fn finish(&mut self) {
        self.is_finished = true;
    }

    /// True if the stream ends at [`Retained::end`].
    pub fn is_finished(&self) -> bool {
        self.is_finished
    }

    /// Takes a piece at the receiver: its new bytes, as far as the window admits them. `is_last` counts only if all of
    /// the piece has arrived, because the sender repeats the rest.
    ///
    /// # Errors
    /// As [`repeated`].
    pub fn receive(&mut self, offset: u64, data: &Bytes, is_last: bool, window: usize) -> Result<(), Gap> {
        let new = data.slice(repeated(self.end(), offset, data.len())?..);
        self.push(new.slice(..new.len().min(self.room(window))));
        self.is_finished |= is_last && self.end() == offset + data.len() as u64;
        Ok(())
    }

    /// Drops the bytes before `offset`; see [`Offsets::release`].
    pub fn release(&mut self, offset: u64) {
        self.bytes.advance(self.offsets.release(offset) as usize);
    }

    /// At most `most` contiguous bytes from `offset` on; empty only at the end.
    ///
    /// # Panics
    /// The byte at `offset` has been released.
    pub fn piece(&self, offset: u64, most: usize) -> Bytes {
        let skipped = offset.checked_sub(self.start()).expect("released bytes are not asked for");
        self.bytes.piece(skipped as usize, most)
    }

    /// All bytes from `offset` on, as [`Retained::piece`] cuts them, each piece with its offset.
    pub fn pieces(&self, mut offset: u64, most: usize) -> impl Iterator<Item = (u64, Bytes)> {
        std::iter::from_fn(move || {
            let (start, piece) = (offset, self.piece(offset, most));
            offset += piece.len() as u64;
            (!piece.is_empty()).then_some((start, piece))
        })
    }

    /// The first contiguous bytes, without a copy.
    pub fn front(&self) -> &[u8] {
        self.bytes.front()
    }

    /// A copy of the retained bytes from `offset` on.
    pub fn copy_from(&self, offset: u64) -> Vec<u8> {
        self.bytes.to_vec().split_off((offset.clamp(self.start(), self.end()) - self.start()) as usize)
    }

    /// Replaces the retained bytes, for a receiver that edits the records which it has not delivered yet.
    pub fn replace(&mut self, bytes: &[u8]) {
        self.offsets.write_at(self.start(), bytes.len());
        self.bytes = Rope::default();
        self.bytes.extend(bytes);
    }
}

#[cfg(test)]
mod sim;
