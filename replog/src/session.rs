//! Exactly-once requests: the last result of each client slot, replicated along with the state machine.
//!
//! The log may hold a request twice, because a client that got no reply retries at another leader. Each entry carries its
//! `ClientRequestId`, which the applier looks up here first. The table is identical on all members, because only committed
//! entries change it and snapshots include it.
//!
//! Invariant: a request whose result is stored is never executed again. Beyond [`SLOTS_MAX`] slots the oldest results are
//! evicted, so a client must not retry a request that old.

use crate::entry::ClientRequestId;
use crate::error::Error;
use crate::ids::Index;
use bytes::Bytes;
use prost::Message;
use std::collections::BTreeMap;

/// The maximum number of slots in the table.
pub const SLOTS_MAX: usize = 65_536;

/// The result of looking up a request in the session table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionLookup {
    /// A new request: execute it.
    New,
    /// A duplicate, with the stored result.
    Repeat(Bytes),
    /// A later request of the same slot was executed, so no client waits for this one.
    Stale,
}

#[derive(Clone, PartialEq, Message)]
struct SlotProto {
    #[prost(uint64, tag = "1")]
    session: u64,
    #[prost(uint32, tag = "2")]
    slot: u32,
    #[prost(uint64, tag = "3")]
    sequence: u64,
    #[prost(uint64, tag = "4")]
    index: u64,
    #[prost(bytes = "bytes", tag = "5")]
    outcome: Bytes,
}

#[derive(Clone, PartialEq, Message)]
struct SessionsProto {
    #[prost(message, repeated, tag = "1")]
    slots: Vec<SlotProto>,
}

/// The last result of each client slot.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Sessions {
    slots: BTreeMap<(u64, u32), SlotProto>,
    by_age: BTreeMap<u64, (u64, u32)>,
}

impl Sessions {
    /// Looks up the request `origin`.
    pub fn turn(&self, origin: ClientRequestId) -> SessionLookup {
        match self.slots.get(&(origin.session, origin.slot)) {
            Some(slot) if slot.sequence == origin.sequence => SessionLookup::Repeat(slot.outcome.clone()),
            Some(slot) if slot.sequence > origin.sequence => SessionLookup::Stale,
            _ => SessionLookup::New,
        }
    }

    /// Stores the result of the request `origin`, which was committed at `index`.
    pub fn done(&mut self, origin: ClientRequestId, index: Index, outcome: Bytes) {
        let ClientRequestId { session, slot, sequence } = origin;
        let key = (session, slot);
        let proto = SlotProto { session, slot, sequence, index: index.0, outcome };
        if let Some(before) = self.slots.insert(key, proto) {
            self.by_age.remove(&before.index);
        }
        self.by_age.insert(index.0, key);
        while self.slots.len() > SLOTS_MAX {
            let Some((_, oldest)) = self.by_age.pop_first() else { break };
            self.slots.remove(&oldest);
        }
    }

    /// Encodes the table for a snapshot.
    pub fn encode(&self) -> Vec<u8> {
        SessionsProto { slots: self.slots.values().cloned().collect() }.encode_to_vec()
    }

    /// Decodes the table from a snapshot.
    ///
    /// # Errors
    /// [`Error::Malformed`] if the bytes are not a valid table.
    pub fn decode(bytes: Bytes) -> Result<Sessions, Error> {
        let table = SessionsProto::decode(bytes).map_err(|error| Error::Malformed(error.to_string()))?;
        if table.slots.len() > SLOTS_MAX {
            return Err(Error::Malformed(format!(
                "{} sessions; the maximum is {SLOTS_MAX}",
                table.slots.len()
            )));
        }
        let mut sessions = Sessions::default();
        for slot in table.slots {
            let key = (slot.session, slot.slot);
            if sessions.by_age.insert(slot.index, key).is_some() || sessions.slots.insert(key, slot).is_some()
            {
                return Err(Error::Malformed("duplicate session or entry".into()));
            }
        }
        Ok(sessions)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn origin(session: u64, sequence: u64) -> ClientRequestId {
        ClientRequestId { session, slot: 0, sequence }
    }

    #[test]
    fn a_resend_gets_the_stored_outcome_and_an_older_one_nothing() {
        let mut sessions = Sessions::default();
        assert_eq!(sessions.turn(origin(1, 5)), SessionLookup::New);
        sessions.done(origin(1, 5), Index(9), Bytes::from_static(b"five"));
        assert_eq!(sessions.turn(origin(1, 5)), SessionLookup::Repeat(Bytes::from_static(b"five")));
        assert_eq!(sessions.turn(origin(1, 4)), SessionLookup::Stale);
        assert_eq!(sessions.turn(origin(1, 6)), SessionLookup::New);
        assert_eq!(sessions.turn(origin(2, 5)), SessionLookup::New);
    }

    #[test]
    fn the_oldest_outcome_is_forgotten_first() {
        let mut sessions = Sessions::default();
        for session in 0..=SLOTS_MAX as u64 {
            sessions.done(origin(session, 1), Index(session + 1), Bytes::new());
        }
        assert_eq!(sessions.turn(origin(0, 1)), SessionLookup::New);
        assert_eq!(sessions.turn(origin(1, 1)), SessionLookup::Repeat(Bytes::new()));
        assert_eq!(Sessions::decode(sessions.encode().into()).unwrap(), sessions);
    }

    proptest! {
        #[test]
        fn garbage_is_an_error_or_a_table(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            if let Ok(sessions) = Sessions::decode(bytes.into()) {
                prop_assert_eq!(Sessions::decode(sessions.encode().into()).unwrap(), sessions);
            }
        }
    }
}
