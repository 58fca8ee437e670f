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

use super::calls::raw;
use super::limits::{KILL_LONGEST, RETRY_LONGEST, RETRY_SHORTEST};
use super::routes::Route;
use super::shell::Shared;
use crate::init::judge;
use crate::wire::Signal;
use crate::wire::call::{Call, CallId, CallKind, Called, Caller};
use crate::wire::init::Request;
use crate::wire::peer::{Answer, Body};
use base::NodeId;
use rustix::io::Errno;
use std::time::{Duration, Instant};

/// "Retry": this node lacks the information, or by its membership view another node has it. No forwarded call returns this errno
/// natively.
pub(crate) const UNKNOWN: Errno = Errno::STALE;

/// Exponential backoff with an overall deadline.
pub(super) struct Patience {
    begun: Instant,
    pause: Duration,
}

impl Patience {
    pub(super) fn begin() -> Patience {
        Patience { begun: Instant::now(), pause: RETRY_SHORTEST }
    }

    fn left(&self) -> Duration {
        KILL_LONGEST.saturating_sub(self.begun.elapsed())
    }

    /// Sleeps until the next attempt; false if the deadline has passed.
    pub(super) async fn pause(&mut self) -> bool {
        if self.left().is_zero() {
            return false;
        }
        tokio::time::sleep(self.pause).await;
        self.pause = (self.pause * 2).min(RETRY_LONGEST);
        true
    }
}

/// A forwarded signal or system call.
#[derive(Clone, Debug)]
pub(super) enum Errand {
    Signal(Signal),
    Call(Call),
}

impl Errand {
    /// Pins a signal to the process with `start_time`, in case the pid is reused before it arrives.
    fn for_life(self, start_time: u64) -> Errand {
        match self {
            Errand::Signal(signal) if signal.start_time == 0 => {
                Errand::Signal(Signal { start_time, ..signal })
            }
            other => other,
        }
    }

    pub(super) fn for_init(self) -> Request {
        match self {
            Errand::Signal(signal) => Request::Signal(signal),
            Errand::Call(call) => Request::Call(call),
        }
    }

    fn for_peer(self) -> Body {
        match self {
            Errand::Signal(signal) => Body::Kill(signal),
            Errand::Call(call) => Body::Call(call),
        }
    }
}

/// The result in a reply; that of a signal is only an errno.
fn outcome(answer: Answer) -> Called {
    answer.called.unwrap_or_else(|| Called::failed(answer.errno))
}

impl Shared {
    /// The caller's cluster-wide session id; 0 if the session is node-local.
    pub(crate) fn session_of(&self, caller: &Caller) -> u32 {
        self.routes().origin(caller.session).map_or(0, |_| caller.session)
    }

    /// kill(2) by a process of this node: 0, an errno, or [`UNKNOWN`].
    pub(crate) async fn kill(&self, signal: Signal) -> u32 {
        if signal.target < 0 {
            return self.kill_many(signal).await;
        }
        self.insist(signal.target, Errand::Signal(signal)).await.errno
    }

    /// Forwards a local process's call other than a signal.
    pub(crate) async fn act(&self, call: Call) -> Called {
        if call.target() < 0 {
            return self.act_many(call).await;
        }
        let target = call.target();
        let called = self.insist(target, Errand::Call(call.clone())).await;
        let at_home = called.errno == 0 && self.routes().is_home(target);
        if at_home && call.kind() == CallKind::Getpgid && called.value == i64::from(target) {
            let group = self.group_at_home(target.unsigned_abs()).await;
            return Called { value: group.map_or(called.value, i64::from), ..called };
        }
        if at_home && call.kind() == CallKind::SchedSetaffinity {
            // Apply it to the shadow too: a query with a short mask (taskset) sees the shadow's.
            let id = call.id.map(|id| CallId { part: target.unsigned_abs(), ..id });
            self.ask_init(Request::Call(Call { id, ..call })).await;
        }
        called
    }

    /// Forwards a call, retrying on `UNKNOWN` for up to `KILL_TIMEOUT`.
    async fn insist(&self, target: i32, errand: Errand) -> Called {
        let mut patience = Patience::begin();
        loop {
            let route = self.routes().from_here(target);
            let called = self.carry(route, target, errand.clone()).await;
            if called.errno != raw(UNKNOWN) || !patience.pause().await {
                return called;
            }
        }
    }

    pub(super) async fn kill_from_peer(&self, signal: Signal) -> u32 {
        let target = signal.target;
        self.carry_on(target, Errand::Signal(signal)).await.errno
    }

    pub(super) async fn call_from_peer(&self, call: Call) -> Called {
        let target = call.target();
        self.carry_on(target, Errand::Call(call)).await
    }

    /// Routes a call that another node forwarded.
    async fn carry_on(&self, target: i32, errand: Errand) -> Called {
        let route = match target {
            0 => Route::Errno(Errno::INVAL),
            1.. => self.routes().from_peer(target),
            // This node's part of a group.
            _ => Route::Here,
        };
        self.carry(route, target, errand).await
    }

    async fn carry(&self, route: Route, target: i32, errand: Errand) -> Called {
        match route {
            Route::Here => {
                let called = match errand {
                    // Signal 0 has no effect and needs no deduplication, so check it here without waking `ssi-init`.
                    Errand::Signal(signal) if signal.number == 0 && target > 0 => self.judge_here(&signal),
                    errand => self.ask_init(errand.for_init()).await,
                };
                let nobody_yet =
                    target > 0 && called.errno == raw(Errno::SRCH) && !self.routes().is_final(target);
                if nobody_yet { Called::failed(raw(UNKNOWN)) } else { called }
            }
            Route::Node(node) => {
                let place = self.routes().books.place(target.unsigned_abs());
                let life = place
                    .filter(|place| target > 0 && place.node == node)
                    .map_or(0, |place| place.start_time);
                self.carry_to(node, errand.for_life(life)).await
            }
            Route::Errno(errno) => Called::failed(raw(errno)),
            Route::Unknown => Called::failed(raw(UNKNOWN)),
        }
    }

    fn judge_here(&self, signal: &Signal) -> Called {
        let nobody = Err(Errno::SRCH.raw_os_error());
        let target = signal.target.unsigned_abs();
        let judged = self.view().map_or(nobody, |procfs| judge(&procfs, signal, target, signal.start_time));
        Called::failed(judged.err().unwrap_or(0).unsigned_abs())
    }

    pub(super) async fn carry_to(&self, node: NodeId, errand: Errand) -> Called {
        // The node is unresponsive, or DOWN and another node has taken over.
        self.persist(node, errand.for_peer()).await.map_or_else(|| Called::failed(raw(UNKNOWN)), outcome)
    }

    /// Retries a request to `node`; `None` if it is silent for `KILL_TIMEOUT`, or DOWN.
    pub(super) async fn persist(&self, node: NodeId, question: Body) -> Option<Answer> {
        let mut patience = Patience::begin();
        loop {
            match self.ask(node, question.clone(), patience.left()).await {
                Ok(answer) => return Some(answer),
                Err(_) if !self.routes().nodes().is_alive(node) || !patience.pause().await => return None,
                Err(_) => {}
            }
        }
    }
}
