//! pidfd_open(2) of a remote process: returns a pidfd of its local proxy (`init::placeholders::pidfd_proxies`), which exits when it does.
//!
//! ```text
//!  caller's node: NONE --pidfd_open--> requested --ExitWatch--> the process's node: records the watcher, waits for the exit
//!                                        |                                      |
//!                      WATCHING <--------'        ENDED <--ExitWatch(ended)-----'
//!                         '--no pidfd is left--> released
//! ```
//!
//! Each watch is renewed when another daemon restarts, at each new membership view, and every `REVIEW_INTERVAL`. That
//! re-registers it, and detects missed exits and the processes of a DOWN node.
//!
//! A proxy's signals are forwarded to the process one at a time, and `ssi-init` retains each until it is delivered. They thus
//! arrive once and in order, whichever daemon dies (`CallId`).
//!
//! Invariant: the routes list the pid as a placeholder's from before the proxy is created until after it is gone, so it is never
//! mistaken for the process.

use super::forward::{Backoff, UNKNOWN};
use crate::daemon::Event;
use crate::daemon::core::routes::Route;
use crate::daemon::limits::RETRY_MAX;
use crate::daemon::rpc::{peer_errno, raw};
use crate::daemon::runtime::RuntimeState;
use crate::init::Procfs;
use crate::procfs::held_pidfds;
use crate::sys::pidfd;
use crate::wire::Signal;
use crate::wire::init::Request;
use crate::wire::peer::{PeerReply, RequestBody};
use crate::wire::placeholder::{
    ExitWatch, PlaceholderEvent, PlaceholderOp, PlaceholderReport, PlaceholderRequest, ProxyExit,
    RemoteProcess,
};
use base::NodeId;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

/// How often a watch is renewed and checked for remaining pidfds.
pub(in crate::daemon) const REVIEW_INTERVAL: Duration = Duration::from_secs(10);

/// The error when the watched process's node is alive but does not reply; the process may still be alive.
const SILENT: Errno = Errno::TIMEDOUT;

/// The processes elsewhere that are watched here, and those here that are watched elsewhere.
#[derive(Default)]
pub(in crate::daemon) struct ExitWatches {
    /// Local watches of remote processes, by pid.
    here: Mutex<BTreeMap<u32, WatchedProcess>>,
    /// The nodes that watch a local process, by pid and start time.
    there: Mutex<BTreeMap<(u32, u64), BTreeSet<NodeId>>>,
    /// Signals queued behind the one being forwarded, by the proxy's pid.
    signals: Mutex<BTreeMap<u32, VecDeque<Signal>>>,
    /// Held while a proxy is created, given another pidfd, or released.
    pub(in crate::daemon) proxy_lock: tokio::sync::Mutex<()>,
}

struct WatchedProcess {
    start_time: u64,
    process: Arc<OwnedFd>,
    events: UnboundedSender<WatchEvent>,
    /// A pidfd was issued since the last periodic check, and its caller may not have received it yet.
    fresh: bool,
}

/// An event for a watch's task.
enum WatchEvent {
    /// The proxy has exited.
    Gone(ProxyExit),
    /// The process has ended.
    Ended,
    /// The other node's daemon may have lost the watch.
    Unknown,
    /// No process holds a pidfd of the proxy.
    Unwanted,
}

impl RuntimeState {
    /// A new pidfd for a remote process.
    ///
    /// # Errors
    /// As pidfd_open(2): ESRCH, EINVAL for a thread; EMFILE if too many are watched. `UNKNOWN` on timeout.
    pub(crate) async fn open_pidfd(self: &Arc<Self>, pid: u32, flags: u32) -> Result<OwnedFd, Errno> {
        let _turn = self.watches.proxy_lock.lock().await;
        let known = self.watches.here.lock().get_mut(&pid).map(|watched| {
            watched.fresh = true;
            watched.process.clone()
        });
        let process = match known {
            Some(process) => process,
            None => self.begin_watch(pid).await?,
        };
        open_again(&process, flags)
    }

