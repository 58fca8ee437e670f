//! The program of a gateway's service. It starts nfs-ganesha, frees the locks of its predecessors, and ends with it.

mod ganesha;
mod last_words;
mod recovery;
mod sandbox;

pub use ganesha::probe;

use crate::error::step;
use crate::{Error, Gateway, Share, daemon};
use admin::SocketPaths;
use base::NodeId;
use recovery::Recovery;
use rustix::event::Timespec;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

/// The first argument with which `ssi` runs [`main`].
pub const ARGUMENT: &str = "--nfs-gateway";
/// The start of the line with which the service logs why it ends.
pub const NAME: &str = "ssi-share";
pub(crate) const SERVE: &str = "serve";
pub(crate) const CHECK: &str = "check";
const DAEMON_TIMEOUT: Duration = Duration::from_secs(30);
const GRACE_POLL: Timespec = Timespec { tv_sec: 0, tv_nsec: 200_000_000 };
const DIRECTORY_POLL: Timespec = Timespec { tv_sec: 5, tv_nsec: 0 };

/// Runs the service or its health check, and returns the exit code. `unshare_mounts` gives the process a mount
/// namespace of its own.
pub fn main(arguments: &[OsString], unshare_mounts: fn() -> std::io::Result<()>) -> u8 {
    let run = || {
        let stored = std::env::var(keepalive::SHARES_VARIABLE).unwrap_or_default();
        let gateway = Gateway::parse(&stored).map_err(step("read the list of shares"))?;
        if arguments != [SERVE] {
            return Ok(ganesha::ping(gateway.ip).is_err().into());
        }
        unshare_mounts().map_err(step("make a mount namespace"))?;
        serve(&gateway).map(|()| 0)
    };
    run().inspect_err(|error| eprintln!("{NAME}: {error}")).unwrap_or(1)
}

fn serve(gateway: &Gateway) -> Result<(), Error> {
    let _ = rustix::thread::set_name(c"ssi-share");
    let sockets = SocketPaths::find(None)?;
    let version = ganesha::check_host()?;
    let mount_point = daemon::directories(&sockets, Vec::new(), DAEMON_TIMEOUT)?.mount_point;
    // This releases nothing, but fails if the leader could never release a lock.
    daemon::expire_locks(&sockets, gateway.id, 0)?;
    sandbox::enter(&mount_point).map_err(step("mount the server's directories"))?;
    let (mut served, mut inodes) = (gateway.clone(), Vec::new());
    for (name, share) in &gateway.shares {
        let inode = inode_of(share).map_err(step("open a shared directory"))?;
        if inode.is_none() {
            eprintln!("share {name}: {}", Error::NoDirectory(format!("{mount_point}{}", share.directory)));
            served.shares.remove(name);
        }
        inodes.push(inode);
    }
    let recovery = Recovery::begin(Path::new(sandbox::ROOT), gateway.ip)?;
    let mut server = ganesha::start(version, &served, &recovery).map_err(step("start the NFS server"))?;
    while !recovery.has_grace_ended().map_err(step("read the server's list of clients"))? {
        server.watch(GRACE_POLL)?;
    }
    while let Err(error) = daemon::expire_locks(&sockets, gateway.id, recovery.epoch) {
        eprintln!("{error}");
        server.watch(DIRECTORY_POLL)?;
    }
    eprintln!("the grace period has ended, and the locks that no client has reclaimed are free");
    loop {
        server.watch(DIRECTORY_POLL)?;
        for ((name, share), before) in gateway.shares.iter().zip(&inodes) {
            if inode_of(share).is_ok_and(|now| now != *before) {
                return Err(Error::Replaced(name.clone()));
            }
        }
    }
}

/// `None` unless the share's path leads to a directory without a symbolic link.
fn inode_of(share: &Share) -> Result<Option<u64>, Errno> {
    let path = format!("{}{}", sandbox::ROOT, share.directory);
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    match rustix::fs::openat2(CWD, path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS) {
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::STALE) => Ok(None),
        directory => Ok(Some(rustix::fs::fstat(directory?)?.st_ino)),
    }
}

/// Forgets the clients of a gateway whose service has stopped for good, and then releases their locks. `local` is the
/// node of `sockets`.
pub fn forget(sockets: &SocketPaths, local: NodeId, gateway: &Gateway) -> Result<(), Error> {
    let mount_point = daemon::directories(sockets, Vec::new(), DAEMON_TIMEOUT)?.mount_point;
    recovery::forget_clients(sockets, local, &mount_point, gateway.ip)?;
    daemon::expire_locks(sockets, gateway.id, u64::MAX)
}
