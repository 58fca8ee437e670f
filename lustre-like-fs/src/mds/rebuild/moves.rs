//! Moves copies for the sake of space: off a full store when a write needs that, and all of them for `ssi fs rebalance`.

use super::Rebuilder;
use super::balance::{MovingObject, StoreCapacities};
use super::schedule::Delivery;
use crate::mds::leader::ListWalk;
use crate::mds::stores::{StoreHealth, is_full};
use crate::model::{DiskSpace, Error, Inode, ObjectId, StoreNumber};
use crate::namespace::ObjectCopies;
use crate::namespace::file_groups::FileGroup;
use crate::rpc::health::RebalanceProgress;
use crate::rpc::{ObjectCall, ObjectList};
use futures_util::future::join_all;
use rustix::io::Errno;
use std::time::Duration;
use tokio::time::{Instant, timeout};

const STEP_TIME: Duration = Duration::from_secs(1);
const STEP_BYTES: u64 = 1 << 30;
const STATFS_TIMEOUT: Duration = Duration::from_secs(5);

impl Rebuilder {
    /// The room on the stores that are in service, now.
    pub async fn spaces(&self) -> Result<StoreCapacities, Error> {
        let stores = self.stores.states()?;
        let serving = stores.health.keys().copied().filter(|store| self.stores.is_up(*store));
        let ask = async |store| {
            let call = self.leader.peers.store(store, ObjectCall::Statfs(()));
            let response = timeout(STATFS_TIMEOUT, call).await.ok()?.ok()?;
            let space = response.space?;
            Some((store, DiskSpace { available: response.room.unwrap_or(space.available), ..space }))
        };
        let rooms: Vec<(StoreNumber, DiskSpace)> =
            join_all(serving.map(ask)).await.into_iter().flatten().collect();
        if rooms.iter().filter(|(store, space)| self.stores.set_space(*store, *space)).count() > 0 {
            self.stores.choose_servers()?;
        }
        let targets =
            stores.eligible.stores().filter(|store| stores.health(*store) == StoreHealth::Good).collect();
        Ok(StoreCapacities { rooms: rooms.into_iter().collect(), targets, topology: stores.eligible.clone() })
    }