    /// The nodes that have opened a pidfd of a local process. The pid's origin is left out: it watches to reserve the pid.
    pub(in crate::daemon) fn pidfd_nodes(&self, pid: u32) -> Vec<NodeId> {
        let origin = self.routes().origin(pid);
        let there = self.watches.there.lock();
        let watchers = there.range((pid, 0)..=(pid, u64::MAX)).flat_map(|(_, nodes)| nodes);
        watchers.copied().filter(|node| Some(*node) != origin).collect()
    }

    async fn begin_watch(self: &Arc<Self>, pid: u32) -> Result<Arc<OwnedFd>, Errno> {
        let reply = self.request_watch(pid, 0).await;
        self.make_watch(reply.map_err(|errno| if errno == SILENT { UNKNOWN } else { errno })?).await
    }

    pub(in crate::daemon) async fn make_watch(
        self: &Arc<Self>,
        remote: RemoteProcess,
    ) -> Result<Arc<OwnedFd>, Errno> {
        let pid = remote.pid;
        self.drive(Event::Kin { pid, here: true });
        match self.request_pidfd(PlaceholderOp::Watch(remote.clone())).await {
            Ok(process) => Ok(self.follow_watch(remote, process)),
            Err(errno) => {
                self.drive(Event::Kin { pid, here: false });
                Err(errno)
            }
        }
    }

    /// Takes over a proxy that predates this daemon.
    async fn resume_watch(self: Arc<Self>, remote: RemoteProcess) {
        match self.request_pidfd(PlaceholderOp::Watch(remote.clone())).await {
            Ok(process) => {
                self.follow_watch(remote, process);
                // The remote process may have exited while no daemon was watching.
                self.renew_watches();
            }
            Err(errno) => tracing::warn!("the pidfd of process {} cannot be taken over: {errno}", remote.pid),
        }
    }

    /// Starts the watch's task, only once however many callers requested the same proxy.
    fn follow_watch(self: &Arc<Self>, remote: RemoteProcess, process: OwnedFd) -> Arc<OwnedFd> {
        let mut here = self.watches.here.lock();
        if let Some(watched) = here.get_mut(&remote.pid).filter(|watched| lives(&watched.process)) {
            watched.fresh = true;
            return watched.process.clone();
        }
        let (sender, turns) = unbounded_channel();
        let process = Arc::new(process);
        let watched = WatchedProcess {
            start_time: remote.start_time,
            process: process.clone(),
            events: sender,
            fresh: true,
        };
        here.insert(remote.pid, watched);
        self.spawn(self.clone().watch(remote, process.clone(), turns));
        process
    }

    async fn watch(
        self: Arc<Self>,
        remote: RemoteProcess,
        process: Arc<OwnedFd>,
        mut turns: UnboundedReceiver<WatchEvent>,
    ) {
        let turn = loop {
            match turns.recv().await {
                Some(WatchEvent::Gone(gone)) => {
                    if gone.killed {
                        let (target, start_time) = (remote.pid.cast_signed(), remote.start_time);
                        let signal = remote.signalled_by(Signal { target, start_time, ..Signal::default() });
                        let (number, sender_uid) = (libc::SIGKILL as u32, signal.sender_euid);
                        self.forward_proxy_signal(Signal { number, sender_uid, ..signal });
                    }
                    return self.end_watch(remote.pid, &process);
                }
                Some(WatchEvent::Unknown) if !self.has_ended(&remote).await => {}
                // A move ends the process on its old node.
                Some(WatchEvent::Ended) if self.reserves(remote.pid) && !self.has_ended(&remote).await => {}
                // Keep the proxy even though no pidfd refers to it: it reserves one of this node's pids.
                Some(WatchEvent::Unwanted) if self.reserves(remote.pid) => {}
                Some(WatchEvent::Unwanted) => {
                    let turn = self.watches.proxy_lock.lock().await;
                    // A pidfd may have been given out since the review.
                    if !self.watches.here.lock().get(&remote.pid).is_some_and(|watched| watched.fresh) {
                        break turn;
                    }
                }
                Some(WatchEvent::Ended | WatchEvent::Unknown) | None => {
                    break self.watches.proxy_lock.lock().await;
                }
            }
        };
        // The lock keeps others from creating or opening a proxy meanwhile.
        self.notify_init(Request::Kin(PlaceholderRequest {
            errand: Some(PlaceholderOp::Release(remote.pid)),
        }));
        while !matches!(turns.recv().await, Some(WatchEvent::Gone(_)) | None) {}
        self.end_watch(remote.pid, &process);
        drop(turn);
        if self.reserves(remote.pid) {
            // Its new node may have reported it only while the proxy was being released.
            self.create_proxies(vec![remote.pid]).await;
        }
    }

