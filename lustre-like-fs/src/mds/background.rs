//! The metadata server's background work. Its queues are in the store, so a new leader forgets nothing.

use super::namespace::Copies;
use super::record::Inode;
use super::server::MetadataServer;
use crate::admin::StoreState;
use crate::clock::now_ns;
use crate::error::Error;
use crate::rpc::{self, ObjectCall, ObjectId, ObjectList, ObjectRef, ObjectStat, ObjectState};
use base::NodeId;
use futures_util::future::join_all;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;
use tokio::time::sleep;

const FILES_PER_ROUND: usize = 256;
/// So many of the largest inodes fit into a log entry.
const FILES_PER_BATCH: usize = 32;
const HANDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CONFIRM_INTERVAL: Duration = Duration::from_secs(2);
/// For work that failed. A new membership view retries at once.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Pauses in which work gathers into batches. A purge costs a sync.
const PURGE_PAUSE: Duration = Duration::from_millis(100);
const CLOSE_PAUSE: Duration = Duration::from_millis(2);

/// Runs until it is dropped.
pub async fn run(server: &MetadataServer) {
    tokio::join!(
        follow_views(server),
        expire_clients(server),
        close_handles(server),
        super::rebuild::run(server),
        purge(server),
        record_sizes(server),
        confirm_objects(server)
    );
}

pub fn logged<T: Default>(result: Result<T, Error>) -> T {
    result.unwrap_or_else(|error| {
        if !matches!(error, Error::Stopped) {
            tracing::error!(%error, "background work of the metadata server failed");
        }
        T::default()
    })
}

async fn follow_views(server: &MetadataServer) {
    let mut views = server.peers.watch();
    loop {
        tokio::select! {
            Ok(()) = views.changed() => logged(server.apply_view()),
            () = sleep(RETRY_INTERVAL) => {
                logged(server.namespace(|namespace| {
                    namespace.retry_background_work();
                    Ok(())
                }));
            }
        }
    }
}

async fn expire_clients(server: &MetadataServer) {
    loop {
        let next = logged(server.expire_clients()).unwrap_or(RETRY_INTERVAL);
        let _ = tokio::time::timeout(next, server.view_changed.notified()).await;
    }
}

/// Closes the files of nodes that have ended, and lets replaced files go.
async fn close_handles(server: &MetadataServer) {
    let (mut views, mut view_changed) = (server.peers.watch(), true);
    loop {
        let view = views.borrow_and_update().clone();
        let handles = logged(server.with(|core| {
            let mut handles = core.coordinator.namespace.expired_handles(now_ns());
            if view_changed {
                handles.extend(
                    core.coordinator
                        .namespace
                        .ended_handles(|node, incarnation| rpc::has_ended(&view, node, incarnation)),
                );
            }
            Ok(handles)
        }));
        for handles in handles.chunks(FILES_PER_BATCH) {
            logged(
                server
                    .run(|change| handles.iter().try_for_each(|handle| change.close(handle).map(drop)))
                    .await,
            );
        }
        view_changed = tokio::select! {
            Ok(()) = views.changed() => true,
            // Whatever failed is tried again.
            () = sleep(HANDLE_CHECK_INTERVAL) => !handles.is_empty(),
        };
    }
}

/// Destroys the objects of removed files.
async fn purge(server: &MetadataServer) {
    loop {
        while logged(purge_round(server).await) == FILES_PER_ROUND {}
        sleep(PURGE_PAUSE).await;
        server.purges_due.notified().await;
    }
}

async fn purge_round(server: &MetadataServer) -> Result<usize, Error> {
    let files = server.namespace(|namespace| namespace.take_purged_copies(FILES_PER_ROUND))?;
    if files.is_empty() {
        return Ok(0);
    }
    // Otherwise a failover could bring back the name without its data.
    server.sync().await?;
    let (view, mut objects) = (server.peers.view(), Vec::new());
    for (ino, purge) in &files {
        let copies = purge.copies().filter(|(_, node)| view.node(*node).is_some());
        objects.extend(copies.map(|(stripe, node)| (node, ObjectId { ino: *ino, stripe }.into())));
    }
    let results = call_servers(server, objects, ObjectCall::Destroy).await;
    let failed = results.iter().filter(|(_, result)| result.is_err());
    let failed: HashSet<u64> = failed.map(|((object, _), _)| object.ino).collect();
    let gone: Vec<u64> = files.iter().map(|(ino, _)| *ino).filter(|ino| !failed.contains(ino)).collect();
    server.namespace(|namespace| {
        gone.iter().filter(|ino| namespace.has_stale_copies(**ino)).for_each(|ino| server.backlog.add(*ino));
        namespace.purged(&gone)
    })?;
    Ok(files.len())
}

/// Fetches size and mtime of files whose last writer has gone, so that `stat` needs no object server.
async fn record_sizes(server: &MetadataServer) {
    loop {
        let inos = server.with(|core| {
            Ok(std::iter::from_fn(|| core.coordinator.namespace.index.closed.pop_first())
                .take(FILES_PER_ROUND)
                .collect())
        });
        let inos: Vec<u64> = logged(inos);
        if inos.is_empty() {
            server.files_closed.notified().await;
        } else {
            logged(refresh(server, &inos, false).await);
            sleep(CLOSE_PAUSE).await;
        }
    }
}

