//! Tasks whose home is gone for good.
//!
//! The end of the home is what the end of a terminal is on one machine: it ends who has not detached himself. So a task lives on if it ignores
//! SIGHUP (nohup) or it, or its client, had left every terminal behind (setsid). Its input has ended, what it writes goes nowhere. All
//! others are killed with their process groups, and so is every rank of a job.
//!
//! A task whose shadow was killed at home is killed like any process: itself alone, and only if the shadow's owner may do that. One that has
//! become another user's (sudo) lives on.

use super::kill::{self, Crowd};
use super::process::Stat;
use super::server::Server;
use super::task::Task;
use crate::wire::init::Report;
use crate::wire::kin::Parting;
use crate::wire::{Failed, Signal, Started, TaskId};

impl Server {
    /// Nobody will ever ask for this task again, but the daemon wants to hear of its end.
    pub(super) fn orphan(&mut self, id: TaskId, parting: Parting) {
        let Some(task) = self.tasks.get_mut(&id) else {
            let what = "the task is not known any more".into();
            return self.tell(
                id,
                Report::Failed(Failed { errno: libc::ESRCH as u32, what, node: self.config.node.0 }),
            );
        };
        task.orphan = true;
        let started = task.started.clone();
        // Of one that is not yet what it was started as nobody has heard.
        let is_known = parting.killed && task.launching.is_none();
        let is_rank = task.endpoints.iter().any(|endpoint| endpoint.is_channel());
        // Whoever has a session without a terminal there has made it himself.
        let has_left = |stat: Stat| stat.session == started.pid && !stat.terminal;
        let is_detached = task.detached
            || self.procfs.ignores(started.pid, libc::SIGHUP)
            || self.procfs.stat(started.pid).is_some_and(has_left);
        let lives_on = !is_rank && !parting.killed && is_detached;
        if !lives_on && !is_known {
            tracing::info!("process {} lost its home node: killing it", started.pid);
            return self.kill_with_group(&started);
        }
        for endpoint in &mut task.endpoints {
            endpoint.let_go();
            let _ = endpoint.watch(&self.poller);
        }
        if lives_on {
            tracing::info!("process {} lost its home node: it keeps running", started.pid);
            // Its parent was there, too.
            if let Some(stat) = self.procfs.stat(started.pid) {
                self.let_go_of(stat.parent);
            }
        } else {
            self.kill_for_owner(id, &started);
        }
    }

    fn kill_for_owner(&mut self, id: TaskId, started: &Started) {
        let (target, start_time, uid) = (started.pid as i32, started.start_time, id.uid);
        let number = libc::SIGKILL as u32;
        let (sender_uid, sender_euid, privileged) = (uid, uid, uid == 0);
        let signal =
            Signal { target, start_time, number, sender_uid, sender_euid, privileged, ..Signal::default() };
        if kill::deliver(&self.procfs, &signal, &Crowd::default()) == Err(libc::EPERM)
            && let Some(state) = self.tasks.get(&id).map(Task::state)
        {
            self.tell(id, state);
        }
    }
}
