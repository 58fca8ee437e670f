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
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// A call that starts over may wait out a failover before it reaches its file.
pub(super) const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);
const PATHS_PER_CHILD: usize = 64;
/// The pause after a failed lookup starts at the first value, and doubles until it exceeds the second.
const PAUSE: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(256)];
/// A rename whose directory has not been moved by then goes on, and may fail with ESTALE. It may hold a lock that the move needs.
const MOVE_WAIT: Duration = Duration::from_millis(2_500);
/// How long a rename that may hold its locks waits for an earlier walk, which may be waiting for those locks.
const LOCKED_WAIT: Duration = Duration::from_millis(100);
/// How often a waiting rename checks that its directory still has the name.
const NAME_CHECK: Duration = Duration::from_millis(50);

/// The directories that renames have looked up, and that the kernel may have in another place.
///
/// If it has, the kernel fails that attempt, releases its locks and starts over, once. It then asks for the attributes
/// of the new parent, which it may not cache meanwhile. That reply waits until the directory has been moved. If it has
/// not, the thread's next requests nearly always show that, and cancel the move.
#[derive(Default)]
pub struct PendingMoves {
    moves: Mutex<Vec<PendingMove>>,
    /// The directories to which [`PendingMoves::follow`] is walking.
    followed: watch::Sender<Vec<u64>>,
}

pub struct PendingMove {
    thread: u32,
    ino: u64,
    place: EntryName,
    until: Duration,
    /// The thread is known to hold no locks when it asks for the parent's attributes.
    is_unlocked: bool,
}

impl PendingMoves {
    /// Whether a rename may be about to ask for this directory's attributes.
    pub fn concern(&self, directory: u64) -> bool {
        let mut moves = self.moves.lock();
        moves.retain(|pending| now().steady < pending.until);
        moves.iter().any(|pending| pending.place.parent == directory || pending.ino == directory)
    }

    /// What has to be moved before the thread gets the attributes of `directory`. That directory itself needs no move
    /// any more, because the thread has entered it.
    pub fn take(&self, thread: u32, directory: u64) -> Vec<PendingMove> {
        let mut moves = self.moves.lock();
        moves.retain(|pending| (pending.thread, pending.ino) != (thread, directory));
        moves
            .extract_if(.., |pending| (pending.thread, pending.place.parent) == (thread, directory))
            .collect()
    }

    /// Records that the thread is about to enter `parent` in a path walk, which a rename makes before it takes its
    /// locks.
    pub fn note_walk(&self, thread: u32, parent: u64) {
        for pending in self.moves.lock().iter_mut() {
            pending.is_unlocked |= (pending.thread, pending.place.parent) == (thread, parent);
        }
    }

    /// Records that the thread needs no move: it has sent its rename, or found a name missing. That name is either the
    /// target, which is looked up after the source, or it fails the call.
    pub fn cancel(&self, thread: u32) {
        self.moves.lock().retain(|pending| pending.thread != thread);
    }

    /// Whether the kernel may have this directory under another name when it gets the reply.
    pub(super) fn may_have_to_move(&self, from: Requester<'_>, ino: u64, place: &EntryName) -> bool {
        // Thread 0 stands for many, among them the child that does the moving.
        let Some(cache) = from.client.cache().filter(|_| from.header.pid != 0) else { return false };
        if self.followed.borrow().contains(&ino) {
            return true;
        }
        let state = cache.state();
        match state.inodes.contains(ino) {
            true => !state.unmoved.is_at(ino, place),
            false => cache.may_have_inherited(ino),
        }
    }

    /// Prepares for the second attempt of a rename whose lookup has found such a directory.
    pub(super) async fn expect_move(&self, from: Requester<'_>, ino: u64, place: &EntryName) {
        let thread = from.header.pid;
        if processes::may_be_renaming(&**from.processes, thread).await {
            let until = now().steady + RETRY_DELAY_MAX;
            let mut moves = self.moves.lock();
            moves.retain(|pending| (pending.thread, pending.ino) != (thread, ino));
            moves.push(PendingMove { thread, ino, place: place.clone(), until, is_unlocked: false });
            drop(moves);
            from.client.cache().inspect(|cache| _ = cache.notifier().invalidate_attributes(place.parent));
        }
    }

    /// Returns when the kernel has moved the directory, or it has lost that name again.
    pub(super) async fn complete_move(
        &self,
        from: Requester<'_>,
        PendingMove { ino, place, is_unlocked, .. }: PendingMove,
    ) {
        let client = from.client;
        let Some((cache, root)) = client.cache().zip(from.processes.mount_point()) else { return };
        let loses_name = async {
            while client.lookup(place.clone()).await.is_ok_and(|attr| attr.ino == ino) {
                tokio::time::sleep(NAME_CHECK).await;
            }
        };
        let walk = async {
            // A walk that began before the last rename would move the directory back to an old name.
            let (mut followed, longest) =
                (self.followed.subscribe(), if is_unlocked { MOVE_WAIT } else { LOCKED_WAIT });
            let _ =
                tokio::time::timeout(longest, followed.wait_for(|followed| !followed.contains(&ino))).await;
            // The old path of a rename that this node holds back may lead through a directory that the thread has
            // locked.
            let _ = cache.flush().await;
            walk_to(client, cache, &root, vec![ino]).await;
        };
        tokio::select! {
            () = walk => {}
            () = loses_name => {}
            () = tokio::time::sleep(MOVE_WAIT) => {}
        }
    }

    /// Follows the renames of directories until it is dropped.
    pub async fn follow(
        self: Arc<Self>,
        client: Client,
        cache: Arc<Cache>,
        processes: Arc<dyn ProcessAccess>,
    ) {
        loop {
            let mut moved = cache.take_moved().await;
            let Some(root) = processes.mount_point() else { continue };
            moved.retain(|MovedDirectory { ino, place }| {
                let is_in_place = {
                    let state = cache.state();
                    state.unmoved.is_at(*ino, place) || state.sightings.was_renamed_to(*ino, place)
                };
                !is_in_place && cache.notifier().invalidate_attributes(*ino).is_ok()
            });
            for directories in moved.chunks(PATHS_PER_CHILD) {
                let directories: Vec<_> = directories.iter().map(|directory| directory.ino).collect();
                self.followed.send_replace(directories.clone());
                walk_to(&client, &cache, &root, directories).await;
                self.followed.send_replace(Vec::new());
            }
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
