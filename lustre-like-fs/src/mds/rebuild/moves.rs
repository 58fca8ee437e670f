//! Moves copies for the sake of space: off a full store when a write needs that, and all of them for `ssi fs rebalance`.

use super::balance::{MovingObject, StoreCapacities};
use super::plan::StoreHealth;
use crate::admin::StoreState;
use crate::error::Error;
use crate::health::RebalanceProgress;
use crate::mds::namespace::ObjectCopies;
use crate::mds::record::Inode;
use crate::mds::reports::is_full;
use crate::mds::server::MetadataServer;
use crate::rpc::{ObjectCall, ObjectId, ObjectList};
use crate::store_number::StoreNumber;
use crate::wire::DiskSpace;
use futures_util::future::join_all;
use rustix::io::Errno;
use std::time::Duration;
use tokio::time::{Instant, timeout};

const STEP_TIME: Duration = Duration::from_secs(1);
const STATFS_TIMEOUT: Duration = Duration::from_secs(5);

impl MetadataServer {
    /// The room on the stores that are in service, now.
    async fn spaces(&self) -> Result<StoreCapacities, Error> {
        let stores = self.stores()?;
        let serving =
            stores.health.keys().copied().filter(|store| self.store_state(*store) == StoreState::Up);
        let ask = async |store| {
            let response =
                timeout(STATFS_TIMEOUT, self.peers.store(store, ObjectCall::Statfs(()))).await.ok()?.ok()?;
            let space = response.space?;
            Some((store, DiskSpace { available: response.room.unwrap_or(space.available), ..space }))
        };
        let rooms: Vec<(StoreNumber, DiskSpace)> =
            join_all(serving.map(ask)).await.into_iter().flatten().collect();
        if rooms.iter().filter(|(store, space)| self.reports.set_space(*store, *space)).count() > 0 {
            self.choose_servers()?;
        }
        let targets =
            stores.eligible.stores().filter(|store| stores.health(*store) == StoreHealth::Good).collect();
        Ok(StoreCapacities { rooms: rooms.into_iter().collect(), targets, topology: stores.eligible.clone() })
    }

    /// ENOSPC if a copy of the file has to stay on a full store, and none could be moved.
    pub(in crate::mds) async fn make_room(&self, ino: u64) -> Result<(), Error> {
        let _alone = self.making_room.lock(ino).await;
        let (mut spaces, mut has_moved) = (self.spaces().await?, false);
        let inode = self.namespace(|namespace| namespace.inode(ino))?.ok_or(Errno::NOENT)?;
        let mut is_stuck = false;
        for (copies, mut moving) in self.sized_copies(&inode)? {
            for &from in &copies.current {
                if !spaces.rooms.get(&from).is_some_and(is_full) {
                    continue;
                }
                let stats =
                    self.peers.store(from, ObjectCall::Stat(ObjectList::of([copies.object]))).await?.stats;
                moving.bytes = stats.first().map_or(0, |stat| stat.blocks * 512);
                let Some(to) = spaces.place(&moving, from) else {
                    is_stuck = true;
                    continue;
                };
                // Not throttled: a program is waiting for the space.
                self.move_copy(copies.object.into(), from, to, false).await?;
                spaces.record_move(&mut moving, from, to);
                has_moved = true;
            }
        }
        if is_stuck && !has_moved { Err(Errno::NOSPC.into()) } else { Ok(()) }
    }

    pub(in crate::mds) async fn rebalance(&self, mut next: u64) -> Result<RebalanceProgress, Error> {
        let (started, mut spaces, mut step) =
            (Instant::now(), self.spaces().await?, RebalanceProgress::default());
        while let Some(inodes) = self.next_inodes(&mut next).await? {
            for inode in inodes {
                if step.inodes > 0 && started.elapsed() >= STEP_TIME {
                    return Ok(RebalanceProgress { next: Some(inode.ino), ..step });
                }
                step.inodes += 1;
                for (copies, mut moving) in self
                    .sized_copies(&inode)?
                    .into_iter()
                    .filter(|(copies, _)| copies.current == copies.listed)
                {
                    while let Some((from, to)) = spaces.improve(&moving) {
                        if let Err(error) = self.move_copy(copies.object.into(), from, to, true).await {
                            tracing::warn!(inode.ino, %from, %to, %error, "cannot move a copy");
                            step.failed += 1;
                            break;
                        }
                        spaces.record_move(&mut moving, from, to);
                        (step.moved, step.bytes) = (step.moved + 1, step.bytes + moving.bytes);
                    }
                }
            }
        }
        Ok(step)
    }

    /// ENOSPC unless the other stores can take the copies of those that are `leaving`.
    pub(in crate::mds) async fn require_room_without(&self, leaving: &[StoreNumber]) -> Result<(), Error> {
        let (mut spaces, mut next) = (self.spaces().await?, 0);
        spaces.targets.retain(|other| !leaving.contains(other));
        while let Some(inodes) = self.next_inodes(&mut next).await? {
            for inode in &inodes {
                for (copies, mut moving) in self.sized_copies(inode)? {
                    for from in copies.listed.into_iter().filter(|store| leaving.contains(store)) {
                        // If every other node has a copy already, this copy is dropped instead of moved, and needs no room.
                        let is_taken = |to: &StoreNumber| {
                            moving.stores.iter().any(|other| *other != from && other.node() == to.node())
                        };
                        if !spaces.targets.iter().all(is_taken) {
                            let to = spaces.place(&moving, from).ok_or(Errno::NOSPC)?;
                            spaces.record_move(&mut moving, from, to);
                        }
                    }
                }
            }
        }
        Ok(())
    }

    /// The copies of a file's objects, with their sizes as last recorded.
    fn sized_copies(&self, inode: &Inode) -> Result<Vec<(ObjectCopies, MovingObject)>, Error> {
        let sizes = inode.objects.iter().flat_map(|map| &map.objects).map(|object| object.stat.blocks * 512);
        let moving = |(copies, bytes): (ObjectCopies, u64)| {
            let moving = MovingObject { object: copies.object.into(), stores: copies.listed.clone(), bytes };
            (copies, moving)
        };
        self.namespace(|namespace| Ok(namespace.copies_in(inode).zip(sizes).map(moving).collect()))
    }

    async fn move_copy(
        &self,
        object: ObjectId,
        from: StoreNumber,
        to: StoreNumber,
        is_throttled: bool,
    ) -> Result<(), Error> {
        let turn = self.backlog.lock(object).await;
        let copies = self.namespace(|namespace| namespace.copies_of(object))?;
        // Another request may have moved the copy meanwhile.
        let Some(copies) =
            copies.filter(|copies| copies.current.contains(&from) && !copies.current.contains(&to))
        else {
            return Ok(());
        };
        // The backlog cleans up whatever a failed move leaves.
        self.backlog.add(object.ino);
        let damage = self.copy(&copies, to, is_throttled).await?;
        self.unlist(object, from, Some(damage)).await?;
        drop(turn);
        self.remove_garbage(object.ino, object.ino).await
    }
}
