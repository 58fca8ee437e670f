//! pidfd_open(2) of a remote process: returns a pidfd of its local proxy (`init::pidfd_proxies`), which exits when it does.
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

use super::Event;
use super::calls::{raw, told};
use super::errand::{Patience, UNKNOWN};
use super::limits::RETRY_LONGEST;
use super::routes::Route;
use super::shell::Shared;
use crate::init::Procfs;
use crate::procfs::held_pidfds;
use crate::sys::pidfd;
use crate::wire::Signal;
use crate::wire::init::Request;
use crate::wire::kin::{Errand, Gone, Kin, KinNews, KinOrder, News, Watch};
use crate::wire::peer::{Answer, Body};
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
pub(super) const REVIEW: Duration = Duration::from_secs(10);

/// The other node is alive but does not reply, so its process may be alive too.
const SILENT: Errno = Errno::TIMEDOUT;

/// The processes elsewhere that are watched here, and those here that are watched elsewhere.
#[derive(Default)]
pub(super) struct Watches {
    /// Local watches of remote processes, by pid.
    here: Mutex<BTreeMap<u32, Watched>>,
    /// The nodes that watch a local process, by pid and start time.
    there: Mutex<BTreeMap<(u32, u64), BTreeSet<NodeId>>>,
    /// Signals queued behind the one being forwarded, by the proxy's pid.
    signals: Mutex<BTreeMap<u32, VecDeque<Signal>>>,
    /// Held while a proxy is created, given another pidfd, or released.
    pub(super) turn: tokio::sync::Mutex<()>,
}

struct Watched {
    start_time: u64,
    process: Arc<OwnedFd>,
    turns: UnboundedSender<Turn>,
    /// A pidfd was given out since the last review: it may be on its way to its holder.
    fresh: bool,
}

/// An event for a watch's task.
enum Turn {
    /// The proxy has exited.
    Gone(Gone),
    /// The process has ended.
    Ended,
    /// The other node's daemon may have lost the watch.
    Unknown,
    /// No process holds a pidfd of the proxy.
    Unwanted,
}

