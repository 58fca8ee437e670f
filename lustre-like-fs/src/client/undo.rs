//! Undoes what a job has changed since its save: first its new files, then contents, then names and attributes.

mod carried;
mod old_data;
mod rights;
mod survey;

pub use old_data::KnownRegions;
pub use survey::{Conflicts, KeptPath};

use super::Client;
use super::paths::User;
use crate::host::has_canary;
use crate::model::Error;
use crate::model::undo::{ChangedFile, Obstacle};
use crate::peers::until_executed;
use crate::rpc::MetadataCall;
use crate::rpc::undo::{InodeList, UndoCall, UndoRequest, UndoResponse};
use futures_util::future::join_all;
use rustix::io::Errno;
use std::collections::BTreeSet;
use survey::Survey;

const FILES_PER_CALL: usize = 32;
const RESTORES_AT_ONCE: usize = 8;

pub enum Recovery {
    Done {
        /// A standard stream of the launcher was not cut back.
        has_left_stream: bool,
    },
    /// Nothing has been changed.
    Refused(Conflicts),
    /// Only some changes are undone, by this recovery or by an earlier one that was interrupted.
    Overtaken(Conflicts),
}

impl Client {
    pub(crate) async fn call_undo(&self, anchor: u64, call: UndoCall) -> Result<UndoResponse, Error> {
        let call = MetadataCall::Undo(UndoRequest { anchor, call: Some(call) });
        Ok(*until_executed(|| Box::pin(self.peers.metadata(call.clone()))).await?.undo.ok_or(Errno::IO)?)
    }

    async fn list_undo(&self, anchor: u64, page: fn(u64) -> UndoCall) -> Result<Vec<ChangedFile>, Error> {
        let (mut files, mut next) = (Vec::new(), Some(0));
        while let Some(from) = next {
            let response = self.call_undo(anchor, page(from)).await?;
            files.extend(response.files);
            next = response.next;
        }
        Ok(files)
    }

    async fn for_files(
        &self,
        anchor: u64,
        call: fn(InodeList) -> UndoCall,
        files: &[ChangedFile],
    ) -> Result<Vec<ChangedFile>, Error> {
        let mut left = Vec::new();
        for files in files.chunks(FILES_PER_CALL) {
            let inos = files.iter().map(|file| file.ino).collect();
            left.extend(self.call_undo(anchor, call(InodeList { inos })).await?.files);
        }
        Ok(left)
    }

    /// The conflicts that are known without a look at every record. The job may be running.
    pub(crate) async fn known_conflicts(&self, anchor: u64, kept: &[KeptPath]) -> Result<Conflicts, Error> {
        Ok(Survey::of(self, kept, self.list_undo(anchor, UndoCall::Conflicts).await?).await?.conflicts)
    }

    /// An earlier recovery can outlive its caller or its daemon. The names that it puts back meanwhile look as if they were
    /// taken, so conflicts count only if the records are still those that were checked.
    async fn survey(&self, user: User, anchor: u64, kept: &[KeptPath]) -> Result<Survey<'_>, Error> {
        // Reading the inodes makes other writers flush their conflicts.
        let mut changes = self.list_undo(anchor, UndoCall::Changes).await?;
        loop {
            let conflicts = self.list_undo(anchor, UndoCall::Conflicts).await?;
            let mut survey = Survey::of(self, kept, [changes.clone(), conflicts].concat()).await?;
            survey.check_names(user).await?;
            if survey.conflicts.is_empty() || has_canary!(TrustsOutdatedRecords) {
                return Ok(survey);
            }
            let checked = std::mem::replace(&mut changes, self.list_undo(anchor, UndoCall::Changes).await?);
            if checked.iter().map(|file| &file.record).eq(changes.iter().map(|file| &file.record)) {
                return Ok(survey);
            }
        }
    }

    /// It can be interrupted at any point, and repeated. EAGAIN while the job may still write.
    ///
    /// The client must have no cache, so that its changes revoke what its own node's kernel has cached.
    pub(crate) async fn recover(
        &self,
        user: User,
        anchor: u64,
        kept: &[KeptPath],
    ) -> Result<Recovery, Error> {
        let is_undoing = self.call_undo(anchor, UndoCall::Seal(())).await?.is_undoing;
        let survey = self.survey(user, anchor, kept).await?;
        if !survey.conflicts.is_empty() {
            self.call_undo(anchor, UndoCall::Refuse(())).await?;
            return Ok(match is_undoing {
                true => Recovery::Overtaken(survey.conflicts),
                false => Recovery::Refused(survey.conflicts),
            });
        }
        self.call_undo(anchor, UndoCall::Proceed(())).await?;
        self.for_files(anchor, UndoCall::Forget, &survey.left).await?;
        // The old data may need the room of the new files.
        let new = Vec::from_iter(survey.undone.iter().filter(|file| file.record.is_new).cloned());
        self.for_files(anchor, UndoCall::Revert, &new).await?;
        let written = Vec::from_iter(survey.undone.iter().filter(|file| file.record.contents.is_some()));
        for files in written.chunks(RESTORES_AT_ONCE) {
            let restores = Vec::from_iter(files.iter().map(|file| self.restore_contents(anchor, file.ino)));
            join_all(restores).await.into_iter().collect::<Result<(), _>>()?;
        }
        let mut files = self.revert_names(anchor, survey.undone).await?;
        files.iter_mut().for_each(|file| _ = file.record.obstacle.get_or_insert(Obstacle::NameTaken.into()));
        files.extend(self.list_undo(anchor, UndoCall::Conflicts).await?);
        let late = Survey::of(self, &[], files).await?;
        Ok(match late.conflicts.is_empty() {
            true => Recovery::Done { has_left_stream: survey.has_left_stream || late.has_left_stream },
            false => Recovery::Overtaken(late.conflicts),
        })
    }

    /// Returns the files that must wait for others. A charge is held until its files count again, so that nobody else
    /// gets their room. Only one is held at a time, because it would keep the next one's settlement waiting.
    async fn revert_within_quotas(
        &self,
        anchor: u64,
        mut files: &[ChangedFile],
    ) -> Result<Vec<ChangedFile>, Error> {
        let mut left = Vec::new();
        while !files.is_empty() {
            let (count, _charge) = self.charge_returning(&files[..files.len().min(FILES_PER_CALL)]).await?;
            left.extend(self.for_files(anchor, UndoCall::Revert, &files[..count]).await?);
            files = &files[count..];
        }
        Ok(left)
    }

    /// Returns the files whose names cannot be put back.
    async fn revert_names(
        &self,
        anchor: u64,
        mut files: Vec<ChangedFile>,
    ) -> Result<Vec<ChangedFile>, Error> {
        loop {
            // A chain of renames is undone in one pass if that goes in its direction.
            files.reverse();
            let mut left = self.revert_within_quotas(anchor, &files).await?;
            if left != files {
                files = left;
                continue;
            }
            let wanted =
                BTreeSet::from_iter(files.iter().flat_map(|file| &file.record.removed).map(survey::key_of));
            left.retain(|file| file.record.added.iter().any(|name| wanted.contains(&survey::key_of(name))));
            left.retain(|file| file.record.obstacle.is_none());
            if left.is_empty() {
                return Ok(files);
            }
            self.for_files(anchor, UndoCall::SetAside, &left).await?;
        }
    }
}
