//! The node's lease, as its supervisor knows it. When it ends every process of the view stands still until there is one again, because others may take over
//! what it holds. What is started meanwhile runs: without a lease it gets nothing that others could take over.
//!
//! | who says so | how | until |
//! |---|---|---|
//! | `ssid` | `Request::Lease`, four times a lease | what it said last |
//! | the master, while `ssid` is away | its echoes of our heartbeats, every 50 ms | a lease after the heartbeat was sent |
//!
//! What is said of it goes to a log that may be on a full disk: that must not end this process.
//!
//! The later one holds. Invariant: nothing but the clock ends a lease, so also a supervisor that was paused finds it over.

use super::kill::{self, Crowd};
use super::server::Server;
use crate::wire::Signal;
use base::Time;
use std::io::{self, Write};
use std::time::Duration;

impl Server {
    fn leased_until(&self) -> Time {
        self.told_lease.max(self.heart.upheld())
    }

    /// For how long [`Server::mind_lease`] has nothing to do, unless something is heard; `None`: for ever.
    pub(super) fn leased_for(&self) -> Option<Duration> {
        let until = self.leased_until();
        (until > Time(0) && !self.freezer.is_on()).then(|| until.since(membership::now()))
    }

    /// Has the processes of the view go on, or stand still. Before its first lease the node has nothing that others could take over.
    pub(super) fn mind_lease(&mut self) {
        if self.leased_until() <= membership::now() {
            self.heart.listen();
        }
        let until = self.leased_until();
        if membership::now() < until {
            if self.freezer.is_on() {
                self.thaw();
            }
        } else if until > Time(0) && !self.freezer.is_on() {
            self.freeze();
        }
    }

    fn freeze(&mut self) {
        let spared = self.crowd(-1).without;
        for pid in self.freezer.freeze(&self.procfs, &spared) {
            self.send(pid, libc::SIGSTOP);
        }
        let _ = writeln!(io::stderr(), "ssi-init: this node has no lease: its processes are frozen");
    }

    fn send(&self, pid: u32, number: i32) {
        let order = Signal {
            target: pid.cast_signed(),
            number: number.unsigned_abs(),
            privileged: true,
            sender: 1,
            ..Signal::default()
        };
        // It may have ended.
        let _ = kill::deliver(&self.procfs, &order, &Crowd::default());
    }

    fn thaw(&mut self) {
        for pid in self.freezer.thaw() {
            self.send(pid, libc::SIGCONT);
        }
        let _ = writeln!(io::stderr(), "ssi-init: this node has its lease again: its processes resume");
    }
}
