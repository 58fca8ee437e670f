//! What a gateway's servers leave for each other in the filesystem: their epoch, and the clients that may reclaim.
//!
//! nfs-ganesha keeps a directory for each client in [`CURRENT`]. It moves them to [`PREVIOUS`] at its start, and
//! empties that when it accepts no more reclaims.

use crate::Error;
use crate::error::step;
use admin::SocketPaths;
use base::NodeId;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

const DIRECTORY: &str = ".shares";
pub const EPOCH: &str = "epoch";
pub const CURRENT: &str = "clients";
pub const PREVIOUS: &str = "reclaiming";
/// Keeps [`PREVIOUS`] from being empty before the grace period. The server takes no name with this first byte for a
/// client.
const GRACE_MARK: &str = "\x01grace";

/// The state of one run of a server.
pub struct Recovery {
    pub directory: PathBuf,
    /// Larger than that of every earlier run. Its change tells clients to reclaim state and to repeat unsynced writes.
    pub epoch: u64,
}

impl Recovery {
    /// Prepares a run. `root` is the filesystem's root.
    pub fn begin(root: &Path, ip: IpAddr) -> Result<Recovery, Error> {
        const STEP: &str = "write the server's state to .shares";
        let top = root.join(DIRECTORY);
        let created = DirBuilder::new().mode(0o700).create(&top);
        let found =
            top.symlink_metadata().map_err(|error| created.err().unwrap_or(error)).map_err(step(STEP))?;
        if !found.is_dir() || found.uid() != rustix::process::geteuid().as_raw() || found.mode() & 0o077 != 0
        {
            return Err(Error::NotPrivate(DIRECTORY));
        }
        Recovery::prepare(top.join(ip.to_string())).map_err(step(STEP))
    }

    fn prepare(directory: PathBuf) -> io::Result<Recovery> {
        fs::create_dir_all(directory.join(PREVIOUS))?;
        // After an unfinished grace period the server would count some clients twice, and forget the others.
        move_directories(&directory.join(PREVIOUS), &directory.join(CURRENT))?;
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(directory.join(EPOCH))?;
        let mut last = [0; 8];
        file.read_at(&mut last, 0)?;
        // The time only matters if the file was removed, or restored from a backup.
        let epoch = (u64::from_le_bytes(last) + 1).max(UNIX_EPOCH.elapsed().unwrap_or_default().as_secs());
        file.write_all_at(&epoch.to_le_bytes(), 0)?;
        let recovery = Recovery { directory, epoch };
        // A link needs no new inode, which a full quota would refuse.
        fs::hard_link(recovery.directory.join(EPOCH), recovery.grace_mark())?;
        file.sync_all()?;
        Ok(recovery)
    }

    /// A file that exists until the end of the grace period.
    pub fn grace_mark(&self) -> PathBuf {
        self.directory.join(PREVIOUS).join(GRACE_MARK)
    }

    /// True once neither this server nor a later one lets a client reclaim a lock of an earlier epoch.
    pub fn has_grace_ended(&self) -> io::Result<bool> {
        let previous = self.directory.join(PREVIOUS);
        if fs::read_dir(&previous)?.next().is_some() {
            return Ok(false);
        }
        File::open(previous)?.sync_all().map(|()| true)
    }
}

/// Merges the tree of directories in `from` into `to`. A client with a long name has several levels.
fn move_directories(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (source, target) = (entry.path(), to.join(entry.file_name()));
        if !entry.file_type()?.is_dir() {
            fs::remove_file(source)?;
        } else if target.exists() {
            move_directories(&source, &target)?;
            fs::remove_dir(source)?;
        } else {
            fs::rename(source, target)?;
        }
    }
    Ok(())
}

/// Removes both lists of clients, in the view of `node`. The epoch stays, for a later gateway at this address.
pub fn forget_clients(
    sockets: &SocketPaths,
    node: NodeId,
    mount_point: &str,
    ip: IpAddr,
) -> Result<(), Error> {
    // Any user can create the directory before root does, with links in it.
    let script = format!(
        r#"cd -P "$0" && top=$PWD/{DIRECTORY} || exit
        [ ! -d "$top" ] || {{ cd -P "$top" || exit; }}
        [ "$PWD" = "$top" ] && [ -O . ] || exit 0
        rm -rf {ip}/{CURRENT} {ip}/{PREVIOUS} && sync ."#
    );
    Ok(keepalive::task::run(&sockets.admin_socket(), node, &["/bin/sh", "-c", &script, mount_point], None)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unfinished_grace_period_begins_again_with_all_clients() {
        let root = tempfile::tempdir().unwrap();
        let begin = || Recovery::begin(root.path(), [10, 0, 0, 9].into()).unwrap();
        let first = begin();
        for client in ["reclaiming/long/a", "reclaiming/long/b", "clients/long/b"] {
            fs::create_dir_all(first.directory.join(client)).unwrap();
        }
        fs::remove_file(first.grace_mark()).unwrap();
        assert!(!first.has_grace_ended().unwrap());

        let second = begin();
        assert!(second.epoch > first.epoch && !second.has_grace_ended().unwrap());
        assert_eq!(fs::read_dir(second.directory.join("clients/long")).unwrap().count(), 2);
        fs::remove_file(second.grace_mark()).unwrap();
        assert!(second.has_grace_ended().unwrap());
    }
}
