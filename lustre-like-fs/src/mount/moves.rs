//! Makes `getcwd` and `..` follow a directory that another node has renamed.
//!
//! The kernel answers both from its own tree of names, and moves a directory there only when its new name is looked up. So
//! that is done here, by a child process: a daemon that is killed in a call to its own mount would never exit.

use super::ProcessAccess;
use crate::cache::Cache;
use crate::client::Client;
use crate::rpc::{MetadataCall, MovedDirectory};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::process::{Command, Stdio};
use std::sync::Arc;

const PATHS_PER_CHILD: usize = 64;

/// Follows the renames of directories until it is dropped.
pub async fn follow(client: Client, cache: Arc<Cache>, processes: Arc<dyn ProcessAccess>) {
    loop {
        let mut moved = cache.take_moved().await;
        let Some(root) = processes.mount_point() else { continue };
        moved.retain(|MovedDirectory { ino, place }| {
            !cache.state().sightings.is_at(*ino, place)
                && cache.notifier().invalidate_attributes(*ino).is_ok()
        });
        for directories in moved.chunks(PATHS_PER_CHILD) {
            let mut paths = Vec::new();
            for directory in directories {
                let found = client.peers.metadata(MetadataCall::Path(directory.ino)).await;
                let below = found.map(|response| response.reply.data);
                paths.extend(
                    below.map(|below| {
                        OsString::from_vec([root.as_os_str().as_encoded_bytes(), &below].concat())
                    }),
                );
            }
            let mut stat = Command::new("stat");
            stat.args(["--format=%i", "--"])
                .args(paths)
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(Stdio::null());
            if let Ok(Err(error)) = tokio::task::spawn_blocking(move || stat.status()).await {
                tracing::error!(%error, "cannot run stat(1), so getcwd(3) does not follow renamed directories");
            }
        }
    }
}