    /// True if a proxy with this pid keeps it from being reused. The pid alone then identifies the process, whose start
    /// time changes with each move.
    fn reserves(&self, pid: u32) -> bool {
        self.routes().is_home(pid.cast_signed())
    }

    /// Checks for the process's exit, renewing the watch if it is alive.
    async fn has_ended(&self, remote: &RemoteProcess) -> bool {
        let start_time = if self.reserves(remote.pid) { 0 } else { remote.start_time };
        let found = self.request_watch(remote.pid, start_time).await;
        if let (Ok(found), Some(watched)) = (&found, self.watches.here.lock().get_mut(&remote.pid)) {
            watched.start_time = found.start_time;
        }
        found == Err(Errno::SRCH)
    }

    /// Removes the watch, unless another proxy has this pid by now.
    fn end_watch(self: &Arc<Self>, pid: u32, process: &Arc<OwnedFd>) {
        let mut here = self.watches.here.lock();
        if here.get(&pid).is_some_and(|watched| Arc::ptr_eq(&watched.process, process)) {
            here.remove(&pid);
            drop(here);
            self.drive(Event::Kin { pid, here: false });
        }
    }

    /// Forwards a proxy's signal to the process, after the earlier ones.
    fn forward_proxy_signal(self: &Arc<Self>, mut signal: Signal) {
        let pid = signal.target.unsigned_abs();
        if self.reserves(pid) {
            signal.start_time = 0;
        }
        match self.watches.signals.lock().entry(pid) {
            Entry::Occupied(mut waiting) => waiting.get_mut().push_back(signal),
            Entry::Vacant(none) => {
                none.insert(VecDeque::new());
                self.spawn(self.clone().forward_queued_signals(pid, signal));
            }
        }
    }

    async fn forward_queued_signals(self: Arc<Self>, pid: u32, first: Signal) {
        self.until_known().await;
        let mut next = Some(first);
        while let Some(signal) = next {
            let id = signal.call.map(|call| call.id);
            self.deliver(signal).await;
            if let Some(id) = id {
                self.notify_init(Request::Kin(PlaceholderRequest {
                    errand: Some(PlaceholderOp::Passed(id)),
                }));
            }
            let mut signals = self.watches.signals.lock();
            next = signals.get_mut(&pid).and_then(VecDeque::pop_front);
            if next.is_none() {
                signals.remove(&pid);
            }
        }
    }

    /// Retries until the signal is delivered or has no target.
    async fn deliver(&self, signal: Signal) {
        loop {
            match peer_errno(self.kill(signal.clone()).await) {
                UNKNOWN => {}
                // The target's signal queue is full.
                Errno::AGAIN => tokio::time::sleep(RETRY_MAX).await,
                _ => return,
            }
        }
    }

