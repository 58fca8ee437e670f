//! What a process does to another one, carried to where that one runs: signals and other calls.
//!
//! ```text
//!  here --route--> who keeps the book of the number --route--> where it runs: ssi-init
//! ```
//!
//! What names a group, or everybody, goes to each of their nodes (`groups`), and no further.
//!
//! Invariant: an errand goes over at most two other nodes, and is repeated over restarts of their daemons. `ssi-init` knows a repeated one
//! by its name (`wire::call::CallId`), so it is carried out once. Whoever cannot say yet whether there is such a process, or has no answer of
//! a living node within [`KILL_LONGEST`], answers [`UNKNOWN`] and is asked again: for as long as the caller waits (`notify`). So nobody hears of
//! a process on a node that is STALLED that it does not exist.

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

/// "Ask again": this node has not heard enough yet, or by its view another one knows. No call that is carried has this errno.
pub(crate) const UNKNOWN: Errno = Errno::STALE;

/// How long somebody goes on asking.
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

    /// Waits until it is time to ask again; false if there is no time left.
    pub(super) async fn pause(&mut self) -> bool {
        if self.left().is_zero() {
            return false;
        }
        tokio::time::sleep(self.pause).await;
        self.pause = (self.pause * 2).min(RETRY_LONGEST);
        true
    }
}

/// What is carried.
#[derive(Clone, Debug)]
pub(super) enum Errand {
    Signal(Signal),
    Call(Call),
}

impl Errand {
    /// Meant for the process that began at `start_time`: its number may be another one's by the time it arrives.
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

/// A signal's answer has an errno and nothing else.
fn outcome(answer: Answer) -> Called {
    answer.called.unwrap_or_else(|| Called::failed(answer.errno))
}

impl Shared {
    /// The caller's session, as other nodes know it; 0 if its number means something here only.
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

    /// Another call by a process of this node.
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
            // Who asks with a short set of processors (taskset) sees those of the shadow.
            let id = call.id.map(|id| CallId { part: target.unsigned_abs(), ..id });
            self.ask_init(Request::Call(Call { id, ..call })).await;
        }
        called
    }

    /// Until somebody knows, or for [`KILL_LONGEST`].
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

    /// An errand of another node's process.
    async fn carry_on(&self, target: i32, errand: Errand) -> Called {
        let route = match target {
            0 => Route::Errno(Errno::INVAL),
            1.. => self.routes().from_peer(target),
            // This node's part of it.
            _ => Route::Here,
        };
        self.carry(route, target, errand).await
    }

    async fn carry(&self, route: Route, target: i32, errand: Errand) -> Called {
        match route {
            Route::Here => {
                let called = match errand {
                    // Signal 0 only asks, so that nobody need remember it: no other process is woken for it.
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
        // It is silent; or DOWN, and somebody else knows now.
        self.persist(node, errand.for_peer()).await.map_or_else(|| Called::failed(raw(UNKNOWN)), outcome)
    }

    /// Asks `node` until it answers; `None` if it is silent for [`KILL_LONGEST`], or DOWN.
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
