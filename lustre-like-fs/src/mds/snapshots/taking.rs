//! Takes a snapshot at one instant of the whole cluster.
//!
//! 1. The mounts *freeze*: they hold back new changes, and send all that they have buffered.
//! 2. The stores are *fenced*: they refuse every overwrite until its client has kept the old data, which has to wait.
//! 3. The snapshot's record is committed. From then on each batch saves what it changes, and the mounts thaw.
//! 4. The files that were being written are measured. Then overwrites go on.
//! 5. Those files are synced, and the snapshot is ready.
//!
//! The freeze makes it one instant, and the fence keeps it from changing, even by a late write of a dead daemon. If
//! anything fails in between, the snapshot is removed before anybody has seen it.

use super::Snapshots;
use crate::host::now_ns;
use crate::mds::leader::{FILES_PER_PAGE, Work, is_answered};
use crate::mds::stores::{CopyObservation, StoreReplies};
use crate::model::{Error, Inode, ObjectId, ObjectStat, ObjectState, SnapshotId, StoreNumber, record};
use crate::namespace::change::check_name;
use crate::namespace::saved::{self, Saved, Scope};
use crate::namespace::{Namespace, ObjectCopies, Store};
use crate::rpc::{
    Callback, ClientId, DISKS_FORMAT, Fence, Freeze, OWNER_SNAPSHOTS_MAX, ObjectCall, SNAPSHOTS_MAX,
    Snapshot, SnapshotPolicy, SnapshotResponse, SnapshotState,
};
use base::NodeId;
use futures_util::future::join_all;
use prost::Message;
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// How long the mounts have to freeze, at each attempt. A change on one node can wait for one that another holds back,
/// so a short attempt and another are quicker than a long one.
const FREEZE_TIMEOUTS: [Duration; 5] = [
    Duration::from_millis(750),
    Duration::from_millis(750),
    Duration::from_secs(1),
    Duration::from_secs(2),
    Duration::from_secs(5),
];
/// The limit on each further step during which writers wait.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
const WRITE_BACK_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Why an attempt has failed.
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error("the programs on node {0} did not come to rest; a write there may be waiting for a store")]
    Mount(NodeId),
    #[error("the stores of node {0} did not finish their writes")]
    Stores(NodeId),
    #[error("the stores did not answer in time")]
    Slow,
    #[error("a node has started meanwhile")]
    NewClient,
    #[error("/ssi{0} is being written, and no store that has its data is in service")]
    Unavailable(String),
    #[error("a store has lost writes meanwhile")]
    LostWrites,
    #[error("writes may have been interrupted, and their copies could not be compared")]
    Uncompared(Vec<ObjectId>),
    #[error(transparent)]
    Final(#[from] Error),
}

/// The objects that had data at the instant, each with its count of losses.
type Measured = BTreeMap<ObjectId, u64>;

impl<S: Store> Namespace<S> {
    /// The snapshot, if this request has taken it already.
    fn admit_snapshot(&mut self, wanted: &Snapshot) -> Result<Option<Snapshot>, Error> {
        let next_ino = self.change(0, |change| change.counters())?.next_ino;
        let index = &self.index.snapshots;
        check_name(wanted.name.as_bytes())?;
        let total = index.all.values().filter(|other| other.state() != SnapshotState::Removed).count();
        let errno = match index.ready_in(wanted.root).find(|other| other.name == wanted.name) {
            Some(same) if same.request == wanted.request => return Ok(Some(same.clone())),
            Some(_) => Errno::EXIST,
            None if matches!(&wanted.name[..], "." | "..") => Errno::INVAL,
            None if self.index.format < DISKS_FORMAT => Errno::NOSYS,
            None if !self.is_snapshot_root(wanted.root) => Errno::OPNOTSUPP,
            None if total >= SNAPSHOTS_MAX => Errno::MLINK,
            None if index.policies.get(&wanted.root).is_some_and(SnapshotPolicy::owner_may)
                && (index.ready_in(wanted.root).count() >= OWNER_SNAPSHOTS_MAX
                    || total >= SNAPSHOTS_MAX - OWNER_SNAPSHOTS_MAX) =>
            {
                Errno::USERS
            }
            None if index.epoch >= SnapshotId::MAX || next_ino >= SnapshotId::INODES_MAX => Errno::OVERFLOW,
            None => return Ok(None),
        };
        Err(errno.into())
    }

