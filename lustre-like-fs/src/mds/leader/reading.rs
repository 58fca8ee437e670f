//! Runs work under the leader's lock without letting it wait for the disk; see [`crate::mds::overlay::ReadCache`].

use super::{Leader, LeaderState, LeaderStore};
use crate::mds::overlay::{BatchNumber, Read};
use crate::model::{Error, Inode, NodeRecord, ObjectHistory, ObjectId, StoreNumber};
use crate::namespace::{Index, Namespace, ObjectCopies, Row, Store, read_all};
use crate::rpc::SurveyFindings;
use crate::rpc::admin::FileProblem;
use base::NodeId;
use tokio::sync::oneshot;

/// After this many attempts that lacked reads, work may read the disk under the lock, so that it ends.
const ATTEMPTS_MAX: usize = 32;

/// The state of work that is repeated until it has its reads.
pub struct ReadAttempts {
    /// How many more may be refused a read.
    left: usize,
    pub missed: Vec<Read>,
}

impl ReadAttempts {
    /// One attempt at `work`, which must change nothing before its last read or its first commit. `None` if it has
    /// lacked reads: pass them to [`Leader::warm_up`], and try again.
    pub(super) fn make<T>(
        &mut self,
        core: &mut LeaderState,
        work: impl FnOnce(&mut LeaderState) -> Result<T, Error>,
    ) -> Option<Result<T, Error>> {
        if self.left > 0 {
            core.coordinator.namespace.store().restrict();
        }
        let result = work(core);
        self.missed = core.coordinator.namespace.store().release();
        self.left -= usize::from(!self.missed.is_empty());
        self.missed.is_empty().then_some(result)
    }
}

impl Leader {
    pub(super) fn begin_attempts(&self) -> ReadAttempts {
        ReadAttempts { left: if self.reader.is_in_memory() { 0 } else { ATTEMPTS_MAX }, missed: Vec::new() }
    }

    /// Makes these reads, so that work under the lock finds their results.
    pub(super) async fn warm_up(&self, reads: Vec<Read>) -> Result<(), Error> {
        let (cache, as_of) = (self.reads.clone(), self.commits.applied()?);
        self.reader.run(Box::new(move |store| cache.fill(store, as_of, reads))).await;
        Ok(())
    }

    /// Forgets the reads and writes that are too old to be still in the database's memory.
    pub fn age_reads(&self) -> Result<(), Error> {
        self.reads.age();
        self.namespace(|namespace| {
            namespace.store_mut().age();
            Ok(())
        })
    }

