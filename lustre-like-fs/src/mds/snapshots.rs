//! The leader's part in snapshots: [`taking`] them, [`reading`] their files, [`keeping`] their data, [`sweeping`] up
//! after their removal, and their [`schedule`].

mod keeping;
mod reading;
mod schedule;
mod sweeping;
mod taking;

use super::leader::Leader;
use super::placements::Placements;
use super::quotas::Quotas;
use super::scrubber::Scrubber;
use super::stores::Stores;
use crate::model::{Error, ROOT, SnapshotId, Subject, SubjectKind, decode, record};
use crate::namespace::saved::{self, Scope};
use crate::namespace::{Batch, Namespace, Store};
use crate::rpc::{
    CUTS_FORMAT, ChangesCursor, ClientId, DISKS_FORMAT, ObjectCall, Snapshot, SnapshotCall, SnapshotPolicy,
    SnapshotResponse, SnapshotState,
};
use prost::Message;
use rustix::io::Errno;
use std::sync::Arc;
use tokio::sync::{Mutex, Notify};
use tokio::time::Instant;

const CHANGES_PER_PAGE: usize = 2_048;

/// Takes the scheduled snapshots and frees the space of removed ones, until it is dropped.
pub async fn run(snapshots: &Snapshots) {
    tokio::join!(biased; schedule::run(snapshots), sweeping::run(snapshots));
}

impl<S: Store> Namespace<S> {
    /// Whether a directory can have snapshots.
    fn is_snapshot_root(&self, root: u64) -> bool {
        let quota = self.index.quotas.get(&Subject::new(SubjectKind::Directory, root));
        root == ROOT || quota.is_some_and(|quota| !quota.is_removed)
    }

    fn put_policy(&mut self, root: u64, policy: Option<SnapshotPolicy>) -> Result<(), Error> {
        let value = policy
            .filter(|policy| policy.owner_may() || policy.every_s() > 0)
            .map(|policy| policy.encode_to_vec());
        self.commit(Batch::from([(record::key(record::SNAPSHOT_POLICIES[0], root, &[]), value)]))
    }

    fn change_policy(
        &mut self,
        SnapshotPolicy { root, owner_may, every_s, keep, .. }: SnapshotPolicy,
    ) -> Result<(), Error> {
        (self.index.format >= DISKS_FORMAT).then_some(()).ok_or(Errno::NOSYS)?;
        self.is_snapshot_root(root).then_some(()).ok_or(Errno::OPNOTSUPP)?;
        let old = self.index.snapshots.policies.get(&root).cloned().unwrap_or_default();
        let (owner_may, every_s, keep) =
            (owner_may.or(old.owner_may), every_s.or(old.every_s), keep.or(old.keep));
        let new = SnapshotPolicy { root, owner_may, every_s, keep, path: Vec::new() };
        (new.every_s() == 0 || new.keep() > 0).then_some(()).ok_or(Errno::INVAL)?;
        self.put_policy(root, Some(new))
    }

    fn list_snapshots(&self, root: u64) -> SnapshotResponse {
        let (index, own, is_wanted) =
            (&self.index.snapshots, self.own_bytes(), |other: u64| root == 0 || root == other);
        let listed = index
            .all
            .iter()
            .filter(|(_, snapshot)| is_wanted(snapshot.root) && snapshot.state() != SnapshotState::Pending);
        SnapshotResponse {
            snapshots: listed
                .map(|(id, snapshot)| Snapshot {
                    own_bytes: own.get(id).copied().unwrap_or(0),
                    ..snapshot.clone()
                })
                .collect(),
            policies: index.policies.values().filter(|policy| is_wanted(policy.root)).cloned().collect(),
            ..SnapshotResponse::default()
        }
    }
}

pub struct Snapshots {
    leader: Arc<Leader>,
    stores: Arc<Stores>,
    placements: Arc<Placements>,
    scrubber: Arc<Scrubber>,
    quotas: Arc<Quotas>,
    /// Held while a snapshot is taken. It has the time at which the next may begin.
    taking: Mutex<Option<Instant>>,
    removed: Notify,
}