    /// Gives a file that was being written the lengths and times that its objects had at the instant.
    fn save_measured(&mut self, id: SnapshotId, ino: u64, stats: &[ObjectStat]) -> Result<(), Error> {
        let key = record::inode_key(ino);
        let (latest, present) = (saved::versions(self.store(), &key, 1), self.inode(ino)?);
        let (dropped, mut saved) = match (latest?.pop(), present) {
            (Some(saved), _) if saved.until == id => (vec![saved.clone()], saved),
            (previous, Some(inode)) if !inode.is_retained => {
                let after = previous.map_or(SnapshotId::NONE, |previous| previous.until);
                let value = Some(inode.encode_to_vec());
                (Vec::new(), Saved { value, ..Saved::empty(key, after, id, Scope::of(&inode)) })
            }
            _ => return Ok(()),
        };
        let Some(mut inode) = saved.decoded::<Inode>()? else { return Ok(()) };
        let Some(map) = &mut inode.objects else { return Ok(()) };
        map.stale = false;
        if let Some(written) = map.update(stats) {
            (inode.mtime, inode.ctime) = (written, inode.ctime.max(written));
        }
        saved.value = Some(inode.encode_to_vec());
        self.commit(self.saved_rows(&dropped, &[saved]))
    }
}

/// The stat of the first readable copy, and the stores whose copies may not be the same. `None` if none can tell.
fn judge_copies(
    seen: &[(StoreNumber, Option<CopyObservation>)],
    may_differ: bool,
) -> Option<(ObjectStat, Vec<StoreNumber>)> {
    let mut answered = seen.iter().filter_map(|(store, copy)| Some((*store, (*copy)?)));
    let Some((first, best)) = answered.find(|(_, copy)| copy.stat.state() != ObjectState::Lost) else {
        // An object that all its stores have lost is lost in the snapshot too.
        return seen.iter().all(|(_, copy)| copy.is_some()).then_some((seen.last()?.1?.stat, Vec::new()));
    };
    let changes = |copy: CopyObservation| (copy.stat.state, copy.stat.length, copy.stamp.sequence);
    let others = seen.iter().filter(|(_, copy)| may_differ || copy.map(changes) != Some(changes(best)));
    Some((best.stat, others.map(|(store, _)| *store).filter(|store| *store != first).collect()))
}

/// Ends the fence when it is dropped.
struct FenceGuard<'a>(&'a Snapshots);

impl Drop for FenceGuard<'_> {
    fn drop(&mut self) {
        let _ = self.0.leader.index(|index| index.snapshots.is_fenced = false);
    }
}

/// Removes the snapshot when it is dropped, unless it is ready. A request that is cancelled leaves nothing behind.
struct Unfinished<'a>(&'a Snapshots, SnapshotId);

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        let Unfinished(snapshots, id) = *self;
        if snapshots.leader.index(|index| index.snapshots.ready(id).is_none()).unwrap_or(false) {
            let _ = snapshots.remove_snapshot(id);
        }
    }
}

impl Snapshots {
    pub(super) async fn take_snapshot(&self, wanted: Snapshot) -> Result<SnapshotResponse, Error> {
        let mut next = self.taking.lock().await;
        let taken = |snapshot| SnapshotResponse { snapshots: vec![snapshot], ..SnapshotResponse::default() };
        if let Some(snapshot) = self.leader.read(|namespace| namespace.admit_snapshot(&wanted)).await? {
            return Ok(taken(snapshot));
        }
        self.quotas.until_walked(|tree| tree.id == wanted.root).await?;
        self.mark_root(wanted.root, true).await?;
        let mut failure = String::new();
        for limit in FREEZE_TIMEOUTS {
            // Writers get at least half of the time, however many snapshots are asked for.
            sleep_until(next.unwrap_or_else(Instant::now)).await;
            match self.attempt_snapshot(&wanted, limit, &mut next).await {
                Ok(snapshot) => return Ok(taken(snapshot)),
                Err(Obstacle::Final(error)) => return Err(error),
                Err(obstacle) => {
                    failure = obstacle.to_string();
                    if let Obstacle::Uncompared(objects) = obstacle {
                        for object in objects {
                            self.leader
                                .worker(Work::Suspects)
                                .step(async { self.scrubber.scrub_object(object).await.map(drop) })
                                .await;
                        }
                    }
                }
            }
            tracing::warn!(wanted.name, "an attempt at a snapshot has failed: {failure}");
            sleep(RETRY_PAUSE).await;
        }
        let has_snapshots = self.leader.index(|index| index.snapshots.has_any(wanted.root))?;
        self.mark_root(wanted.root, has_snapshots).await?;
        Ok(SnapshotResponse { failure, ..SnapshotResponse::default() })
    }

