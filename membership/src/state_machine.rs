//! The Raft state machine: the cluster table, and the session table that deduplicates requests.
//!
//! Invariant: the same entries in the same order produce the same state, also through a snapshot; a request that is in the log
//! twice is executed once. An unknown command is never skipped, because this member would then diverge.

#[doc(hidden)]
pub use crate::compat::state_machine::*;

use crate::command::{Command, CommandOutcome};
use crate::table::{HISTORY_MAX, Table};
use bytes::Bytes;
use prost::Message;
use replog::{ClientRequestId, Index, SessionLookup, Sessions};

/// The replicated state.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TableMachine {
    /// The cluster table.
    pub table: Table,
    /// The index of the last applied entry.
    pub index: Index,
    sessions: Sessions,
}

/// The encoding of a `TableMachine` in a snapshot.
#[derive(Clone, PartialEq, prost::Message)]
struct MachineSnapshot {
    #[prost(bytes = "bytes", tag = "1")]
    table: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    sessions: Bytes,
}

impl TableMachine {
    /// Applies a committed command. Returns `None`, and changes nothing, if a later version wrote a command that this one does
    /// not know.
    pub fn apply(
        &mut self,
        index: Index,
        origin: Option<ClientRequestId>,
        command: &[u8],
    ) -> Option<CommandOutcome> {
        let command = Command::decode(command).ok().filter(|command| command.act.is_some())?;
        self.index = index;
        let Some(origin) = origin else { return Some(self.table.apply(&command)) };
        Some(match self.sessions.turn(origin) {
            SessionLookup::New => {
                let outcome = self.table.apply(&command);
                self.sessions.done(origin, index, outcome.encode_to_vec().into());
                outcome
            }
            // This machine encoded the stored outcome, so it decodes.
            SessionLookup::Repeat(outcome) => CommandOutcome::decode(outcome).unwrap_or_default(),
            SessionLookup::Stale => CommandOutcome {
                refused: "superseded by a later request".into(),
                ..CommandOutcome::default()
            },
        })
    }

    /// Encodes the state for a snapshot.
    pub fn encode(&self) -> Bytes {
        let (table, sessions) = (self.table.encode(HISTORY_MAX).into(), self.sessions.encode().into());
        MachineSnapshot { table, sessions }.encode_to_vec().into()
    }

    /// Decodes a snapshot made after `index`. Empty bytes give the initial state.
    ///
    /// # Errors
    /// A description of what is wrong with the bytes.
    pub fn decode(index: Index, bytes: Bytes) -> Result<TableMachine, String> {
        if bytes.is_empty() {
            return Ok(TableMachine { index, ..TableMachine::default() });
        }
        let snapshot = MachineSnapshot::decode(bytes).map_err(|error| error.to_string())?;
        let sessions = Sessions::decode(snapshot.sessions).map_err(|error| error.to_string())?;
        Ok(TableMachine { table: Table::decode(&snapshot.table)?, index, sessions })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Operation;
    use crate::wire::Node;
    use proptest::prelude::*;

    #[test]
    fn a_request_that_is_in_the_log_twice_is_carried_out_once_also_behind_a_snapshot() {
        let first = Node { name: "one".into(), cpus: 1, ..Node::default() };
        let mut machine = TableMachine::default();
        let found = Operation::Found(crate::table::initial_view("blue", &first, 16_384));
        let command = |operation| Command { at_ms: 1, act: Some(operation) }.encode_to_vec();
        machine.apply(Index(1), None, &command(found)).unwrap();
        let wanted = Operation::Join(Node {
            name: "two".into(),
            control_address: "10.0.0.2:1".into(),
            data_address: "10.0.0.2:2".into(),
            cpus: 1,
            ..Node::default()
        });
        let origin = Some(ClientRequestId { session: 5, slot: 0, sequence: 1 });
        let outcome = machine.apply(Index(2), origin, &command(wanted.clone())).unwrap();
        assert_eq!((outcome.node, outcome.number), (2, 2));
        let mut copy = TableMachine::decode(Index(2), machine.encode()).unwrap();
        assert_eq!(copy, machine);
        assert_eq!(copy.apply(Index(3), origin, &command(wanted)), Some(outcome));
        assert_eq!(copy.table, machine.table);
    }

    #[test]
    fn what_a_later_version_has_written_changes_nothing() {
        let mut machine = TableMachine::default();
        // Two unknown commands: one with protobuf field 4,000, which no operation uses, and one that does not decode.
        for later in [&[0x08, 1, 0x82, 0xfa, 1, 0][..], b"nonsense"] {
            assert_eq!(machine.apply(Index(3), None, later), None);
            assert_eq!(machine, TableMachine::default());
        }
    }

    proptest! {
        #[test]
        fn garbage_is_an_error_or_a_machine(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            if let Ok(machine) = TableMachine::decode(Index(7), bytes.into()) {
                prop_assert_eq!(TableMachine::decode(Index(7), machine.encode()).unwrap(), machine);
            }
        }
    }
}
