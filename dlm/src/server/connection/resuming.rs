//! The grace period after a daemon restart: clients reconnect and reclaim their locks before any new lock is granted.
//!
//! Invariant: the period ends once, when all expected clients have resumed or it times out. Deferred requests are submitted then.

use super::super::book::{Left, Page, Program};
use super::super::records::Found;
use super::super::spaces::Attributes;
use super::Server;
use crate::client::status;
use crate::client::wire::{Call, Row, What};
use crate::event::Event;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::unbounded_channel;

/// How long clients have to resume after a restart. They retry as soon as the socket exists.
const GRACE: Duration = Duration::from_secs(5);

/// True for the calls that are allowed during the grace period.
pub(super) fn is_of_resuming(call: &Call) -> bool {
    matches!(call.what, Some(What::Open(_) | What::Resume(_) | What::Declare(_) | What::Resumed(())))
}

impl Server {
    /// Starts the grace period for the state that the previous run saved.
    pub(super) fn begin_resuming(self: &Arc<Server>, left: &Left) {
        self.is_resumed.send_replace(false);
        left.orphans.iter().for_each(|row| self.declare_orphan(row));
        self.look_whether_resumed();
        tokio::spawn(Arc::clone(self).record_again());
        let server = Arc::clone(self);
        tokio::spawn(async move {
            tokio::time::sleep(GRACE).await;
            let lost = server.register.lock().give_up();
            for Program { ticket, pid, .. } in lost {
                tracing::warn!("process {pid} did not reclaim its locks within {GRACE:?}: they are released");
                server.write(vec![Page::NoProgram(ticket)]);
            }
            server.look_whether_resumed();
        });
    }

    /// Reacquires the record locks of this node's lockspaces, lost with the previous run, once the node may grant locks.
    pub(super) async fn record_again(self: Arc<Server>) {
        // The channel closes only when the daemon exits.
        let _ = self.is_resumed.subscribe().wait_for(|is_resumed| *is_resumed).await;
        let spaces = self.register.lock().spaces();
        for (name, attributes) in spaces {
            while let Err(code) = self.record(&name, attributes).await {
                let name = String::from_utf8_lossy(&name);
                tracing::warn!("cannot reacquire the record of lockspace {name}: {}", status::words(code));
                if ![status::NO_QUORUM, status::TIMED_OUT].contains(&code) {
                    break;
                }
            }
        }
    }

    /// Reacquires one lockspace's record, if this node still uses the lockspace.
    async fn record(&self, name: &[u8], attributes: Attributes) -> Result<(), u32> {
        self.locks.served().await;
        let mut records = self.records.lock().await;
        if !self.register.lock().has_space(name) {
            return Ok(());
        }
        if let Found::Theirs(attributes) = records.find(&self.locks, name, Some(attributes)).await? {
            let _ = self.register.lock().found(name, attributes);
        }
        Ok(())
    }

    /// Reclaims an orphan under a temporary owner, whose exit makes it an orphan again.
    fn declare_orphan(&self, row: &Row) {
        let (sender, mut effects) = unbounded_channel();
        let (owner, now) = (self.locks.join(sender), self.locks.now());
        let declared = self.register.lock().declare_orphan(owner, row, now);
        match declared {
            Ok(event) => self.locks.submit(event),
            Err(code) => tracing::warn!("an orphan of process {} is lost: {}", row.pid, status::words(code)),
        }
        while let Ok(effect) = effects.try_recv() {
            self.register.lock().effect(owner.holder, effect, now);
        }
        let pages = self.register.lock().leave(owner.holder, now);
        self.write(pages);
        self.locks.leave(owner);
    }

    /// Ends the grace period if no client is still expected.
    pub(super) fn look_whether_resumed(&self) {
        if *self.is_resumed.borrow() {
            return;
        }
        let is_complete = self.register.lock().is_complete();
        let mut again = self.again.lock();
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
            let mut again = self.again.lock();
            // Check again under the mutex: the grace period may have just ended.
            if !*self.is_resumed.borrow() {
                return again.push(request);
            }
        }
        self.locks.submit(event);
    }
}
