//! The daemon's node-wide requests to `ssi-init`, which concern no particular task.
//!
//! Invariant: requests are sent in the order of the calls.

use super::Handle;
use crate::cgroup::CgroupTree;
use crate::wire::Signal;
use crate::wire::init::{HeartbeatConfig, Request};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

impl Handle {
    /// Has `ssi-init` send heartbeats to `watchers`, `interval` apart.
    pub fn watch_heartbeats(&self, watchers: &[SocketAddr], interval: Duration, by_turns: bool) {
        let watchers = watchers.iter().map(SocketAddr::to_string).collect();
        let interval_ms = u32::try_from(interval.as_millis()).unwrap_or(u32::MAX);
        let node = self.shared.node.0;
        self.shared.notify_init(Request::Heartbeat(HeartbeatConfig {
            watchers,
            interval_ms,
            node,
            by_turns,
        }));
    }

    /// Sends `ssi-init` the node's lease expiry.
    pub fn tell_lease(&self, until: base::Time) {
        self.shared.notify_init(Request::Lease(until.0));
    }

    /// True once `ssi-init` has handled all earlier requests; false if it does not reply.
    pub async fn ping_init(&self) -> bool {
        let probe = Signal { target: 1, number: 0, privileged: true, sender: 1, ..Signal::default() };
        self.shared.call_init(Request::Signal(probe)).await.errno == 0
    }

    /// Waits for this node's admission, without which it greets no node of a large cluster.
    pub fn follow_admission(&self, membership: membership::Handle) {
        self.shared.spawn(crate::daemon::admission::run(self.shared.clone(), membership));
    }

    /// Starts acquiring spare pid blocks when this node runs low, and returning them.
    pub fn supply_pids(&self, membership: membership::Handle) {
        self.shared.spawn(crate::daemon::pid_blocks::run(self.shared.clone(), membership));
    }

    /// Starts managing this node's shares of users' cluster-wide limits. `state_dir` identifies the node on its machine.
    pub fn share_limits(&self, membership: membership::Handle, state_dir: &Path) {
        let tree = CgroupTree::of(state_dir);
        self.shared.spawn(crate::daemon::user_limits::run(self.shared.clone(), membership, tree));
    }

    /// The rules for the tasks of batch jobs, which the queue sets.
    #[doc(hidden)]
    pub fn job_rules(&self) -> std::sync::Arc<crate::batch_job::JobRules> {
        self.shared.job_rules.clone()
    }

    /// Has `ssi-init` sign its heartbeats with this cluster key.
    pub fn sign_heartbeats(&self, key: &[u8; 32]) {
        self.shared.notify_init(Request::Key(key.to_vec()));
    }

    /// Saves the negotiated FUSE state of /proc in `ssi-init`, for the next daemon.
    pub fn keep_fuse_state(&self, state: Vec<u8>) {
        self.shared.notify_init(Request::FuseState(state));
    }

    /// Kills every process of this node's view.
    pub async fn end_processes(&self) {
        let number = libc::SIGKILL.cast_unsigned();
        let everybody = Signal { target: -1, number, privileged: true, sender: 1, ..Signal::default() };
        self.shared.call_init(Request::Signal(everybody)).await;
    }

    /// Ends every process of this node's view, and `ssi-init`. The link to it closes then.
    pub fn shutdown_view(&self) {
        self.shared.notify_init(Request::Shutdown(()));
    }
}
