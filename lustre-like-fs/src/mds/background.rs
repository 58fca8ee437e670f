//! The metadata server's background work. Its queues are in the store, so a restart forgets nothing.

use super::record::Inode;
use super::server::MetadataServer;
use crate::clock::now_ns;
use crate::error::Error;
use crate::rpc::{self, ObjectCall, ObjectList, ObjectRef, ObjectStat};
use base::NodeId;
use futures_util::future::join_all;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const FILES_PER_ROUND: usize = 256;
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// For work that failed. A new membership view retries at once.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Pauses in which work gathers into batches. A purge costs a sync.
const PURGE_PAUSE: Duration = Duration::from_millis(100);
const CLOSE_PAUSE: Duration = Duration::from_millis(2);

/// Runs until it is dropped.
pub async fn run(server: Arc<MetadataServer>) {
    let server = &*server;
    tokio::join!(
        follow_views(server),
        expire_clients(server),
        close_handles(server),
        sync_metadata(server),
        purge(server),
        record_sizes(server),
        confirm_objects(server)
    );
}

fn logged<T: Default>(result: Result<T, Error>) -> T {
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
            Ok(()) = views.changed() => logged(server.apply_view().await),
            () = sleep(RETRY_INTERVAL) => {
                let retry = server.write(|core| {
                    core.coordinator.namespace.retry_background_work();
                    Ok(())
                });
                logged(retry.await);
            }
        }
    }
}

async fn expire_clients(server: &MetadataServer) {
    loop {
        let next = logged(server.expire_clients().await).unwrap_or(RETRY_INTERVAL);
        let _ = tokio::time::timeout(next, server.view_changed.notified()).await;
    }
}

/// Closes the files of nodes that have ended, and lets replaced files go.
async fn close_handles(server: &MetadataServer) {
    let (mut views, mut view_changed) = (server.peers.watch(), true);
    loop {
        let view = views.borrow_and_update().clone();
        let handles = logged(server.read(|core| {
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
        for handles in handles.chunks(FILES_PER_ROUND) {
            logged(
                server
                    .run(|change| handles.iter().try_for_each(|handle| change.close(handle).map(drop)))
                    .await,
            );
        }
        view_changed = tokio::select! {
            Ok(()) = views.changed() => true,
            // Whatever failed is tried again.
            () = sleep(SYNC_INTERVAL) => !handles.is_empty(),
        };
    }
}

async fn sync_metadata(server: &MetadataServer) {
    loop {
        sleep(SYNC_INTERVAL).await;
        logged(server.sync().await);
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
    let files = server.read(|core| core.coordinator.namespace.take_purges(FILES_PER_ROUND))?;
    if files.is_empty() {
        return Ok(0);
    }
    // Otherwise a power cut could bring back the name without its data.
    server.sync().await?;
    let (view, mut objects) = (server.peers.view(), Vec::new());
    for (ino, layout) in &files {
        let stripes = (0..layout.count()).filter(|&stripe| view.node(layout.server(stripe)).is_some());
        objects.extend(
            stripes.map(|stripe| (layout.server(stripe), ObjectRef { ino: *ino, stripe, must_exist: false })),
        );
    }
    let failed = call_servers(server, objects, ObjectCall::Destroy).await.failed;
    let gone: Vec<u64> = files.iter().map(|(ino, _)| *ino).filter(|ino| !failed.contains(ino)).collect();
    server.write(|core| core.coordinator.namespace.purged(&gone)).await?;
    Ok(files.len())
}

/// Fetches size and mtime of files whose last writer has gone, so that `stat` needs no object server.
async fn record_sizes(server: &MetadataServer) {
    loop {
        let inos = server.read(|core| {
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
        let due = logged(server.read(|core| Ok(core.coordinator.namespace.index.unsynced.len())));
        for _ in 0..due.div_ceil(FILES_PER_ROUND) {
            let inos = logged(
                server.read(|core| Ok(core.coordinator.namespace.index.unsynced.take(FILES_PER_ROUND))),
            );
            logged(refresh(server, &inos, true).await);
            tokio::task::yield_now().await;
        }
        sleep(2 * SYNC_INTERVAL).await;
    }
}

async fn refresh(server: &MetadataServer, inos: &[u64], sync: bool) -> Result<(), Error> {
    let mut inodes = server.read(|core| core.coordinator.namespace.inodes(inos))?;
    inodes.retain(|inode| inode.writers == 0 || inode.placed_objects().any(|(_, object)| !object.must_exist));
    let objects = inodes.iter().flat_map(Inode::placed_objects).collect();
    let results =
        call_servers(server, objects, if sync { ObjectCall::SyncAndStat } else { ObjectCall::Stat }).await;
    inodes.retain(|inode| !results.failed.contains(&inode.ino));
    let recorded = server.run(|change| {
        inodes.iter().try_for_each(|inode| {
            let version = inode.objects.as_ref().map_or(0, |map| map.version);
            change.record_stats(
                inode.ino,
                version,
                results.stats.get(&inode.ino).map_or(&[], Vec::as_slice),
                sync,
            )
        })
    });
    recorded.await
}

/// By inode number.
#[derive(Default)]
struct Results {
    stats: HashMap<u64, Vec<ObjectStat>>,
    failed: HashSet<u64>,
}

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
        let inos = list.objects.iter().map(|object| object.ino);
        match response {
            Ok(response) => inos
                .zip(response.stats)
                .for_each(|(ino, stat)| results.stats.entry(ino).or_default().push(stat)),
            Err(error) => {
                tracing::debug!(%node, %error, "background work on objects is postponed");
                results.failed.extend(inos);
            }
        }
    }
    results
}
