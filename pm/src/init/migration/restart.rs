//! `ssi-init`'s part of a restart from a checkpoint: it keeps the thread ids available until the task has taken them.

use crate::init::server::Server;
use crate::migrate::checkpoint::{container, helper};
use crate::wire::TaskSpec;
use std::time::{Duration, Instant};

/// How long a task may take to create its threads.
const THREADS_WITHIN: Duration = Duration::from_secs(60);

/// A restarting task that may not have all its threads yet.
#[derive(Debug)]
pub(in crate::init) struct PendingRestart {
    /// The pid, then the threads in the order of their creation.
    pub ids: Vec<u32>,
    until: Instant,
}

impl Server {
    /// Prepares the ids of a task that has to do with checkpoints, and returns what to start. Other tasks pass unchanged.
    pub(in crate::init) fn prepare_ids(&mut self, spec: TaskSpec) -> TaskSpec {
        if spec.avoids_early_pids {
            self.cursor.skip_early_pids();
        }
        if spec.keeps_container {
            return container::keeper_task(spec);
        }
        if spec.restored_ids.is_empty() {
            return spec;
        }
        let ids = spec.restored_ids.clone();
        ids.iter().for_each(|id| self.unreserve_pid(*id));
        self.moves.restarts.push(PendingRestart { ids, until: Instant::now() + THREADS_WITHIN });
        self.make_room_for_threads();
        helper::stub_task(spec)
    }

    pub(in crate::init) fn check_restarts(&mut self, now: Instant) {
        self.moves.restarts.retain(|restart| {
            let lacks_threads = restart.ids.last().is_some_and(|last| self.procfs.stat(*last).is_none());
            now < restart.until && self.pids.contains_key(&restart.ids[0]) && lacks_threads
        });
        self.make_room_for_threads();
    }
}
