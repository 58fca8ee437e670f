//! The servers of one node, started and stopped together.

mod disks;

use crate::host::blocking;
use crate::host::identity::{SetupStage, StoreKind, StoreRegistry};
use crate::mds::replica::Replica;
use crate::model::Error;
use crate::ost::TrafficCounters;
use crate::peers::{Options, Peers, Transport};
use base::NodeId;
use disks::DiskKeeper;
use fabric::{Endpoint, service};
use futures_util::future::join_all;
use membership::View;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// How long the first start waits until the metadata server knows the new stores.
const REGISTER_WAIT: Duration = Duration::from_secs(5);

/// What the servers of a node are and where they keep things.
#[derive(Clone, Debug)]
pub struct Config {
    /// This node.
    pub node: NodeId,
    /// The node that creates the filesystem.
    pub mds: NodeId,
    /// The directory for this node's copy of the metadata, if it gets one.
    pub mdt_dir: PathBuf,
    /// The object server's directory, unless [`Options::ost_dirs`] lists several.
    pub ost_dir: PathBuf,
}

/// The running servers of a node.
pub struct Servers {
    metadata: Arc<Replica>,
    metadata_task: JoinHandle<()>,
    objects: Arc<DiskKeeper>,
    tasks: Vec<JoinHandle<()>>,
}

impl Servers {
    /// Starts the object server, and this node's member of the metadata's group, and registers them on `endpoint`.
    ///
    /// # Errors
    /// A store is missing, foreign or cannot be opened, or another process has the metadata store open.
    pub async fn start(
        config: Config,
        endpoint: Endpoint,
        view: watch::Receiver<Arc<View>>,
    ) -> Result<Servers, Error> {
        let (servers, refused) = Servers::open(config, Options::default(), endpoint, view).await?;
        let Some(error) = refused else { return Ok(servers) };
        servers.stop().await;
        Err(error)
    }

    /// Like [`Servers::start`], with options. A store that cannot be opened is no error here: it is logged and listed in
    /// [`Servers::problems`], and other copies serve in its place.
    ///
    /// # Errors
    /// The registry of stores cannot be opened.
    pub async fn start_with(
        config: Config,
        options: Options,
        endpoint: Endpoint,
        view: watch::Receiver<Arc<View>>,
    ) -> Result<Servers, Error> {
        Ok(Servers::open(config, options, endpoint, view).await?.0)
    }

    /// Also returns why a store is out of service.
    async fn open(
        config: Config,
        options: Options,
        endpoint: Endpoint,
        view: watch::Receiver<Arc<View>>,
    ) -> Result<(Servers, Option<Error>), Error> {
        let locks_max = options.locks_max()?;
        let in_view = view.borrow().node(config.node).map(membership::Node::incarnation);
        let peers =
            Peers::new(Transport::Fabric(endpoint.clone()), options.incarnation.or(in_view), view, &options);
        let mut tasks = vec![tokio::spawn(peers.clone().follow())];
        let opening = (config.clone(), options.clone());
        let registry = blocking(move || load_registry(&opening.0, &opening.1)).await?;
        let is_first_start =
            registry.stage(StoreKind::FIRST_DISK).is_some_and(|stage| stage != SetupStage::Ready);
        let (mdt_dir, cache_bytes) = (config.mdt_dir.clone(), (options.metadata_cache_mib as u64) << 20);
        let objects = DiskKeeper::new(config, options, peers.clone(), registry);
        let ready = objects.open_all().await?;
        let (metadata, opened) =
            Replica::start(peers, mdt_dir, cache_bytes, locks_max, objects.registry.clone()).await;
        let refused = objects.serve_all(ready).or(opened.err());
        endpoint.serve(service::OBJECTS, objects.disks.clone());
        let (keeper, member) = (objects.clone(), metadata.clone());
        // If the metadata store has diverged, this node's objects belong to the lost history too.
        tasks.push(tokio::spawn(
            async move { _ = keeper.withdrawn.send_replace(Some(member.diverged().await)) },
        ));
        let metadata_task = tokio::spawn(metadata.clone().run());
        if is_first_start && refused.is_none() {
            let servers = objects.disks.listed();
            let registered = join_all(servers.iter().map(|server| server.registered()));
            let _ = tokio::time::timeout(REGISTER_WAIT, registered).await;
        }
        Ok((Servers { metadata, metadata_task, objects, tasks }, refused))
    }

    /// Why stores of this node are out of service.
    pub fn problems(&self) -> Vec<String> {
        let servers = self.objects.disks.listed();
        let problem = |server: &Arc<crate::ost::ObjectServer>| match server.trouble() {
            Some(why) if servers.len() > 1 => Some(format!("{}: {why}", server.directory())),
            _ => server.problem(),
        };
        self.metadata.problem().into_iter().chain(servers.iter().filter_map(problem)).collect()
    }

    /// Whether the disk of an object store hangs. A process that waits for it cannot end.
    pub fn is_disk_hung(&self) -> bool {
        self.objects.disks.listed().iter().any(|server| server.is_disk_hung())
    }

    /// Returns once [`crate::Client::replace_stores`] has taken effect here. The next start creates the new stores.
    pub async fn replaced(&self) {
        self.objects.replaced.notified().await;
    }

    /// What the object server has served.
    pub fn traffic(&self) -> TrafficCounters {
        self.objects.disks.traffic()
    }

    /// Makes this node's objects durable, for example before it stops. The metadata is always durable.
    ///
    /// # Errors
    /// A disk failed.
    pub async fn sync(&self) -> Result<(), Error> {
        Ok(self.objects.disks.sync_open_objects().await?)
    }

    /// For a node that is about to stop: lets another lead the metadata's group, without the pause of an election.
    pub fn hand_over(&self) {
        self.metadata.hand_over();
    }

    /// Ends the servers: the metadata store is closed when this returns.
    pub async fn stop(self) {
        self.metadata.stop();
        let _ = self.metadata_task.await;
        for task in self.tasks {
            task.abort();
            let _ = task.await;
        }
        self.objects.stop().await;
        if let Err(error) = self.objects.disks.sync_open_objects().await {
            tracing::error!(%error, "cannot sync the object store");
        }
    }
}

/// Loads the node's registry of stores. Blocks.
fn load_registry(config: &Config, options: &Options) -> Result<StoreRegistry, Error> {
    let Config { mdt_dir, ost_dir, .. } = config;
    let wanted = [
        (config.mds == config.node).then_some((StoreKind::Metadata, &**mdt_dir)),
        options.storage.then_some((StoreKind::FIRST_DISK, &**ost_dir)),
    ];
    let wanted: Vec<_> = wanted.into_iter().flatten().collect();
    let path = options.store_registry.clone().unwrap_or_else(|| {
        let mut beside = ost_dir.components().as_path().as_os_str().to_owned();
        beside.push(".stores");
        beside.into()
    });
    StoreRegistry::load(path, &wanted, options.store_registry.is_none())
}
