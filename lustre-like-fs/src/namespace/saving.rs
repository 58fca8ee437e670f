//! Saves what a batch changes for the snapshots that have it. Every batch passes here, so the flushes of clients are
//! covered, and no operation knows of snapshots.

use super::saved::{self, Saved, Scope};
use super::{Batch, ChangedInode, Namespace, Store, read_all};
use crate::model::{Error, Inode, SnapshotId, decode, record};
use prost::Message;
use std::collections::BTreeMap;

/// Old values beyond this size go into batches of their own.
const SAVED_BYTES_MAX: usize = 256 << 10;

/// What snapshots add to a batch.
#[derive(Default)]
pub(super) struct Savings {
    added: Vec<Saved>,
    /// Saved absences of records that are absent again, and values that `added` replaces.
    cancelled: Vec<Saved>,
    /// The files that the batch destroys, and whose objects have to stay.
    retained: Vec<Inode>,
}

/// Which snapshots have the records of one inode.
#[derive(Clone, Copy)]
struct Coverage {
    scope: Scope,
    latest: SnapshotId,
    born_after: SnapshotId,
}

impl<S: Store> Namespace<S> {
    /// Only reads. The retained files get their new state in `inodes`.
    pub(super) fn savings_of(&self, batch: &Batch, inodes: &mut [ChangedInode]) -> Result<Savings, Error> {
        let mut savings = Savings::default();
        if self.index.snapshots.all.is_empty() {
            return Ok(savings);
        }
        let mut by_owner: BTreeMap<u64, Vec<_>> = BTreeMap::new();
        for (key, value) in batch.iter().filter(|(key, _)| !key.starts_with(record::OPENS)) {
            record::lock_of(key)
                .into_iter()
                .for_each(|ino| by_owner.entry(ino).or_default().push((key, value)));
        }
        // Going on after an error finds all the reads that are lacking.
        let results = by_owner.into_iter().map(|(ino, rows)| {
            match inodes.binary_search_by_key(&ino, |inode| inode.ino) {
                Ok(at) => self.save_inode(&mut inodes[at], &rows, &mut savings),
                Err(_) => {
                    let old = self.inode(ino)?;
                    self.save_inode(&mut ChangedInode { ino, new: old.clone(), old }, &rows, &mut savings)
                }
            }
        });
        read_all(results).map(|_| savings)
    }

    fn save_inode(
        &self,
        inode: &mut ChangedInode,
        rows: &[(&Vec<u8>, &Option<Vec<u8>>)],
        savings: &mut Savings,
    ) -> Result<(), Error> {
        let [old, new] =
            [&inode.old, &inode.new].map(|inode| inode.as_ref().filter(|inode| !inode.is_spare()));
        if let Some((old, new)) = old.zip(new).filter(|(old, _)| old.is_retained) {
            return self.follow_retained(old, new, savings);
        }
        let Some(scope) = old.or(new).filter(|inode| !inode.is_for_snapshots()).map(Scope::of) else {
            return Ok(());
        };
        // The snapshots of the tree that it enters would otherwise take it for theirs, and keep its data.
        let scope = new
            .map(Scope::of)
            .filter(|new| new.spans_trees())
            .map_or(scope, |new| new.as_it_was_in(scope.tree()));
        let Some(latest) = self.latest_snapshot(scope, SnapshotId::MAX) else { return Ok(()) };
        let key = record::inode_key(inode.ino);
        let Some(old) = old else {
            // Its absence stands for that of all its records.
            savings.added.push(Saved::empty(key, SnapshotId::NONE, latest, scope));
            return Ok(());
        };
        let coverage = Coverage { scope, latest, born_after: saved::born_after(&self.store, inode.ino)? };
        if coverage.born_after >= latest {
            savings
                .cancelled
                .extend(saved::version_after(&self.store, &key, SnapshotId::NONE)?.filter(|_| new.is_none()));
            return Ok(());
        }
        let first_added = savings.added.len();
        read_all(rows.iter().map(|(key, value)| {
            // Inline data costs its tree, so it is saved only for the snapshots that can show it.
            let coverage = match key.starts_with(record::INLINE) {
                true => self.latest_with_name(old)?.map(|(latest, then)| Coverage {
                    latest,
                    scope: scope.as_it_was_in(then.tree),
                    ..coverage
                }),
                false => Some(coverage),
            };
            coverage.map_or(Ok(()), |coverage| self.save_record(key, value, coverage, savings))
        }))?;
        if new.is_none() && old.placed_objects().next().is_some() {
            let just_saved = savings.added[first_added..].iter().filter(|saved| saved.key == key).cloned();
            let versions = just_saved.chain(saved::versions(&self.store, &key, usize::MAX)?).collect();
            if let Some((until, then)) = self.latest_with_objects(versions)? {
                let scope = scope.as_it_was_in(then.tree());
                let (key, after) = (saved::objects_key(old.ino), coverage.born_after);
                let mut retained =
                    Inode { nlink: 0, trashed: 0, writers: 0, is_retained: true, undo: None, ..old.clone() };
                retained.objects.iter_mut().for_each(|map| map.inline.length = 0);
                let bytes = retained.data_bytes();
                savings
                    .added
                    .push(self.with_gaps(Saved { bytes, ..Saved::empty(key, after, until, scope) })?);
                savings.retained.push(retained.clone());
                inode.new = Some(retained);
            }
        }
        Ok(())
    }

