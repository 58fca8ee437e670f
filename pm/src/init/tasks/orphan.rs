//! Tasks that have lost their home node for good.
//!
//! That loss acts like a terminal hang-up. A task survives if it ignores SIGHUP (nohup), or if it or its client had detached from
//! the terminal (setsid); its input ends and its output is discarded. All others, and every rank of a job, are killed with their
//! process groups.
//!
//! If a task's shadow (home-node stand-in) was killed, only the task is killed, and only if the shadow's owner may do so. One that has
//! changed user (sudo) survives.

use super::task::Task;
use crate::init::kill::{self, SignalTargets};
use crate::init::process::Stat;
use crate::init::server::Server;
use crate::wire::init::InitReport;
use crate::wire::placeholder::OrphanReason;
use crate::wire::{FailureKind, Signal, StartedTask, TaskFailure, TaskId};

impl Server {
    /// Handles a task that has lost its client; the daemon still expects its exit status.
    pub(in crate::init) fn orphan(&mut self, id: TaskId, reason: OrphanReason) {
        let Some(task) = self.tasks.get_mut(&id) else {
            let what = "the task is not known any more";
            return self.report(
                id,
                InitReport::Failed(TaskFailure::new(
                    FailureKind::Setup,
                    libc::ESRCH,
                    what,
                    self.config.node.0,
                )),
            );
        };
        task.orphan = true;
        let started = task.started.clone();
        // A task that has not executed its program yet was never reported as started.
        let is_known = reason.killed && task.launching.is_none();
        let is_rank = task.endpoints.iter().any(|endpoint| endpoint.is_channel());
        // A task that leads a session without a terminal has called setsid itself, unless it got one for PBS.
        let has_left = |stat: Stat| stat.session == started.pid && !stat.terminal && !task.is_adopted;
        let is_detached = task.detached
            || self.procfs.ignores(started.pid, libc::SIGHUP)
            || self.procfs.stat(started.pid).is_some_and(has_left);
        let lives_on = !is_rank && !reason.killed && is_detached;
        if !lives_on && !is_known {
            tracing::info!("process {} lost its home node: killing it", started.pid);
            return self.kill_with_group(&started);
        }
        for endpoint in &mut task.endpoints {
            endpoint.detach();
            let _ = endpoint.watch(&self.poller);
        }
        if lives_on {
            tracing::info!("process {} lost its home node: it keeps running", started.pid);
            // The task's parent was on the lost node too.
            if let Some(stat) = self.procfs.stat(started.pid) {
                self.release_placeholder(stat.parent);
            }
        } else {
            self.kill_for_owner(id, &started);
        }
    }

    fn kill_for_owner(&mut self, id: TaskId, started: &StartedTask) {
        let (target, start_time, uid) = (started.pid as i32, started.start_time, id.uid);
        let number = libc::SIGKILL as u32;
        let (sender_uid, sender_euid, privileged) = (uid, uid, uid == 0);
        let signal =
            Signal { target, start_time, number, sender_uid, sender_euid, privileged, ..Signal::default() };
        if kill::deliver(&self.procfs, &signal, &SignalTargets::default()) == Err(libc::EPERM)
            && let Some(state) = self.tasks.get(&id).map(Task::state)
        {
            self.report(id, state);
        }
    }
}
