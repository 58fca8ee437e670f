//! A link's send buffer: copied bytes, interleaved with references to large payloads.
//!
//! Invariant: `parts` covers every unsent byte of `copied`, in order, and no part is empty.

use super::sys::{GATHER_MAX, IoVector, SendSlice};
use crate::region::Span;
use bytes::{Buf, Bytes};
use std::collections::VecDeque;

/// A contiguous run of outgoing bytes.
pub enum SendPart {
    /// This many bytes of `copied`.
    Copied(usize),
    /// A referenced part of a message.
    Held(Bytes),
    /// A referenced part of a region.
    Piece(Span),
}

/// The unsent bytes of a link.
#[derive(Default)]
pub struct SendBuffer {
    /// Storage of the `Copied` parts.
    pub copied: Vec<u8>,
    /// Bytes at the beginning of `copied` that were sent.
    sent: usize,
    /// The parts in sending order.
    pub parts: VecDeque<SendPart>,
}

impl SendBuffer {
    /// True if all is sent.
    pub fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Records that `bytes` were appended to `copied`.
    pub fn copied_more(&mut self, bytes: usize) {
        match self.parts.back_mut() {
            // An empty part would never be sent, and so never be removed.
            _ if bytes == 0 => {}
            Some(SendPart::Copied(length)) => *length += bytes,
            _ => self.parts.push_back(SendPart::Copied(bytes)),
        }
    }

    /// The unsent bytes as slices, in order.
    fn slices(&self) -> impl Iterator<Item = SendSlice<'_>> {
        let mut copied = &self.copied[self.sent..];
        self.parts.iter().map(move |part| match part {
            SendPart::Copied(length) => {
                let (bytes, rest) = copied.split_at(*length);
                copied = rest;
                SendSlice::Bytes(bytes)
            }
            SendPart::Held(bytes) => SendSlice::Bytes(bytes),
            SendPart::Piece(span) => SendSlice::Span(span),
        })
    }

    /// The I/O vector for the next send; empty if all is sent.
    pub fn gather(&self) -> IoVector<'_> {
        let mut gather = IoVector::new();
        for stretch in self.slices().take(GATHER_MAX) {
            gather.add(stretch);
            if gather.lends() {
                break;
            }
        }
        gather
    }

    /// Consumes bytes that have been sent.
    pub fn advance(&mut self, bytes: usize) {
        let mut left = bytes;
        while left > 0 {
            let Some(part) = self.parts.front_mut() else { break };
            let length = match part {
                SendPart::Copied(length) => *length,
                SendPart::Held(bytes) => bytes.len(),
                SendPart::Piece(span) => span.length(),
            };
            let took = left.min(length);
            left -= took;
            match part {
                SendPart::Copied(length) => {
                    self.sent += took;
                    *length -= took;
                }
                SendPart::Held(bytes) => bytes.advance(took),
                SendPart::Piece(span) => {
                    *span = span.part(took, length - took).unwrap_or_else(|| span.clone())
                }
            }
            if took == length {
                self.parts.pop_front();
            }
        }
    }

    /// Clears the buffer, and returns the allocation of `copied` for reuse.
    pub fn take_allocation(&mut self) -> Vec<u8> {
        self.parts.clear();
        self.sent = 0;
        std::mem::take(&mut self.copied)
    }
}