    /// A file that was open for writing until it was destroyed gets its true size only afterwards.
    fn follow_retained(&self, old: &Inode, new: &Inode, savings: &mut Savings) -> Result<(), Error> {
        if old.data_bytes() != new.data_bytes()
            && let Some(saved) = saved::versions(&self.store, &saved::objects_key(old.ino), 1)?.pop()
        {
            savings.added.push(Saved { bytes: new.data_bytes(), ..saved.clone() });
            savings.cancelled.push(saved);
        }
        Ok(())
    }

    fn save_record(
        &self,
        key: &[u8],
        new: &Option<Vec<u8>>,
        coverage: Coverage,
        savings: &mut Savings,
    ) -> Result<(), Error> {
        let Coverage { scope, latest, born_after } = coverage;
        let (previous, old) = (saved::versions(&self.store, key, 1), self.store.read(key)?);
        match previous?.pop() {
            Some(previous) if previous.until >= latest => {
                savings.cancelled.extend((previous.value.is_none() && new.is_none()).then_some(previous))
            }
            _ if old == *new => {}
            previous => {
                let after = previous.map_or(born_after, |previous| previous.until.max(born_after));
                let bytes =
                    old.as_ref().filter(|_| key.starts_with(record::INLINE)).map_or(0, Vec::len) as u64;
                let empty = Saved::empty(key.to_vec(), after, latest, scope);
                let saved = Saved { bytes, value: old, ..empty };
                savings.added.push(if bytes > 0 { self.with_gaps(saved)? } else { saved });
            }
        }
        Ok(())
    }

    /// Whether the objects of a file that has lost its names would stay for a snapshot.
    pub(crate) fn snapshots_need_objects(&self, ino: u64) -> Result<bool, Error> {
        if self.index.snapshots.all.is_empty() {
            return Ok(false);
        }
        Ok(self
            .latest_with_objects(saved::versions(&self.store, &record::inode_key(ino), usize::MAX)?)?
            .is_some())
    }

    /// The latest snapshot in which a file has a name, and its inode there.
    pub(crate) fn latest_with_name(&self, file: &Inode) -> Result<Option<(SnapshotId, Inode)>, Error> {
        let (key, scope) = (record::inode_key(file.ino), Scope::of(file));
        let Some(latest) = self.latest_snapshot(scope, SnapshotId::MAX) else { return Ok(None) };
        let Some(then) = saved::read_in(&self.store, &key, latest)? else { return Ok(None) };
        let then: Inode = decode(&key, &then)?;
        if then.nlink > 0 {
            return Ok(Some((latest, then)));
        }
        for saved in saved::versions(&self.store, &key, usize::MAX)? {
            let latest = self.latest_snapshot(scope, saved.until).filter(|latest| *latest > saved.after);
            if let Some(found) = latest.zip(saved.decoded::<Inode>()?.filter(|then| then.nlink > 0)) {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// The latest snapshot in which a file has a name and objects, and its scope there, by the saved values of its inode.
    fn latest_with_objects(&self, versions: Vec<Saved>) -> Result<Option<(SnapshotId, Scope)>, Error> {
        for saved in versions {
            let has_objects = saved
                .decoded::<Inode>()?
                .is_some_and(|inode| inode.nlink > 0 && inode.placed_objects().next().is_some());
            let latest =
                self.latest_snapshot(saved.scope, saved.until).filter(|latest| *latest > saved.after);
            if has_objects && latest.is_some() {
                return Ok(latest.zip(Some(saved.scope)));
            }
        }
        Ok(None)
    }

    /// Adds the savings to their batch. If they are large, most are committed before it: it is always right to save a
    /// value that has not changed yet.
    pub(super) fn commit_savings(&mut self, savings: Savings, batch: &mut Batch) -> Result<(), Error> {
        let Savings { added, cancelled, retained } = savings;
        let (mut last, mut bytes, most) = (Vec::new(), 0, base::limits::shrinkable(SAVED_BYTES_MAX, 1));
        // These two say that an inode has come or gone, so they go with the batch.
        let is_tied = |saved: &Saved| {
            saved.value.is_none() && [record::INODES, saved::OBJECTS].contains(&&saved.key[..1])
        };
        let (tied, free): (Vec<_>, Vec<_>) = added.into_iter().partition(is_tied);
        for saved in free {
            bytes += 2 * saved.key.len() + saved.value.as_ref().map_or(0, Vec::len) + 64;
            last.push(saved);
            if bytes >= most {
                self.write(self.saved_rows(&[], &std::mem::take(&mut last)))?;
                bytes = 0;
            }
        }
        last.extend(tied);
        batch.extend(self.saved_rows(&cancelled, &last));
        for inode in retained {
            batch.remove(&record::purge_key(inode.ino));
            if self.index.unsynced.contains(inode.ino) {
                batch.insert(record::refresh_key(inode.ino), Some(record::CLOSED.to_vec()));
            }
            batch.insert(record::inode_key(inode.ino), Some(inode.encode_to_vec()));
        }
        Ok(())
    }
}
