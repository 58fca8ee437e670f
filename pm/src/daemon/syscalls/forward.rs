//! Forwards signals and other system calls to the node on which their target runs.
//!
//! ```text
//!  here --route--> owner of the pid's location directory --route--> runner: ssi-init
//! ```
//!
//! A call on a group, or on all processes, goes directly to each node concerned (`groups`).
//!
//! Invariant: a call crosses at most two other nodes, and is retried across restarts of their daemons. `ssi-init` deduplicates by
//! `CallId`, so it is executed once. A node that cannot yet tell whether the process exists, or gets no reply from a live node
//! within `KILL_TIMEOUT`, returns `UNKNOWN`, and the call is retried while its caller waits (`notify`). A process on a STALLED
//! node is thus never reported as missing.

use crate::daemon::core::routes::Route;
use crate::daemon::limits::{KILL_TIMEOUT, RETRY_MAX, RETRY_MIN};
use crate::daemon::rpc::raw;
use crate::daemon::runtime::RuntimeState;
use crate::init::check_permission;
use crate::wire::Signal;
use crate::wire::call::{Call, CallId, CallKind, CallResult, CallerCredentials};
use crate::wire::init::Request;
use crate::wire::peer::{PeerReply, RequestBody};
use base::NodeId;
use rustix::io::Errno;
use std::time::{Duration, Instant};

/// "Retry": this node lacks the information, or by its membership view another node has it. No forwarded call returns this errno
/// natively.
pub(crate) const UNKNOWN: Errno = Errno::STALE;

/// Exponential backoff with an overall deadline.
pub(in crate::daemon) struct Backoff {
    begun: Instant,
    pause: Duration,
}

impl Backoff {
    pub(in crate::daemon) fn begin() -> Backoff {
        Backoff { begun: Instant::now(), pause: RETRY_MIN }
    }

    fn left(&self) -> Duration {
        KILL_TIMEOUT.saturating_sub(self.begun.elapsed())
    }

    /// Sleeps until the next attempt; false if the deadline has passed.
    pub(in crate::daemon) async fn pause(&mut self) -> bool {
        if self.left().is_zero() {
            return false;
        }
        tokio::time::sleep(self.pause).await;
        self.pause = (self.pause * 2).min(RETRY_MAX);
        true
    }
}

/// A forwarded signal or system call.
#[derive(Clone, Debug)]
pub(in crate::daemon) enum ForwardedCall {
    Signal(Signal),
    Call(Call),
}

impl ForwardedCall {
    /// Pins a signal to the process with `start_time`, in case the pid is reused before it arrives.
    fn with_start_time(self, start_time: u64) -> ForwardedCall {
        match self {
            ForwardedCall::Signal(signal) if signal.start_time == 0 => {
                ForwardedCall::Signal(Signal { start_time, ..signal })
            }
            other => other,
        }
    }

    pub(in crate::daemon) fn for_init(self) -> Request {
        match self {
            ForwardedCall::Signal(signal) => Request::Signal(signal),
            ForwardedCall::Call(call) => Request::Call(call),
        }
    }

    fn for_peer(self) -> RequestBody {
        match self {
            ForwardedCall::Signal(signal) => RequestBody::Kill(signal),
            ForwardedCall::Call(call) => RequestBody::Call(call),
        }
    }
}

/// The result in a reply; that of a signal is only an errno.
fn outcome(reply: PeerReply) -> CallResult {
    reply.called.unwrap_or_else(|| CallResult::failed(reply.errno))
}

impl RuntimeState {
    /// The caller's cluster-wide session id; 0 if the session is node-local.
    pub(crate) fn session_of(&self, caller: &CallerCredentials) -> u32 {
        self.routes().origin(caller.session).map_or(0, |_| caller.session)
    }

    /// kill(2) by a process of this node: 0, an errno, or [`UNKNOWN`].
    pub(crate) async fn kill(&self, signal: Signal) -> u32 {
        if signal.target < 0 {
            return self.kill_many(signal).await;
        }
        self.forward_with_retry(signal.target, ForwardedCall::Signal(signal)).await.errno
    }

