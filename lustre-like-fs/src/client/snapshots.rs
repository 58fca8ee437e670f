//! Reads the files in snapshots, and manages snapshots with a user's rights.

mod holes;

use super::Client;
use super::access::SEARCH;
use super::file::File;
use super::paths::{PathFinder, User, components, if_present};
use crate::model::{Attr, DIRECTORY, EntryName, Error, Extent, KIND_MASK, ROOT, SNAPSHOTS_NAME, SnapshotId};
use crate::rpc::{
    FileRange, MetadataCall, NamespaceOp, Snapshot, SnapshotCall, SnapshotPolicy, SnapshotRequest,
    SnapshotResponse, SnapshotState, SourceRun,
};
use bytes::Bytes;
use futures_util::future::join_all;
use rustix::io::Errno;
use std::time::Duration;

const SWEEP_POLL: Duration = Duration::from_millis(50);

impl Client {
    /// The directory in whose `.snapshots` another one lies, or 0. Fails only if asking again may help.
    #[doc(hidden)]
    pub async fn snapshot_root(&self, directory: u64) -> Result<u64, Error> {
        let mut ino = directory;
        while crate::model::is_in_snapshot(ino) {
            ino = match self.lookup(EntryName { parent: ino, name: b"..".into() }).await {
                Ok(parent) => parent.ino,
                Err(error @ (Error::Stopped | Error::Down { .. } | Error::Unreachable { .. })) => {
                    return Err(error);
                }
                Err(_) => 0,
            };
        }
        Ok(if ino == directory { 0 } else { ino })
    }

    pub(crate) async fn call_snapshots(&self, call: SnapshotCall) -> Result<SnapshotResponse, Error> {
        let response =
            Box::pin(self.peers.metadata(MetadataCall::Snapshot(SnapshotRequest { call: Some(call) })))
                .await?;
        Ok(*response.snapshot.unwrap_or_default())
    }

    /// For one of the two names above that a directory lacks: the directory that lists its snapshots, if it has any.
    #[doc(hidden)]
    pub async fn snapshots_directory(
        &self,
        EntryName { parent, name }: &EntryName,
    ) -> Result<Option<Attr>, Error> {
        let directory = if_present(self.call(crate::rpc::idempotent(NamespaceOp::Getattr(*parent))).await)?;
        if !directory.is_some_and(|directory| directory.has_snapshots)
            || (name != SNAPSHOTS_NAME.as_bytes()
                && self.find(*parent, SNAPSHOTS_NAME.as_bytes()).await?.is_none())
        {
            return Ok(None);
        }
        if_present(self.getattr(SnapshotId::NONE.number_of(*parent)?).await)
    }

    /// Whether a file in a snapshot still has the data that it had. It fails if the snapshot has been removed.
    pub(crate) async fn is_unaltered(&self, ino: u64) -> Result<bool, Error> {
        Ok(!self.call(crate::rpc::idempotent(NamespaceOp::Getattr(ino))).await?.may_be_altered)
    }

    /// One transfer of a file in a snapshot. A chunk may be kept and overwritten while it is read from the present
    /// file. So the data counts only if the leader still names the same sources afterwards.
    pub(super) async fn read_in_snapshot(&self, ino: u64, extent: Extent) -> Result<Vec<Bytes>, Error> {
        let locate = || self.call_snapshots(SnapshotCall::Locate(FileRange { ino, extent }));
        let mut before = locate().await?;
        loop {
            let read = async |&SourceRun { ino, stripe, extent }: &SourceRun| match before
                .inodes
                .iter()
                .find(|source| source.ino == ino)
            {
                Some(source) => {
                    self.read_exactly(&File::of_inode(source.clone())?.for_old_data(), stripe, extent).await
                }
                None => Ok(vec![0; extent.length as usize].into()),
            };
            let parts: Result<Vec<Bytes>, Error> =
                join_all(before.runs.iter().map(read)).await.into_iter().collect();
            let after = if before.inodes.is_empty() { before.clone() } else { locate().await? };
            #[cfg(test)]
            let after = if crate::sim::has(crate::sim::CanaryBug::TrustsFirstSources) {
                before.clone()
            } else {
                after
            };
            if after.runs == before.runs {
                return Ok([vec![before.head.into()], parts?].concat());
            }
            before = after;
        }
    }

