//! A pool of buffers that links borrow while they move data, so that an idle link holds none.
//!
//! Invariant: at most [`KEPT_MAX`] of either kind are pooled, none longer than [`KEPT_BYTES_MAX`].

use bytes::BytesMut;
use parking_lot::Mutex;

/// The size of a receive buffer.
pub const RECEIVE_BYTES: usize = 32 << 10;
/// A receive buffer with less room than this is full, and is reused only once all slices of it are dropped.
pub const SPARE_BYTES_MIN: usize = 4 << 10;
/// Maximum of pooled buffers of each kind.
const KEPT_MAX: usize = 8;
/// A longer buffer is freed instead of pooled.
const KEPT_BYTES_MAX: usize = 1 << 20;
/// The initial capacity of a send buffer.
const SEND_BYTES: usize = 4 << 10;

/// A pool of send and receive buffers.
#[derive(Default)]
pub struct BufferPool {
    receive: Mutex<Vec<BytesMut>>,
    send: Mutex<Vec<Vec<u8>>>,
}

impl BufferPool {
    /// An empty receive buffer with spare capacity. Received data may be handed out as slices of it; the memory is reused once
    /// all of them are dropped.
    pub fn borrow_receive(&self) -> BytesMut {
        let mut kept = self.receive.lock();
        let usable =
            |buffer: &mut BytesMut| buffer.capacity() >= SPARE_BYTES_MIN || buffer.try_reclaim(RECEIVE_BYTES);
        match kept.iter_mut().rposition(usable) {
            Some(at) => kept.remove(at),
            None => BytesMut::with_capacity(RECEIVE_BYTES),
        }
    }

    /// Returns a receive buffer to the pool, discarding its contents.
    pub fn give_receive(&self, mut buffer: BytesMut) {
        buffer.clear();
        let mut kept = self.receive.lock();
        if kept.len() == KEPT_MAX {
            // Evict the oldest buffer: if it is still full, long-lived messages reference it and it will not be reusable soon.
            kept.remove(0);
        }
        kept.push(buffer);
    }

    /// An empty send buffer.
    pub fn borrow_send(&self) -> Vec<u8> {
        self.send.lock().pop().unwrap_or_else(|| Vec::with_capacity(SEND_BYTES))
    }

    /// Returns a send buffer to the pool, discarding its contents.
    pub fn give_send(&self, mut buffer: Vec<u8>) {
        buffer.clear();
        let mut kept = self.send.lock();
        if (1..=KEPT_BYTES_MAX).contains(&buffer.capacity()) && kept.len() < KEPT_MAX {
            kept.push(buffer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_comes_back_and_hoards_do_not_grow() {
        let buffers = BufferPool::default();
        let mut send = buffers.borrow_send();
        send.extend_from_slice(&[1; 9000]);
        let (place, room) = (send.as_ptr(), send.capacity());
        buffers.give_send(send);
        let again = buffers.borrow_send();
        assert_eq!((again.as_ptr(), again.capacity(), again.len()), (place, room, 0));
        for _ in 0..20 {
            buffers.give_send(vec![0; 10]);
            buffers.give_receive(BytesMut::with_capacity(10));
        }
        buffers.give_send(Vec::with_capacity(KEPT_BYTES_MAX + 1));
        assert_eq!(buffers.send.lock().len(), KEPT_MAX);
        assert_eq!(buffers.receive.lock().len(), KEPT_MAX);
    }

    #[test]
    fn a_full_buffer_is_used_again_when_nothing_of_it_is_held() {
        let buffers = BufferPool::default();
        let mut first = buffers.borrow_receive();
        first.resize(first.capacity(), 7);
        let place = first.as_ptr();
        let held = first.split_to(100).freeze();
        buffers.give_receive(first.split_off(first.len()));
        let second = buffers.borrow_receive();
        assert_ne!(second.as_ptr(), place, "a slice of the first is held");
        drop((held, first));
        assert_eq!(buffers.borrow_receive().as_ptr(), place);
    }
}
