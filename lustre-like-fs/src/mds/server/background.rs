//! The metadata server's background work. Its queues are in the store, so a new leader forgets nothing.

use super::MetadataServer;
use crate::host::now_ns;
use crate::mds::leader::{self, FILES_PER_BATCH, FILES_PER_PAGE, Leader, Work};
use crate::mds::purging::purge;
use crate::mds::stores::{CopyObservation, StoreReplies};
use crate::mds::{audit, block_counts, quotas, rebuild, scrubber, snapshots, trash, undo};
use crate::model::{Error, Handle, Inode, ObjectId, ObjectStat, ObjectState, StoreNumber};
use crate::namespace::ObjectCopies;
use crate::rpc::{self, Callback, ClientId, MovedDirectories, ObjectCall, ObjectList, VERSIONS_FORMAT};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const HANDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const ANCHOR_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CONFIRM_INTERVAL: Duration = Duration::from_secs(2);
/// The pause before failed work is retried. A new membership view retries at once.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The pause in which renames gather into batches.
const MOVE_PAUSE: Duration = Duration::from_millis(50);
/// The pause between two looks at a lock table that is nearly full.
const RECALL_PAUSE: Duration = Duration::from_millis(50);
/// The least and the most. It doubles while files keep being closed: each round calls their writers back, and commits.
const CLOSE_PAUSE: [Duration; 2] = [Duration::from_millis(2), Duration::from_millis(250)];

/// Runs the leader's background tasks until it is dropped.
pub async fn run(server: &MetadataServer) {
    tokio::join!(
        follow_views(server),
        expire_clients(&server.leader),
        keep_room(&server.leader),
        maintain(server)
    );
}

async fn maintain(server: &MetadataServer) {
    audit::run(&server.audit).await;
    tokio::join!(
        close_handles(&server.leader),
        rebuild::run(&server.rebuilder),
        scrubber::run(&server.scrubber),
        leader::build_index(&server.leader),
        quotas::trees::run(&server.quotas),
        block_counts::run(&server.leader, &server.stores),
        trash::run(&server.trash),
        sweep_anchors(&server.leader),
        snapshots::run(&server.snapshots),
        announce_moves(&server.leader),
        purge(&server.leader, &server.stores, &server.removals),
        record_sizes(server),
        confirm_objects(server)
    );
}

async fn follow_views(server: &MetadataServer) {
    let worker = server.leader.worker(Work::Views);
    let mut views = server.leader.peers.watch();
    loop {
        tokio::select! {
            Ok(()) = views.changed() => {
                worker.note(server.stores.apply_view().and_then(|()| server.leader.adopt_format()))
            }
            () = sleep(RETRY_INTERVAL) => {
                worker.note(server.leader.namespace(|namespace| {
                    namespace.retry_background_work();
                    Ok(())
                }));
                worker.step(async { server.leader.age_reads() }).await;
            }
        }
    }
}

async fn keep_room(leader: &Leader) {
    let worker = leader.worker(Work::Recalls);
    loop {
        leader.due.table_crowded.notified().await;
        worker.step(async { leader.recall_idle_locks() }).await;
        sleep(RECALL_PAUSE).await;
    }
}

async fn expire_clients(leader: &Leader) {
    let worker = leader.worker(Work::Clients);
    loop {
        let next = worker.step(leader.expire_clients()).await.unwrap_or(RETRY_INTERVAL);
        let _ = tokio::time::timeout(next, leader.due.view_changed.notified()).await;
    }
}

/// Closes the handles of nodes that have ended, and those that keep files replaced by a rename.
async fn close_handles(leader: &Leader) {
    let worker = leader.worker(Work::Handles);
    let (mut views, mut view_changed) = (leader.peers.watch(), true);
    loop {
        let view = {
            let latest = views.borrow_and_update();
            // The view may also have changed just as the interval ended.
            view_changed |= latest.has_changed();
            latest.clone()
        };
        let handles = worker.note(leader.namespace(|namespace| {
            let mut handles = namespace.expired_handles(now_ns());
            if view_changed {
                handles.extend(
                    namespace.ended_handles(|store, incarnation| rpc::has_ended(&view, store, incarnation)),
                );
            }
            Ok(handles)
        }));
        worker.step(close_all(leader, &handles)).await;
        view_changed = tokio::select! {
            Ok(()) = views.changed() => true,
            // Whatever failed is tried again.
            () = sleep(HANDLE_CHECK_INTERVAL) => !handles.is_empty(),
        };
    }
}

/// Closes the handles that a client's earlier daemons have opened for themselves, for operations before `first`.
pub async fn close_abandoned(leader: &Leader, client: ClientId, first: u64) -> Result<(), Error> {
    let mut handles = leader.namespace(|namespace| {
        Ok(namespace.ended_handles(|node, incarnation| ClientId { node, incarnation } == client))
    })?;
    handles.retain(|handle| rpc::own_operation_of(handle.handle).is_some_and(|number| number < first));
    close_all(leader, &handles).await
}