    /// The directory at a path, with its snapshots and its policy.
    pub(crate) async fn snapshots_of(
        &self,
        user: User,
        path: &[u8],
    ) -> Result<(Attr, SnapshotResponse), Error> {
        let root = self.resolve_for(user, &components(path)).await?;
        (root.mode & KIND_MASK == DIRECTORY).then_some(()).ok_or(Errno::NOTDIR)?;
        self.check_access(SEARCH, &root, user.uid, user.gid).await?;
        let listed = self.call_snapshots(SnapshotCall::List(root.ino)).await?;
        Ok((root, listed))
    }

    /// As [`Client::snapshots_of`]. EPERM unless the user is root, or owns a directory whose policy allows that.
    async fn managed_snapshots_of(&self, user: User, path: &[u8]) -> Result<(u64, Vec<Snapshot>), Error> {
        let (root, listed) = self.snapshots_of(user, path).await?;
        let may =
            user.uid == 0 || (user.uid == root.uid && listed.policies.iter().any(SnapshotPolicy::owner_may));
        Ok(may.then_some((root.ino, listed.snapshots)).ok_or(Errno::PERM)?)
    }

    pub(crate) async fn create_snapshot(
        &self,
        user: User,
        path: &[u8],
        name: String,
    ) -> Result<SnapshotResponse, Error> {
        let (root, _) = self.managed_snapshots_of(user, path).await?;
        (!name.contains(char::is_control)).then_some(()).ok_or(Errno::INVAL)?;
        let operation = self.caller(0, 0).operation;
        let request = operation.sequence ^ u64::from(operation.node) << 48;
        self.call_snapshots(SnapshotCall::Create(Snapshot { root, name, request, ..Snapshot::default() }))
            .await
    }

    /// Returns when the leader has released all that only this snapshot has kept. ESTALE if there is none of that name.
    pub(crate) async fn remove_snapshot(
        &self,
        user: User,
        path: &[u8],
        name: &str,
    ) -> Result<Snapshot, Error> {
        let (root, all) = self.managed_snapshots_of(user, path).await?;
        let snapshot = named(&all, name)?.clone();
        self.call_snapshots(SnapshotCall::Remove(snapshot.id)).await?;
        while self
            .call_snapshots(SnapshotCall::List(root))
            .await?
            .snapshots
            .iter()
            .any(|left| left.id == snapshot.id)
        {
            tokio::time::sleep(SWEEP_POLL).await;
        }
        Ok(snapshot)
    }

    /// Only root may say whether the owner may.
    pub(crate) async fn set_snapshot_policy(&self, user: User, policy: SnapshotPolicy) -> Result<(), Error> {
        let (root, _) = self.managed_snapshots_of(user, &policy.path).await?;
        (user.uid == 0 || policy.owner_may.is_none()).then_some(()).ok_or(Errno::PERM)?;
        self.call_snapshots(SnapshotCall::SetPolicy(SnapshotPolicy { root, ..policy })).await.map(drop)
    }

    /// The snapshots and policies of a directory, or of all that the user can enter, with their paths.
    pub(crate) async fn list_snapshots(
        &self,
        user: User,
        path: Option<&[u8]>,
    ) -> Result<SnapshotResponse, Error> {
        // A removal that a node holds back changes what the snapshots keep.
        self.call(MetadataCall::FlushClients(())).await?;
        let all = match path {
            Some(path) => self.snapshots_of(user, path).await?.1,
            None => self.call_snapshots(SnapshotCall::List(0)).await?,
        };
        let (mut paths, mut listed) =
            (PathFinder::new(self, user, SEARCH, ROOT), SnapshotResponse::default());
        for snapshot in all.snapshots.into_iter().filter(|snapshot| snapshot.state() == SnapshotState::Ready)
        {
            listed
                .snapshots
                .extend(paths.path_of(snapshot.root).await?.map(|path| Snapshot { path, ..snapshot }));
        }
        for policy in all.policies {
            listed
                .policies
                .extend(paths.path_of(policy.root).await?.map(|path| SnapshotPolicy { path, ..policy }));
        }
        Ok(listed)
    }
}

/// ESTALE if there is no such snapshot, which tells that from a missing directory.
pub(super) fn named<'a>(all: &'a [Snapshot], name: &str) -> Result<&'a Snapshot, Errno> {
    all.iter()
        .find(|snapshot| snapshot.name == name && snapshot.state() == SnapshotState::Ready)
        .ok_or(Errno::STALE)
}
