//! The servers of one node, started and stopped together.

use crate::error::Error;
use crate::identity::{Kind, Registry, Stage};
use crate::mds::background;
use crate::mds::server::{MetadataServer, NoStore};
use crate::options::Options;
use crate::ost::{ObjectServer, Store, Traffic};
use crate::peers::Peers;
use crate::rpc::MetadataCall;
use base::{Incarnation, NodeId};
use fabric::{Endpoint, service};
use membership::View;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

/// How long the first start waits until the metadata server knows the new store.
const REGISTER_WAIT: Duration = Duration::from_secs(5);
const REGISTER_RETRY: Duration = Duration::from_secs(1);

/// What the servers of a node are and where they keep things.
#[derive(Clone, Debug)]
pub struct Config {
    /// This node.
    pub node: NodeId,
    /// The node with the metadata server.
    pub mds: NodeId,
    /// The metadata server's directory; used only on its node.
    pub mdt_dir: PathBuf,
    /// The object server's directory.
    pub ost_dir: PathBuf,
}

/// The running servers of a node.
pub struct Servers {
    metadata: Option<Arc<MetadataServer>>,
    objects: Arc<ObjectServer>,
    refused: Vec<Error>,
    tasks: Vec<JoinHandle<()>>,
}

struct Stores {
    metadata: Result<Option<Arc<MetadataServer>>, Error>,
    objects: Result<Option<Arc<Store>>, Error>,
    is_first_start: bool,
}

impl Servers {
    /// Starts the object server, and the metadata server where it belongs, and registers them on `endpoint`.
    ///
    /// # Errors
    /// A store is missing, foreign or cannot be opened, or another process has the metadata store open.
    pub async fn start(
        config: Config,
        endpoint: Endpoint,
        view: watch::Receiver<Arc<View>>,
    ) -> Result<Servers, Error> {
        let mut servers = Servers::start_with(config, Options::default(), endpoint, view).await?;
        let Some(error) = servers.refused.pop() else { return Ok(servers) };
        servers.stop().await;
        Err(error)
    }

    /// The same with options. A missing or foreign store is no error here: it is logged and listed in
    /// [`Servers::refused`], and the requests that need it fail with EIO.
    ///
    /// # Errors
    /// The registry of stores or the metadata database cannot be opened.
    pub async fn start_with(
        config: Config,
        options: Options,
        endpoint: Endpoint,
        view: watch::Receiver<Arc<View>>,
    ) -> Result<Servers, Error> {
        let peers = Peers::new(endpoint.clone(), None, view, options.io_timeout);
        let opening = (options.clone(), peers.clone());
        let stores = tokio::task::spawn_blocking(move || open_stores(&config, &opening.0, opening.1));
        let stores = stores.await.map_err(|_| Error::Stopped)??;
        let accepts_objects = options.storage && stores.objects.is_ok();
        let objects = Arc::new(ObjectServer::new(stores.objects.as_ref().cloned(), peers.clone(), &options));
        let mut servers = Servers { metadata: None, objects, refused: Vec::new(), tasks: Vec::new() };
        match stores.metadata {
            Ok(None) => {}
            Ok(Some(metadata)) => {
                metadata.apply_view().await?;
                endpoint.serve(service::METADATA, metadata.clone());
                servers.tasks.push(tokio::spawn(background::run(metadata.clone())));
                servers.metadata = Some(metadata);
            }
            Err(error @ Error::Directory { .. }) => {
                endpoint.serve(service::METADATA, Arc::new(NoStore));
                servers.refused.push(error);
            }
            Err(error) => return Err(error),
        }
        match stores.objects {
            Ok(store) => servers.tasks.extend(store.map(|store| tokio::spawn(store.sync_periodically()))),
            Err(error) => servers.refused.push(error),
        }
        servers.refused.iter().for_each(|error| tracing::error!("{error}"));
        endpoint.serve(service::OBJECTS, servers.objects.clone());
        let (done, registered) = oneshot::channel();
        servers.tasks.push(tokio::spawn(peers.clone().follow()));
        servers.tasks.push(tokio::spawn(register(peers, accepts_objects, done)));
        if stores.is_first_start && servers.refused.is_empty() {
            let _ = tokio::time::timeout(REGISTER_WAIT, registered).await;
        }
        Ok(servers)
    }

    /// Why stores of this node are out of service.
    pub fn refused(&self) -> &[Error] {
        &self.refused
    }

    /// What the object server has served.
    pub fn traffic(&self) -> Traffic {
        self.objects.traffic()
    }

    /// Makes this node's stores durable, for example before it stops.
    ///
    /// # Errors
    /// A disk failed.
    pub async fn sync(&self) -> Result<(), Error> {
        if let Some(metadata) = &self.metadata {
            metadata.sync().await?;
        }
        Ok(self.objects.sync_open_objects().await?)
    }

    /// Ends the servers: the metadata store is closed when this returns.
    pub async fn stop(mut self) {
        if let Some(metadata) = self.metadata.take() {
            metadata.stop().await;
        }
        for task in self.tasks.drain(..) {
            task.abort();
            let _ = task.await;
        }
        if let Err(error) = self.sync().await {
            tracing::error!(%error, "cannot sync the object store");
        }
    }
}

/// Blocks.
fn open_stores(config: &Config, options: &Options, peers: Peers) -> Result<Stores, Error> {
    let Config { mdt_dir, ost_dir, .. } = config;
    let wanted = [
        (config.mds == config.node).then_some((Kind::Metadata, &**mdt_dir)),
        options.storage.then_some((Kind::Objects, &**ost_dir)),
    ];
    let wanted: Vec<_> = wanted.into_iter().flatten().collect();
    let path = options.store_registry.clone().unwrap_or_else(|| {
        let mut beside = ost_dir.components().as_path().as_os_str().to_owned();
        beside.push(".stores");
        beside.into()
    });
    let mut registry = Registry::load(path, &wanted, options.store_registry.is_none())?;
    let in_view = peers.view().node(config.node).map(membership::Node::incarnation);
    let incarnation = options.incarnation.or(in_view).unwrap_or(Incarnation(0));
    Ok(Stores {
        is_first_start: registry.stage(Kind::Objects).is_some_and(|stage| stage != Stage::Ready),
        metadata: registry
            .open(Kind::Metadata, mdt_dir, |stage| MetadataServer::open(mdt_dir, stage, peers, incarnation)),
        objects: registry.open(Kind::Objects, ost_dir, |stage| Store::open(ost_dir, stage).map(Arc::new)),
    })
}

/// Tells the metadata server whether this node accepts new objects.
async fn register(peers: Peers, accepts_objects: bool, done: oneshot::Sender<()>) {
    let mut views = peers.watch();
    while peers.metadata(MetadataCall::Register(accepts_objects)).await.is_err() {
        tokio::select! {
            () = tokio::time::sleep(REGISTER_RETRY) => {}
            Ok(()) = views.changed() => {}
        }
    }
    let _ = done.send(());
}
