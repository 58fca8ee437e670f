//! A system call is several requests, and another node may remove or rename its file between them. ESTALE makes the kernel
//! start the call over, but only once, so the second attempt must not fail in the same way.

use super::moves::{PendingMoves, RETRY_DELAY_MAX};
use super::{Requester, processes, submounts};
use crate::cache::now;
use crate::model::{Attr, DIRECTORY, EntryName, Error, KIND_MASK, REGULAR, record};
use crate::rpc::{KERNEL_VALID, MetadataCall, NamespaceOp, idempotent};
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::time::Duration;

/// The threads whose system calls start over. Thread 0 stands for all that are outside the mount's pid namespace.
#[derive(Default)]
pub struct SyscallRetries {
    threads: Mutex<HashMap<u32, SyscallRetry>>,
    /// The threads that have looked a name up just after this daemon's start.
    early: Mutex<HashSet<u32>>,
}

struct SyscallRetry {
    until: Duration,
    cause: RetryCause,
}

#[derive(PartialEq)]
enum RetryCause {
    /// This inode had been removed; 0: the name to be created already existed.
    Gone(u64),
    /// The retry has looked this name up. If that only revalidated the removed inode, the kernel asks again and may find a third.
    Kept(EntryName),
    /// The lookup of this name was refused.
    Renamed(EntryName),
}

impl SyscallRetries {
    /// Records that the thread's system call starts over. Returns the cause of an earlier retry.
    fn begin(&self, thread: u32, cause: RetryCause) -> Option<RetryCause> {
        let (mut retries, now) = (self.threads.lock(), now().steady);
        retries.retain(|_, retry| now < retry.until);
        let valid =
            if thread != 0 && matches!(cause, RetryCause::Gone(_)) { RETRY_DELAY_MAX } else { KERNEL_VALID };
        retries.insert(thread, SyscallRetry { until: now + valid, cause }).map(|old| old.cause)
    }

    fn has(&self, thread: u32, is_meant: impl Fn(&RetryCause) -> bool) -> bool {
        self.threads
            .lock()
            .get(&thread)
            .is_some_and(|retry| is_meant(&retry.cause) && now().steady < retry.until)
    }

    fn end(&self, thread: u32) {
        self.threads.lock().remove(&thread);
    }

    /// A path walk is about to enter the directory: it has looked it up, or asked for its attributes.
    pub fn entered(&self, directory: u64) {
        self.threads.lock().retain(
            |_, retry| !matches!(&retry.cause, RetryCause::Renamed(place) if place.parent == directory),
        );
    }

    /// The error for an inode that was removed after the kernel looked it up: ESTALE, or ENOENT if the retry names the same
    /// inode, which was then not reached by a path. Thread 0 stands for many, so it always gets ESTALE.
    pub(super) fn retry_if_gone(&self, from: Requester<'_>, error: Error) -> Error {
        let (thread, ino) = (from.header.pid, from.header.nodeid);
        if error.errno() != Errno::NOENT {
            return error;
        }
        match self.begin(thread, RetryCause::Gone(ino)) {
            Some(cause) if cause == RetryCause::Gone(ino) && thread != 0 => error,
            _ => Errno::STALE.into(),
        }
    }

    /// The error for a name that was created after the kernel found it missing.
    pub(super) fn retry_create(&self, from: Requester<'_>) -> Error {
        self.begin(from.header.pid, RetryCause::Gone(0));
        Errno::STALE.into()
    }