    /// Forwards a local process's call other than a signal.
    pub(crate) async fn forward_call(&self, call: Call) -> CallResult {
        if call.target() < 0 {
            return self.forward_group_call(call).await;
        }
        let target = call.target();
        let called = self.forward_with_retry(target, ForwardedCall::Call(call.clone())).await;
        let at_home = called.errno == 0 && self.routes().is_home(target);
        if at_home && call.kind() == CallKind::Getpgid && called.value == i64::from(target) {
            let group = self.group_at_home(target.unsigned_abs()).await;
            return CallResult { value: group.map_or(called.value, i64::from), ..called };
        }
        if at_home && call.kind() == CallKind::SchedSetaffinity {
            // Apply the call to the shadow too: a query with a short CPU mask (taskset) is not trapped, and sees the shadow's
            // affinity.
            let id = call.id.map(|id| CallId { part: target.unsigned_abs(), ..id });
            self.call_init(Request::Call(Call { id, ..call })).await;
        }
        called
    }

    /// Forwards a call, retrying on `UNKNOWN` for up to `KILL_TIMEOUT`.
    async fn forward_with_retry(&self, target: i32, op: ForwardedCall) -> CallResult {
        let mut backoff = Backoff::begin();
        loop {
            let route = self.routes().from_here(target);
            let called = self.forward_by_route(route, target, op.clone()).await;
            if called.errno != raw(UNKNOWN) || !backoff.pause().await {
                return called;
            }
        }
    }

    pub(in crate::daemon) async fn kill_from_peer(&self, signal: Signal) -> u32 {
        let target = signal.target;
        self.forward_from_peer(target, ForwardedCall::Signal(signal)).await.errno
    }

    pub(in crate::daemon) async fn call_from_peer(&self, call: Call) -> CallResult {
        let target = call.target();
        self.forward_from_peer(target, ForwardedCall::Call(call)).await
    }

    /// Routes a call that another node forwarded.
    async fn forward_from_peer(&self, target: i32, op: ForwardedCall) -> CallResult {
        let route = match target {
            0 => Route::Errno(Errno::INVAL),
            1.. => self.routes().from_peer(target),
            // A call on a group applies only to this node's members.
            _ => Route::Here,
        };
        self.forward_by_route(route, target, op).await
    }

    async fn forward_by_route(&self, route: Route, target: i32, op: ForwardedCall) -> CallResult {
        match route {
            Route::Here => {
                let called = match op {
                    // Signal 0 has no effect and needs no deduplication, so check it here without waking `ssi-init`.
                    ForwardedCall::Signal(signal) if signal.number == 0 && target > 0 => {
                        self.check_signal_here(&signal)
                    }
                    op => self.call_init(op.for_init()).await,
                };
                let nobody_yet =
                    target > 0 && called.errno == raw(Errno::SRCH) && !self.routes().is_final(target);
                if nobody_yet { CallResult::failed(raw(UNKNOWN)) } else { called }
            }
            Route::Node(node) => {
                let place = self.routes().directory.place(target.unsigned_abs());
                let incarnation = place
                    .filter(|place| target > 0 && place.node == node)
                    .map_or(0, |place| place.start_time);
                self.forward_to(node, op.with_start_time(incarnation)).await
            }
            Route::Errno(errno) => CallResult::failed(raw(errno)),
            Route::Unknown => CallResult::failed(raw(UNKNOWN)),
        }
    }

    fn check_signal_here(&self, signal: &Signal) -> CallResult {
        let nobody = Err(Errno::SRCH.raw_os_error());
        let target = signal.target.unsigned_abs();
        let judged = self
            .view_procfs()
            .map_or(nobody, |procfs| check_permission(&procfs, signal, target, signal.start_time));
        CallResult::failed(judged.err().unwrap_or(0).unsigned_abs())
    }

    pub(in crate::daemon) async fn forward_to(&self, node: NodeId, op: ForwardedCall) -> CallResult {
        // No reply means that the node is unresponsive, or is DOWN and another has taken over; `UNKNOWN` makes the caller retry.
        self.request_with_retry(node, op.for_peer())
            .await
            .map_or_else(|| CallResult::failed(raw(UNKNOWN)), outcome)
    }

    /// Retries a request to `node`; `None` if it is silent for `KILL_TIMEOUT`, or DOWN.
    pub(in crate::daemon) async fn request_with_retry(
        &self,
        node: NodeId,
        request: RequestBody,
    ) -> Option<PeerReply> {
        let mut backoff = Backoff::begin();
        loop {
            match self.request(node, request.clone(), backoff.left()).await {
                Ok(reply) => return Some(reply),
                Err(_) if !self.routes().nodes().is_alive(node) || !backoff.pause().await => return None,
                Err(_) => {}
            }
        }
    }
}