    /// Sets whether a directory has snapshots. The caller holds the lock for taking one.
    pub(super) async fn mark_root(&self, root: u64, has_snapshots: bool) -> Result<(), Error> {
        let mark = self.leader.run(|change| {
            let directory = change.directory(root)?;
            if directory.has_snapshots != has_snapshots {
                change.put(&Inode { has_snapshots, ..directory });
            }
            Ok(())
        });
        mark.await
    }

    async fn attempt_snapshot(
        &self,
        wanted: &Snapshot,
        limit: Duration,
        next: &mut Option<Instant>,
    ) -> Result<Snapshot, Obstacle> {
        let (clients, attempt) = (self.leader.live_clients()?, now_ns().unsigned_abs());
        self.call_clients(&clients, Callback::WriteBack(()), WRITE_BACK_TIMEOUT).await?;
        let (began, freeze) = (Instant::now(), Freeze { attempt, timeout_ms: limit.as_millis() as u64 });
        let cut = async {
            self.call_clients(&clients, Callback::Freeze(freeze), limit + Duration::from_secs(1)).await?;
            self.cut(wanted, &clients).await
        };
        let cut = cut.await;
        let thawed = self.call_clients(&clients, Callback::Thaw(attempt), STEP_TIMEOUT).await;
        *next = Some(Instant::now() + began.elapsed());
        // The snapshot goes before the fence, so that no client keeps data by lengths that were not measured.
        let guards = cut?;
        thawed?;
        let (id, inos) = (guards.0.1, &guards.2);
        let measured = timeout(STEP_TIMEOUT, self.measure(id, inos)).await.map_err(|_| Obstacle::Slow)??;
        let (_unfinished, fence, inos) = guards;
        drop(fence);
        *next = Some(Instant::now() + began.elapsed());
        self.make_durable(&inos, &measured).await?;
        Ok(self.leader.namespace(|namespace| {
            namespace.set_snapshot_state(id, SnapshotState::Ready)?;
            Ok(namespace.index.snapshots.ready(id).cloned().ok_or(Errno::CANCELED)?)
        })?)
    }

    /// A node that is DOWN has lost what it held back.
    async fn call_clients(
        &self,
        clients: &[ClientId],
        callback: Callback,
        limit: Duration,
    ) -> Result<(), Obstacle> {
        let call = async |client: &ClientId| {
            let call = self.leader.peers.callback(*client, callback.clone());
            is_answered(limit, call).await.then_some(()).ok_or(Obstacle::Mount(client.node))
        };
        join_all(clients.iter().map(call)).await.into_iter().collect()
    }

    /// Fences the stores and commits the snapshot's record. Also returns the files that were being written.
    async fn cut(
        &self,
        wanted: &Snapshot,
        frozen: &[ClientId],
    ) -> Result<(Unfinished<'_>, FenceGuard<'_>, Vec<u64>), Obstacle> {
        let fence = FenceGuard(self);
        let id = self.leader.namespace(|namespace| {
            let id = SnapshotId(namespace.index.snapshots.epoch.0 + 1);
            namespace.index.snapshots.is_fenced = true;
            namespace.put(record::EPOCH, &id.0).map(|()| id)
        })?;
        // A store that has heard of this number needs a leader that knows it.
        self.leader.sync().await?;
        // The primaries come first, so that no change that one has admitted is refused by another copy.
        for is_for_followers in [false, true] {
            let call = async |node: NodeId| {
                let fence = ObjectCall::Fence(Fence { epoch: id.0, is_for_followers });
                let call = self.leader.peers.store(StoreNumber::first_of(node), fence);
                is_answered(STEP_TIMEOUT, call).await.then_some(()).ok_or(Obstacle::Stores(node))
            };
            let nodes: Vec<NodeId> = self.leader.peers.view().lives().map(|(node, ..)| node).collect();
            join_all(nodes.into_iter().map(call)).await.into_iter().collect::<Result<(), _>>()?;
        }
        if !self.leader.live_clients()?.iter().all(|client| frozen.contains(client)) {
            return Err(Obstacle::NewClient);
        }
        let inos = self.leader.namespace(|namespace| {
            (namespace.is_snapshot_root(wanted.root) && id <= SnapshotId::MAX)
                .then_some(())
                .ok_or(Errno::OPNOTSUPP)?;
            let state = SnapshotState::Pending.into();
            namespace
                .put_snapshot(id, Some(&Snapshot { id: id.0, created: now_ns(), state, ..wanted.clone() }))?;
            Ok(namespace.index.unsynced.all())
        })?;
        Ok((Unfinished(self, id), fence, inos))
    }

