//! What the data daemon does for shares: it finds their directories, and has the metadata leader drop their old locks.
//!
//! A reload leaves the servers of an earlier release running. Those do not register with the mount, so they ask here
//! for each lock and for the roots of snapshots.

use crate::error::step;
use crate::{Error, GatewayId};
use admin::SocketPaths;
use lustre_like_fs::Client;
use lustre_like_fs::client::reclaimable::{FileLock, LockOwner, LockRequest, owner};
use lustre_like_fs::wire::{Attr, EntryName};
use prost::Message;
use rustix::io::Errno;
use service::Duplicate;
use service::local::{Access, Connection, Registry};
use std::io;
use std::path::Path;
use std::time::Duration;

const DIRECTORIES: &str = "share-directories";
const LOCKS: &str = "share-locks";
const SNAPSHOTS: &str = "share-snapshots";

#[derive(Clone, PartialEq, Message)]
struct Paths {
    #[prost(string, repeated, tag = "1")]
    paths: Vec<String>,
}

/// What the filesystem has at some paths.
#[derive(Clone, PartialEq, Message)]
pub struct Directories {
    /// Where the node view has the filesystem.
    #[prost(string, tag = "1")]
    pub mount_point: String,
    /// The paths that the caller can see not to be directories.
    #[prost(string, repeated, tag = "2")]
    pub missing: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
struct LockCall {
    #[prost(message, optional, tag = "1")]
    request: Option<LockRequest>,
    /// Drop the locks that this owner's gateway has taken in earlier epochs.
    #[prost(message, optional, tag = "2")]
    expire_before: Option<LockOwner>,
}

#[derive(Clone, PartialEq, Message)]
struct LockReply {
    #[prost(int32, tag = "1")]
    errno: i32,
    #[prost(message, optional, tag = "2")]
    conflict: Option<FileLock>,
}

/// Serves shares on the data daemon's socket. `mount_point` is where the node view has the filesystem.
pub fn serve(registry: &Registry, client: Client, mount_point: &Path) -> Result<(), Duplicate> {
    let (finder, mount_point) = (client.clone(), mount_point.to_string_lossy().into_owned());
    registry.register(DIRECTORIES, Access::Cluster, move |connection| {
        find_directories(finder.clone(), mount_point.clone(), connection)
    })?;
    let walker = client.clone();
    registry.register(SNAPSHOTS, Access::Administrator, move |connection| {
        find_snapshot_root(walker.clone(), connection)
    })?;
    registry.register(LOCKS, Access::Administrator, move |connection| execute(client.clone(), connection))
}

async fn find_directories(client: Client, mount_point: String, mut connection: Connection) {
    let Some(Paths { paths }) = connection.receive().await else { return };
    let mut missing = Vec::new();
    for path in paths {
        let is_missing = match resolve(&client, &path, connection.peer.uid(), connection.peer.gid()).await {
            Ok(found) => found.is_none_or(|attr| attr.mode & libc::S_IFMT != libc::S_IFDIR),
            Err(error) => matches!(error.errno(), Errno::NOENT | Errno::NOTDIR | Errno::NAMETOOLONG),
        };
        missing.extend(is_missing.then_some(path));
    }
    let _ = connection.send(&Directories { mount_point, missing }).await;
}

/// Follows a path, for root also into snapshots.
async fn resolve(
    client: &Client,
    path: &str,
    uid: u32,
    gid: u32,
) -> Result<Option<Attr>, lustre_like_fs::Error> {
    let names: Vec<_> = path.split('/').collect();
    let hidden = names.iter().position(|name| [".snapshots", ".ssi-snapshots"].contains(name));
    let (plain, rest) = names.split_at(hidden.unwrap_or(names.len()));
    let mut found = client.resolve(&plain.join("/"), uid, gid).await?.attr;
    for (index, name) in rest.iter().enumerate().filter(|_| uid == 0) {
        let place = EntryName { parent: found.ok_or(Errno::NOENT)?.ino, name: name.as_bytes().into() };
        found = match client.lookup(place.clone()).await {
            Err(_) if index == 0 => client.snapshots_directory(&place).await?,
            attr => Some(attr?),
        };
    }
    Ok(found)
}

async fn find_snapshot_root(client: Client, mut connection: Connection) {
    let Some(directory) = connection.receive::<u64>().await else { return };
    // Without a reply the server asks again, so the client's handle does not go stale.
    let Ok(root) = client.snapshot_root(directory).await else { return };
    let _ = connection.send(&root).await;
}

async fn execute(client: Client, mut connection: Connection) {
    let Some(call) = connection.receive::<LockCall>().await else { return };
    let work = async {
        match (call.request, call.expire_before) {
            (Some(request), _) => client.lock_reclaimably(request).await,
            (_, Some(owner)) => client.expire_locks(owner).await.map(|()| None),
            _ => Err(Errno::NOSYS.into()),
        }
    };
    let reply = tokio::select! {
        result = work => match result {
            Ok(conflict) => LockReply { errno: 0, conflict },
            Err(lustre_like_fs::Error::Stopped) => return,
            Err(error) => LockReply { errno: error.errno().raw_os_error(), conflict: None },
        },
        // A request of a server that has ended is not repeated into the time of its successor.
        () = connection.closed() => return,
    };
    let _ = connection.send(&reply).await;
}

fn call<Reply: Message + Default>(
    sockets: &SocketPaths,
    service: &str,
    request: &impl Message,
    timeout: Option<Duration>,
) -> io::Result<Reply> {
    let mut client = base::Client::open(&sockets.data_socket(), service)?;
    client.set_timeout(timeout)?;
    client.call(request).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => io::Error::other("the filesystem does not answer; see `ssi fs status`"),
        _ => error,
    })
}

/// Looks for directories, by their paths below the filesystem's root. Without paths it needs no other node.
pub fn directories(
    sockets: &SocketPaths,
    paths: Vec<String>,
    timeout: Duration,
) -> Result<Directories, Error> {
    // This waits for a daemon that is restarting.
    admin::Client::connect(&sockets.data_socket())?;
    call(sockets, DIRECTORIES, &Paths { paths }, Some(timeout))
        .map_err(step("look for the shared directories"))
}

/// Drops the locks that a gateway's servers have taken before an epoch.
pub(crate) fn expire_locks(sockets: &SocketPaths, gateway: GatewayId, epoch: u64) -> Result<(), Error> {
    const STEP: &str = "release the locks of earlier servers";
    let request = LockCall { request: None, expire_before: Some(owner(gateway.0, epoch, 0)) };
    match call::<LockReply>(sockets, LOCKS, &request, None).map_err(step(STEP))?.errno {
        0 => Ok(()),
        libc::ENOSYS => Err(Error::OlderRelease),
        errno => Err(Error::System(STEP, io::Error::from_raw_os_error(errno))),
    }
}