    /// Requests the identity of process `pid` from its node, and subscribes to its exit.
    pub(in crate::daemon) async fn request_watch(
        &self,
        pid: u32,
        start_time: u64,
    ) -> Result<RemoteProcess, Errno> {
        let watch = ExitWatch { pid, start_time, watcher: self.node.0, ended: false };
        let mut backoff = Backoff::begin();
        loop {
            let reply = match self.routes().from_here(pid as i32) {
                Route::Node(node) => {
                    match self.request_with_retry(node, RequestBody::Watch(watch.clone())).await {
                        Some(reply) => reply,
                        None if self.routes().nodes().is_alive(node) => return Err(SILENT),
                        None => refusal(UNKNOWN),
                    }
                }
                Route::Errno(errno) => return Err(errno),
                Route::Here => return Err(Errno::SRCH),
                Route::Unknown => refusal(UNKNOWN),
            };
            match (reply.kin, peer_errno(reply.errno)) {
                (Some(remote), _) => return Ok(remote),
                (None, UNKNOWN) if backoff.pause().await => {}
                (None, UNKNOWN) => return Err(SILENT),
                (None, errno) => return Err(errno),
            }
        }
    }

    /// Handles a peer's `Watch` request.
    pub(in crate::daemon) async fn watch_from_peer(self: &Arc<Self>, watch: ExitWatch) -> PeerReply {
        if watch.ended {
            let here = self.watches.here.lock();
            if let Some(watched) =
                here.get(&watch.pid).filter(|watched| watched.start_time == watch.start_time)
            {
                // The send fails only if the watch is already ending.
                let _ = watched.events.send(WatchEvent::Ended);
            }
            return PeerReply::default();
        }
        match self.routes().from_peer(watch.pid as i32) {
            Route::Here => self.note_watcher(&watch).await,
            Route::Node(node) => self
                .request_with_retry(node, RequestBody::Watch(watch))
                .await
                .unwrap_or_else(|| refusal(SILENT)),
            Route::Errno(errno) => refusal(errno),
            Route::Unknown => refusal(UNKNOWN),
        }
    }

    async fn note_watcher(self: &Arc<Self>, watch: &ExitWatch) -> PeerReply {
        let Some(procfs) = self.view_procfs() else { return refusal(Errno::SRCH) };
        let Some((stat, owner)) = procfs.stat(watch.pid).zip(procfs.owner(watch.pid)) else {
            return refusal(Errno::SRCH);
        };
        if watch.start_time != 0 && stat.start_time != watch.start_time {
            return refusal(Errno::SRCH);
        }
        if owner.process != watch.pid {
            // A thread: the error of pidfd_open(2) depends on the kernel version.
            return refusal(
                self.request_pidfd(PlaceholderOp::Hold(watch.pid)).await.err().unwrap_or(Errno::SRCH),
            );
        }
        let mut there = self.watches.there.lock();
        let watchers = there.entry((watch.pid, stat.start_time)).or_default();
        if watchers.is_empty() {
            self.spawn(self.clone().wait_for_end(watch.pid, stat.start_time, procfs));
        }
        watchers.insert(NodeId(watch.watcher));
        let remote = RemoteProcess {
            pid: watch.pid,
            start_time: stat.start_time,
            uid: owner.uid,
            saved_uid: owner.saved_uid,
        };
        PeerReply { kin: Some(remote), ..PeerReply::default() }
    }

    async fn wait_for_end(self: Arc<Self>, pid: u32, start_time: u64, procfs: Procfs) {
        // If the pidfd is not of this process, the process has exited.
        if let Ok(process) = self.request_pidfd(PlaceholderOp::Hold(pid)).await
            && procfs.stat(pid).is_some_and(|stat| stat.start_time == start_time)
            && let Err(error) = pidfd::wait_for_exit(process).await
        {
            tracing::warn!("cannot report the exit of process {pid} to its watchers: {error}");
        }
        let watchers = self.watches.there.lock().remove(&(pid, start_time)).unwrap_or_default();
        for watcher in watchers {
            let (shared, watch) =
                (self.clone(), ExitWatch { pid, start_time, watcher: watcher.0, ended: true });
            self.spawn(
                async move { drop(shared.request_with_retry(watcher, RequestBody::Watch(watch)).await) },
            );
        }
    }

