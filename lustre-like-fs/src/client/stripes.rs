//! Queries and settings for `ssi fs`: layouts and copies by path, and free space on the servers.

use super::Client;
use super::access::{SEARCH, WRITE};
use crate::model::{
    DIRECTORY, DiskSpace, EntryName, Error, KIND_MASK, Layout, REGULAR, ROOT, StoreNumber, StripePattern,
    refused,
};
use crate::rpc::local::SyncMount;
use crate::rpc::{
    Create, FIRST_NODE_FORMAT, MetaReply, MetadataCall, NamespaceOp, ObjectCall, PlacementRequest,
    SetPattern, StoreSpace, StoresCall, StoresRequest, idempotent,
};
use base::NodeId;
use futures_util::future::join_all;
use rustix::io::Errno;
use std::time::Duration;

#[doc(hidden)]
pub use crate::compat::client_stripes::*;

/// `df` reports a server that does not respond instead of waiting for it.
const STATFS_TIMEOUT: Duration = Duration::from_secs(10);

/// How a file or directory is striped.
#[derive(Clone, Debug, PartialEq)]
pub enum Striping {
    /// A regular file's layout.
    File(Layout),
    /// What a directory hands to new files; `None`: the default.
    Directory(Option<StripePattern>),
}

/// The copies of a file's data.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct CopyStatus {
    /// How many copies the file should have, or new files in a directory get.
    pub wanted: u32,
    /// By stripe, the nodes with a current copy, its primary first. None for an object that does not exist.
    pub current: Vec<Vec<NodeId>>,
    /// The same, with their disks.
    pub(crate) stores: Vec<Vec<StoreNumber>>,
}

/// The disk space of one object server.
#[derive(Debug)]
pub struct ServerSpace {
    /// The server's node.
    pub node: NodeId,
    /// The server's space, or why it is not known.
    pub space: Result<DiskSpace, Error>,
}

/// Space and inodes of the whole filesystem, for statfs(2).
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct FilesystemUsage {
    /// Room on all object servers that answer, together.
    pub space: DiskSpace,
    /// Inodes in use.
    pub inodes: u64,
}

fn sum(one: DiskSpace, other: DiskSpace) -> DiskSpace {
    let DiskSpace { total, free, available } = one;
    DiskSpace { total: total + other.total, free: free + other.free, available: available + other.available }
}

impl Client {
    /// The inode at `path` (below the root of the filesystem; symbolic links are not followed), for the user `uid` with
    /// group `gid`, who must be allowed to search every directory on the way.
    ///
    /// # Errors
    /// ENOENT, ENOTDIR, EACCES; the server's errno, or it cannot be reached.
    pub async fn resolve(&self, path: &str, uid: u32, gid: u32) -> Result<MetaReply, Error> {
        let mut reply = self.ask(NamespaceOp::Getattr(ROOT)).await?;
        for name in path.split('/').filter(|name| !name.is_empty()) {
            let above = reply.attr.ok_or(Errno::IO)?;
            if above.mode & KIND_MASK == DIRECTORY {
                self.check_access(SEARCH, &above, uid, gid).await?;
            }
            let place = EntryName { parent: above.ino, name: name.as_bytes().to_vec() };
            reply = self.ask(NamespaceOp::Lookup(place)).await?;
        }
        Ok(reply)
    }

    /// How the file or directory at `path` is striped, for a user who may search the directories above it.
    ///
    /// # Errors
    /// As [`Client::resolve`]; EINVAL if it is neither.
    pub async fn getstripe(&self, path: &str, uid: u32, gid: u32) -> Result<Striping, Error> {
        let reply = self.resolve(path, uid, gid).await?;
        match (reply.layout, reply.attr) {
            (Some(layout), _) => Ok(Striping::File(layout)),
            (None, Some(attr)) if attr.mode & KIND_MASK == DIRECTORY => {
                Ok(Striping::Directory(reply.pattern))
            }
            _ => Err(Errno::INVAL.into()),
        }
    }

    /// On a directory: files made in it from now on are striped like this. On a path that does not exist: makes an empty
    /// file that is. For the user `uid` with group `gid`, whose rights are checked.
    ///
    /// # Errors
    /// EEXIST for a file (its layout never changes), EACCES, EPERM, EINVAL for a pattern that cannot be.
    pub async fn setstripe(
        &self,
        path: &str,
        pattern: StripePattern,
        uid: u32,
        gid: u32,
    ) -> Result<(), Error> {
        match self.resolve(path, uid, gid).await {
            Ok(reply) => {
                let attr = reply.attr.ok_or(Errno::IO)?;
                if attr.mode & KIND_MASK != DIRECTORY {
                    return Err(Errno::EXIST.into());
                }
                let set = SetPattern { ino: attr.ino, pattern: Some(pattern) };
                self.change(self.caller(uid, gid), NamespaceOp::SetPattern(set)).await.map(|_| ())
            }
            Err(Error::Errno(Errno::NOENT)) => self.create_striped(path, pattern, uid, gid).await,
            Err(error) => Err(error),
        }
    }

