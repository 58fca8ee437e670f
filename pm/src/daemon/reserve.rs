//! Keeps the local kernel from reusing this node's pids while they are in use elsewhere.
//!
//! A remote process has a local shadow (a remote task's stand-in on its home node) while its client lives. One that outlives its client, or
//! this node, gets a pidfd proxy (`exit_watch`), through which local signals also reach it.
//!
//! Process groups and sessions outlive their leaders. Each node lists their ids in its location reports, and the origin's
//! `ssi-init` reserves them (`init::placeholders::reserved_pids`).

use super::Event;
use super::core::routes::Routes;
use super::runtime::RuntimeState;
use super::syscalls::exit_watch::REVIEW_INTERVAL;
use super::syscalls::forward::Backoff;
use crate::wire::init::Request;
use crate::wire::placeholder::{PlaceholderOp, PlaceholderRequest, ReservedIds};
use futures_util::future::join_all;
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The shortest interval between scans of all processes' groups. The delay is safe because the kernel reuses a freed pid last.
const PAUSE: Duration = Duration::from_millis(200);
/// Scans for groups take at most 1/`SHARE` of the elapsed time.
const SHARE: u32 = 20;

/// Reports to the core which remote groups have local members, after tasks start or exit and periodically.
pub(super) async fn find_groups(shared: Arc<RuntimeState>) {
    // The routes at the last scan, if that left no remote group here which a process could join.
    let mut settled = None;
    loop {
        let is_review = tokio::time::timeout(REVIEW_INTERVAL, shared.regrouped.notified()).await.is_err();
        let routes = shared.routes();
        if is_review && settled.as_ref().is_some_and(|settled| Arc::ptr_eq(settled, &routes)) {
            continue;
        }
        let begun = Instant::now();
        let looking = shared.clone();
        if let Ok(groups) = service::task::spawn_blocking(move || looking.foreign_groups()).await {
            settled = (groups.is_empty() && routes.placeholders.is_empty()).then_some(routes);
            shared.drive(Event::Groups(groups));
        }
        tokio::time::sleep(PAUSE.max(begun.elapsed() * SHARE)).await;
    }
}

/// True if the process runs elsewhere, and has no shadow here.
fn needs_proxy(routes: &Routes, pid: u32) -> bool {
    routes.directory.place(pid).is_some() && !routes.is_seized(pid)
}

impl RuntimeState {
    /// The ids of process groups and sessions that have local members, but whose pids another node allocated.
    pub(super) fn foreign_groups(&self) -> BTreeSet<u32> {
        let (routes, Some(procfs)) = (self.routes(), self.view_procfs()) else { return BTreeSet::new() };
        let others = procfs.pids().into_iter().filter(|pid| !routes.is_kin(*pid));
        let numbers = others.filter_map(|pid| procfs.stat(pid)).flat_map(|stat| [stat.group, stat.session]);
        // The ids of migrated threads are reserved in the same way.
        let numbers = numbers.chain(routes.threads.iter().copied());
        numbers.filter(|number| routes.origin(*number).is_some_and(|node| node != self.node)).collect()
    }

    /// Has `ssi-init` reserve these ids.
    pub(super) fn keep(&self, numbers: Vec<u32>) {
        self.notify_init(Request::Kin(PlaceholderRequest {
            errand: Some(PlaceholderOp::Keep(ReservedIds { numbers })),
        }));
    }

    /// Reserves these pids, which run elsewhere, and then notifies the core.
    pub(super) async fn reserve(self: Arc<Self>, pids: Vec<u32>) {
        self.create_proxies(pids.clone()).await;
        self.drive(Event::Reserved);
        // The original of a process that is leaving this node holds the pid until it has been killed.
        let (mut held, mut backoff) = (pids, Backoff::begin());
        loop {
            let routes = self.routes();
            held.retain(|pid| needs_proxy(&routes, *pid) && !routes.is_kin(*pid));
            if held.is_empty() || !backoff.pause().await {
                return;
            }
            self.create_proxies(held.extract_if(.., |pid| !self.lives(*pid)).collect()).await;
        }
    }

    /// Reserves remote processes' pids whose shadows have disappeared unnoticed.
    pub(super) async fn reserve_rest(self: &Arc<Self>) {
        let routes = self.routes();
        let away = routes.directory.places().map(|(pid, _)| pid).filter(|pid| routes.is_home(*pid as i32));
        if self.knows_processes() {
            self.create_proxies(away.collect()).await;
        }
    }

    /// Creates pidfd proxies for those pids that no live local process holds.
    pub(super) async fn create_proxies(self: &Arc<Self>, pids: Vec<u32>) {
        // A shadow may have just been killed. Its task is then killed too, and reported again only if it survives.
        let routes = self.routes();
        let free = pids.into_iter().filter(|pid| needs_proxy(&routes, *pid) && !self.lives(*pid));
        // Query in parallel, so that an unresponsive node costs one timeout.
        let asked = join_all(free.map(async |pid| (pid, self.request_watch(pid, 0).await))).await;
        for (pid, reply) in asked {
            let mut backoff = Backoff::begin();
            let made = loop {
                let turn = self.watches.proxy_lock.lock().await;
                let made = match reply.clone() {
                    Ok(remote) => self.make_watch(remote).await.map(drop),
                    Err(errno) => Err(errno),
                };
                drop(turn);
                // An exited shadow holds the pid until its parent reaps it.
                let is_left = made == Err(Errno::EXIST) && !self.lives(pid);
                if !is_left || !backoff.pause().await {
                    break made;
                }
            };
            match made {
                // ESRCH: the process has exited meanwhile. EEXIST: its shadow holds the pid again.
                Ok(()) | Err(Errno::SRCH | Errno::EXIST) => {}
                Err(errno) => tracing::error!("the pid {pid} is in use elsewhere and not reserved: {errno}"),
            }
        }
    }

    /// True if a live local process has this pid.
    fn lives(&self, pid: u32) -> bool {
        self.view_procfs().and_then(|procfs| procfs.stat(pid)).is_some_and(|stat| !stat.ended)
    }
}