impl Snapshots {
    pub fn new(
        leader: Arc<Leader>,
        stores: Arc<Stores>,
        placements: Arc<Placements>,
        scrubber: Arc<Scrubber>,
        quotas: Arc<Quotas>,
    ) -> Snapshots {
        let (taking, removed) = Default::default();
        Snapshots { leader, stores, placements, scrubber, quotas, taking, removed }
    }

    pub fn is_taking(&self) -> bool {
        self.taking.try_lock().is_err()
    }

    pub async fn serve(&self, client: ClientId, call: SnapshotCall) -> Result<SnapshotResponse, Error> {
        match call {
            SnapshotCall::Create(wanted) => self.take_snapshot(wanted).await,
            SnapshotCall::Remove(id) => {
                self.remove_snapshot(SnapshotId(id)).map(|()| SnapshotResponse::default())
            }
            SnapshotCall::List(root) => self.leader.namespace(|namespace| Ok(namespace.list_snapshots(root))),
            SnapshotCall::SetPolicy(policy) => self
                .leader
                .namespace(|namespace| namespace.change_policy(policy))
                .map(|()| SnapshotResponse::default()),
            SnapshotCall::Changes(cursor) => self.changes(cursor).await,
            SnapshotCall::Locate(range) => self.leader.read(|namespace| namespace.locate(range)).await,
            SnapshotCall::Unchanged(_) => Ok(SnapshotResponse::default()),
            SnapshotCall::RunFrom(from) => self.leader.read(|namespace| namespace.run_from(from)).await,
            SnapshotCall::Unkept(chunks) => self.leader.read(|namespace| namespace.unkept(&chunks)).await,
            SnapshotCall::OpenKeeper(chunks) => {
                self.leader.require_alive(client)?;
                self.leader.namespace(|namespace| namespace.provide_inos())?;
                self.leader.read(|namespace| namespace.open_keeper(&chunks)).await
            }
            SnapshotCall::Kept(chunks) => self.leader.read(|namespace| namespace.record_kept(&chunks)).await,
            SnapshotCall::Cut(cut) => self.leader.read(|namespace| namespace.record_cut(cut)).await,
            SnapshotCall::HasAllCopies(object) => {
                self.leader.require_format(CUTS_FORMAT)?;
                let copies = self.leader.load_copies(object.into()).await?.ok_or(Errno::IO)?;
                let serves = |store| copies.current.contains(store) && self.stores.is_up(*store);
                copies.listed.iter().all(serves).then_some(()).ok_or(Errno::IO)?;
                // A disk that has just failed still counts as in service, and may come back with all its data.
                for &store in &copies.listed {
                    self.leader.peers.store(store, ObjectCall::Probe(())).await.map_err(|_| Errno::IO)?;
                }
                Ok(SnapshotResponse::default())
            }
        }
    }

    fn remove_snapshot(&self, id: SnapshotId) -> Result<(), Error> {
        self.leader.namespace(|namespace| namespace.set_snapshot_state(id, SnapshotState::Removed))?;
        self.quotas.note_freed();
        self.removed.notify_one();
        Ok(())
    }

    /// The lists of saved records name all that has changed, so the cost does not depend on the number of files.
    async fn changes(
        &self,
        ChangesCursor { since, to, from }: ChangesCursor,
    ) -> Result<SnapshotResponse, Error> {
        let (since, to) = (SnapshotId(since), to.map(SnapshotId));
        let from = from.max(saved::list_prefix(to.map_or(SnapshotId::MAX, SnapshotId::previous)));
        let rows = self.leader.scan(record::SAVED_BY_SNAPSHOT, &from, CHANGES_PER_PAGE).await?;
        self.leader.namespace(|namespace| {
            let mut response = SnapshotResponse::default();
            if !to.into_iter().chain([since]).all(|id| namespace.index.snapshots.ready(id).is_some()) {
                return Err(Errno::STALE.into());
            }
            for (listed, scope) in &rows {
                let Some((_, key, _)) = saved::parse_listed(listed).filter(|(until, ..)| *until >= since)
                else {
                    return Ok(response);
                };
                let is_inside =
                    namespace.latest_snapshot(Scope(decode(listed, scope)?), since) == Some(since);
                response.keys.extend(is_inside.then(|| key.to_vec()));
            }
            response.next = rows.get(CHANGES_PER_PAGE - 1).map(|(key, _)| [&key[..], &[0]].concat());
            Ok(response)
        })
    }
}
