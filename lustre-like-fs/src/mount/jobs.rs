//! Tells the changes of a job with undo records from everybody else's.
//!
//! A write belongs to the opener of its handle, because write-back has no caller. Any other change belongs to the
//! container in whose pid namespace its caller runs.
//!
//! Invariant: when the leader sees a member's handle on the anchor closed, the member's requests have ended, their
//! records are flushed, and further ones are refused. Only the write-back of its mappings may follow.

mod commands;
mod contents;
mod directories;
mod ioctl;
mod outsiders;

pub(crate) use ioctl::IOCTL;
#[cfg(test)]
pub(crate) use ioctl::{BUFFER_BYTES, Command};

use super::{Mount, MountState, ReplyResult, RequestTask, snapshots};
use crate::cache::job_table::{JobTable, Member};
use crate::client::undo::KnownRegions;
use crate::model::Error;
use crate::peers::until_executed;
use crate::rpc::undo::{ACTOR, WriterKind};
use base::status::StatusFile;
use fuse::{Header, Operation};
use parking_lot::Mutex;

use rustix::io::Errno;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use tokio::sync::RwLock;

/// What the next daemon can do without. The rest is in the [`JobTable`].
#[derive(Default)]
pub struct JobState {
    /// By member. Each of its requests holds this for reading.
    requests: Mutex<BTreeMap<u64, Arc<RwLock<()>>>>,
    /// By member, the owner of its anchor.
    users: Mutex<BTreeMap<u64, u32>>,
    regions: KnownRegions,
    /// The mount's own pid namespace.
    outside: OnceLock<Option<u64>>,
    outsiders: outsiders::Outsiders,
}

/// Stands for a caller that may be in a container. Its change fails, as that of a member that has ended.
const UNKNOWN_MEMBER: u64 = 0;

fn namespace_of(procfs: &Path, thread: u32) -> Option<u64> {
    procfs.join(format!("{thread}/ns/pid")).metadata().ok().map(|found| found.ino())
}

/// Once its first process is gone, the number of a container's namespace may be another's.
fn has_processes(procfs: &Path, member: &Member) -> bool {
    namespace_of(procfs, member.first_process) == Some(member.namespace)
}

impl MountState {
    fn job_table<T: Default>(&self, read: impl FnOnce(&JobTable) -> T) -> T {
        self.client.cache().map(|cache| read(&cache.state().log.contents.jobs)).unwrap_or_default()
    }

    /// `edit` gets the table, and an empty change to fill in.
    fn change_job_table(&self, edit: impl FnOnce(&JobTable, &mut JobTable)) {
        self.client.cache().inspect(|cache| cache.state().log.change_jobs(edit));
    }

    fn member(&self, id: u64) -> Option<Member> {
        self.job_table(|table| table.members.get(&id).copied())
    }

    fn set_member(&self, id: u64, member: Member) {
        self.change_job_table(|_, change| _ = change.members.insert(id, member));
    }

    /// The member that makes a change, if one does.
    pub(super) fn member_of(&self, header: &Header, operation: &Operation) -> Option<u64> {
        match operation {
            Operation::Write { fh, cached: false, .. } | Operation::Fallocate { fh, .. } => {
                self.job_table(|table| table.handles.get(fh).map(|handle| handle.member))
            }
            Operation::Open { flags } if flags.cast_signed() & libc::O_ACCMODE != libc::O_RDONLY => {
                self.container_of(header.pid)
            }
            _ => snapshots::is_change(operation).then(|| self.container_of(header.pid))?,
        }
    }

