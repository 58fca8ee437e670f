//! The data daemon's end of the list of volumes.

use super::{
    DIRECTORY, LABEL, Label, Reply, Request, SERVICE, TIMEOUT, VOLUMES_MAX, VolumeStatus, is_private,
};
use crate::Name;
use futures_util::future::join_all;
use lustre_like_fs::wire::{EntryName, NamespaceOp, Readdir};
use lustre_like_fs::{Client, Error};
use membership::View;
use prost::Message;
use rustix::io::Errno;
use service::Duplicate;
use service::local::{Access, Registry};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// The wait for one volume's attributes, which need its object servers and the node that has it.
const DETAILS_TIMEOUT: Duration = Duration::from_secs(3);

struct Catalog {
    client: Client,
    views: watch::Receiver<Arc<View>>,
    mount_point: String,
}

/// Serves the list on the data daemon's socket. `mount_point` is where the node view has the filesystem.
///
/// # Errors
/// The service's name is in use.
pub fn serve(
    registry: &Registry,
    client: Client,
    views: watch::Receiver<Arc<View>>,
    mount_point: &Path,
) -> Result<(), Duplicate> {
    let catalog = Arc::new(Catalog { client, views, mount_point: mount_point.to_string_lossy().into() });
    registry.register(SERVICE, Access::Cluster, move |connection| {
        let catalog = catalog.clone();
        connection.reply_to_each(move |request| catalog.clone().reply(request))
    })
}

impl Catalog {
    async fn reply(self: Arc<Self>, request: Request) -> Reply {
        let mut reply = Reply { mount_point: self.mount_point.clone(), ..Reply::default() };
        let Some(limit) = request.timeout_ms.map(Duration::from_millis) else { return reply };
        match timeout(limit.min(TIMEOUT), self.list(request.name)).await {
            Ok(Ok(volumes)) => reply.volumes = volumes,
            Ok(Err(error)) => reply.error = format!("cannot list the volumes: {error}"),
            Err(_) => {
                reply.error = "the filesystem does not answer; see `ssi nodes` and `ssi fs status`".into()
            }
        }
        reply
    }

    async fn list(&self, only: Option<String>) -> Result<Vec<VolumeStatus>, Error> {
        let directory = match self.client.resolve(DIRECTORY, 0, 0).await {
            Err(Error::Errno(Errno::NOENT)) => None,
            found => found?.attr.filter(|attr| is_private(attr.uid, attr.mode)),
        };
        let Some(directory) = directory else { return Ok(Vec::new()) };
        let (mut files, mut after) = (BTreeMap::<Name, u64>::new(), 0);
        while files.len() <= VOLUMES_MAX {
            let page = Readdir { ino: directory.ino, after, limit: VOLUMES_MAX as u32 };
            let entries = self.client.ask(NamespaceOp::Readdir(page)).await?.entries;
            let Some(last) = entries.last() else { break };
            after = last.cookie;
            let wanted =
                entries.iter().filter(|entry| only.as_ref().is_none_or(|only| only.as_bytes() == entry.name));
            files.extend(
                wanted.filter_map(|entry| Some((str::from_utf8(&entry.name).ok()?.parse().ok()?, entry.ino))),
            );
        }
        let volumes = join_all(files.iter().map(|(name, ino)| self.status(name, *ino))).await;
        volumes.into_iter().filter_map(Result::transpose).collect()
    }

    /// `None` if it has just been removed.
    async fn status(&self, name: &Name, ino: u64) -> Result<Option<VolumeStatus>, Error> {
        let mut volume = VolumeStatus { name: name.to_string(), ..VolumeStatus::default() };
        volume.is_unavailable = match timeout(DETAILS_TIMEOUT, self.add_details(&mut volume, ino)).await {
            Ok(Err(Error::Errno(Errno::NOENT | Errno::STALE))) => return Ok(None),
            result => !matches!(result, Ok(Ok(()))),
        };
        let (holder, view) = (self.client.flock_holder(ino).await?, self.views.borrow().clone());
        volume.node = holder.map(|id| view.node(id).map_or_else(|| id.to_string(), |node| node.name.clone()));
        if holder.is_none() {
            (volume.label.path, volume.label.owner) = (None, None);
        }
        Ok(Some(volume))
    }

    async fn add_details(&self, volume: &mut VolumeStatus, ino: u64) -> Result<(), Error> {
        match self.client.ask(NamespaceOp::Getxattr(EntryName { parent: ino, name: LABEL.into() })).await {
            Err(Error::Errno(Errno::NODATA)) => {}
            reply => volume.label = Label::decode(&reply?.data[..]).unwrap_or_default(),
        }
        volume.copies = self.client.copies(&format!("{DIRECTORY}/{}", volume.name), 0, 0).await?.wanted;
        let attr = self.client.getattr(ino).await?;
        (volume.size, volume.allocated) = (attr.size, attr.blocks * 512);
        Ok(())
    }
}
