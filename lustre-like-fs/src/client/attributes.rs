//! Attributes. The metadata server has all of them, except size and mtime of a file that is being written.

use super::file::File;
use super::{CallerContext, Client};
use crate::cache::{Cache, IoGuard};
use crate::model::{Attr, EntryName, Error, ObjectStat};
use crate::rpc::{
    MetadataCall, MetadataResponse, NamespaceOp, ObjectCall, ObjectList, SetTimes, Setattr, idempotent,
};
use rustix::io::Errno;
use std::sync::Arc;

impl Client {
    /// All attributes of `ino`.
    ///
    /// # Errors
    /// ENOENT; a server's errno, or it cannot be reached.
    pub async fn getattr(&self, ino: u64) -> Result<Attr, Error> {
        self.attributes(&self.call(idempotent(NamespaceOp::Getattr(ino))).await?).await
    }

    /// All attributes of the inode with this name.
    ///
    /// # Errors
    /// ENOENT; the metadata server's errno, or it cannot be reached. A file whose objects cannot be reached is still found.
    pub async fn lookup(&self, place: EntryName) -> Result<Attr, Error> {
        self.entry(idempotent(NamespaceOp::Lookup(place))).await
    }

    /// The attributes after `call`. A file on a lost server has its last known size, so that it can be renamed and removed.
    pub(crate) async fn entry(&self, call: MetadataCall) -> Result<Attr, Error> {
        let response = self.call(call).await?;
        let is_written = response.objects.as_ref().is_some_and(|map| map.stale);
        let hasty = is_written.then(|| Client { waits_for_stores: false, ..self.clone() });
        hasty
            .as_ref()
            .unwrap_or(self)
            .attributes(&response)
            .await
            .or_else(|error| response.reply.attr.ok_or(error))
    }

    pub(crate) async fn attributes(&self, response: &MetadataResponse) -> Result<Attr, Error> {
        let attr = response.reply.attr.as_ref().ok_or(Errno::IO)?;
        let Some(map) = &response.objects else { return Ok(attr.clone()) };
        if !response.buffering.is_empty() {
            return Ok(Box::pin(self.current(attr.ino)).await?.attr);
        }
        let Some(cache) = self.cache() else {
            return Ok(if map.stale {
                self.stat_objects(File::of(response)?).await?.attr
            } else {
                attr.clone()
            });
        };
        // Until a buffer is sent the inode may not tell that the file has objects.
        let has_buffers = cache.has_buffers(attr.ino);
        let (known, version) = {
            let state = cache.state();
            (state.attributes(attr.ino), state.extent_version(attr.ino))
        };
        match known {
            Some(known) => Ok(known),
            None if version.is_none() && !map.stale && !has_buffers => Ok(attr.clone()),
            None if version.is_none() && !response.is_local => {
                Ok(self.stat_objects(File::of(response)?).await?.attr)
            }
            None => {
                let attr = Box::pin(self.current(attr.ino)).await?.attr;
                cache.state().remember_extent(&attr, version);
                Ok(attr)
            }
        }
    }

    /// For a mount: replaces a guess of the file's blocks, if that is due. A store that is away leaves the guess.
    pub(crate) async fn count_blocks(&self, ino: u64) {
        let Some(cache) = self.cache() else { return };
        let Some(version) = cache.state().due_block_count(ino) else { return };
        let hasty = Client { waits_for_stores: false, ..self.clone() };
        self.drain(ino).await;
        let file = Box::pin(hasty.current(ino)).await;
        cache.state().note_block_count(ino, version, file.ok().map(|file| file.attr.blocks));
    }

    /// For a mount: false if no other node has the file open.
    pub(crate) fn may_be_shared(&self, ino: u64) -> bool {
        self.cache().is_some_and(|cache| !cache.state().is_sole_user(ino))
    }

    /// Returns when the kernel of each node that can read the file has its size, or that node is DOWN.
    pub(crate) async fn announce_to_readers(&self, ino: u64) -> Result<(), Error> {
        let readers = match self.peers.metadata(idempotent(NamespaceOp::Getattr(ino))).await {
            Err(Error::Errno(Errno::NOENT)) => return Ok(()),
            response => response?.servers,
        };
        if !readers.is_empty() {
            self.drain(ino).await;
        }
        self.announce_size(ino, &readers).await
    }

