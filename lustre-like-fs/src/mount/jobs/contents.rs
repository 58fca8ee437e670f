//! What has to happen before a file's contents change: a job's old size and data are recorded, and another writer voids
//! the job's record.

use crate::cache::job_table::JobHandle;
use crate::client::paths::if_present;
use crate::model::Error;
use crate::model::undo::OldContents;
use crate::mount::{MountState, RequestTask};
use crate::rpc::undo::{WillWrite, WriterKind, actor, is_write_only};
use crate::rpc::{MetadataCall, MetadataResponse, NamespaceOp, WRITING_HANDLE};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::ops::Range;

/// The most handles, and the most watched files, for which the cache's log has room.
const ENTRIES_MAX: usize = 32_768;

impl MountState {
    /// Has the file's size and mtime recorded for the task's job, unless they are. Returns the size of its old data.
    pub(in crate::mount) async fn record_contents(&self, ino: u64, kind: WriterKind) -> Result<u64, Error> {
        let watcher = (kind != WriterKind::Rank).then(|| self.client.peers.local().0);
        let mut call = WillWrite { ino, contents: None, kind: kind.into(), watcher };
        loop {
            let summary = self.client.call(MetadataCall::WillWrite(call)).await?.undo_summary;
            if let Some(size) = summary.map_or(Some(0), |summary| summary.old_size) {
                return Ok(size);
            }
            let attr = self.client.getattr(ino).await?;
            call.contents = Some(OldContents { size: attr.size, mtime: attr.mtime });
        }
    }

    /// Returns the handle's entry for the anchor of the task's job.
    pub(super) async fn prepare_handle(&self, handle: JobHandle) -> Result<JobHandle, Error> {
        let (anchor, mut _alone) = (actor().ok_or(Errno::INVAL)?.anchor, None);
        if handle.kind() != WriterKind::Rank {
            // A write that has found the file unwatched must end before the file is measured.
            _alone = self.client.io_alone(handle.ino).await?;
            self.watch(handle.ino, anchor)?;
        }
        Ok(JobHandle { anchor, old_size: self.record_contents(handle.ino, handle.kind()).await?, ..handle })
    }

    pub(super) fn add_job_handle(&self, number: u64, handle: JobHandle) -> Result<(), Error> {
        self.job_table(|table| table.handles.len() < ENTRIES_MAX).then_some(()).ok_or(Errno::NFILE)?;
        self.change_job_table(|_, change| _ = change.handles.insert(number, handle));
        Ok(())
    }

    fn watch(&self, ino: u64, anchor: u64) -> Result<(), Errno> {
        let has_room =
            self.job_table(|table| table.watched.len() < ENTRIES_MAX || table.watched.contains_key(&ino));
        has_room
            .then(|| self.change_job_table(|_, change| _ = change.watched.insert(ino, anchor)))
            .ok_or(Errno::NFILE)
    }

    /// Stops watching files for the anchors that are gone.
    pub(super) async fn prune_watched(&self) -> Result<(), Error> {
        for anchor in self.job_table(|table| BTreeSet::from_iter(table.watched.values().copied())) {
            let reply = if_present(self.client.ask(NamespaceOp::Getattr(anchor)).await)?;
            if reply.and_then(|reply| reply.attr).is_none_or(|attr| attr.nlink == 0) {
                self.change_job_table(|table, change| {
                    change.watched.extend(
                        table.watched.iter().filter(|(_, own)| **own == anchor).map(|(ino, _)| (*ino, 0)),
                    )
                });
            }
        }
        Ok(())
    }

    /// Reports a write that is not one of the job that has the file's record.
    async fn report_write(&self, ino: u64) -> Result<(), Error> {
        self.client
            .call(MetadataCall::WillWrite(WillWrite {
                ino,
                kind: WriterKind::Stream.into(),
                ..WillWrite::default()
            }))
            .await
            .map(drop)
    }
}

impl RequestTask {
    /// To be called with the response that has opened a handle. It closes the handle if it fails.
    pub(in crate::mount) async fn after_open(
        &self,
        number: u64,
        response: &MetadataResponse,
    ) -> Result<(), Error> {
        let (mount, summary) = (&self.mount, response.undo_summary);
        if number & WRITING_HANDLE == 0 || (self.member.is_none() && summary.is_none()) {
            return Ok(());
        }
        let ino = response.reply.attr.as_ref().ok_or(Errno::IO)?.ino;
        let note = async {
            let Some((member, actor)) = self.member.zip(actor()) else {
                return match summary.filter(|_| is_write_only(number)).map(|own| mount.watch(ino, own.anchor))
                {
                    Some(Err(_)) => mount.report_write(ino).await,
                    _ => Ok(()),
                };
            };
            let handle = JobHandle { member, ino, anchor: actor.anchor, ..JobHandle::default() };
            let handle = match summary.filter(|own| own.anchor == actor.anchor).and_then(|own| own.old_size) {
                Some(old_size) => JobHandle { old_size, ..handle },
                None => mount.prepare_handle(handle).await?,
            };
            mount.add_job_handle(number, handle)
        };
        let noted = Box::pin(note).await;
        if noted.as_ref().is_err_and(|error| !matches!(error, Error::Stopped)) {
            Box::pin(mount.locks.release(ino, number)).await?;
        }
        noted
    }

    /// To be called under the file's lock before a change through a handle, which may replace the bytes in `range`.
    pub(in crate::mount) async fn before_write(&self, number: u64, range: Range<u64>) -> Result<(), Error> {
        let (mount, ino) = (&self.mount, self.header.nodeid);
        let (own, watched) =
            mount.job_table(|table| (table.handles.get(&number).copied(), table.watched.get(&ino).copied()));
        // Any other handle has voided the record when it was opened, or when the record was begun.
        if is_write_only(number)
            && watched.is_some_and(|anchor| {
                own.is_none_or(|own| own.kind() != WriterKind::Rank && own.anchor != anchor)
            })
        {
            Box::pin(mount.report_write(ino)).await?;
            mount.change_job_table(|table, change| {
                change.watched.extend((table.watched.get(&ino).copied() == watched).then_some((ino, 0)))
            });
        }
        match own.filter(|own| range.start < range.end.min(own.old_size)) {
            Some(own) => {
                Box::pin(mount.client.keep_for_undo(
                    &mount.jobs.regions,
                    own.anchor,
                    ino,
                    own.old_size,
                    range,
                ))
                .await
            }
            None => Ok(()),
        }
    }

    /// To be called under the file's exclusive lock.
    pub(in crate::mount) async fn before_truncation(&self, ino: u64, size: u64) -> Result<(), Error> {
        let (mount, Some(actor)) = (&self.mount, actor()) else { return Ok(()) };
        let old_size = Box::pin(mount.record_contents(ino, WriterKind::Rank)).await?;
        if size < old_size {
            Box::pin(mount.client.keep_for_undo(
                &mount.jobs.regions,
                actor.anchor,
                ino,
                old_size,
                size..old_size,
            ))
            .await?;
        }
        Ok(())
    }
}
