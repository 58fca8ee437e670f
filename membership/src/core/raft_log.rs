//! Drives the embedded Raft core, and applies its committed entries.
//!
//! Invariant: entries are applied in order. While a snapshot is being read they wait, and no snapshot is made. A member that
//! meets an unknown entry, written by a later version, applies nothing after it. It still stores the log and votes, gets the
//! table from the master as non-voters do, and transfers mastership away. After an upgrade it resumes where it stopped.

use super::Core;
use super::event::Effect;
use super::master::ProposalPurpose;
use crate::command::{Command, CommandOutcome, Operation};
use crate::state_machine::TableMachine;
use base::Time;
use bytes::Bytes;
use prost::Message;
use replog::{ClientRequestId, CommittedEntry, DiskOp, Payload, Proposal};

impl Core {
    /// Passes an event to the Raft core and handles its effects.
    pub(super) fn drive(&mut self, now: Time, event: replog::Event) {
        let mut wanted = Vec::new();
        self.log.handle(now, event, &mut wanted);
        for effect in wanted {
            self.on_raft_effect(now, effect);
        }
    }

    fn on_raft_effect(&mut self, now: Time, effect: replog::Effect) {
        use replog::Effect as Log;
        let op = match effect {
            Log::Disk(op) => op,
            // The state machine lags the log, so a snapshot would lose entries permanently. Raft retries later.
            Log::MakeSnapshot(_) if self.restoring.is_some() || self.outdated => {
                return self.drive(now, replog::Event::SnapshotFailed);
            }
            Log::MakeSnapshot(meta) => DiskOp::SaveSnapshot { meta, bytes: self.machine.encode() },
            Log::Restore(meta) => {
                // This snapshot covers any entries that waited for an older one.
                self.restoring = Some(Vec::new());
                self.machine.index = meta.stamp.index;
                DiskOp::ReadSnapshot
            }
            Log::Send(envelope) => return self.out.push(Effect::Log(envelope)),
            Log::Commit(entries) => return self.apply_committed(entries),
            Log::Rejected { request, refusal } => return self.rejected(now, request.0, &refusal),
            Log::Accepted { .. } | Log::ReadReady { .. } | Log::Leadership { .. } | Log::Voters(_) => return,
            // `Core::finish_event` reports a halt once, from the Raft core's state.
            Log::Halted(_) => return,
        };
        self.out.push(Effect::Store(op));
    }

    fn apply_committed(&mut self, entries: Vec<CommittedEntry>) {
        if let Some(waiting) = &mut self.restoring {
            return waiting.extend(entries);
        }
        if self.outdated {
            return;
        }
        for CommittedEntry { entry, request } in entries {
            let index = entry.stamp.index;
            let outcome = match entry.payload {
                Payload::Command { bytes, .. } if self.canary.is_older_than(&bytes) => None,
                Payload::Command { origin, bytes } => self.machine.apply(index, origin, &bytes),
                Payload::Blank | Payload::Voters(_) => Some(CommandOutcome::default()),
            };
            if outcome.is_none() {
                self.outdated = true;
                return self.out.push(Effect::Outdated);
            }
            self.machine.index = index;
            if let Some(request) = request {
                self.on_committed(request.0, outcome);
            }
        }
    }

    /// Restores the state machine from the snapshot that was read, and applies the waiting entries.
    pub(super) fn restore_snapshot(&mut self, now: Time, bytes: Bytes) {
        let Some(waiting) = self.restoring.take() else { return };
        match TableMachine::decode(self.machine.index, bytes) {
            Ok(machine) => (self.machine, self.outdated) = (machine, false),
            Err(why) => {
                let why = format!("cannot restore the snapshot: {why}");
                return self.drive(now, replog::Event::StoreFailed(why));
            }
        }
        self.apply_committed(waiting);
    }

    /// Proposes an operation to the Raft log.
    pub(super) fn propose(
        &mut self,
        now: Time,
        operation: Operation,
        session: Option<u64>,
        purpose: ProposalPurpose,
    ) {
        let proposal = self.proposal(now, operation, session, purpose);
        self.drive(now, replog::Event::Propose(vec![proposal]));
    }

    /// Encodes an operation for the Raft log, and records its purpose.
    pub(super) fn proposal(
        &mut self,
        now: Time,
        operation: Operation,
        session: Option<u64>,
        purpose: ProposalPurpose,
    ) -> Proposal {
        let (wall_ms, at) = self.wall;
        let at_ms = wall_ms.saturating_add(u64::try_from(now.since(at).as_millis()).unwrap_or(0));
        let bytes = Bytes::from(Command { at_ms, act: Some(operation) }.encode_to_vec());
        let request = self.expect(purpose);
        let origin = session.map(|session| ClientRequestId { session, slot: 0, sequence: 1 });
        Proposal { request, origin, bytes }
    }

    /// Allocates a Raft request id and records its purpose.
    pub(super) fn expect(&mut self, purpose: ProposalPurpose) -> replog::RequestId {
        self.next_proposal += 1;
        self.proposed.insert(self.next_proposal, purpose);
        replog::RequestId(self.next_proposal)
    }

    /// Publishes the transitions that were applied from the log but not yet published.
    pub(super) fn publish_log(&mut self, now: Time) {
        if self.machine.table.view().epoch <= self.known.view().epoch {
            return;
        }
        let before = self.known.view().clone();
        if let Some(update) = self.known.catch_up(&self.machine.table) {
            let watched = update.passes_watching(&before);
            self.publish(now, update, watched);
        }
    }
}
