//! Carries out the commands of the ioctl.

use super::ioctl::{BUFFER_BYTES, Command, Outcome};
use super::namespace_of;
use crate::cache::job_table::{JobHandle, Member};
use crate::client::paths::{User, if_present};
use crate::client::undo::{Conflicts, KeptPath, Recovery};
use crate::model::Error;
use crate::model::undo::Actor;
use crate::mount::{ReplyResult, RequestTask};
use crate::rpc::WRITING_HANDLE;
use crate::rpc::undo::{ACTOR, UndoCall, WriterKind, is_write_only};
use base::status::StatusFile;
use bytes::Bytes;
use rustix::io::Errno;

const MEMBERS_MAX: usize = 4_096;

/// The run as the records name it. Another user who learns its number can neither join it nor pass for it.
fn run_of(uid: u32, number: u64) -> u64 {
    let digest = ring::digest::digest(&ring::digest::SHA256, format!("{uid} {number}").as_bytes());
    u64::from_le_bytes(digest.as_ref().as_chunks().0[0]).max(1)
}

fn number<T: std::str::FromStr>(field: &[u8]) -> Result<T, Errno> {
    std::str::from_utf8(field).ok().and_then(|text| text.parse().ok()).ok_or(Errno::INVAL)
}

fn kept_path(field: &[u8]) -> Result<KeptPath, Errno> {
    let (directory, rest) =
        field.split_at(field.iter().position(|byte| *byte == b'/').unwrap_or(field.len()));
    Ok(KeptPath { directory: number(directory)?, rest: rest.into() })
}

fn answer(outcome: Outcome, conflicts: &Conflicts) -> ReplyResult {
    let mut fields = format!("{}\0", conflicts.len()).into_bytes();
    for (path, obstacle) in conflicts {
        let pair = [path, &b"\0"[..], obstacle.text().as_bytes(), b"\0"].concat();
        if fields.len() + pair.len() < BUFFER_BYTES {
            fields.extend(pair);
        }
    }
    fields.push(0);
    Ok(Box::new(move |reply| reply.ioctl(outcome.into(), &fields)))
}

impl RequestTask {
    pub(in crate::mount) async fn job_command(&self, handle: u64, input: Bytes) -> ReplyResult {
        let fields = Vec::from_iter(input.split(|byte| *byte == 0).take_while(|field| !field.is_empty()));
        let (command, arguments) = fields.split_first().ok_or(Errno::INVAL)?;
        let command = Command::try_from(number::<i32>(command)?).map_err(|_| Errno::INVAL)?;
        let run = || number(arguments.first().ok_or(Errno::INVAL)?).map(|run| run_of(self.caller.uid, run));
        let kept = || arguments.iter().copied().map(kept_path).collect::<Result<Vec<_>, _>>();
        self.client().cache().ok_or(Errno::NOTTY)?;
        match command {
            Command::AddOutput => self.add_output(handle, run()?, WriterKind::Output).await?,
            Command::AddStream => self.add_output(handle, run()?, WriterKind::Stream).await?,
            _ if self.requester().stored_attributes().await?.uid != self.caller.uid => {
                return Err(Errno::PERM.into());
            }
            Command::Begin => self.begin_anchor().await?,
            Command::JoinAsLauncher => self.join(handle, run()?, 0, 0).await?,
            Command::JoinAsContainer => {
                let (procfs, pid) = (self.mount.processes.procfs(), self.header.pid);
                let own = namespace_of(&procfs, pid).filter(|own| Some(*own) != namespace_of(&procfs, 1));
                // Any other process could claim the changes of those who share its namespace.
                let pids = Vec::from_iter(self.caller_status().ids("NStgid"));
                let first = if let [first, .., 1] = pids[..] { Some(first) } else { None };
                let (first, own) = first.zip(own).ok_or(Errno::PERM)?;
                self.join(handle, run()?, first, own).await?
            }
            Command::ListConflicts => {
                return answer(
                    Outcome::Done,
                    &self.client().known_conflicts(self.header.nodeid, &kept()?).await?,
                );
            }
            Command::Recover => return self.recover(kept()?).await,
        }
        answer(Outcome::Done, &Conflicts::new())
    }

