//! The user who has started a local cluster, and is root inside it. A selection by that user must find root's jobs.

use crate::Error;
use crate::sys::{user_id, user_name};
use admin::SocketPaths;
use rustix::process::geteuid;
use std::path::Path;

/// A file in each node's run directory, which both the host and the node view see.
const FILE: &str = "owner";
const ROOT: u32 = 0;

/// The owner's uid on the host; `None` unless the node is part of an ordinary user's local cluster.
#[derive(Clone, Copy)]
pub struct Owner(Option<u32>);

impl Owner {
    /// Records the caller, who must be on the host, as the owner of a node.
    pub fn record(run_dir: &Path) -> Result<(), Error> {
        let (path, uid) = (run_dir.join(FILE), geteuid().as_raw());
        // Write only if it changes something, since a node also starts on a full disk.
        if Owner::read(run_dir).0.unwrap_or(ROOT) == uid {
            return Ok(());
        }
        std::fs::write(&path, uid.to_string()).map_err(|source| Error::File { path, source })
    }

    pub fn of(sockets: &SocketPaths) -> Owner {
        Owner::read(&sockets.run_dir)
    }

    fn read(run_dir: &Path) -> Owner {
        Owner(std::fs::read_to_string(run_dir.join(FILE)).ok().and_then(|text| text.parse().ok()))
    }

    /// The uid under which the cluster knows a user of the host.
    pub fn uid_inside(self, uid: u32) -> u32 {
        if self.0 == Some(uid) { ROOT } else { uid }
    }

    /// Replaces the owner's name or number, which may be followed by `@host`, by root's name.
    pub fn rename(self, user: &mut String) {
        if self.0.is_some() && user.split('@').next().and_then(user_id) == self.0 {
            *user = user_name(ROOT).unwrap_or_else(|| ROOT.to_string());
        }
    }
}
