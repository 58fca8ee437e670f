//! Enforces the node's lease in `ssi-init`. When it expires, every process of the view (the node's namespaces) is frozen until it is
//! renewed, because other nodes may take over what they hold. A process started meanwhile runs: without a lease it can acquire nothing.
//!
//! | source | how | valid until |
//! |---|---|---|
//! | `ssid` | `Request::Lease`, four times a lease | the last time given |
//! | the master, while `ssid` is down | its echoes of our heartbeats, every 50 ms | a lease after the heartbeat was sent |
//!
//! The later expiry holds. Log writes here ignore errors, because a full disk must not kill this process.
//!
//! Invariant: only the clock ends a lease, so an `ssi-init` that was paused also finds it expired.

use super::kill::{self, SignalTargets};
use super::server::Server;
use crate::wire::Signal;
use base::Time;
use std::io::{self, Write};
use std::time::Duration;

impl Server {
    fn leased_until(&self) -> Time {
        self.daemon_lease.max(self.heartbeats.lease_expiry())
    }

    /// The time until `enforce_lease` must next run, barring messages; `None`: never.
    pub(super) fn leased_for(&self) -> Option<Duration> {
        let until = self.leased_until();
        (until > Time(0) && !self.freezer.is_on()).then(|| until.since(membership::now()))
    }

    /// Freezes or thaws the view's processes. Before its first lease the node holds nothing, and is not frozen.
    pub(super) fn enforce_lease(&mut self) {
        if self.leased_until() <= membership::now() {
            self.heartbeats.listen();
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
        let spared = self.signal_targets(-1).without;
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
        // Delivery fails if the process has exited meanwhile.
        let _ = kill::deliver(&self.procfs, &order, &SignalTargets::default());
    }

    fn thaw(&mut self) {
        for pid in self.freezer.thaw() {
            self.send(pid, libc::SIGCONT);
        }
        let _ = writeln!(io::stderr(), "ssi-init: this node has its lease again: its processes resume");
    }
}
