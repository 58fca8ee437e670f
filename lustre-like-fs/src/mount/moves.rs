//! Moves a directory in the kernel's tree of names after another node has renamed it, for `getcwd`, `..` and rename(2).
//!
//! The kernel does that only when the new name is looked up, and fails with ESTALE while any rename between directories is
//! under way, also the one that makes the lookup. So the name is looked up here, by a child process: a daemon that is killed in
//! a call to its own mount would never exit.

use super::{ProcessAccess, Requester, processes};
use crate::cache::{Cache, now};
use crate::client::Client;
use crate::model::EntryName;
use crate::rpc::{MetadataCall, MovedDirectory};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

/// A call that starts over may wait out a failover before it reaches its file.
pub(super) const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);
const PATHS_PER_CHILD: usize = 64;
/// The pause after a failed lookup starts at the first value, and doubles until it exceeds the second.
const PAUSE: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(256)];
/// A rename whose directory has not been moved by then goes on, and may fail with ESTALE. It may hold a lock that the move needs.
const MOVE_WAIT: Duration = Duration::from_millis(2_500);
/// How often such a rename checks that its directory still has the name.
const NAME_CHECK: Duration = Duration::from_millis(50);

/// By thread, the directory that its rename has found in a new place.
///
/// The kernel fails that attempt, releases its locks and starts over, once. It then asks for the attributes of the new parent,
/// which it may not cache meanwhile. That reply waits until the directory has been moved.
#[derive(Default)]
pub struct PendingMoves(Mutex<HashMap<u32, PendingMove>>);

pub struct PendingMove {
    ino: u64,
    place: EntryName,
    until: Duration,
}

impl PendingMoves {
    /// Whether a rename is about to ask for this directory's attributes.
    pub fn concern(&self, parent: u64) -> bool {
        let mut moves = self.0.lock();
        moves.retain(|_, pending| now().steady < pending.until);
        moves.values().any(|pending| pending.place.parent == parent)
    }

    /// The directory that has to be moved before the thread gets the attributes of `parent`.
    pub fn take(&self, thread: u32, parent: u64) -> Option<PendingMove> {
        let mut moves = self.0.lock();
        moves.get(&thread).filter(|pending| pending.place.parent == parent)?;
        moves.remove(&thread)
    }

    /// Whether the kernel may have this directory below another parent.
    pub(super) fn may_have_to_move(&self, from: Requester<'_>, ino: u64, parent: u64) -> bool {
        // Thread 0 stands for many, among them the child that does the moving.
        let Some(cache) = from.client.cache().filter(|_| from.header.pid != 0) else { return false };
        let is_outside = cache.state().inodes.may_be_outside(ino, parent);
        is_outside.unwrap_or_else(|| {
            cache.predecessor.has_cached() && cache.notifier().invalidate_attributes(ino).is_ok()
        })
    }

    /// Prepares for the second attempt of a rename whose lookup has found such a directory.
    pub(super) async fn expect_move(&self, from: Requester<'_>, ino: u64, place: &EntryName) {
        if processes::may_be_renaming(&**from.processes, from.header.pid).await {
            let pending = PendingMove { ino, place: place.clone(), until: now().steady + RETRY_DELAY_MAX };
            self.0.lock().insert(from.header.pid, pending);
            from.client.cache().inspect(|cache| _ = cache.notifier().invalidate_attributes(place.parent));
        }
    }

    /// Returns when the kernel has moved the directory, or it has lost that name again.
    pub(super) async fn complete_move(
        &self,
        from: Requester<'_>,
        PendingMove { ino, place, .. }: PendingMove,
    ) {
        let client = from.client;
        let Some((cache, root)) = client.cache().zip(from.processes.mount_point()) else { return };
        let loses_name = async {
            while client.lookup(place.clone()).await.is_ok_and(|attr| attr.ino == ino) {
                tokio::time::sleep(NAME_CHECK).await;
            }
        };
        tokio::select! {
            () = walk_to(client, cache, &root, vec![ino]) => {}
            () = loses_name => {}
            () = tokio::time::sleep(MOVE_WAIT) => {}
        }
    }
}

/// Follows the renames of directories until it is dropped.
pub async fn follow(client: Client, cache: Arc<Cache>, processes: Arc<dyn ProcessAccess>) {
    loop {
        let mut moved = cache.take_moved().await;
        let Some(root) = processes.mount_point() else { continue };
        moved.retain(|MovedDirectory { ino, place }| {
            let is_in_place = {
                let state = cache.state();
                state.sightings.is_at(*ino, place)
                    && state.inodes.may_be_outside(*ino, place.parent) == Some(false)
            };
            !is_in_place && cache.notifier().invalidate_attributes(*ino).is_ok()
        });
        for directories in moved.chunks(PATHS_PER_CHILD) {
            walk_to(&client, &cache, &root, directories.iter().map(|directory| directory.ino).collect())
                .await;
        }
    }
}

/// Has the kernel look up the present path of each directory that still exists.
async fn walk_to(client: &Client, cache: &Cache, root: &Path, mut directories: Vec<u64>) {
    let mut pause = PAUSE[0];
    while pause <= PAUSE[1] {
        let mut paths = Vec::new();
        for ino in std::mem::take(&mut directories) {
            if let Ok(response) = client.peers.metadata(MetadataCall::Path(ino)).await {
                paths.push(OsString::from_vec(
                    [root.as_os_str().as_encoded_bytes(), &response.reply.data].concat(),
                ));
                directories.push(ino);
            }
        }
        let Some(reached) = inode_numbers(paths).await else { return };
        reached.iter().for_each(|ino| cache.state().inodes.reached(*ino));
        directories.retain(|ino| !reached.contains(ino));
        if directories.is_empty() {
            return;
        }
        // The server's paths lack the renames that this node holds back.
        let _ = cache.flush().await;
        tokio::time::sleep(pause).await;
        pause *= 2;
    }
}

/// The inode numbers of those paths that can be looked up; `None` if there are no paths, or no child can be run.
async fn inode_numbers(paths: Vec<OsString>) -> Option<Vec<u64>> {
    paths.first()?;
    let mut stat = Command::new("stat");
    stat.args(["--format=%i", "--"]).args(paths).stdin(Stdio::null()).stderr(Stdio::null());
    let output = service::task::spawn_blocking(move || stat.output()).await.ok()?;
    let output = output
        .inspect_err(|error| {
            tracing::error!(%error, "cannot run stat(1), so getcwd(3) does not follow renamed directories")
        })
        .ok()?;
    Some(String::from_utf8_lossy(&output.stdout).lines().filter_map(|line| line.parse().ok()).collect())
}