    async fn measure(&self, id: SnapshotId, inos: &[u64]) -> Result<Measured, Obstacle> {
        let (mut measured, mut uncompared) = (Measured::new(), Vec::new());
        for inos in inos.chunks(FILES_PER_PAGE) {
            let mut inodes = self.leader.load(inos).await?;
            self.leader.namespace(|namespace| {
                let is_inside = |inode: &Inode| namespace.latest_snapshot(Scope::of(inode), id) == Some(id);
                inodes.retain(|inode| inode.keeps == 0 && !inode.is_spare() && is_inside(inode));
                Ok(())
            })?;
            let losses: Measured = self.leader.namespace(|namespace| {
                let objects = inodes.iter().flat_map(Inode::object_ids);
                objects.map(|object| Ok((object, namespace.history(object)?.losses))).collect()
            })?;
            let answers = self.stores.ask(&inodes, ObjectCall::Stat).await?;
            for inode in &inodes {
                let mut stats = Vec::new();
                for copies in self.leader.copies_in(inode)? {
                    let (object, stat) = (copies.object.into(), self.agree(inode, &copies, &answers).await?);
                    uncompared.extend(self.needs_comparison(object).await?.then_some(object));
                    measured
                        .extend((stat.state() == ObjectState::Present).then(|| (object, losses[&object])));
                    stats.push(stat);
                }
                self.leader.read(|namespace| namespace.save_measured(id, inode.ino, &stats)).await?;
            }
        }
        if uncompared.is_empty() { Ok(measured) } else { Err(Obstacle::Uncompared(uncompared)) }
    }

    /// Copies can differ by a write that was never acknowledged, and the snapshot would then change with the copy that
    /// is read. A comparison takes too long for the fence, so it is made between two attempts.
    async fn needs_comparison(&self, object: ObjectId) -> Result<bool, Error> {
        let needs = self.leader.read(|namespace| {
            let (copies, history) = (namespace.copies_of(object)?, namespace.history(object)?);
            Ok(history.may_differ && copies.is_some_and(|copies| copies.current.len() > 1))
        });
        needs.await
    }

    /// Leaves only such copies of an object current as have taken the same changes, and returns their stat.
    async fn agree(
        &self,
        inode: &Inode,
        copies: &ObjectCopies,
        answers: &StoreReplies,
    ) -> Result<ObjectStat, Obstacle> {
        let object = ObjectId::from(copies.object);
        let observe = |store: &StoreNumber| (*store, answers.get(object, *store));
        let seen = Vec::from_iter(copies.current.iter().map(observe));
        // No comparison can show that damaged copies are the same.
        let may_differ = self.leader.namespace(|namespace| {
            Ok(namespace.history(object)?.may_differ && namespace.index.damaged.contains_key(&object))
        })?;
        let Some((stat, others)) = judge_copies(&seen, may_differ) else {
            return Err(self.unavailable(inode).await);
        };
        self.leave_out(inode, object, &others).await?;
        if may_differ && stat.state() != ObjectState::Lost {
            self.leader.namespace(|namespace| {
                namespace.update_history(object, |history| history.may_differ = false)
            })?;
        }
        Ok(stat)
    }

    /// Marks these copies stale. It fails if no other is current.
    async fn leave_out(
        &self,
        inode: &Inode,
        object: ObjectId,
        stores: &[StoreNumber],
    ) -> Result<(), Obstacle> {
        let is_done = stores.is_empty()
            || self.placements.mark_stale(object, stores).await.map_err(|_| Obstacle::Slow)?;
        if is_done { Ok(()) } else { Err(self.unavailable(inode).await) }
    }

    async fn unavailable(&self, inode: &Inode) -> Obstacle {
        let path = self.leader.path(inode.ino).await.unwrap_or_default();
        Obstacle::Unavailable(String::from_utf8_lossy(&path).escape_debug().to_string())
    }

