//! The real store on a simulated disk.
//!
//! Invariant: operations reach the store in order. At a crash, a prefix of the queued ones is written but not synced.

use super::disk::SimDisk;
use crate::{
    DiskId, DiskOp, DiskOutcome, Error, Member, RecoveredState, SnapshotMeta, Store, Voters, WriteId,
};
use base::Prng;
use bytes::Bytes;
use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;

/// The open store while its machine runs, and otherwise the bare disk.
pub struct SimStore {
    store: Option<Store<SimDisk>>,
    disk: SimDisk,
    /// Queued operations, with their write ids.
    queued: VecDeque<(WriteId, DiskOp)>,
    pub full: Rc<Cell<bool>>,
    pub failing: Rc<Cell<bool>>,
}

impl SimStore {
    pub fn new(id: DiskId, first: Option<Voters>) -> SimStore {
        let mut disk = SimDisk::default();
        Store::create(&mut disk, id, first).expect("an empty disk takes a store");
        SimStore {
            store: None,
            full: disk.full.clone(),
            failing: disk.failing.clone(),
            disk,
            queued: VecDeque::new(),
        }
    }

    pub fn open(&mut self) -> Result<RecoveredState, Error> {
        self.full.set(false);
        self.failing.set(false);
        let (store, recovered) = Store::open(std::mem::take(&mut self.disk))?;
        self.store = Some(store);
        Ok(recovered)
    }

    pub fn is_faulty(&self) -> bool {
        self.full.get() || self.failing.get()
    }

    fn opened(&mut self) -> &mut Store<SimDisk> {
        self.store.as_mut().expect("a machine that runs has its store open")
    }

    /// Queues an operation for the next sync.
    pub fn queue(&mut self, ticket: WriteId, op: DiskOp) {
        self.queued.push_back((ticket, op));
    }

    /// Executes an operation at once.
    pub fn execute(&mut self, op: DiskOp, me: Member, chunk_bytes: usize) -> Result<DiskOutcome, Error> {
        self.opened().obey(op, me, chunk_bytes)
    }

    /// Makes all writes up to `ticket` durable.
    pub fn sync(&mut self, ticket: WriteId, me: Member) -> Result<(), Error> {
        while let Some((_, op)) = self.queued.pop_front_if(|(of, _)| *of <= ticket) {
            self.execute(op, me, 0)?;
        }
        self.opened().commit()
    }

    pub fn save_snapshot(&mut self, meta: &SnapshotMeta, bytes: &Bytes) -> Result<(), Error> {
        self.opened().save_snapshot(meta, bytes)
    }

    pub fn snapshot(&mut self) -> (SnapshotMeta, Bytes) {
        let store = self.opened();
        (store.snapshot().clone(), store.read_snapshot().expect("the simulated disk can be read"))
    }

    /// Simulates a power failure while some queued operations are being written.
    pub fn crash(&mut self, prng: &mut Prng) {
        self.kill(prng);
        self.disk.crash(prng);
    }

    /// Kills the process; the page cache survives.
    pub fn kill(&mut self, prng: &mut Prng) {
        let Some(mut store) = self.store.take() else { return };
        let begun = prng.below(self.queued.len() as u64 + 1) as usize;
        for (_, op) in self.queued.drain(..begun) {
            if let DiskOp::Write(write) = op {
                store.write(&write);
            } else {
                break;
            }
        }
        self.queued.clear();
        // On a full disk the flush fails and leaves a partial frame.
        let _ = store.flush();
        self.disk = store.into_disk();
    }
}
