//! Admits a restart from a checkpoint only if no node uses its pid or its thread ids.

use super::core::home::{failed, node_failed};
use super::runtime::RuntimeState;
use super::syscalls::forward::Backoff;
use crate::image::state::survey::THREADS_MAX;
use crate::wire::TaskFailure;
use crate::wire::client::{Request, ToDaemon};
use base::regions::PID_LIMIT;
use futures_util::{StreamExt, stream};
use rustix::io::Errno;

const LOOKUPS_AT_ONCE: usize = 32;

impl RuntimeState {
    /// Sets [`crate::wire::TaskSpec::id_conflict`] in the spawns of a batch.
    pub(super) async fn check_restored_ids(&self, batch: &mut [ToDaemon]) {
        for ToDaemon { request, .. } in batch {
            if let Some(Request::Spawn(spawn)) = request
                && let Some(spec) = spawn.spec.as_mut().filter(|spec| !spec.restored_ids.is_empty())
            {
                spec.keep_pid = 0;
                // After a process has ended, its origin may still hold the pid for a moment, with a proxy or to reserve
                // its group. So a conflict is waited out, unless the task has a supervisor, which tries other nodes.
                let mut backoff = Backoff::begin();
                loop {
                    spec.id_conflict = self.id_conflict(spec.restored_ids.clone()).await;
                    let is_taken =
                        spec.id_conflict.as_ref().is_some_and(|found| found.reason() == Errno::EXIST);
                    if !is_taken || !spec.channel_env.is_empty() || !backoff.pause().await {
                        break;
                    }
                }
            }
        }
    }

    async fn id_conflict(&self, ids: Vec<u32>) -> Option<TaskFailure> {
        if ids.len() > THREADS_MAX || ids.iter().any(|id| !(2..PID_LIMIT).contains(id)) {
            return Some(failed(Errno::INVAL, "restore its thread ids", self.node));
        }
        self.until_known().await;
        let lookups = stream::iter(ids).map(|id| async move { (id, self.where_pid(id).await) });
        let mut lookups = lookups.buffered(LOOKUPS_AT_ONCE);
        loop {
            match lookups.next().await? {
                (_, Err(Errno::SRCH)) => {}
                (id, Ok(node)) => {
                    let what = format!("node {node} has a process or thread with the id {id}");
                    return Some(node_failed(Errno::EXIST, what, self.node));
                }
                (id, Err(_)) => {
                    let what = format!("nodes that do not answer may still run process {id}");
                    return Some(node_failed(Errno::AGAIN, what, self.node));
                }
            }
        }
    }
}