    /// ENOSPC if a copy of the file has to stay on a full store, and none could be moved.
    pub async fn make_room(&self, ino: u64) -> Result<(), Error> {
        let _alone = self.making_room.lock(ino).await;
        let (mut spaces, mut has_moved) = (self.spaces().await?, false);
        let inode = self.leader.load(&[ino]).await?.pop().ok_or(Errno::NOENT)?;
        let mut is_stuck = false;
        for (copies, mut moving) in self.sized_copies(&inode).await? {
            for &from in &copies.current {
                if !spaces.rooms.get(&from).is_some_and(is_full) {
                    continue;
                }
                let call = ObjectCall::Stat(ObjectList::of([copies.object]));
                let stats = self.leader.peers.store(from, call).await?.stats;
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

    pub async fn rebalance(&self, mut next: u64) -> Result<RebalanceProgress, Error> {
        let (started, mut spaces, mut step) =
            (Instant::now(), self.spaces().await?, RebalanceProgress::default());
        let at_once = self.stores.latest().objects_at_once();
        while let Some(inodes) = self.leader.next_inodes(&mut next).await? {
            let (mut inodes, mut planned) = (inodes.iter().peekable(), Vec::new());
            while let Some(inode) = inodes.next() {
                step.inodes += 1;
                let objects = self.sized_copies(inode).await?;
                for (_, mut moving) in
                    objects.into_iter().filter(|(copies, _)| copies.current == copies.listed)
                {
                    let mut moves = Vec::new();
                    while let Some((from, to)) = spaces.improve(&moving) {
                        spaces.record_move(&mut moving, from, to);
                        moves.push((from, to));
                    }
                    planned.extend((!moves.is_empty()).then_some((moving, moves)));
                }
                // A step has to end within the time of a request.
                let bytes: u64 = planned.iter().map(|(moving, _)| moving.bytes).sum();
                if planned.len() >= at_once || bytes >= STEP_BYTES || inodes.peek().is_none() {
                    self.make_moves(std::mem::take(&mut planned), &mut step).await;
                    if started.elapsed() >= STEP_TIME {
                        return Ok(RebalanceProgress { next: Some(inode.ino + 1), ..step });
                    }
                }
            }
        }
        Ok(step)
    }

    /// Moves the copies of all objects at once, and those of one object in turn.
    async fn make_moves(
        &self,
        planned: Vec<(MovingObject, Vec<(StoreNumber, StoreNumber)>)>,
        step: &mut RebalanceProgress,
    ) {
        let make = async |(moving, moves): (MovingObject, Vec<(StoreNumber, StoreNumber)>)| {
            for (made, (from, to)) in (0..).zip(moves.iter().copied()) {
                if let Err(error) = self.move_copy(moving.object, from, to, true).await {
                    if self.leader.load_copies(moving.object).await.is_ok_and(|copies| copies.is_none()) {
                        return (made, moving.bytes, 0);
                    }
                    tracing::warn!(moving.object.ino, %from, %to, %error, "cannot move a copy");
                    return (made, moving.bytes, 1);
                }
            }
            (moves.len() as u64, moving.bytes, 0)
        };
        for (made, bytes, failed) in join_all(planned.into_iter().map(make)).await {
            (step.moved, step.bytes, step.failed) =
                (step.moved + made, step.bytes + made * bytes, step.failed + failed);
        }
    }

    /// ENOSPC unless the other stores can take the copies of those that are `leaving`.
    pub async fn require_room_without(&self, leaving: &[StoreNumber]) -> Result<(), Error> {
        let (mut spaces, mut walk) = (self.spaces().await?, ListWalk::on_stores(leaving.iter().copied(), 0));
        spaces.targets.retain(|other| !leaving.contains(other));
        self.leader.complete_index().await?;
        let bytes = self.leader.namespace(|namespace| {
            Ok(leaving.iter().map(|store| namespace.counters_of(FileGroup::OnStore(*store)).bytes).sum())
        })?;
        if spaces.has_ample_room(bytes) {
            return Ok(());
        }
        while let Some(inodes) = self.leader.next_files(&mut walk).await? {
            for inode in &inodes {
                for (copies, mut moving) in self.sized_copies(inode).await? {
                    for from in copies.listed.into_iter().filter(|store| leaving.contains(store)) {
                        // If every other node has a copy already, this copy is dropped instead of moved, and needs no
                        // room.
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
    async fn sized_copies(&self, inode: &Inode) -> Result<Vec<(ObjectCopies, MovingObject)>, Error> {
        let sizes = inode.objects.iter().flat_map(|map| &map.objects).map(|object| object.stat.blocks * 512);
        let moving = |(copies, bytes): (ObjectCopies, u64)| {
            let moving = MovingObject { object: copies.object.into(), stores: copies.listed.clone(), bytes };
            (copies, moving)
        };
        let copies = self.leader.read(|namespace| namespace.copies_in(inode)).await?;
        Ok(copies.into_iter().zip(sizes).map(moving).collect())
    }

    async fn move_copy(
        &self,
        object: ObjectId,
        from: StoreNumber,
        to: StoreNumber,
        is_throttled: bool,
    ) -> Result<(), Error> {
        let _turn = self.placements.lock_copies(object).await;
        let copies = self.leader.load_copies(object).await?;
        // Another request may have moved the copy meanwhile.
        let Some(copies) =
            copies.filter(|copies| copies.current.contains(&from) && !copies.current.contains(&to))
        else {
            return Ok(());
        };
        // The old copy would have to stay.
        if self.leader.namespace(|namespace| Ok(namespace.has_damage(object)))? {
            return Err(Errno::UCLEAN.into());
        }
        let admission =
            if is_throttled { Some(self.admit(Delivery::AtOnce, &copies, to, 0).await?) } else { None };
        let moving = async {
            let mut comparison = Some(self.copy(object, to, admission, true).await?);
            self.unlist(object, from, &mut comparison).await?;
            self.remove_garbage(Delivery::AtOnce, object, &mut comparison).await.map(drop)
        };
        let moved = moving.await;
        // The repairs clean up whatever a failed move leaves. Before the move they would find nothing to do.
        self.leader.due.repairs.add(object.ino);
        moved
    }
}