/// It goes on after an error.
async fn close_all(leader: &Leader, handles: &[Handle]) -> Result<(), Error> {
    let mut result = Ok(());
    for handles in handles.chunks(FILES_PER_BATCH) {
        let closed =
            leader.run(|change| handles.iter().try_for_each(|handle| change.close(handle).map(drop)));
        result = result.and(closed.await);
    }
    result
}

/// Drops the undo records of the saves that have been removed.
async fn sweep_anchors(leader: &Leader) {
    let worker = leader.worker(Work::Undo);
    loop {
        sleep(ANCHOR_CHECK_INTERVAL).await;
        for anchor in worker.note(leader.index(|index| undo::removed_anchors(index))) {
            worker.step(Box::pin(undo::sweep(leader, anchor))).await;
        }
    }
}

/// Tells the caching clients of renamed directories.
async fn announce_moves(leader: &Leader) {
    let worker = leader.worker(Work::Renames);
    loop {
        leader.due.directories_moved.notified().await;
        let moved = worker
            .note(leader.namespace(|namespace| Ok(namespace.moved.replace(Vec::new()).unwrap_or_default())));
        for directories in moved.chunks(FILES_PER_PAGE) {
            for client in worker.note(leader.live_clients()) {
                let (peers, moved) =
                    (leader.peers.clone(), MovedDirectories { directories: directories.to_vec() });
                tokio::spawn(async move { peers.callback(client, Callback::Moved(moved)).await.is_ok() });
            }
        }
        sleep(MOVE_PAUSE).await;
    }
}

/// Fetches size and mtime of files whose last writer has gone, so that `stat` needs no object server.
async fn record_sizes(server: &MetadataServer) {
    let worker = server.leader.worker(Work::Sizes);
    let mut pause = CLOSE_PAUSE[0];
    loop {
        let inos = server
            .leader
            .index(|index| std::iter::from_fn(|| index.closed.pop_first()).take(FILES_PER_PAGE).collect());
        let inos: Vec<u64> = worker.note(inos);
        if inos.is_empty() {
            let idle_since = Instant::now();
            server.leader.due.files_closed.notified().await;
            if idle_since.elapsed() > CLOSE_PAUSE[1] {
                pause = CLOSE_PAUSE[0];
            }
        } else {
            worker.step(refresh(server, &inos, false)).await;
            sleep(if inos.len() < FILES_PER_PAGE { pause } else { CLOSE_PAUSE[0] }).await;
            pause = CLOSE_PAUSE[1].min(pause * 2);
        }
    }
}

/// Like `record_sizes`, after syncing the objects and giving them a new version. From then on a missing object or an older
/// copy is an error, and not the result of a power cut. Files that stay open come up again at every retry.
async fn confirm_objects(server: &MetadataServer) {
    let worker = server.leader.worker(Work::Confirmations);
    loop {
        let due = worker.note(server.leader.index(|index| index.unsynced.len()));
        for _ in 0..due.div_ceil(FILES_PER_PAGE) {
            let inos = worker.note(server.leader.index(|index| index.unsynced.take(FILES_PER_PAGE)));
            worker.step(refresh(server, &inos, true)).await;
            tokio::task::yield_now().await;
        }
        sleep(CONFIRM_INTERVAL).await;
    }
}

/// Of open files whose objects are known to be durable, keeps those that have changed since the objects' versions were set.
async fn changed_among(server: &MetadataServer, mut inodes: Vec<Inode>) -> Result<Vec<Inode>, Error> {
    let answers = server.stores.ask(&inodes, ObjectCall::Stat).await?;
    let is_changed = |copies: &ObjectCopies| {
        let mut seen = copies.current.iter().filter_map(|store| answers.get(copies.object.into(), *store));
        copies.current != copies.listed || seen.any(|seen| seen.stamp.is_changed)
    };
    inodes.retain(|inode| {
        server.leader.worker(Work::Confirmations).note(server.leader.copies_in(inode)).iter().any(is_changed)
    });
    Ok(inodes)
}

