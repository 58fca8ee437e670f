//! After a restart of the daemon: programs come back and declare what they have, and only then anybody gets anything new.
//!
//! Invariant: it is over once, when nobody is expected any more or the grace time has passed; what was asked for meanwhile is submitted then.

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

/// How long programs may take to come back after the daemon has begun anew: they try as soon as the socket is there.
const GRACE: Duration = Duration::from_secs(5);

/// True for what a program says before all that it had is declared.
pub(super) fn is_of_resuming(call: &Call) -> bool {
    matches!(call.what, Some(What::Open(_) | What::Resume(_) | What::Declare(_) | What::Resumed(())))
}

impl Server {
    /// An earlier run has left something: until all is declared, or for the grace time, nobody gets anything new.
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

    /// The records of the lockspaces that this node is in went with the earlier run: they are had again as soon as it may grant locks.
    pub(super) async fn record_again(self: Arc<Server>) {
        // It is only closed when the daemon ends.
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

    /// The record of a lockspace that this node is in, if it still is.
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

    /// Declares a lock without a program, which becomes an orphan again.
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

    /// Lets everybody in, if nobody is expected any more.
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

    /// Submits what a program wants; what is asked for waits while something is still to be declared.
    pub(super) fn submit(&self, event: Event) {
        if let Event::Request(request) = event
            && !*self.is_resumed.borrow()
        {
            let mut again = self.again.lock();
            // (It may be over by now.)
            if !*self.is_resumed.borrow() {
                return again.push(request);
            }
        }
        self.locks.submit(event);
    }
}
