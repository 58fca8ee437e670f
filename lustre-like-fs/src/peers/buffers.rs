//! Memory for plaintext, on which checksums and file I/O work in place.
#![allow(unsafe_code)]

use super::access::{RemoteAccessGuard, TARGET_RIGHTS};
use super::pool::PooledBuffer;
use std::ops::{Deref, DerefMut};

/// Memory with one owner and an address that stays when the value moves.
pub enum Buffer {
    Heap(Vec<u8>),
    Pooled(PooledBuffer),
}

impl Buffer {
    pub fn heap(length: usize) -> Buffer {
        Buffer::Heap(vec![0; length])
    }

    pub fn or_heap(pooled: Option<PooledBuffer>, length: usize) -> Buffer {
        pooled.map_or_else(|| Buffer::heap(length), Buffer::Pooled)
    }

    pub(super) fn pooled(&self) -> Option<&PooledBuffer> {
        match self {
            Buffer::Heap(_) => None,
            Buffer::Pooled(pooled) => Some(pooled),
        }
    }

    /// Lets object servers write into the buffer until the result is dropped.
    pub fn expose(&mut self) -> RemoteAccessGuard<'_> {
        RemoteAccessGuard::new(self.pooled().map(|pooled| &pooled.place), TARGET_RIGHTS)
    }
}

fn address(pooled: &PooledBuffer) -> *mut u8 {
    pooled.place.memory.region().span().address().wrapping_add(pooled.place.offset)
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Buffer::Heap(bytes) => bytes,
            // SAFETY: the mapping contains these bytes and lives as long as `self`. Others write to it only during a
            // `RemoteAccessGuard`, which borrows it mutably.
            Buffer::Pooled(pooled) => unsafe {
                std::slice::from_raw_parts(address(pooled), pooled.capacity())
            },
        }
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        match self {
            Buffer::Heap(bytes) => bytes,
            // SAFETY: as in `deref`, and a pool gives its memory to one `Buffer` at a time.
            Buffer::Pooled(pooled) => unsafe {
                std::slice::from_raw_parts_mut(address(pooled), pooled.capacity())
            },
        }
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}