async fn refresh(server: &MetadataServer, inos: &[u64], sync: bool) -> Result<(), Error> {
    let is_due =
        |inode: &Inode| inode.writers == 0 || inode.placed_objects().any(|(object, _)| !object.must_exist);
    let (mut inodes, open): (Vec<_>, Vec<_>) = server.leader.load(inos).await?.into_iter().partition(is_due);
    let mut new_version = 0;
    if sync && server.leader.format()? >= VERSIONS_FORMAT {
        inodes.extend(changed_among(server, open).await?);
        new_version = server.leader.namespace(|namespace| {
            let mut objects = inodes.iter().flat_map(Inode::object_ids);
            objects.try_fold(now_ns().unsigned_abs(), |least, object| {
                Ok(least.max(namespace.history(object)?.version + 1))
            })
        })?;
    }
    let call = |list| {
        if sync {
            ObjectCall::SyncAndStat(ObjectList { new_version, ..list })
        } else {
            ObjectCall::Stat(list)
        }
    };
    let answers = server.stores.ask(&inodes, call).await?;
    let mut seen: Vec<(&Inode, Vec<ObjectStat>)> = Vec::new();
    for inode in &inodes {
        let copies = server.leader.copies_in(inode)?;
        let verdicts = copies.iter().map(|copies| judge(copies, &answers));
        let Some(verdicts) = verdicts.collect::<Option<Vec<_>>>() else { continue };
        let (stats, differing): (Vec<_>, Vec<_>) = verdicts.into_iter().unzip();
        let (is_final, mut agrees) = (sync && inode.writers == 0, true);
        for (object, differing) in copies.iter().map(|copies| ObjectId::from(copies.object)).zip(differing) {
            // An object that is recorded as durable must exist in every current copy. While the file is open, the first write
            // may have reached only one of them. Once it is closed, a copy that differs is out of date.
            let may_differ = !sync;
            #[cfg(test)]
            let may_differ =
                may_differ || (!is_final && crate::sim::has(crate::sim::CanaryBug::TrustsOneCopy));
            agrees &= may_differ
                || differing.is_empty()
                || (is_final && server.placements.mark_stale(object, &differing).await?);
            agrees &= new_version == 0
                || record_version(&server.leader, object, &answers, new_version, is_final)?
                || !is_final;
        }
        let wanted = server.leader.namespace(|namespace| Ok(namespace.wanted_copies(inode)))?;
        let is_in_place = |copies: &ObjectCopies| {
            server.leader.namespace(|namespace| {
                Ok(copies.current.iter().all(|store| namespace.topology().0.contains(*store)))
            })
        };
        if sync
            && copies.iter().any(|copies| {
                copies.current.len() != wanted
                    || !server.leader.worker(Work::Confirmations).note(is_in_place(copies))
            })
        {
            server.leader.due.repairs.add(inode.ino);
        }
        seen.extend(agrees.then_some((inode, stats)));
    }
    let confirmations = seen.iter_mut().map(|(inode, stats)| rpc::Confirmation {
        ino: inode.ino,
        version: inode.objects.as_ref().map_or(0, |map| map.version),
        stats: std::mem::take(stats),
        is_synced: sync,
        number: 0,
    });
    server.leader.confirm_files(&Vec::from_iter(confirmations)).await?;
    server.leader.namespace(|namespace| {
        let closed = seen.iter().filter(|(inode, _)| sync && inode.writers == 0);
        for object in closed.flat_map(|(inode, _)| inode.object_ids()) {
            if namespace.history(object)?.may_differ || namespace.index.damaged.contains_key(&object) {
                server.leader.due.suspects.add(object);
            }
        }
        Ok(())
    })
}

/// Records `version` as the object's minimum version, if all current copies have stored it. False if one of them has not replied.
fn record_version(
    leader: &Leader,
    object: ObjectId,
    answers: &StoreReplies,
    version: u64,
    is_final: bool,
) -> Result<bool, Error> {
    leader.namespace(|namespace| {
        let current = namespace.copies_of(object)?.map(|copies| copies.current).unwrap_or_default();
        let history = namespace.history(object)?;
        let seen =
            Vec::from_iter(current.iter().map(|store| answers.of_present_life(object, *store, &history)));
        namespace.update_history(object, |history| {
            history.unchanged_on = None;
            for (&store, seen) in current.iter().zip(&seen).filter(|(store, _)| answers.has(object, **store))
            {
                let Some(CopyObservation { stamp, .. }) = *seen else { continue };
                history.note_sync(stamp.sequence, false);
                history.edit(store, |note| note.fork = note.fork.filter(|fork| fork.is_behind(stamp)));
            }
        })?;
        let Some(seen) = seen.into_iter().collect::<Option<Vec<_>>>() else { return Ok(false) };
        if seen.iter().all(|seen| seen.stamp.version >= version) {
            namespace.update_history(object, |history| {
                (history.version, history.former_version) = (history.version.max(version), None);
                history.is_contested &= !is_final;
                history.doubt_if(
                    is_final && seen.iter().any(|other| other.stamp.sequence != seen[0].stamp.sequence),
                );
            })?;
        }
        Ok(true)
    })
}

/// The stat of the best current copy, and the stores whose copies differ or were not seen. `None`: decide later.
fn judge(copies: &ObjectCopies, answers: &StoreReplies) -> Option<(ObjectStat, Vec<StoreNumber>)> {
    let result = |store: &StoreNumber| answers.get(copies.object.into(), *store).map(|seen| seen.stat);
    let stats = || copies.current.iter().filter_map(result);
    let best = stats().find(|stat| stat.state() == ObjectState::Present).or_else(|| stats().next())?;
    let differs = |store: &StoreNumber| result(store).is_none_or(|stat| stat.state != best.state);
    let differing: Vec<StoreNumber> = copies.current.iter().copied().filter(differs).collect();
    // Wait for a store that did not answer. If the best copy is lost, wait for any that was not seen: it may be better.
    let must_wait = |store| best.state() == ObjectState::Lost || answers.silent.contains(store);
    (!differing.iter().any(must_wait)).then_some((best, differing))
}