    /// A lookup that the rest of its system call can rely on.
    pub(super) async fn find(
        &self,
        from: Requester<'_>,
        moves: &PendingMoves,
        place: &EntryName,
    ) -> Result<Attr, Error> {
        let (client, thread, began) = (from.client, from.header.pid, now().steady);
        let Some(cache) = client.cache() else { return client.lookup(place.clone()).await };
        let previous = cache.state().sightings.thread_went_on(thread);
        let is_unknown = cache.predecessor.may_have_begun(began) && self.early.lock().insert(thread);
        // The refused lookup only revalidated a name, and the kernel asks again without starting over.
        if self.has(thread, |cause| matches!(cause, RetryCause::Renamed(refused) if refused == place)) {
            self.end(thread);
            return Err(Errno::STALE.into());
        }
        let starts_over = is_unknown || self.has(thread, |cause| matches!(cause, RetryCause::Gone(_)));
        let asks_again = |cause: &RetryCause| matches!(cause, RetryCause::Kept(kept) if kept == place);
        let attr = match starts_over || self.has(thread, asks_again) {
            true => Box::pin(self.find_and_keep(from, place)).await?,
            false => client.lookup(place.clone()).await?,
        };
        if starts_over && thread != 0 && attr.mode & KIND_MASK == REGULAR {
            self.begin(thread, RetryCause::Kept(place.clone()));
        }
        self.entered(attr.ino);
        moves.note_walk(thread, attr.ino);
        if attr.mode & KIND_MASK == DIRECTORY && moves.may_have_to_move(from, attr.ino, place) {
            Box::pin(moves.expect_move(from, attr.ino, place)).await;
        }
        let other = cache.state().sightings.other_name(began, attr.ino, place, previous == Some(attr.ino));
        if (other.is_some() || is_unknown)
            && Box::pin(self.would_rename_in_vain(from, other, &attr)).await
            && !Box::pin(self.leads_to_mount(from, place)).await
        {
            cache.state().sightings.remove(began, attr.ino);
            self.begin(thread, RetryCause::Renamed(place.clone()));
            moves.note_walk(thread, place.parent);
            // Drop the directory's attributes: a call that starts over then reveals itself by asking for them.
            let _ = cache.notifier().invalidate_attributes(place.parent);
            return Err(Errno::STALE.into());
        }
        Ok(attr)
    }

    /// A lookup after which the servers keep a regular file for a few seconds, even if it is removed.
    async fn find_and_keep(&self, from: Requester<'_>, place: &EntryName) -> Result<Attr, Error> {
        loop {
            let attr = from.client.lookup(place.clone()).await?;
            if attr.mode & KIND_MASK != REGULAR {
                return Ok(attr);
            }
            let keep = NamespaceOp::Open(record::passing_handle(attr.ino, now().wall));
            match from.client.peers.metadata(idempotent(keep)).await {
                Err(Error::Errno(Errno::NOENT)) => {}
                // Lookups must work on a full metadata disk.
                Ok(_) | Err(Error::Errno(Errno::NOSPC)) => return Ok(attr),
                Err(error) => return Err(error),
            }
        }
    }

    /// Whether a rename(2) in progress would wrongly do nothing. If both its names resolve to one inode, the kernel reports success without sending
    /// the rename. That is wrong when another node has made the same rename between the two lookups, so that `source` is gone. `source` is `None` if
    /// only the previous daemon knew it.
    async fn would_rename_in_vain(
        &self,
        from: Requester<'_>,
        source: Option<EntryName>,
        target: &Attr,
    ) -> bool {
        match source {
            _ if !processes::may_be_renaming(&**from.processes, from.header.pid).await => false,
            Some(source) => !from.client.lookup(source).await.is_ok_and(|attr| attr.ino == target.ino),
            None => true,
        }
    }

    /// Whether a mount relies on this name. A refused lookup makes the kernel detach all mounts at and below its name.
    async fn leads_to_mount(&self, from: Requester<'_>, place: &EntryName) -> bool {
        let read = |pid| std::fs::read(from.processes.procfs().join(format!("{pid}/mountinfo")));
        let tables = [1, from.header.pid].map(|pid| read(pid).unwrap_or_default());
        let paths: Vec<_> = tables.iter().flat_map(|table| submounts::paths(table)).collect();
        let name = submounts::escaped(&place.name);
        if !paths.iter().flatten().any(|part| part == name) {
            return false;
        }
        let parent = from.client.peers.metadata(MetadataCall::Path(place.parent)).await;
        parent.map_or(true, |parent| {
            let own = Path::new("/").join(submounts::escaped(&parent.reply.data)).join(name);
            paths.iter().any(|path| path.starts_with(&own))
        })
    }

    /// The attributes of an inode that the servers no longer have. A regular file that may just have been reached by its
    /// name is looked up again instead, because its last writes are not known here.
    pub(super) fn removed_attributes(&self, from: Requester<'_>) -> Result<Attr, Error> {
        let ino = from.header.nodeid;
        let last = from.client.cache().and_then(|cache| {
            let mut state = cache.state();
            let had_name = state.sightings.remove(now().steady, ino);
            state.inodes.last_given(ino).filter(|attr| !had_name || attr.mode & KIND_MASK != REGULAR)
        });
        last.ok_or_else(|| self.retry_if_gone(from, Errno::NOENT.into()))
    }
}