    /// After a file has got set-id bits or capabilities: returns when the next write on any node will clear them. No cache lock
    /// covers what the writers of a shared file know of it, and they drop that with a flush.
    pub(crate) async fn announce_privileges(&self, ino: u64) -> Result<(), Error> {
        if !self.may_be_shared(ino) {
            return Ok(());
        }
        match self.peers.metadata(idempotent(NamespaceOp::Getattr(ino))).await {
            Err(Error::Errno(Errno::NOENT)) => Ok(()),
            response => self.flush_writers(ino, &response?.writers).await,
        }
    }

    /// The file with its current size and object lengths.
    pub(super) async fn current(&self, ino: u64) -> Result<File, Error> {
        self.drain(ino).await;
        let file = self.fetch_flushed(ino).await?;
        if file.map.stale { self.stat_objects(file).await } else { Ok(file) }
    }

    /// The current state of the file's objects. Buffered writes are left out.
    pub(crate) async fn object_stats(&self, ino: u64) -> Result<Vec<ObjectStat>, Error> {
        let file = self.fetch_flushed(ino).await?;
        let file = if file.map.stale { self.stat_objects(file).await? } else { file };
        Ok(file.map.objects.iter().map(|object| object.stat).collect())
    }

    /// The file with its size, without relying on what the metadata server has recorded.
    pub(crate) async fn file_on_servers(&self, ino: u64) -> Result<File, Error> {
        self.stat_objects(self.fetch(ino).await?).await
    }

    async fn stat_objects(&self, mut file: File) -> Result<File, Error> {
        let responses =
            self.call_objects(&file, |object| Some(ObjectCall::Stat(ObjectList::of([object])))).await?;
        let stats: Vec<_> = responses.into_iter().flat_map(|(_, response)| response.stats).collect();
        if let Some(written) = file.map.update(&stats) {
            (file.attr.mtime, file.attr.ctime) = (written, file.attr.ctime.max(written));
        }
        (file.attr.size, file.attr.blocks) = (file.map.size(&file.layout), file.map.blocks());
        Ok(file)
    }

    /// Changes attributes; `size` truncates or extends the file.
    ///
    /// # Errors
    /// A server's errno, or it cannot be reached. The size may have changed.
    pub async fn setattr(
        &self,
        caller: CallerContext,
        set: Setattr,
        size: Option<u64>,
    ) -> Result<Attr, Error> {
        let deferred = |cache: &Arc<Cache>| {
            cache.defer_time(self, &set, self.handle(set.ino, self.handle_number(caller)))
        };
        if size.is_none()
            && set.mtime.is_some()
            && !set.resized
            && let Some(attr) = self.cache().and_then(deferred)
        {
            return Ok(attr);
        }
        match size {
            None => self.set_attributes(Setattr { resized: false, ..set }).await,
            Some(size) => self.resize(caller, self.io_alone(set.ino).await?.as_ref(), set, size).await,
        }
    }

    /// Truncates or extends a file, under the `lock` from [`Client::io_alone`].
    pub(crate) async fn resize(
        &self,
        caller: CallerContext,
        lock: Option<&IoGuard>,
        mut set: Setattr,
        size: u64,
    ) -> Result<Attr, Error> {
        set.resized = true;
        if size == 0
            && let Some(attr) =
                self.cache().zip(lock).and_then(|(cache, lock)| cache.truncate_blank(lock, &set))
        {
            return Ok(attr);
        }
        let resize = self.while_open(caller, set.ino, lock, async {
            self.drain(set.ino).await;
            let before = self.call(idempotent(NamespaceOp::Getattr(set.ino))).await?;
            // For other kinds of file the metadata server chooses the errno.
            if before.objects.is_some() {
                let truncated = self.truncate(File::of(&before)?, size).await;
                self.forget_size(set.ino);
                truncated?;
            }
            self.set_attributes(set.clone()).await
        });
        Box::pin(resize).await
    }

    async fn set_attributes(&self, set: Setattr) -> Result<Attr, Error> {
        if set.mtime.is_none() && !set.resized {
            return self.attributes(&self.call(idempotent(NamespaceOp::Setattr(set))).await?).await;
        }
        self.drain(set.ino).await;
        let stats = match self.object_stats(set.ino).await {
            Err(Error::Errno(Errno::INVAL)) => Vec::new(),
            stats => stats?,
        };
        let ino = set.ino;
        let response = self.call(MetadataCall::SetTimes(SetTimes { set, stats })).await;
        self.forget_size(ino);
        Ok(response?.reply.attr.ok_or(Errno::IO)?)
    }
}
