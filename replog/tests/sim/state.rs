//! The simulated state machine: a hash chain over all executed commands, and the session table.
//!
//! Invariant: two machines that applied the same entries have the same chain.

use crate::{ClientRequestId, CommittedEntry, Index, Payload, SessionLookup, Sessions};
use bytes::{BufMut, Bytes, BytesMut};

/// A member's applied state.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AppliedState {
    pub index: Index,
    pub chain: u64,
    pub sessions: Sessions,
}

/// Mixes a word into a hash (after splitmix64's finalizer).
pub fn mix(hash: u64, word: u64) -> u64 {
    let mut z = (hash ^ word).wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z ^ (z >> 27)
}

pub fn hash(bytes: &[u8]) -> u64 {
    bytes.iter().fold(7, |hash, byte| mix(hash, u64::from(*byte)))
}

impl AppliedState {
    /// Applies an entry. Returns the request's id if it was executed, and not a duplicate.
    pub fn apply(&mut self, committed: &CommittedEntry) -> Option<ClientRequestId> {
        self.index = committed.entry.stamp.index;
        let Payload::Command { origin, bytes } = &committed.entry.payload else { return None };
        if origin.is_some_and(|origin| self.sessions.turn(origin) != SessionLookup::New) {
            return None;
        }
        self.chain = mix(self.chain, hash(bytes));
        if let Some(origin) = origin {
            self.sessions.done(*origin, self.index, Bytes::copy_from_slice(&self.chain.to_le_bytes()));
        }
        *origin
    }

    pub fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::new();
        bytes.put_u64_le(self.index.0);
        bytes.put_u64_le(self.chain);
        bytes.put_slice(&self.sessions.encode());
        bytes.freeze()
    }

    pub fn decode(mut bytes: Bytes) -> AppliedState {
        let sessions = bytes.split_off(16);
        let word = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().unwrap());
        AppliedState { index: Index(word(0)), chain: word(8), sessions: Sessions::decode(sessions).unwrap() }
    }
}
