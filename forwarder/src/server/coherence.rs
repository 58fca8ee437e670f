//! Finds the clients whose cached pages or file size a request outdates.

use super::files::{FileId, open_flags};
use super::inodes::{Inode, reopen};
use super::tree::{Job, Tree};
use crate::wire::{Invalidation, Reply, RunId};
use fuse::Operation;
use rustix::fs::{FileType, OFlags};
use rustix::io::Result;
use std::cell::LazyCell;
use std::collections::HashMap;

/// Tells a client that a file has this size. `None` if it has shrunk again.
fn growth(inode: &Inode, size: u64) -> Option<Invalidation> {
    let (mut last, offset) = ([0], size.checked_sub(1).filter(|_| inode.kind == FileType::RegularFile)?);
    let file = reopen(&inode.fd, OFlags::NOATIME).or_else(|_| reopen(&inode.fd, OFlags::RDONLY)).ok()?;
    let is_read = rustix::io::pread(file, &mut last, offset) == Ok(1);
    is_read.then(|| Invalidation { size, last_byte: last[0].into(), ..Default::default() })
}

/// The file's size, if the client has the file open and has cached another.
pub fn uncached_size(job: &Job, inode: &Inode) -> Option<u64> {
    let is_open = || inode.usage.lock().files.keys().any(|file| file.0 == job.client());
    (inode.kind == FileType::RegularFile && is_open())
        .then(|| inode.size())
        .filter(|size| *size != job.request.cached_size)
}

/// The size may come from a write whose invalidation is still on its way, and a kernel caches no attributes that race with
/// another update.
fn after_stat(job: &Job, inode: &Inode) -> Option<Invalidation> {
    let grown = growth(inode, uncached_size(job, inode)?)?;
    let drops_pages =
        inode.usage.lock().files.iter().any(|(file, has_pages)| file.0 == job.client() && *has_pages);
    Some(Invalidation { drops_pages, ..grown })
}

/// The file may have grown since the client's lookup.
fn after_open(job: &Job, inode: &Inode) -> Option<Invalidation> {
    growth(inode, Some(inode.size()).filter(|size| *size > job.request.cached_size)?)
}

impl Tree {
    /// Runs a job, and tells only its own client what `outdated` then finds.
    fn execute_and_update(
        &self,
        job: &Job,
        outdated: fn(&Job, &Inode) -> Option<Invalidation>,
    ) -> Result<(Reply, HashMap<RunId, Invalidation>)> {
        let inode = self.inodes.get(&job.request.inode)?;
        let reply = Reply { inode: inode.handle.clone(), ..self.execute(job)? };
        Ok((reply, outdated(job, &inode).map(|change| (job.client(), change)).into_iter().collect()))
    }

    /// Runs a job. If it outdates any client's cache, the reply has the inode's handle.
    pub fn execute_tracked(&self, job: &Job) -> Result<(Reply, HashMap<RunId, Invalidation>)> {
        let truncates = |flags| open_flags(flags).contains(OFlags::TRUNC);
        // The size that the caller's own kernel assumes afterwards. An append may end beyond it.
        let assumed = match job.operation {
            // A stream's writes have no position, and its kernel asks for the size whenever it needs it.
            Operation::Write { fh, .. }
                if self.loan.is_some() && self.file(FileId(job.client(), fh))?.shared_offset.is_some() =>
            {
                u64::MAX
            }
            Operation::Write { offset, ref data, .. } => offset + data.len() as u64,
            Operation::Fallocate { offset, length, .. } => offset + length,
            Operation::SetAttr(fuse::SetAttr { size: Some(size), .. }) => size,
            Operation::Open { flags } | Operation::Create { flags, .. } if truncates(flags) => 0,
            Operation::Open { .. } => return self.execute_and_update(job, after_open),
            Operation::GetAttr { .. } => return self.execute_and_update(job, after_stat),
            _ => return Ok((self.execute(job)?, HashMap::new())),
        };
        let creates = matches!(job.operation, Operation::Create { .. });
        let before =
            self.inodes.cached(&job.request.inode).filter(|_| !creates).map_or(0, |inode| inode.size());
        let (mut reply, mut outdated) = (self.execute(job)?, HashMap::<RunId, Invalidation>::new());
        if let Some(inode) = self.inodes.cached(if creates { &reply.inode } else { &job.request.inode }) {
            reply.inode = inode.handle.clone();
            let size = inode.size();
            let (grown, files) = (LazyCell::new(|| growth(&inode, size)), inode.usage.lock().files.clone());
            for (file, has_pages) in files {
                let needs_size = size > before && (file.0 != job.client() || size > assumed);
                let grown = if needs_size { *grown } else { None };
                if has_pages || grown.is_some() {
                    outdated.entry(file.0).or_insert(grown.unwrap_or_default()).drops_pages |= has_pages;
                }
            }
        }
        Ok((reply, outdated))
    }
}