impl Shared {
    /// A new pidfd for a remote process.
    ///
    /// # Errors
    /// As pidfd_open(2): ESRCH, EINVAL for a thread; EMFILE if too many are watched. `UNKNOWN` on timeout.
    pub(crate) async fn open_pidfd(self: &Arc<Self>, pid: u32, flags: u32) -> Result<OwnedFd, Errno> {
        let _turn = self.watches.turn.lock().await;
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

    async fn begin_watch(self: &Arc<Self>, pid: u32) -> Result<Arc<OwnedFd>, Errno> {
        let answer = self.ask_watch(pid, 0).await;
        self.make_watch(answer.map_err(|errno| if errno == SILENT { UNKNOWN } else { errno })?).await
    }

    pub(super) async fn make_watch(self: &Arc<Self>, kin: Kin) -> Result<Arc<OwnedFd>, Errno> {
        let pid = kin.pid;
        self.drive(Event::Kin { pid, here: true });
        match self.order_pidfd(Errand::Watch(kin.clone())).await {
            Ok(process) => Ok(self.follow_watch(kin, process)),
            Err(errno) => {
                self.drive(Event::Kin { pid, here: false });
                Err(errno)
            }
        }
    }

    /// Takes over a proxy that predates this daemon.
    async fn resume_watch(self: Arc<Self>, kin: Kin) {
        match self.order_pidfd(Errand::Watch(kin.clone())).await {
            Ok(process) => {
                self.follow_watch(kin, process);
                // It may have ended meanwhile.
                self.ask_watches_again();
            }
            Err(errno) => tracing::warn!("the pidfd of process {} cannot be taken over: {errno}", kin.pid),
        }
    }

    /// Starts the watch's task, only once however many callers requested the same proxy.
    fn follow_watch(self: &Arc<Self>, kin: Kin, process: OwnedFd) -> Arc<OwnedFd> {
        let mut here = self.watches.here.lock();
        if let Some(watched) = here.get_mut(&kin.pid).filter(|watched| lives(&watched.process)) {
            watched.fresh = true;
            return watched.process.clone();
        }
        let (sender, turns) = unbounded_channel();
        let process = Arc::new(process);
        let watched =
            Watched { start_time: kin.start_time, process: process.clone(), turns: sender, fresh: true };
        here.insert(kin.pid, watched);
        self.spawn(self.clone().watch(kin, process.clone(), turns));
        process
    }

    async fn watch(self: Arc<Self>, kin: Kin, process: Arc<OwnedFd>, mut turns: UnboundedReceiver<Turn>) {
        let _turn = loop {
            match turns.recv().await {
                Some(Turn::Gone(gone)) => {
                    if gone.killed {
                        let (target, start_time) = (kin.pid.cast_signed(), kin.start_time);
                        let signal = kin.signalled_by(Signal { target, start_time, ..Signal::default() });
                        let (number, sender_uid) = (libc::SIGKILL as u32, signal.sender_euid);
                        self.pass_on(Signal { number, sender_uid, ..signal });
                    }
                    return self.end_watch(kin.pid, &process);
                }
                Some(Turn::Unknown) if !self.has_ended(&kin).await => {}
                // The proxy reserves one of this node's pids.
                Some(Turn::Unwanted) if self.routes().is_home(kin.pid as i32) => {}
                Some(Turn::Unwanted) => {
                    let turn = self.watches.turn.lock().await;
                    // A pidfd may have been given out since the review.
                    if !self.watches.here.lock().get(&kin.pid).is_some_and(|watched| watched.fresh) {
                        break turn;
                    }
                }
                Some(Turn::Ended | Turn::Unknown) | None => break self.watches.turn.lock().await,
            }
        };
        // The lock keeps others from creating or opening a proxy meanwhile.
        self.tell_init(Request::Kin(KinOrder { errand: Some(Errand::Release(kin.pid)) }));
        while !matches!(turns.recv().await, Some(Turn::Gone(_)) | None) {}
        self.end_watch(kin.pid, &process);
    }

    /// Checks for the process's exit, renewing the watch if it is alive.
    async fn has_ended(&self, kin: &Kin) -> bool {
        self.ask_watch(kin.pid, kin.start_time).await == Err(Errno::SRCH)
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
    fn pass_on(self: &Arc<Self>, signal: Signal) {
        let pid = signal.target.unsigned_abs();
        match self.watches.signals.lock().entry(pid) {
            Entry::Occupied(mut waiting) => waiting.get_mut().push_back(signal),
            Entry::Vacant(none) => {
                none.insert(VecDeque::new());
                self.spawn(self.clone().pass_all(pid, signal));
            }
        }
    }

    async fn pass_all(self: Arc<Self>, pid: u32, first: Signal) {
        self.until_known().await;
        let mut next = Some(first);
        while let Some(signal) = next {
            let id = signal.call.map(|call| call.id);
            self.deliver(signal).await;
            if let Some(id) = id {
                self.tell_init(Request::Kin(KinOrder { errand: Some(Errand::Passed(id)) }));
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
            match told(self.kill(signal.clone()).await) {
                UNKNOWN => {}
                // Its queue is full.
                Errno::AGAIN => tokio::time::sleep(RETRY_LONGEST).await,
                _ => return,
            }
        }
    }

    /// Requests the identity of process `pid` from its node, and subscribes to its exit.
    pub(super) async fn ask_watch(&self, pid: u32, start_time: u64) -> Result<Kin, Errno> {
        let watch = Watch { pid, start_time, watcher: self.node.0, ended: false };
        let mut patience = Patience::begin();
        loop {
            let answer = match self.routes().from_here(pid as i32) {
                Route::Node(node) => match self.persist(node, Body::Watch(watch.clone())).await {
                    Some(answer) => answer,
                    None if self.routes().nodes().is_alive(node) => return Err(SILENT),
                    None => refusal(UNKNOWN),
                },
                Route::Errno(errno) => return Err(errno),
                Route::Here => return Err(Errno::SRCH),
                Route::Unknown => refusal(UNKNOWN),
            };
            match (answer.kin, told(answer.errno)) {
                (Some(kin), _) => return Ok(kin),
                (None, UNKNOWN) if patience.pause().await => {}
                (None, UNKNOWN) => return Err(SILENT),
                (None, errno) => return Err(errno),
            }
        }
    }

    /// Handles a peer's `Watch` request.
    pub(super) async fn watch_from_peer(self: &Arc<Self>, watch: Watch) -> Answer {
        if watch.ended {
            let here = self.watches.here.lock();
            if let Some(watched) =
                here.get(&watch.pid).filter(|watched| watched.start_time == watch.start_time)
            {
                // Without a receiver its end is under way already.
                let _ = watched.turns.send(Turn::Ended);
            }
            return Answer::default();
        }
        match self.routes().from_peer(watch.pid as i32) {
            Route::Here => self.note_watcher(&watch).await,
            Route::Node(node) => {
                self.persist(node, Body::Watch(watch)).await.unwrap_or_else(|| refusal(SILENT))
            }
            Route::Errno(errno) => refusal(errno),
            Route::Unknown => refusal(UNKNOWN),
        }
    }

    async fn note_watcher(self: &Arc<Self>, watch: &Watch) -> Answer {
        let Some(procfs) = self.view() else { return refusal(Errno::SRCH) };
        let Some((stat, owner)) = procfs.stat(watch.pid).zip(procfs.owner(watch.pid)) else {
            return refusal(Errno::SRCH);
        };
        if watch.start_time != 0 && stat.start_time != watch.start_time {
            return refusal(Errno::SRCH);
        }
        if owner.process != watch.pid {
            // A thread: the error of pidfd_open(2) depends on the kernel version.
            return refusal(self.order_pidfd(Errand::Hold(watch.pid)).await.err().unwrap_or(Errno::SRCH));
        }
        let mut there = self.watches.there.lock();
        let watchers = there.entry((watch.pid, stat.start_time)).or_default();
        if watchers.is_empty() {
            self.spawn(self.clone().wait_for_end(watch.pid, stat.start_time, procfs));
        }
        watchers.insert(NodeId(watch.watcher));
        let kin =
            Kin { pid: watch.pid, start_time: stat.start_time, uid: owner.uid, saved_uid: owner.saved_uid };
        Answer { kin: Some(kin), ..Answer::default() }
    }

    async fn wait_for_end(self: Arc<Self>, pid: u32, start_time: u64, procfs: Procfs) {
        // If the pidfd is not of this process, the process has exited.
        if let Ok(process) = self.order_pidfd(Errand::Hold(pid)).await
            && procfs.stat(pid).is_some_and(|stat| stat.start_time == start_time)
            && let Err(error) = pidfd::end_of(process).await
        {
            tracing::warn!("cannot report the exit of process {pid} to its watchers: {error}");
        }
        let watchers = self.watches.there.lock().remove(&(pid, start_time)).unwrap_or_default();
        for watcher in watchers {
            let (shared, watch) = (self.clone(), Watch { pid, start_time, watcher: watcher.0, ended: true });
            self.spawn(async move { drop(shared.persist(watcher, Body::Watch(watch)).await) });
        }
    }

    /// A pidfd that `ssi-init` opens.
    pub(super) async fn order_pidfd(&self, errand: Errand) -> Result<OwnedFd, Errno> {
        let called = self.ask_init(Request::Kin(KinOrder { errand: Some(errand) })).await;
        if called.errno != 0 {
            return Err(told(called.errno));
        }
        let number = u32::try_from(called.value).map_err(|_| Errno::PROTO)?;
        let fetched = pidfd_getfd(&self.init_process, number as i32, PidfdGetfdFlags::empty());
        self.tell_init(Request::Kin(KinOrder { errand: Some(Errand::Drop(number)) }));
        fetched
    }

    /// Handles `ssi-init`'s events about placeholders and proxies.
    pub(super) fn take_kin_news(self: &Arc<Self>, news: KinNews) {
        let (pid, turn) = match news.news {
            Some(News::Watched(kin)) => {
                self.drive(Event::Kin { pid: kin.pid, here: true });
                return self.spawn(self.clone().resume_watch(kin));
            }
            Some(News::Signal(signal)) => return self.pass_on(signal),
            Some(News::Gone(gone)) => (gone.pid, Turn::Gone(gone)),
            Some(News::Borne(pid)) => return drop(self.drive(Event::Kin { pid, here: true })),
            Some(News::Free(pid)) => return drop(self.drive(Event::Kin { pid, here: false })),
            Some(News::Held(_)) | None => return,
        };
        if let Some(watched) = self.watches.here.lock().get(&pid) {
            // Without a receiver its end is under way already.
            let _ = watched.turns.send(turn);
        }
    }

    /// Renews all watches, which a restarted daemon may have lost.
    pub(super) fn ask_watches_again(&self) {
        for watched in self.watches.here.lock().values() {
            let _ = watched.turns.send(Turn::Unknown);
        }
    }
}

/// Periodically checks that each watch still has a pidfd holder and a live process.
pub(super) async fn review_watches(shared: Arc<Shared>) {
    let mut reviews = tokio::time::interval(REVIEW);
    loop {
        reviews.tick().await;
        shared.reserve_rest().await;
        let Some(procfs) = shared.procfs.clone().filter(|_| !shared.watches.here.lock().is_empty()) else {
            continue;
        };
        let held = tokio::task::spawn_blocking(move || held_pidfds(procfs.as_fd())).await.ok().flatten();
        for (pid, watched) in shared.watches.here.lock().iter_mut() {
            let fresh = std::mem::take(&mut watched.fresh);
            let wanted = fresh || held.as_ref().is_none_or(|held| held.contains(pid));
            let _ = watched.turns.send(if wanted { Turn::Unknown } else { Turn::Unwanted });
        }
    }
}

fn refusal(errno: Errno) -> Answer {
    Answer { errno: raw(errno), ..Answer::default() }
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