    /// The copies of the file at `path`, or the number that a directory gives to new files.
    ///
    /// # Errors
    /// As [`Client::resolve`].
    pub async fn copies(&self, path: &str, uid: u32, gid: u32) -> Result<CopyStatus, Error> {
        let ino = self.resolve(path, uid, gid).await?.attr.ok_or(Errno::IO)?.ino;
        let response = self.call(idempotent(NamespaceOp::Getattr(ino))).await?;
        let mut stores: Vec<Vec<StoreNumber>> =
            vec![Vec::new(); response.reply.layout.map_or(0, |layout| layout.osts.len())];
        for object in response.objects.iter().flat_map(|map| &map.objects).map(|object| object.reference(ino))
        {
            let placement =
                self.peers.placement(PlacementRequest { object, ..PlacementRequest::default() }).await?;
            *stores.get_mut(object.stripe as usize).ok_or(Errno::IO)? = placement.stores().collect();
        }
        let wanted = match response.copies {
            0 => self.overview().await?.settings.copies(),
            own => own,
        };
        let current = stores.iter().map(|stores| stores.iter().map(|store| store.node()).collect()).collect();
        Ok(CopyStatus { wanted, current, stores })
    }

    /// [`Client::set_copies_of`] by path. One that does not exist becomes an empty file.
    ///
    /// # Errors
    /// As that and [`Client::setstripe`].
    pub async fn set_copies(&self, path: &str, copies: u32, uid: u32, gid: u32) -> Result<(), Error> {
        if let Err(Error::Errno(Errno::NOENT)) = self.resolve(path, uid, gid).await {
            self.create_striped(path, StripePattern::UNSET, uid, gid).await?;
        }
        let ino = self.resolve(path, uid, gid).await?.attr.ok_or(Errno::IO)?.ino;
        self.set_copies_of(ino, copies, uid).await
    }

    async fn create_striped(
        &self,
        path: &str,
        pattern: StripePattern,
        uid: u32,
        gid: u32,
    ) -> Result<(), Error> {
        let path = path.trim_end_matches('/');
        let (above, name) = path.rsplit_once('/').unwrap_or(("", path));
        let parent = self.resolve(above, uid, gid).await?.attr.ok_or(Errno::IO)?;
        self.check_access(WRITE | SEARCH, &parent, uid, gid).await?;
        let _charge = self.charge_create(parent.ino, self.caller(uid, gid)).await?;
        let place = Some(EntryName { parent: parent.ino, name: name.as_bytes().to_vec() });
        let create = Create { place, mode: REGULAR | 0o644, pattern: Some(pattern), ..Create::default() };
        self.change(self.caller(uid, gid), NamespaceOp::Create(create)).await.map(|_| ())
    }

    /// Space on the disks of `node` that are in service, together.
    ///
    /// # Errors
    /// ENODEV if the node stores nothing; its stores were refused, or it cannot be reached.
    pub async fn space(&self, node: NodeId) -> Result<DiskSpace, Error> {
        let stores = self.spaces_on(node).await?;
        stores.iter().filter_map(|store| store.space).reduce(sum).ok_or_else(|| match stores.first() {
            Some(store) => refused(format!("node {node}"), store.error.clone()),
            None => Errno::NODEV.into(),
        })
    }

    pub(super) async fn space_of(&self, store: StoreNumber) -> Result<DiskSpace, Error> {
        let response =
            tokio::time::timeout(STATFS_TIMEOUT, self.peers.store(store, ObjectCall::Statfs(()))).await;
        Ok(response.map_err(|_| Errno::TIMEDOUT)??.space.unwrap_or_default())
    }

    async fn spaces_on(&self, node: NodeId) -> Result<Vec<StoreSpace>, Error> {
        let first = StoreNumber::first_of(node);
        let response =
            tokio::time::timeout(STATFS_TIMEOUT, self.peers.store(first, ObjectCall::Spaces(()))).await;
        match response.map_err(|_| Errno::TIMEDOUT)? {
            // That node runs an older build, which has one store.
            Err(Error::Errno(Errno::NOSYS)) => Ok(vec![StoreSpace {
                store: first.0,
                space: Some(self.space_of(first).await?),
                ..StoreSpace::default()
            }]),
            response => Ok(response?.spaces),
        }
    }

    /// Space on each store in the cluster. A node that does not answer has one row, with the error.
    pub(crate) async fn df_by_store(&self) -> Vec<StoreSpace> {
        let of = async |node| match self.spaces_on(node).await {
            Err(Error::Errno(Errno::NODEV)) => Vec::new(),
            Err(error) => {
                vec![StoreSpace {
                    store: StoreNumber::first_of(node).0,
                    error: error.to_string(),
                    ..StoreSpace::default()
                }]
            }
            Ok(spaces) => spaces,
        };
        let nodes: Vec<NodeId> = self.peers.view().nodes.iter().map(|node| node.node_id()).collect();
        join_all(nodes.into_iter().map(of)).await.concat()
    }