    /// Syncs the measured objects, and checks that nothing of them was lost before that.
    async fn make_durable(&self, inos: &[u64], measured: &Measured) -> Result<(), Obstacle> {
        for inos in inos.chunks(FILES_PER_PAGE) {
            let mut inodes = self.leader.load(inos).await?;
            inodes.retain(|inode| inode.object_ids().any(|object| measured.contains_key(&object)));
            let answers = self.stores.ask(&inodes, ObjectCall::SyncAndStat).await?;
            for inode in &inodes {
                for ObjectCopies { object, current, .. } in self.leader.copies_in(inode)? {
                    let object = ObjectId::from(object);
                    let Some(losses) = measured.get(&object) else { continue };
                    let is_synced = |store: &StoreNumber| {
                        let seen = answers.get(object, *store);
                        seen.is_some_and(|seen| seen.stat.state() == ObjectState::Present)
                            && self.stores.is_up(*store)
                    };
                    let latest = current
                        .iter()
                        .filter_map(|store| Some(answers.get(object, *store)?.stamp.sequence))
                        .max();
                    let unsynced: Vec<StoreNumber> =
                        current.into_iter().filter(|store| !is_synced(store)).collect();
                    self.leave_out(inode, object, &unsynced).await?;
                    self.leader.namespace(|namespace| {
                        namespace
                            .update_history(object, |history| history.note_sync(latest.unwrap_or(0), true))
                    })?;
                    if self.leader.history(object)?.losses != *losses {
                        return Err(Obstacle::LostWrites);
                    }
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ROOT;
    use crate::namespace::MemoryStore;

    #[test]
    fn a_snapshot_is_admitted_once_and_only_where_it_can_be_kept() {
        let mut namespace = Namespace::open(MemoryStore::default(), 0).unwrap();
        let wanted = Snapshot { root: ROOT, name: "monday".into(), request: 7, ..Snapshot::default() };
        assert_eq!(namespace.admit_snapshot(&wanted).unwrap_err().errno(), Errno::NOSYS);
        namespace.put(record::FORMAT, &DISKS_FORMAT).unwrap();
        assert_eq!(namespace.admit_snapshot(&wanted).unwrap(), None);
        let taken = Snapshot { id: 1, state: SnapshotState::Ready.into(), ..wanted.clone() };
        namespace.put_snapshot(SnapshotId(1), Some(&taken)).unwrap();
        assert_eq!(namespace.admit_snapshot(&wanted).unwrap(), Some(taken));
        for (other, errno) in [
            (Snapshot { request: 8, ..wanted.clone() }, Errno::EXIST),
            (Snapshot { name: "..".into(), ..wanted.clone() }, Errno::INVAL),
            (Snapshot { root: 99, ..wanted.clone() }, Errno::OPNOTSUPP),
        ] {
            assert_eq!(namespace.admit_snapshot(&other).unwrap_err().errno(), errno);
        }
    }

    #[test]
    fn only_copies_that_have_taken_the_same_changes_stay_current() {
        let copy = |state: ObjectState, length, sequence| {
            let stat = ObjectStat { state: state.into(), length, ..ObjectStat::default() };
            let mut seen = CopyObservation { stat, stamp: Default::default() };
            seen.stamp.sequence = sequence;
            Some(seen)
        };
        let (good, lost) = (copy(ObjectState::Present, 10, 3), copy(ObjectState::Lost, 0, 0));
        let judged = |copies: &[Option<CopyObservation>], may_differ| {
            let seen = Vec::from_iter((1..).map(StoreNumber).zip(copies.iter().copied()));
            let (stat, others) = judge_copies(&seen, may_differ)?;
            Some((stat.length, Vec::from_iter(others.iter().map(|store| store.0))))
        };
        let differing = [copy(ObjectState::Present, 10, 4), copy(ObjectState::Present, 11, 3)];
        assert_eq!(judged(&[lost, good, None, good], false), Some((10, vec![1, 3])));
        assert_eq!(judged(&[good, differing[0], differing[1]], false), Some((10, vec![2, 3])));
        assert_eq!(judged(&[good, good], true), Some((10, vec![2])));
        assert_eq!(judged(&[lost, lost], true), Some((0, vec![])));
        assert_eq!(judged(&[lost, None], false), None);
    }
}
