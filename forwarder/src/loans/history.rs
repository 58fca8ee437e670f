//! The latest bytes that the host has read from a stream. Pure.
//!
//! A relay reads ahead of its process. When that moves on, the next relay starts at the first byte that it has not read. So the old
//! relay need not stop, and an aborted move has nothing to undo.

use super::wire::HoldId;
use bytes::Bytes;
use rustix::io::{Errno, Result};
use std::collections::{HashMap, VecDeque};

/// More than a relay and its kernel buffer, unless the process enlarges that.
fn kept_bytes() -> u64 {
    base::limits::shrinkable(512 << 10, 0)
}

pub const CHUNK_BYTES: usize = 64 << 10;

#[derive(Default)]
pub struct History {
    start: u64,
    bytes: VecDeque<u8>,
    /// The highest offset that each holder has asked for.
    readers: HashMap<HoldId, u64>,
}

impl History {
    pub fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }

    /// ENOBUFS if the bytes at `offset` are gone.
    pub fn attach(&mut self, hold: HoldId, offset: u64) -> Result<()> {
        if !(self.start..=self.end()).contains(&offset) {
            return Err(Errno::NOBUFS);
        }
        self.readers.entry(hold).or_insert(offset);
        Ok(())
    }

    pub fn detach(&mut self, hold: HoldId) {
        self.readers.remove(&hold);
    }

    pub fn push(&mut self, data: &[u8]) {
        self.bytes.extend(data);
        let needed = self.readers.values().copied().fold(self.end().saturating_sub(kept_bytes()), u64::min);
        self.start += self.bytes.drain(..needed.saturating_sub(self.start) as usize).len() as u64;
    }

    /// Empty at the end. ESTALE for the late copy of an earlier call.
    pub fn read(&mut self, hold: HoldId, offset: u64) -> Result<Bytes> {
        let end = self.end();
        *self
            .readers
            .get_mut(&hold)
            .filter(|asked| (**asked..=end).contains(&offset))
            .ok_or(Errno::STALE)? = offset;
        let (skipped, (front, back)) = ((offset - self.start) as usize, self.bytes.as_slices());
        let rest = if skipped < front.len() { &front[skipped..] } else { &back[skipped - front.len()..] };
        Ok(Bytes::copy_from_slice(&rest[..rest.len().min(CHUNK_BYTES)]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_reads_each_byte_once_through_moves_aborts_and_repeated_calls() {
        let mut prng = base::Prng::new(45);
        let source = (0..65_521).map(|_| prng.below(256) as u8).collect::<Vec<u8>>().repeat(400);
        let fetch = |history: &mut History, hold, offset: u64, wanted: u64| {
            if offset == history.end() {
                history.push(&source[offset as usize..][..wanted as usize]);
            }
            let data = history.read(hold, offset).unwrap();
            assert!(!data.is_empty() && source[offset as usize..].starts_with(&data));
            data.len() as u64
        };
        let (mut history, mut hold, mut next) = (History::default(), HoldId(0), None);
        let (mut consumed, mut delivered, mut moves) = (0, 0, 0);
        history.attach(hold, 0).unwrap();
        for step in 1..1_000 {
            match (prng.below(10), next) {
                (0 | 1, None) => consumed += prng.below(delivered - consumed + 1),
                (2, None) => {
                    next = history.attach(HoldId(step), consumed).ok().map(|()| HoldId(step));
                    assert!(next.is_some() || history.end() - consumed > kept_bytes());
                }
                (0, Some(new)) => {
                    history.detach(hold);
                    assert_eq!(history.read(hold, delivered), Err(Errno::STALE));
                    (hold, next, delivered, moves) = (new, None, consumed, moves + 1);
                }
                (1, Some(_)) => history.detach(next.take().unwrap()),
                // The reply is lost.
                (3, _) => _ = fetch(&mut history, hold, delivered, 100),
                (4, _) => _ = history.read(hold, prng.below(delivered + 1)),
                _ => delivered += fetch(&mut history, hold, delivered, 1 + prng.below(CHUNK_BYTES as u64)),
            }
        }
        assert!(moves > 10 && history.start > 0);
    }
}