    /// Reads procfs only while a container is registered.
    fn container_of(&self, thread: u32) -> Option<u64> {
        let containers: Vec<(u64, Member)> = self.job_table(|table| {
            table
                .members
                .iter()
                .map(|(id, member)| (*id, *member))
                .filter(|(_, own)| own.namespace != 0)
                .collect()
        });
        if thread == 0 || containers.is_empty() || self.jobs.outsiders.contains(thread) {
            return None;
        }
        let (procfs, mut ancestor) = (self.processes.procfs(), thread);
        for (id, _) in
            containers.iter().filter(|(_, own)| own.handle.is_none() && !has_processes(&procfs, own))
        {
            self.set_member(*id, Member::default());
        }
        let outside = *self.jobs.outside.get_or_init(|| namespace_of(&procfs, 1));
        loop {
            let namespace = namespace_of(&procfs, ancestor);
            if namespace.is_some() && namespace == outside {
                self.jobs.outsiders.add(&procfs, thread, outside);
                return None;
            }
            let is_inside = |own: &Member| Some(own.namespace) == namespace && has_processes(&procfs, own);
            if let Some((id, own)) = containers.iter().find(|(_, own)| is_inside(own)) {
                // The first process writes the images, which must outlast a recovery.
                return (!procfs.join(format!("{}/task/{thread}", own.first_process)).exists())
                    .then_some(*id);
            }
            // A rank may have made a pid namespace of its own.
            // Unlike `stat`, this file does not wait for an exec, which may be waiting for the mount.
            ancestor = match std::fs::read(procfs.join(format!("{ancestor}/status"))) {
                Ok(status) => StatusFile::new(status).ids("PPid").find(|parent| *parent != 0)?,
                // An ancestor has just exited, so its children have another parent now.
                Err(_) if ancestor != thread && !procfs.join(ancestor.to_string()).exists() => thread,
                Err(error) => {
                    return (error.kind() != std::io::ErrorKind::NotFound).then_some(UNKNOWN_MEMBER);
                }
            };
        }
    }

    /// To be called before a handle that is open for writing is closed. A member ends with that of its anchor.
    pub(super) async fn release_for_job(&self, handle: u64) -> Result<(), Error> {
        let mut ended = None;
        self.change_job_table(|table, change| {
            change.handles.extend(table.handles.get(&handle).map(|_| (handle, Default::default())));
            if let Some((&id, &member)) = table.members.iter().find(|(_, own)| own.handle == Some(handle)) {
                let is_container = member.namespace != 0;
                change.members.insert(
                    id,
                    if is_container { Member { handle: None, ..member } } else { Member::default() },
                );
                // The launcher goes on as any other writer.
                let outputs = table
                    .handles
                    .iter()
                    .filter(|(_, own)| own.member == id && own.kind() != WriterKind::Rank);
                change.handles.extend(outputs.map(|(number, _)| (*number, Default::default())));
                ended = Some((id, member.actor.anchor));
            }
        });
        let Some((id, anchor)) = ended else { return Ok(()) };
        let requests = self.jobs.requests.lock().remove(&id).unwrap_or_default();
        drop(requests.write().await);
        self.jobs.users.lock().remove(&id);
        self.jobs.regions.forget(anchor);
        Box::pin(until_executed(|| self.client.sync_metadata())).await
    }
}

impl Mount {
    /// Whether a process of the daemon's own pid namespace is in the container of a job with undo records.
    pub(crate) fn is_in_job(&self, pid: u32) -> bool {
        let status = StatusFile::new(std::fs::read(format!("/proc/{pid}/status")).unwrap_or_default());
        let (own, procfs) = (namespace_of("/proc".as_ref(), pid), self.shared.processes.procfs());
        // One of these is its pid for the mount. Any other process of its namespace is in the same container.
        let mut pids = status.ids("NSpid").filter(|pid| own.is_some() && namespace_of(&procfs, *pid) == own);
        pids.any(|pid| self.shared.container_of(pid).is_some())
    }
}

impl RequestTask {
    /// Executes a change of a member. EIO if that has ended.
    pub(super) async fn for_member(&self, id: u64, operation: Operation) -> ReplyResult {
        let (member, _running) = {
            let mut requests = self.mount.jobs.requests.lock();
            let member = self.mount.member(id).filter(|member| member.handle.is_some()).ok_or(Errno::IO)?;
            (member, requests.entry(id).or_default().clone().try_read_owned().map_err(|_| Errno::IO)?)
        };
        // What an administrator does after entering the container is not for the job's user to undo.
        let has_handle = matches!(operation, Operation::Write { .. } | Operation::Fallocate { .. });
        if !has_handle && ![0, self.caller.uid].contains(&self.user_of(id, member.actor.anchor).await?) {
            return self.start(operation).await;
        }
        ACTOR.scope(member.actor, self.change_for_job(operation)).await
    }

    async fn user_of(&self, member: u64, anchor: u64) -> Result<u32, Error> {
        if let Some(uid) = self.mount.jobs.users.lock().get(&member) {
            return Ok(*uid);
        }
        let uid = Box::pin(self.client().getattr(anchor)).await?.uid;
        self.mount.jobs.users.lock().insert(member, uid);
        Ok(uid)
    }
}
