//! Kills the processes that ended jobs have left in this node's view (the node's namespaces), which it finds by their [`crate::mark`].

use super::router::Router;
use crate::mark::MarkStorage;
use crate::wire::{JobMarks, Operation, Request};
use base::status::StatusFile;
use rustix::fs::{Dir, Mode, OFlags, openat};
use rustix::process::{Signal, pidfd_send_signal};
use service::task::spawn_blocking;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// A process may fork during a pass, so passes repeat until one finds nothing. The limit is for a process that hangs in
/// the kernel.
const PASSES_MAX: usize = 100;
const PASS_INTERVAL: Duration = Duration::from_millis(10);
/// The retry interval while the queue is unavailable.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

pub struct LeftoverProcessSweeper {
    procfs: Arc<OwnedFd>,
    wake: Notify,
}

/// Calls `visit` with the directory and each mark of each live process.
fn scan(procfs: &OwnedFd, mut visit: impl FnMut(&OwnedFd, u64)) {
    let flags = OFlags::RDONLY | OFlags::CLOEXEC;
    let carrier = MarkStorage::here();
    // If this cluster runs inside a job of another cluster, its processes have inherited that job's mark.
    let inherited = carrier
        .marks_in(&std::fs::read_to_string(format!("/proc/self/{}", carrier.file())).unwrap_or_default());
    let marked = |entry: rustix::fs::DirEntry| {
        let pid: u32 = entry.file_name().to_str().ok()?.parse().ok()?;
        let directory = openat(procfs, pid.to_string(), flags, Mode::empty()).ok()?;
        let read = |name: &str| {
            let mut bytes = Vec::new();
            File::from(openat(&directory, name, flags, Mode::empty()).ok()?).read_to_end(&mut bytes).ok()?;
            Some(String::from_utf8_lossy(&bytes).into_owned())
        };
        let mut marks = carrier.marks_in(&read(carrier.file())?);
        marks.retain(|mark| !inherited.contains(mark));
        marks.first()?;
        (!StatusFile(read("status")?).has_ended()).then_some((directory, marks))
    };
    let entries = openat(procfs, ".", flags, Mode::empty()).and_then(Dir::new).into_iter().flatten();
    for (directory, marks) in entries.map_while(Result::ok).filter_map(marked) {
        marks.into_iter().for_each(|mark| visit(&directory, mark));
    }
}

/// Sends a signal to the processes of one job.
pub async fn signal(procfs: Arc<OwnedFd>, wanted: u64, signal: Signal) {
    let send = move |process: &OwnedFd, mark| {
        if mark == wanted {
            // It may have exited meanwhile.
            let _ = pidfd_send_signal(process, signal);
        }
    };
    let _ = spawn_blocking(move || scan(&procfs, send)).await;
}

impl LeftoverProcessSweeper {
    pub fn start(procfs: Arc<OwnedFd>, router: Arc<Router>) -> Arc<LeftoverProcessSweeper> {
        let sweeper = Arc::new(LeftoverProcessSweeper { procfs, wake: Notify::new() });
        let this = sweeper.clone();
        // The task begins with a sweep, since jobs may have ended while the daemon was not running.
        service::task::spawn(async move {
            loop {
                while !this.sweep(&router).await {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                this.wake.notified().await;
            }
        });
        sweeper
    }

    pub fn wake(&self) {
        self.wake.notify_one();
    }

    /// Kills the processes of ended jobs. Returns false if the queue could not say which jobs have ended.
    async fn sweep(&self, router: &Router) -> bool {
        let procfs = self.procfs.clone();
        let find = move || {
            let mut marks = BTreeSet::new();
            scan(&procfs, |_, mark| marks.extend([mark]));
            Vec::from_iter(marks)
        };
        let marks = spawn_blocking(find).await.unwrap_or_default();
        if marks.is_empty() {
            return true;
        }
        let reply = router.to_leader(Request::new(0, Operation::Ended(JobMarks { marks }))).await;
        if !reply.marks.is_empty() {
            self.kill(reply.marks).await;
        }
        reply.error.is_empty()
    }

    /// Kills the processes with these marks, and waits briefly for them to exit.
    pub async fn kill(&self, marks: Vec<u64>) {
        for _ in 0..PASSES_MAX {
            if !self.kill_once(marks.clone()).await {
                return;
            }
            tokio::time::sleep(PASS_INTERVAL).await;
        }
        tracing::warn!("processes of an ended batch job have been killed, but have not exited yet");
    }

    /// Sends SIGKILL to the processes with these marks. False if there were none.
    pub async fn kill_once(&self, marks: Vec<u64>) -> bool {
        let procfs = self.procfs.clone();
        let kill = move || {
            let mut has_found = false;
            // The signal is sent through the open /proc/PID directory, so a reused pid is never hit.
            scan(&procfs, |process, mark| {
                has_found |= marks.contains(&mark) && pidfd_send_signal(process, Signal::KILL).is_ok()
            });
            has_found
        };
        spawn_blocking(kill).await.unwrap_or(true)
    }
}
