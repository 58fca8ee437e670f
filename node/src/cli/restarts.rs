//! Which commands wait for a daemon that is being restarted.

use super::CliCommand::{self, *};
use admin::{SocketPaths, restart};
use std::path::Path;

/// Prepares `command` for an absent daemon, and waits for one if the command's own client would not.
pub(super) fn prepare(command: &CliCommand, dir: Option<&Path>) {
    let waits_by_itself = match command {
        // These report or repair a node's state, so they must work without its daemons.
        Cluster(_) | Node(_) | Doctor(_) | Monitor(_) | Top(_) | Mount(_) | MountHelper(_) | Daemon(_)
        | LocalNode(_) => return,
        Lock(lock) if lock.has_time_limit() => return,
        Migrate(_) | Loadlevel(_) | Jobs(_) | Job(_) | Pbs(_) | Service(_) | Address(_) | Export(_)
        | Mounts(_) | Runlevel(_) | Spawndaemon(_) | Keepalive(_) | Lvm(_) | Gfs2(_) | Lock(_) | Locks(_) => {
            false
        }
        _ => true,
    };
    restart::wait_in_this_process();
    if !waits_by_itself && let Ok(sockets) = SocketPaths::find(dir) {
        restart::wait_for(&sockets.admin_socket());
    }
}