    /// As [`Leader::read_applied`], for short work that a program waits for.
    pub(super) async fn read_applied_soon<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Store) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        if !self.reader.is_in_memory() {
            return self.read_applied(work).await;
        }
        let (done, result) = oneshot::channel();
        self.reader.run_here(Box::new(|store| _ = done.send(work(store))));
        result.await.map_err(|_| Error::Stopped)?
    }

    /// Reads the committed records without the lock.
    pub async fn read_applied<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Store) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let (done, result) = oneshot::channel();
        self.reader.run(Box::new(|store| _ = done.send(work(store)))).await;
        result.await.map_err(|_| Error::Stopped)?
    }

    /// Like [`Leader::namespace`], for work that reads records which may be on disk. It is run until it has
    /// them, so it must change nothing before its last read or its first commit.
    pub async fn read<T>(
        &self,
        mut work: impl FnMut(&mut Namespace<LeaderStore>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        Ok(self.read_with_batch(&mut work).await?.0)
    }

    /// As [`Leader::read`]. Also returns the batch that has to be committed before anybody hears of the result.
    pub async fn read_with_batch<T>(
        &self,
        mut work: impl FnMut(&mut Namespace<LeaderStore>) -> Result<T, Error>,
    ) -> Result<(T, BatchNumber), Error> {
        let mut attempts = self.begin_attempts();
        let mut work = |core: &mut LeaderState| {
            let namespace = &mut core.coordinator.namespace;
            namespace.store().take_seen();
            Ok((work(namespace)?, namespace.store().take_seen().max(core.barrier)))
        };
        loop {
            match self.with(|core| Ok(attempts.make(core, &mut work)))? {
                Some(result) => return result,
                None => self.warm_up(std::mem::take(&mut attempts.missed)).await?,
            }
        }
    }

    /// A page of the committed records; see [`Store::scan`].
    pub async fn scan(&self, prefix: &[u8], from: &[u8], limit: usize) -> Result<Vec<Row>, Error> {
        let (prefix, from) = (prefix.to_vec(), from.to_vec());
        self.read_applied(move |store| store.scan(&prefix, &from, limit)).await
    }

    /// Runs work on what the namespace keeps in memory.
    pub fn index<T>(&self, work: impl FnOnce(&mut Index) -> T) -> Result<T, Error> {
        self.namespace(|namespace| Ok(work(&mut namespace.index)))
    }

    pub fn store_record(&self, store: StoreNumber) -> Result<NodeRecord, Error> {
        self.namespace(|namespace| Ok(namespace.store_record(store)))
    }

    pub fn update_store(
        &self,
        store: StoreNumber,
        update: impl FnOnce(&mut NodeRecord),
    ) -> Result<(), Error> {
        self.namespace(|namespace| {
            let mut record = namespace.store_record(store);
            update(&mut record);
            namespace.put_store_record(store, record)
        })
    }

    pub fn stores_of(&self, node: NodeId) -> Result<Vec<StoreNumber>, Error> {
        self.namespace(|namespace| Ok(namespace.stores_of(node)))
    }

    pub fn history(&self, object: ObjectId) -> Result<ObjectHistory, Error> {
        self.namespace(|namespace| namespace.history(object))
    }

    pub fn copies_in(&self, inode: &Inode) -> Result<Vec<ObjectCopies>, Error> {
        self.namespace(|namespace| namespace.copies_in(inode))
    }

    pub async fn load_copies(&self, object: ObjectId) -> Result<Option<ObjectCopies>, Error> {
        self.read(|namespace| namespace.copies_of(object)).await
    }

    /// The most recent path of an inode.
    pub async fn path(&self, ino: u64) -> Result<Vec<u8>, Error> {
        Ok(self.read(|namespace| namespace.change(0, |change| change.path(ino))).await?.data)
    }

    /// The files with these numbers. What is known of their objects is cached afterwards, too.
    pub async fn load(&self, inos: &[u64]) -> Result<Vec<Inode>, Error> {
        let is_in_memory = self.reader.is_in_memory();
        self.read(|namespace| {
            let inodes = namespace.inodes(inos)?;
            if !is_in_memory {
                let objects = inodes.iter().flat_map(Inode::object_ids);
                let histories = read_all(objects.map(|object| namespace.history(object)));
                read_all(inodes.iter().map(|inode| namespace.copies_in(inode))).and(histories)?;
            }
            Ok(inodes)
        })
        .await
    }

    /// The next page of a walk over all inodes.
    pub async fn next_inodes(&self, next: &mut u64) -> Result<Option<Vec<Inode>>, Error> {
        tokio::task::yield_now().await;
        let inodes = self.read(|namespace| namespace.inodes_from(*next)).await?;
        let Some(last) = inodes.last() else { return Ok(None) };
        *next = last.ino + 1;
        Ok(Some(inodes))
    }

    /// The objects in these files of which `store` has a current copy.
    pub fn copies_on(&self, store: StoreNumber, inodes: &[Inode]) -> Result<Vec<ObjectCopies>, Error> {
        let copies =
            self.namespace(|namespace| read_all(inodes.iter().map(|inode| namespace.copies_in(inode))))?;
        Ok(copies.into_iter().flatten().filter(|copies| copies.current.contains(&store)).collect())
    }

    /// Adds a problem to the findings, unless the file is gone.
    pub async fn note(
        &self,
        findings: &mut SurveyFindings,
        ino: u64,
        what: String,
        repaired: bool,
    ) -> Result<(), Error> {
        let path = self.read(|namespace| {
            let Some(inode) = namespace.inode(ino)? else { return Ok(None) };
            let path = namespace.change(0, |change| change.path(ino)).unwrap_or_default().data;
            let place: &[u8] = match inode.nlink {
                0 if inode.is_for_snapshots() => b" (in a snapshot)",
                0 if inode.trashed > 0 => b" (in the trash)",
                _ => b"",
            };
            Ok(Some([&path, place].concat()))
        });
        findings.problems.extend(path.await?.map(|path| FileProblem { path, ino, what, repaired }));
        Ok(())
    }
}