/// The same after the objects were synced. From then on their absence is an error, and not the result of a power cut.
async fn confirm_objects(server: &MetadataServer) {
    loop {
        let due = logged(server.namespace(|namespace| Ok(namespace.index.unsynced.len())));
        for _ in 0..due.div_ceil(FILES_PER_ROUND) {
            let inos =
                logged(server.namespace(|namespace| Ok(namespace.index.unsynced.take(FILES_PER_ROUND))));
            logged(refresh(server, &inos, true).await);
            tokio::task::yield_now().await;
        }
        sleep(CONFIRM_INTERVAL).await;
    }
}

async fn refresh(server: &MetadataServer, inos: &[u64], sync: bool) -> Result<(), Error> {
    let mut inodes = server.namespace(|namespace| namespace.inodes(inos))?;
    inodes.retain(|inode| inode.writers == 0 || inode.placed_objects().any(|(object, _)| !object.must_exist));
    let copies_in = |inode| server.namespace(|namespace| Ok(namespace.copies_in(inode).collect::<Vec<_>>()));
    let mut asked = Vec::new();
    for inode in &inodes {
        for Copies { object, current, .. } in copies_in(inode)? {
            let serving = current.into_iter().filter(|node| server.store_state(*node) == StoreState::Up);
            asked.extend(serving.map(|node| (node, object)));
        }
    }
    let results =
        call_servers(server, asked, if sync { ObjectCall::SyncAndStat } else { ObjectCall::Stat }).await;
    let mut seen: Vec<(&Inode, Vec<ObjectStat>)> = Vec::new();
    for inode in &inodes {
        let copies = copies_in(inode)?;
        let verdicts = copies.iter().map(|copies| judge(copies, &results));
        let Some(verdicts) = verdicts.collect::<Option<Vec<_>>>() else { continue };
        let (stats, differing): (Vec<_>, Vec<_>) = verdicts.into_iter().unzip();
        // From here on nothing tells that the file was written, so its current copies must be the same.
        let mut agrees = true;
        for (copies, differing) in copies.iter().zip(differing).filter(|_| sync && inode.writers == 0) {
            agrees &= differing.is_empty() || server.mark_stale(copies.object.into(), &differing).await?;
        }
        let wanted = server.namespace(|namespace| Ok(namespace.wanted_copies(inode)))?;
        let is_in_place = |copies: &Copies| {
            server.namespace(|namespace| {
                Ok(copies.current.iter().all(|node| namespace.servers().contains(node)))
            })
        };
        if sync && copies.iter().any(|copies| copies.current.len() != wanted || !logged(is_in_place(copies)))
        {
            server.backlog.add(inode.ino);
        }
        seen.extend(agrees.then_some((inode, stats)));
    }
    for files in seen.chunks(FILES_PER_BATCH) {
        let recorded = server.run(|change| {
            files.iter().try_for_each(|(inode, stats)| {
                let version = inode.objects.as_ref().map_or(0, |map| map.version);
                change.record_stats(inode.ino, version, stats, sync)
            })
        });
        recorded.await?;
    }
    Ok(())
}

/// The stat of the best current copy, and the nodes whose copies differ or were not seen. `None`: it has to wait.
fn judge(copies: &Copies, results: &Results) -> Option<(ObjectStat, Vec<NodeId>)> {
    let result = |node: &NodeId| results.get(&(copies.object.into(), *node)).copied();
    let stats = || copies.current.iter().filter_map(|node| result(node)?.ok());
    let best = stats().find(|stat| stat.state() == ObjectState::Present).or_else(|| stats().next())?;
    let differs =
        |node: &NodeId| !result(node).is_some_and(|stat| stat.is_ok_and(|stat| stat.state == best.state));
    let differing: Vec<NodeId> = copies.current.iter().copied().filter(differs).collect();
    // A copy that was not seen is better than a lost one.
    let must_wait =
        |node: &NodeId| best.state() == ObjectState::Lost || result(node) == Some(Err(Failure::NoAnswer));
    (!differing.iter().any(must_wait)).then_some((best, differing))
}

#[derive(Clone, Copy, PartialEq)]
enum Failure {
    NoAnswer,
    OutOfService,
}

type Results = HashMap<(ObjectId, NodeId), Result<ObjectStat, Failure>>;

/// One RPC to each object server.
async fn call_servers(
    server: &MetadataServer,
    objects: Vec<(NodeId, ObjectRef)>,
    call: fn(ObjectList) -> ObjectCall,
) -> Results {
    let mut lists: BTreeMap<NodeId, ObjectList> = BTreeMap::new();
    for (node, object) in objects {
        lists.entry(node).or_default().objects.push(object);
    }
    let calls: Vec<_> =
        lists.iter().map(|(node, list)| server.peers.store(*node, call(list.clone()))).collect();
    let mut results = Results::default();
    for (response, (node, list)) in join_all(calls).await.into_iter().zip(lists) {
        let copies = list.objects.into_iter().map(|object| (object.into(), node));
        match response {
            Ok(response) => results.extend(copies.zip(response.stats.into_iter().map(Ok))),
            Err(error) => {
                tracing::debug!(%node, %error, "background work on objects failed");
                let is_final = matches!(error, Error::Down { .. } | Error::Directory { .. });
                let failure = if is_final { Failure::OutOfService } else { Failure::NoAnswer };
                results.extend(copies.map(|copy| (copy, Err(failure))));
            }
        }
    }
    results
}
