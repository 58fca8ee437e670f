//! Numbers of this node that are in use elsewhere: its kernel does not give them out again.
//!
//! A process elsewhere has a shadow here as long as its client lives. One that has survived that, or the node itself, gets a watch shadow
//! (`watch`): so whoever signals its number here reaches it.
//!
//! A process group, and a session, outlives its leader. Each node tells with its rolls which numbers these have there, and `ssi-init` of the
//! node of the number keeps them (`init::numbers`).

use super::Event;
use super::errand::Patience;
use super::shell::Shared;
use super::watch::REVIEW;
use crate::wire::init::Request;
use crate::wire::kin::{Errand, KinOrder, Numbers};
use futures_util::future::join_all;
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Between two looks at all processes for their groups, at least. A number that has become free is the last that a kernel gives out again.
const PAUSE: Duration = Duration::from_millis(200);
/// The part of the time that may go into them: one of so many.
const SHARE: u32 = 20;

/// Tells the core which groups of other nodes have members here, each time when tasks have begun or ended, and now and then.
pub(super) async fn find_groups(shared: Arc<Shared>) {
    loop {
        let _ = tokio::time::timeout(REVIEW, shared.regrouped.notified()).await;
        let begun = Instant::now();
        let looking = shared.clone();
        if let Ok(groups) = tokio::task::spawn_blocking(move || looking.foreign_groups()).await {
            shared.drive(Event::Groups(groups));
        }
        tokio::time::sleep(PAUSE.max(begun.elapsed() * SHARE)).await;
    }
}

impl Shared {
    /// Numbers of other nodes that process groups and sessions have here.
    pub(super) fn foreign_groups(&self) -> BTreeSet<u32> {
        let (routes, Some(procfs)) = (self.routes(), self.view()) else { return BTreeSet::new() };
        let others = procfs.pids().into_iter().filter(|pid| !routes.is_kin(*pid));
        let numbers = others.filter_map(|pid| procfs.stat(pid)).flat_map(|stat| [stat.group, stat.session]);
        // The ids of migrated threads are reserved in the same way.
        let numbers = numbers.chain(routes.threads.iter().copied());
        numbers.filter(|number| routes.origin(*number).is_some_and(|node| node != self.node)).collect()
    }

    /// `ssi-init` sees to it that these are not given out.
    pub(super) fn keep(&self, numbers: Vec<u32>) {
        self.tell_init(Request::Kin(KinOrder { errand: Some(Errand::Keep(Numbers { numbers })) }));
    }

    /// Of these numbers, which run elsewhere, none is given out here. Then the core is told.
    pub(super) async fn reserve(self: Arc<Self>, pids: Vec<u32>) {
        self.bear(pids).await;
        self.drive(Event::Reserved);
    }

    /// Those whose shadows have gone since, unheard.
    pub(super) async fn reserve_rest(self: &Arc<Self>) {
        let routes = self.routes();
        let away = routes.books.places().map(|(pid, _)| pid).filter(|pid| routes.is_home(*pid as i32));
        if self.knows_processes() {
            self.bear(away.collect()).await;
        }
    }

    /// Makes watch shadows for those numbers that no living process here bears.
    async fn bear(self: &Arc<Self>, pids: Vec<u32>) {
        // A shadow may have just been killed. Its task is then killed too, and reported again only if it survives.
        let routes = self.routes();
        let needs_watch = |pid: u32| routes.books.place(pid).is_some() && !routes.is_seized(pid);
        let free = pids.into_iter().filter(|pid| needs_watch(*pid) && !self.lives(*pid));
        // All at once: a node that is silent for long costs its time once.
        let asked = join_all(free.map(async |pid| (pid, self.ask_watch(pid, 0).await))).await;
        for (pid, answer) in asked {
            let mut patience = Patience::begin();
            let made = loop {
                let turn = self.watches.turn.lock().await;
                let made = match answer.clone() {
                    Ok(kin) => self.make_watch(kin).await.map(drop),
                    Err(errno) => Err(errno),
                };
                drop(turn);
                // The parent of a shadow that has ended has yet to take note of that.
                let is_left = made == Err(Errno::EXIST) && !self.lives(pid);
                if !is_left || !patience.pause().await {
                    break made;
                }
            };
            match made {
                // It has ended meanwhile, or its client has come back.
                Ok(()) | Err(Errno::SRCH | Errno::EXIST) => {}
                Err(errno) => tracing::error!("the pid {pid} is in use elsewhere and not reserved: {errno}"),
            }
        }
    }

    /// True if a process of this node bears the number.
    fn lives(&self, pid: u32) -> bool {
        self.view().and_then(|procfs| procfs.stat(pid)).is_some_and(|stat| !stat.ended)
    }
}
