//! What the host of a lent stream knows about it, and how it answers the holders' calls. Pure; `stream` does the I/O.
//!
//! A relay reads ahead of its process. When the process moves on, the next relay starts at the first byte that the
//! process has not read. So the host retains the latest bytes beyond those that a holder still needs. The old relay
//! then need not stop, and an aborted move has nothing to undo.

use super::wire::{Call, HoldId};
use base::stream::{Retained, repeated};
use bytes::Bytes;
use rustix::io::{Errno, Result};
use std::collections::{HashMap, HashSet};

/// More than a relay and its kernel buffer, unless the process enlarges that.
fn kept_bytes() -> u64 {
    base::limits::shrinkable(512 << 10, 0)
}

pub const CHUNK_BYTES: usize = 64 << 10;

/// How far one holder is in each direction.
struct Holder {
    /// The highest offset that it has asked for, which acknowledges everything before.
    asked: u64,
    written: u64,
}

/// The answer to a holder's read.
#[derive(Debug, PartialEq)]
pub enum ReadAnswer {
    /// These bytes; none at the end of the stream.
    Data(Bytes),
    /// More has to be read from the kernel first.
    NeedsInput,
    /// Nothing may be read from the kernel now, because the process may be returning.
    Paused,
}

#[derive(Default)]
pub struct LentStreamState {
    input: Retained,
    /// The error with which the input has ended.
    failure: Option<Errno>,
    holders: HashMap<HoldId, Holder>,
    /// Late copies of their calls must not attach them again, because their first writes would then be repeated.
    released: HashSet<HoldId>,
    pauses: usize,
}

impl LentStreamState {
    /// ENOBUFS if the bytes at `offset` are gone.
    pub fn attach(&mut self, hold: HoldId, offset: u64) -> Result<()> {
        if self.released.contains(&hold) {
            return Err(Errno::STALE);
        }
        if !(self.input.start()..=self.input.end()).contains(&offset) {
            return Err(Errno::NOBUFS);
        }
        self.holders.entry(hold).or_insert(Holder { asked: offset, written: 0 });
        Ok(())
    }

    pub fn detach(&mut self, hold: HoldId) {
        self.holders.remove(&hold);
        self.released.insert(hold);
    }

    /// Stops reading for a process that returns, having read `offset` bytes. False if more than that, or an error, has
    /// been taken from the kernel, since the process would miss it.
    pub fn pause_at(&mut self, offset: u64) -> bool {
        let may_pause = self.input.end() == offset && self.failure.is_none();
        self.pauses += usize::from(may_pause);
        may_pause
    }

    pub fn resume(&mut self) {
        self.pauses -= 1;
    }

    pub fn is_paused(&self) -> bool {
        self.pauses > 0
    }

    /// Takes the result of a read from the kernel.
    pub fn push(&mut self, read: Result<Bytes>) {
        match read {
            Ok(data) if !data.is_empty() => self.input.push(data),
            ending => {
                self.input.finish();
                self.failure = ending.err();
            }
        }
        let spare = self.input.end().saturating_sub(kept_bytes());
        self.input.release(self.holders.values().map(|holder| holder.asked).fold(spare, u64::min));
    }

    /// ESTALE for the late copy of an earlier call.
    pub fn read(&mut self, hold: HoldId, offset: u64) -> Result<ReadAnswer> {
        let is_current = |holder: &&mut Holder| (holder.asked..=self.input.end()).contains(&offset);
        self.holders.get_mut(&hold).filter(is_current).ok_or(Errno::STALE)?.asked = offset;
        let data = self.input.piece(offset, CHUNK_BYTES);
        match self.failure {
            _ if !data.is_empty() => Ok(ReadAnswer::Data(data)),
            Some(errno) => Err(errno),
            None if self.input.is_finished() => Ok(ReadAnswer::Data(data)),
            None if self.is_paused() => Ok(ReadAnswer::Paused),
            None => Ok(ReadAnswer::NeedsInput),
        }
    }

    /// Passes to `write` what earlier copies of the call have left, one of the process's writes at a time.
    pub fn write(
        &mut self,
        hold: HoldId,
        call: &Call,
        mut write: impl FnMut(&[u8]) -> Result<usize>,
    ) -> Result<()> {
        let written = &mut self.holders.get_mut(&hold).ok_or(Errno::STALE)?.written;
        loop {
            let done = repeated(*written, call.number, call.data.len()).map_err(|_| Errno::PROTO)?;
            let Some(&end) = call.ends.iter().find(|end| **end as usize > done) else { return Ok(()) };
            *written += write(call.data.get(done..end as usize).ok_or(Errno::PROTO)?)? as u64;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_reads_each_byte_once_through_moves_aborts_and_repeated_calls() {
        let mut prng = base::Prng::new(45);
        let source = (0..65_521).map(|_| prng.below(256) as u8).collect::<Vec<u8>>().repeat(400);
        let fetch = |state: &mut LentStreamState, hold, offset: u64, wanted: u64| {
            if offset == state.input.end() {
                state.push(Ok(source[offset as usize..][..wanted as usize].to_vec().into()));
            }
            let Ok(ReadAnswer::Data(data)) = state.read(hold, offset) else { panic!("no data at {offset}") };
            assert!(!data.is_empty() && source[offset as usize..].starts_with(&data));
            data.len() as u64
        };
        let (mut state, mut hold, mut next) = (LentStreamState::default(), HoldId(0), None);
        let (mut consumed, mut delivered, mut moves) = (0, 0, 0);
        state.attach(hold, 0).unwrap();
        for step in 1..1_000 {
            match (prng.below(10), next) {
                (0 | 1, None) => consumed += prng.below(delivered - consumed + 1),
                (2, None) => {
                    next = state.attach(HoldId(step), consumed).ok().map(|()| HoldId(step));
                    assert!(next.is_some() || state.input.end() - consumed > kept_bytes());
                }
                (0, Some(new)) => {
                    state.detach(hold);
                    assert_eq!(state.read(hold, delivered), Err(Errno::STALE));
                    (hold, next, delivered, moves) = (new, None, consumed, moves + 1);
                }
                (1, Some(_)) => state.detach(next.take().unwrap()),
                // The reply is lost.
                (3, _) => _ = fetch(&mut state, hold, delivered, 100),
                (4, _) => _ = state.read(hold, prng.below(delivered + 1)),
                _ => delivered += fetch(&mut state, hold, delivered, 1 + prng.below(CHUNK_BYTES as u64)),
            }
        }
        assert!(moves > 10 && state.input.start() > 0);
    }
}