    fn caller_status(&self) -> StatusFile {
        let path = self.mount.processes.procfs().join(format!("{}/status", self.header.pid));
        StatusFile::new(std::fs::read(path).unwrap_or_default())
    }

    /// The flush gives the leader the file, and the last records of an earlier anchor.
    async fn begin_anchor(&self) -> Result<(), Error> {
        self.client().sync_metadata().await?;
        self.client().call_undo(self.header.nodeid, UndoCall::Begin(())).await.map(drop)
    }

    /// A member that joins again goes on under the new anchor, with its open files. It must stand still meanwhile.
    async fn join(&self, handle: u64, run: u64, first_process: u32, namespace: u64) -> Result<(), Error> {
        let (mount, id) = (&self.mount, Member::id_of(run, first_process));
        let (actor, before) = (Actor { anchor: self.header.nodeid, run }, mount.member(id));
        let is_taken = mount.job_table(|table| {
            table.members.iter().any(|(other, own)| *other != id && own.handle == Some(handle))
        });
        (handle & WRITING_HANDLE != 0 && !is_taken).then_some(()).ok_or(Errno::BADF)?;
        (before.is_some() || mount.job_table(|table| table.members.len() < MEMBERS_MAX))
            .then_some(())
            .ok_or(Errno::NFILE)?;
        self.begin_anchor().await?;
        mount.jobs.users.lock().insert(id, self.caller.uid);
        mount.set_member(id, Member { actor, handle: Some(handle), first_process, namespace });
        before.inspect(|before| mount.jobs.regions.forget(before.actor.anchor));
        let open: Vec<(u64, JobHandle)> = mount.job_table(|table| {
            table
                .handles
                .iter()
                .map(|(number, own)| (*number, *own))
                .filter(|(_, own)| own.member == id)
                .collect()
        });
        for (number, old) in open {
            // The kernel releases a file some time after it was closed, so it may be gone by now.
            let new = if_present(ACTOR.scope(actor, mount.prepare_handle(old)).await)?;
            mount.change_job_table(|table, change| {
                change
                    .handles
                    .extend(new.filter(|_| table.handles.contains_key(&number)).map(|new| (number, new)))
            });
        }
        mount.prune_watched().await
    }

    async fn add_output(&self, number: u64, run: u64, kind: WriterKind) -> Result<(), Error> {
        let member = Member::id_of(run, 0);
        let actor = self.mount.member(member).filter(|_| is_write_only(number)).ok_or(Errno::BADF)?.actor;
        let handle = JobHandle { member, ino: self.header.nodeid, kind: kind.into(), ..JobHandle::default() };
        self.mount.add_job_handle(number, ACTOR.scope(actor, self.mount.prepare_handle(handle)).await?)
    }

    /// It goes on if its caller is killed, so that no file is given up while writes to it are on their way.
    async fn recover(&self, kept: Vec<KeptPath>) -> ReplyResult {
        let user = User { uid: self.caller.uid, gid: self.header.gid };
        let groups = Vec::from_iter(self.caller_status().ids("Groups"));
        let (uncached, anchor) = (self.client().for_mount().in_groups(&groups), self.header.nodeid);
        let (done, result) = tokio::sync::oneshot::channel();
        self.client()
            .peers
            .transport
            .spawn(async move { _ = done.send(Box::pin(uncached.recover(user, anchor, &kept)).await) });
        match result.await.map_err(|_| Error::Stopped)?? {
            Recovery::Done { has_left_stream: false } => answer(Outcome::Done, &Conflicts::new()),
            Recovery::Done { has_left_stream: true } => answer(Outcome::LeftStream, &Conflicts::new()),
            Recovery::Refused(conflicts) => answer(Outcome::Refused, &conflicts),
            Recovery::Overtaken(conflicts) => answer(Outcome::Overtaken, &conflicts),
        }
    }
}
