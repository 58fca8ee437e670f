//! The grace period after a daemon restart: clients reconnect and reclaim their locks before any new lock is granted.
//!
//! Invariant: the period ends once, when all expected clients have resumed or it times out. Deferred requests are submitted then.

use super::super::records::RecordLookup;
use super::super::recovery_state::{ClientRecord, RecoveredState, StateChange};
use super::super::spaces::LockspacePermissions;
use super::Server;
use crate::client::status;
use crate::client::wire::{Call, LockRow, Operation};
use crate::event::Event;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::unbounded_channel;

/// How long clients have to resume after a restart. They retry as soon as the socket exists.
const GRACE: Duration = Duration::from_secs(5);

/// True for the calls that are allowed during the grace period.
pub(super) fn is_resume_call(call: &Call) -> bool {
    matches!(
        call.what,
        Some(Operation::Open(_) | Operation::Resume(_) | Operation::Declare(_) | Operation::Resumed(()))
    )
}

impl Server {
    /// Starts the grace period for the state that the previous run saved.
    pub(super) fn begin_resuming(self: &Arc<Server>, left: &RecoveredState) {
        self.is_resumed.send_replace(false);
        left.orphans.iter().for_each(|row| self.reclaim_orphan(row));
        self.check_resumed();
        tokio::spawn(Arc::clone(self).reacquire_records());
        let server = Arc::clone(self);
        tokio::spawn(async move {
            tokio::time::sleep(GRACE).await;
            let lost = server.registry.lock().end_grace_period();
            for ClientRecord { ticket, pid, .. } in lost {
                tracing::warn!("process {pid} did not reclaim its locks within {GRACE:?}: they are released");
                server.write(vec![StateChange::NoProgram(ticket)]);
            }
            server.check_resumed();
        });
    }

    /// Reacquires the record locks of this node's lockspaces, lost with the previous run, once the node may grant locks.
    pub(super) async fn reacquire_records(self: Arc<Server>) {
        // The channel closes only when the daemon exits.
        let _ = self.is_resumed.subscribe().wait_for(|is_resumed| *is_resumed).await;
        let spaces = self.registry.lock().spaces();
        for (name, attributes) in spaces {
            while let Err(code) = self.record(&name, attributes).await {
                let name = String::from_utf8_lossy(&name);
                tracing::warn!("cannot reacquire the record of lockspace {name}: {}", status::describe(code));
                if ![status::NO_QUORUM, status::TIMED_OUT].contains(&code) {
                    break;
                }
            }
        }
    }

    /// Reacquires one lockspace's record, if this node still uses the lockspace.
    async fn record(&self, name: &[u8], attributes: LockspacePermissions) -> Result<(), u32> {
        self.locks.served().await;
        let mut records = self.records.lock().await;
        if !self.registry.lock().has_space(name) {
            return Ok(());
        }
        if let RecordLookup::Remote(attributes) = records.find(&self.locks, name, Some(attributes)).await? {
            let _ = self.registry.lock().add_remote_space(name, attributes);
        }
        Ok(())
    }

    /// Reclaims an orphan under a temporary owner, whose exit makes it an orphan again.
    fn reclaim_orphan(&self, row: &LockRow) {
        let (sender, mut effects) = unbounded_channel();
        let (owner, now) = (self.locks.join(sender), self.locks.now());
        let declared = self.registry.lock().reclaim_orphan(owner, row, now);
        match declared {
            Ok(event) => self.locks.submit(event),
            Err(code) => {
                tracing::warn!("an orphan of process {} is lost: {}", row.pid, status::describe(code))
            }
        }
        while let Ok(effect) = effects.try_recv() {
            self.registry.lock().effect(owner.holder, effect, now);
        }
        let changes = self.registry.lock().leave(owner.holder, now);
        self.write(changes);
        self.locks.leave(owner);
    }

    /// Ends the grace period if no client is still expected.
    pub(super) fn check_resumed(&self) {
        if *self.is_resumed.borrow() {
            return;
        }
        let is_complete = self.registry.lock().is_complete();
        let mut again = self.deferred.lock();
        if is_complete && !self.is_resumed.send_replace(true) {
            self.locks.submit(Event::Declared);
            again.drain(..).for_each(|request| self.locks.submit(Event::Request(request)));
        }
    }

    /// Submits a client's event. New requests are deferred during the grace period.
    pub(super) fn submit(&self, event: Event) {
        if let Event::Request(request) = event
            && !*self.is_resumed.borrow()
        {
            let mut again = self.deferred.lock();
            // Check again under the mutex: the grace period may have just ended.
            if !*self.is_resumed.borrow() {
                return again.push(request);
            }
        }
        self.locks.submit(event);
    }
}