    /// Space on each object server in the cluster, by node, DOWN ones included.
    pub async fn df(&self) -> Vec<ServerSpace> {
        let mut nodes: Vec<NodeId> = self.peers.view().nodes.iter().map(|node| node.node_id()).collect();
        nodes.sort_unstable();
        let mut all = join_all(
            nodes.into_iter().map(|node| async move { ServerSpace { node, space: self.space(node).await } }),
        )
        .await;
        all.retain(|server| !matches!(server.space, Err(Error::Errno(Errno::NODEV))));
        all
    }

    /// The live nodes that accept new objects, in the order that [`StripePattern::start`] refers to.
    ///
    /// # Errors
    /// The metadata server cannot be reached.
    pub async fn object_servers(&self) -> Result<Vec<NodeId>, Error> {
        Ok(self.call(MetadataCall::Servers(())).await?.servers.into_iter().map(NodeId).collect())
    }

    /// The [`StripePattern::start`] that stands for `node`; `None` if that takes no new objects.
    #[doc(hidden)]
    pub async fn start_on(&self, node: NodeId) -> Result<Option<u32>, Error> {
        let Some(index) = self.object_servers().await?.iter().position(|server| *server == node) else {
            return Ok(None);
        };
        let health = StoresRequest { call: Some(StoresCall::Health(())) };
        let knows_numbers = match self.administer_stores(health).await {
            Err(Error::Errno(Errno::NOSYS)) => false,
            response => response?.health.unwrap_or_default().format >= FIRST_NODE_FORMAT,
        };
        Ok(Some(if knows_numbers { StripePattern::start_on(node) } else { index as u32 + 1 }))
    }

    /// Makes the metadata and the data on all live nodes durable.
    ///
    /// # Errors
    /// A disk failed, or a server cannot be reached.
    pub async fn sync_all(&self) -> Result<(), Error> {
        self.sync_stores().await?.into_iter().next().map_or(Ok(()), Err)
    }

    async fn flush_all_mounts(&self) -> Result<(), Error> {
        match self.call(MetadataCall::WriteBackClients(())).await {
            // A leader of release 0.4 does not know this call.
            Ok(_) | Err(Error::Errno(Errno::NOSYS)) => {}
            Err(error) => return Err(error),
        }
        self.call(MetadataCall::FlushClients(())).await.map(drop)
    }

    /// As [`Client::sync_all`], and returns the errors of the stores that could not be synced.
    async fn sync_stores(&self) -> Result<Vec<Error>, Error> {
        // If a client's node goes DOWN meanwhile, the second attempt leaves it out.
        if self.flush_all_mounts().await.is_err() {
            self.flush_all_mounts().await?;
        }
        let nodes: Vec<NodeId> = self.peers.view().lives().map(|(node, ..)| node).collect();
        let results = join_all(
            nodes
                .into_iter()
                .map(|node| self.peers.store(StoreNumber::first_of(node), ObjectCall::SyncStore(()))),
        )
        .await;
        self.sync_metadata().await?;
        Ok(results
            .into_iter()
            .filter_map(Result::err)
            .filter(|error| error.errno() != Errno::NODEV)
            .collect())
    }

    /// sync(2) or syncfs(2) of the mount that has this client. Like [`Client::sync_all`], but it includes this node's
    /// mappings under an older leader too, and succeeds without a store that is out of service if other copies have
    /// this node's writes.
    /// With the id of a call in `reports_to`, it also fails if this node has lost a write of which the caller has not heard.
    pub(crate) async fn sync_mount(&self, SyncMount { reports_to, caller }: SyncMount) -> Result<(), Error> {
        let cache = self.cache().ok_or(Errno::NOSYS)?;
        let failures = cache.state().failure_count();
        // A new daemon knows the kernel's pages once it has taken over the buffers.
        self.drain(ROOT).await;
        cache.kernel.write_back_mappings().await;
        let is_out = |error: &Error| matches!(error, Error::Down { .. } | Error::Directory { .. });
        self.sync_stores().await?.into_iter().find(|error| !is_out(error)).map_or(Ok(()), Err)?;
        self.settle_all().await?;
        let failure = reports_to.and_then(|call| cache.state().take_any_failure(call, caller, failures));
        Ok(failure.map_or(Ok(()), Err)?)
    }

    /// Room and inodes of the whole filesystem, as far as its servers answer.
    ///
    /// # Errors
    /// The metadata server's errno, or it cannot be reached.
    pub async fn statfs(&self) -> Result<FilesystemUsage, Error> {
        let (spaces, inodes) = tokio::join!(self.df(), self.ask(NamespaceOp::Statfs(())));
        let space = spaces.into_iter().flat_map(|server| server.space).reduce(sum);
        Ok(FilesystemUsage { space: space.unwrap_or_default(), inodes: inodes?.inodes })
    }
}