    /// A pidfd that `ssi-init` opens.
    pub(in crate::daemon) async fn request_pidfd(&self, op: PlaceholderOp) -> Result<OwnedFd, Errno> {
        let called = self.call_init(Request::Kin(PlaceholderRequest { errand: Some(op) })).await;
        if called.errno != 0 {
            return Err(peer_errno(called.errno));
        }
        let number = u32::try_from(called.value).map_err(|_| Errno::PROTO)?;
        let fetched = pidfd_getfd(&self.init_process, number as i32, PidfdGetfdFlags::empty());
        self.notify_init(Request::Kin(PlaceholderRequest { errand: Some(PlaceholderOp::Drop(number)) }));
        fetched
    }

    /// Handles `ssi-init`'s events about placeholders and proxies.
    pub(in crate::daemon) fn take_placeholder_report(self: &Arc<Self>, event: PlaceholderReport) {
        let (pid, turn) = match event.news {
            Some(PlaceholderEvent::Watched(remote)) => {
                self.drive(Event::Kin { pid: remote.pid, here: true });
                return self.spawn(self.clone().resume_watch(remote));
            }
            Some(PlaceholderEvent::Signal(signal)) => return self.forward_proxy_signal(signal),
            Some(PlaceholderEvent::Gone(gone)) => (gone.pid, WatchEvent::Gone(gone)),
            Some(PlaceholderEvent::Borne(pid)) => return drop(self.drive(Event::Kin { pid, here: true })),
            Some(PlaceholderEvent::Free(pid)) => return drop(self.drive(Event::Kin { pid, here: false })),
            Some(PlaceholderEvent::Held(_)) | None => return,
        };
        if let Some(watched) = self.watches.here.lock().get(&pid) {
            // The send fails only if the watch is already ending.
            let _ = watched.events.send(turn);
        }
    }

    /// Renews all watches, which a restarted daemon may have lost.
    pub(in crate::daemon) fn renew_watches(&self) {
        for watched in self.watches.here.lock().values() {
            let _ = watched.events.send(WatchEvent::Unknown);
        }
    }
}

/// Periodically checks that each watch still has a pidfd holder and a live process.
pub(in crate::daemon) async fn review_watches(shared: Arc<RuntimeState>) {
    let mut reviews = tokio::time::interval(REVIEW_INTERVAL);
    loop {
        reviews.tick().await;
        shared.reserve_rest().await;
        let Some(procfs) = shared.procfs.clone().filter(|_| !shared.watches.here.lock().is_empty()) else {
            continue;
        };
        let held = service::task::spawn_blocking(move || held_pidfds(procfs.as_fd())).await.ok().flatten();
        for (pid, watched) in shared.watches.here.lock().iter_mut() {
            let fresh = std::mem::take(&mut watched.fresh);
            let wanted = fresh || held.as_ref().is_none_or(|held| held.contains(pid));
            let _ = watched.events.send(if wanted { WatchEvent::Unknown } else { WatchEvent::Unwanted });
        }
    }
}

fn refusal(errno: Errno) -> PeerReply {
    PeerReply { errno: raw(errno), ..PeerReply::default() }
}

/// Another pidfd of the same process, with its own open file description and the `flags` of pidfd_open(2).
fn open_again(process: &OwnedFd, flags: u32) -> Result<OwnedFd, Errno> {
    let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", process.as_raw_fd()));
    let info = info.map_err(|_| Errno::SRCH)?;
    let number =
        info.lines().find_map(|line| line.strip_prefix("Pid:")).and_then(|pid| pid.trim().parse().ok());
    let pid = number.and_then(Pid::from_raw).ok_or(Errno::SRCH)?;
    let opened = pidfd_open(pid, PidfdFlags::from_bits_retain(flags))?;
    // If the process is still alive, the pid was not reused a moment ago.
    if lives(process) { Ok(opened) } else { Err(Errno::SRCH) }
}

fn lives(process: &OwnedFd) -> bool {
    poll(&mut [PollFd::new(process, PollFlags::IN)], Some(&Timespec::default())) == Ok(0)
}
