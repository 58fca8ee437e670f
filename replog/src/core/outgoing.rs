//! The core's output: disk writes, messages that wait for them, and notifications.
//!
//! Invariant: a held message is released once every write issued before it is durable.

use super::{Core, RoleState};
use crate::disk_op::DiskOp;
use crate::entry::{DiskWrite, Entry};
use crate::event::Effect;
use crate::ids::{Index, Member, WriteId};
use crate::message::{Envelope, Message};
use base::Time;

/// Changes that are not yet part of a write.
#[derive(Clone, Debug, Default)]
pub(super) struct UnsavedChanges {
    pub(super) hard: bool,
    pub(super) truncate: Option<Index>,
    pub(super) from: Option<Index>,
}

impl Core {
    pub(super) fn envelope(&self, to: Member, body: Message) -> Envelope {
        Envelope { from: self.config.me, to, term: self.hard.term, body }
    }

    /// Sends a message at once.
    pub(super) fn send(&mut self, to: Member, body: Message) {
        let envelope = self.envelope(to, body);
        self.out.push(Effect::Send(envelope));
    }

    /// Sends a message once all changes so far are durable.
    pub(super) fn hold(&mut self, to: Member, body: Message) {
        let envelope = self.envelope(to, body);
        self.holding.push(envelope);
    }

    /// Issues one write for all unsaved changes.
    pub(super) fn issue_write(&mut self) {
        let UnsavedChanges { hard, truncate, from } = std::mem::take(&mut self.unsaved);
        if hard || truncate.is_some() || from.is_some() {
            let last = self.log.last().index;
            let entries: Vec<Entry> = from.map_or(Vec::new(), |from| self.log.slice(from, last, usize::MAX));
            let ticket = self.writes.issue(last);
            // A crash may keep this hard state but lose the entries, so the stored commit index must not cover them.
            self.hard.commit = from.map_or(self.commit, |from| self.commit.min(from.before()));
            self.out.push(Effect::Disk(DiskOp::Write(DiskWrite {
                ticket,
                truncate,
                entries,
                hard: Some(self.hard),
            })));
        }
        let ticket = self.writes.last();
        self.held.extend(self.holding.drain(..).map(|envelope| (ticket, envelope)));
    }

    /// Handles the completion of a write.
    pub(super) fn persisted(&mut self, now: Time, ticket: WriteId) {
        self.writes.finished(ticket);
        let installed = self.restoring.take_if(|(waited, _)| *waited <= ticket);
        if let Some((_, meta)) = installed {
            self.delivered = meta.stamp.index;
            self.out.push(Effect::Restore(meta));
        }
        self.release(now);
        self.acknowledge_durable();
    }

    /// Sends the held messages whose writes are now durable.
    pub(super) fn release(&mut self, now: Time) {
        let done = if self.canary.replies_before_sync() { self.writes.last() } else { self.writes.done() };
        // A released vote may cause more messages to be held; those wait for a later write.
        let ready: Vec<Envelope> =
            self.held.extract_if(.., |(ticket, _)| *ticket <= done).map(|(_, envelope)| envelope).collect();
        for envelope in ready {
            match envelope.body {
                Message::Vote { granted: true, .. } => self.cast_vote(now, envelope),
                _ => self.out.push(Effect::Send(envelope)),
            }
        }
    }

    /// Reports a change of leader, term or voters.
    pub(super) fn report_changes(&mut self) {
        let leader = match &self.role {
            RoleState::Leader(_) => Some(self.config.me),
            _ => self.leader,
        };
        let watches = (leader, self.hard.term);
        if self.reported_leader != watches {
            self.reported_leader = watches;
            self.out.push(Effect::Leadership { leader, term: self.hard.term });
        }
        if self.reported_voters.as_ref() != Some(self.log.voters()) {
            let voters = self.log.voters().clone();
            self.reported_voters = Some(voters.clone());
            self.out.push(Effect::Voters(voters));
        }
    }
}
