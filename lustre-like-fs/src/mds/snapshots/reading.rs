//! Answers requests about the inodes in snapshots. They take no cache locks, because nothing of them changes.

use crate::model::record::COOKIE_FIRST;
use crate::model::{
    BLOCK, DIRECTORY, EntryName, Error, Extent, Inode, ObjectId, ObjectState, SnapshotId, checksum,
};
use crate::namespace::saved::{self, Cuts, KeptChunk, Scope};
use crate::namespace::{MemoryStore, MetadataTransaction, Namespace, Store, read_all};
use crate::rpc::{
    CHUNK_BYTES, Entry, FileRange, InlineIo, MetaReply, MetadataCall, MetadataResponse, NamespaceOp, Readdir,
    SnapshotResponse, SourceRun, TRANSFER_BYTES_MAX,
};
use rustix::io::Errno;

/// Shorter than a listing of present names, because each name may need a read of its own.
const NAMES_PER_REPLY_MAX: u32 = 256;

impl<S: Store> Namespace<S> {
    /// Runs reads on the records of a snapshot. ESTALE once it has been removed.
    fn in_snapshot<T>(
        &self,
        id: SnapshotId,
        work: impl FnOnce(&mut MetadataTransaction<'_, S>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.index.snapshots.ready(id).ok_or(Errno::STALE)?;
        let mut view = MetadataTransaction::new(self.store(), 0, (0, 0), &crate::model::topology::EMPTY);
        view.snapshot = Some(id);
        work(&mut view)
    }

    /// An inode as a snapshot has it, with its present number.
    fn inode_in(&self, id: SnapshotId, ino: u64) -> Result<Inode, Error> {
        let inode = self.in_snapshot(id, |view| view.inode(ino))?;
        // A release without snapshots has not recorded that a file has names in two trees.
        if self.latest_snapshot(Scope::of(&inode), id) != Some(id) {
            tracing::error!(
                ino,
                "a snapshot lacks this file, because it is charged to another directory's quota; replace it by a copy"
            );
            return Err(Errno::IO.into());
        }
        Ok(inode)
    }

    /// ENOENT for an inode that a snapshot lacks because it was in another directory then. A comparison of snapshots
    /// asks for such inodes, and no name leads to them.
    pub(crate) fn require_inside(&self, number: u64) -> Result<(), Error> {
        let Some((id, ino)) = SnapshotId::split(number).filter(|(id, _)| *id != SnapshotId::NONE) else {
            return Ok(());
        };
        let scope = Scope::of(&self.in_snapshot(id, |view| view.inode(ino))?);
        Ok((self.latest_snapshot(scope, id) == Some(id)).then_some(()).ok_or(Errno::NOENT)?)
    }

    /// An inode by a number of either kind. In a snapshot, the numbers that it refers to are of that snapshot too.
    pub(crate) fn describe(&mut self, number: u64) -> Result<Inode, Error> {
        let Some((id, ino)) = SnapshotId::split(number) else {
            return self.change(0, |change| change.inode(number));
        };
        if id == SnapshotId::NONE {
            let root = self.change(0, |change| change.directory(ino))?;
            let mtime =
                self.index.snapshots.ready_in(ino).next_back().map_or(root.ctime, |latest| latest.created);
            let (mode, nlink) = (DIRECTORY | 0o555, 2 + self.index.snapshots.ready_in(ino).count() as u32);
            // An NFS client notices a removal only by the ctime.
            let (uid, gid, atime, ctime) = (root.uid, root.gid, mtime, mtime + i64::from(nlink));
            return Ok(Inode {
                ino: number,
                mode,
                nlink,
                uid,
                gid,
                atime,
                mtime,
                ctime,
                parent: ino,
                never_had_xattrs: true,
                ..Inode::default()
            });
        }
        let mut inode = self.inode_in(id, ino)?;
        let is_root = self.index.snapshots.ready(id).is_some_and(|snapshot| snapshot.root == ino);
        let parent = if is_root { SnapshotId::NONE.number_of(ino) } else { id.number_of(inode.parent) };
        (inode.ino, inode.parent, inode.has_snapshots, inode.tree) = (number, parent?, false, 0);
        if let Some(place) = &mut inode.last_name {
            place.parent = id.number_of(place.parent)?;
        }
        Ok(inode)
    }

    /// Executes a call whose subject is in a snapshot, or is the directory that lists them.
    pub(crate) fn execute_in_snapshot(&mut self, call: &MetadataCall) -> Result<MetadataResponse, Error> {
        if let Some(NamespaceOp::Lookup(place)) = call.verb() {
            self.require_inside(place.parent)?;
        }
        let subject = self.describe(call.subject())?;
        let (id, ino) = SnapshotId::split(subject.ino).ok_or(Errno::INVAL)?;
        let plain = |place: &EntryName| EntryName { parent: ino, name: place.name.clone() };
        let found = match call.verb().ok_or(Errno::ROFS)? {
            NamespaceOp::Getattr(_) => subject,
            NamespaceOp::Lookup(place) if place.name == b"." => subject,
            NamespaceOp::Lookup(_) | NamespaceOp::Readdir(_) if !subject.is_directory() => {
                return Err(Errno::NOTDIR.into());
            }
            NamespaceOp::Lookup(place) if place.name == b".." => self.describe(subject.parent)?,
            NamespaceOp::Lookup(place) if id == SnapshotId::NONE => {
                let named = self
                    .index
                    .snapshots
                    .ready_in(ino)
                    .find(|snapshot| snapshot.name.as_bytes() == place.name);
                self.describe(SnapshotId(named.ok_or(Errno::NOENT)?.id).number_of(ino)?)?
            }
            NamespaceOp::Lookup(place) => {
                let link =
                    self.in_snapshot(id, |view| view.link_at(ino, &place.name))?.ok_or(Errno::NOENT)?;
                self.describe(id.number_of(link.ino)?)?
            }
            NamespaceOp::Readdir(readdir) => {
                let entries = self.entries_in(
                    id,
                    &Readdir { ino, limit: readdir.limit.min(NAMES_PER_REPLY_MAX), ..*readdir },
                )?;
                return Ok(MetaReply { entries, parent: subject.parent, ..MetaReply::default() }.into());
            }
            NamespaceOp::Getxattr(_) if id == SnapshotId::NONE => return Err(Errno::NODATA.into()),
            NamespaceOp::Listxattr(_) if id == SnapshotId::NONE => return Ok(MetadataResponse::default()),
            NamespaceOp::Getxattr(place) => {
                return self.in_snapshot(id, |view| view.getxattr(&plain(place))).map(Into::into);
            }
            NamespaceOp::Listxattr(_) => {
                return self.in_snapshot(id, |view| view.listxattr(ino)).map(Into::into);
            }
            NamespaceOp::Readlink(_) => {
                return self.in_snapshot(id, |view| view.readlink(ino)).map(Into::into);
            }
            _ => return Err(Errno::ROFS.into()),
        };
        let mut response = MetadataTransaction::<MemoryStore>::response(found);
        response.objects.iter_mut().for_each(|map| map.stale = false);
        response.may_be_altered = id.0 <= self.index.storage.altered_epoch;
        Ok(response)
    }

    fn entries_in(&self, id: SnapshotId, readdir: &Readdir) -> Result<Vec<Entry>, Error> {
        if id != SnapshotId::NONE {
            let entries = self.in_snapshot(id, |view| view.readdir(readdir))?.entries;
            return entries
                .into_iter()
                .map(|entry| Ok(Entry { ino: id.number_of(entry.ino)?, ..entry }))
                .collect();
        }
        let all = self
            .index
            .snapshots
            .ready_in(readdir.ino)
            .filter(|snapshot| COOKIE_FIRST + snapshot.id > readdir.after);
        let entry = |snapshot: &crate::rpc::Snapshot| {
            let ino = SnapshotId(snapshot.id).number_of(readdir.ino)?;
            Ok(Entry {
                ino,
                kind: DIRECTORY,
                cookie: COOKIE_FIRST + snapshot.id,
                name: snapshot.name.clone().into(),
            })
        };
        all.take(readdir.limit.max(1) as usize).map(entry).collect()
    }

    /// The present inode that has data of a snapshot. EIO if that data is not known to be right.
    fn source(&self, id: SnapshotId, ino: u64) -> Result<Inode, Error> {
        let objects = ObjectId { ino, stripe: 0 }..=ObjectId { ino, stripe: u32::MAX };
        let is_lost = self.index.damaged.range(objects).any(|(_, damage)| id.0 < damage.lost_before);
        Ok(self.inode(ino)?.filter(|_| !is_lost).ok_or(Errno::IO)?)
    }

    pub(super) fn locate(&self, FileRange { ino, extent }: FileRange) -> Result<SnapshotResponse, Error> {
        let (id, ino) = SnapshotId::split(ino).ok_or(Errno::INVAL)?;
        let (inode, mut response) = (self.inode_in(id, ino)?, SnapshotResponse::default());
        let layout = inode.layout.as_ref().ok_or(Errno::INVAL)?;
        let end =
            extent.offset.saturating_add(extent.length.min(TRANSFER_BYTES_MAX as u64)).min(inode.attr().size);
        // With a lost object, the file may also have been longer than its record says. So no read finds its end.
        let mut objects = inode.objects.iter().flat_map(|map| &map.objects);
        if end == inode.attr().size && objects.any(|object| object.stat.state() == ObjectState::Lost) {
            return Err(Errno::IO.into());
        }
        if extent.offset < inode.inline().length {
            let read =
                InlineIo { ino, offset: extent.offset, length: end - extent.offset, ..InlineIo::default() };
            response.head = self.in_snapshot(id, |view| view.read_inline(&read))?.reply.data;
        }
        let (start, mut runs) = (extent.offset + response.head.len() as u64, Vec::new());
        for piece in layout.pieces(start, end.saturating_sub(start)) {
            let (object, stored) =
                (ObjectId { ino, stripe: piece.stripe }, inode.object_length(piece.stripe));
            let (mut offset, end) = (piece.object_offset, piece.object_offset + piece.length);
            // A lost object may have been longer than its record says, so what lies beyond is no hole.
            let record = inode.objects.as_ref().and_then(|map| map.get(piece.stripe));
            if end > stored && record.is_some_and(|record| record.stat.state() == ObjectState::Lost) {
                return Err(Errno::IO.into());
            }
            let cut = Cuts::of(self.store(), object)?.first_in(id);
            while offset < end {
                let next = if offset < stored {
                    (offset + 1).next_multiple_of(CHUNK_BYTES).min(stored).min(end)
                } else {
                    end
                };
                let zeros = SourceRun { ino: 0, stripe: 0, extent: Extent { offset, length: next - offset } };
                runs.push(if offset < stored { self.run_in(id, object, cut, zeros) } else { Ok(zeros) });
                offset = next;
            }
        }
        for run in read_all(runs)? {
            let continues = |last: &&mut SourceRun| {
                (last.ino, last.stripe, last.extent.offset + last.extent.length)
                    == (run.ino, run.stripe, run.extent.offset)
            };
            match response.runs.last_mut().filter(continues) {
                Some(last) => last.extent.length += run.extent.length,
                None => response.runs.push(run),
            }
            if run.ino != 0 && response.inodes.iter().all(|source| source.ino != run.ino) {
                response.inodes.push(self.source(id, run.ino)?);
            }
        }
        Ok(response)
    }

    /// Gives a run within one chunk its source. `cut` is that of the object in this snapshot.
    fn run_in(
        &self,
        id: SnapshotId,
        object: ObjectId,
        cut: Option<u64>,
        run: SourceRun,
    ) -> Result<SourceRun, Error> {
        let Extent { offset, length } = run.extent;
        let number = offset / CHUNK_BYTES;
        let kept: KeptChunk = match saved::version_in(self.store(), &saved::chunk_key(object, number), id)? {
            Some(saved) => saved.decoded()?.unwrap_or_default(),
            None if cut.is_some_and(|first| first <= number) => KeptChunk::default(),
            None => return Ok(SourceRun { ino: object.ino, stripe: object.stripe, ..run }),
        };
        // After a restore from a dump, a chunk may have been kept from data that had changed already.
        if self.inode(object.ino)?.is_some() {
            self.source(id, object.ino)?;
        }
        let is_lost = |block: u64| kept.lost_blocks >> (block % (CHUNK_BYTES / BLOCK)) & 1 != 0;
        match checksum::blocks(&(offset..offset + length)).any(is_lost) {
            true => Err(Errno::IO.into()),
            false => Ok(SourceRun { ino: kept.keeper, ..run }),
        }
    }

    /// The run that reaches from an offset of an object to the next chunk that may have another source.
    pub(super) fn run_from(
        &self,
        SourceRun { ino, stripe, extent }: SourceRun,
    ) -> Result<SnapshotResponse, Error> {
        let (id, ino) = SnapshotId::split(ino).ok_or(Errno::INVAL)?;
        let (inode, object, offset) = (self.inode_in(id, ino)?, ObjectId { ino, stripe }, extent.offset);
        let mut records = inode.objects.iter().flat_map(|map| &map.objects);
        if records.any(|record| record.stat.state() == ObjectState::Lost) {
            return Err(Errno::IO.into());
        }
        let zeros_to =
            |end: u64| SourceRun { ino: 0, stripe, extent: Extent { offset, length: end - offset } };
        let (stored, number, mut run) =
            (inode.object_length(stripe), offset / CHUNK_BYTES, zeros_to(u64::MAX));
        if offset < stored {
            let cut = Cuts::of(self.store(), object)?.first_in(id);
            let next =
                saved::first_kept_chunk(self.store(), object, number)?.map(|next| next.max(number + 1));
            let ends = next.into_iter().chain(cut.filter(|first| *first > number));
            let end = ends.map(|chunk| chunk * CHUNK_BYTES).fold(stored, u64::min);
            let first_chunk = zeros_to(end.min((number + 1) * CHUNK_BYTES));
            run = SourceRun { ino: self.run_in(id, object, cut, first_chunk)?.ino, ..zeros_to(end) };
        }
        let inodes = Vec::from_iter((run.ino == ino).then(|| self.source(id, ino)).transpose()?);
        Ok(SnapshotResponse { runs: vec![run], inodes, ..SnapshotResponse::default() })
    }
}
