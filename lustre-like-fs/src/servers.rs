//! The servers of one node, started and stopped together.

use crate::error::Error;
use crate::identity::{SetupStage, StoreKind, StoreRegistry};
use crate::mds::replica::Replica;
use crate::options::Options;
use crate::ost::{Hooks, ObjectServer, Store, TrafficCounters};
use crate::peers::Peers;
use crate::rpc::{FORMAT, Registration};
use crate::transport::Transport;
use base::NodeId;
use fabric::{Endpoint, service};
use membership::View;
use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::task::{JoinHandle, spawn_blocking};

/// How long the first start waits until the metadata server knows the new store.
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
    /// The object server's directory.
    pub ost_dir: PathBuf,
}

/// The running servers of a node.
pub struct Servers {
    metadata: Arc<Replica>,
    metadata_task: JoinHandle<()>,
    objects: Arc<ObjectServer>,
    /// Why the object store was refused.
    refused: Option<Error>,
    replaced: Arc<Notify>,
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
        let (mut servers, metadata) = Servers::open(config, Options::default(), endpoint, view).await?;
        let Some(error) = servers.refused.take().or(metadata.err()) else { return Ok(servers) };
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

    /// Also returns why the metadata store is out of service.
    async fn open(
        config: Config,
        options: Options,
        endpoint: Endpoint,
        view: watch::Receiver<Arc<View>>,
    ) -> Result<(Servers, Result<(), Error>), Error> {
        let in_view = view.borrow().node(config.node).map(membership::Node::incarnation);
        let peers =
            Peers::new(Transport::Fabric(endpoint.clone()), options.incarnation.or(in_view), view, &options);
        let mut tasks = vec![tokio::spawn(peers.clone().follow())];
        let opening = (config.clone(), options.clone());
        let mut registry = blocking(move || load_registry(&opening.0, &opening.1)).await?;
        let is_first_start =
            registry.stage(StoreKind::Objects).is_some_and(|stage| stage != SetupStage::Ready);
        let directory = config.ost_dir.clone();
        let (registry, store) = blocking(move || {
            let store = registry
                .open(StoreKind::Objects, &directory, |stage| Store::open(&directory, stage).map(Arc::new));
            Ok((registry, store))
        })
        .await?;
        let registration = Registration {
            store: registry.id(StoreKind::Objects).filter(|_| store.is_ok()).map_or(0, |id| id.0),
            accepts_objects: options.storage && store.is_ok(),
            has_failed: store.is_err(),
            incarnation: peers.incarnation(),
            format: FORMAT,
            knows_delegations: true,
            ..Registration::default()
        };
        let (registry, replaced) = (Arc::new(Mutex::new(registry)), Arc::new(Notify::new()));
        let (metadata, opened) =
            Replica::start(peers.clone(), config.mdt_dir.clone(), registry.clone()).await;
        let hooks = hooks(registry, config, replaced.clone());
        let objects =
            Arc::new(ObjectServer::new(store.as_ref().cloned(), registration, hooks, peers, &options));
        endpoint.serve(service::OBJECTS, objects.clone());
        let (served, member) = (objects.clone(), metadata.clone());
        tasks.push(tokio::spawn(async move {
            // If the metadata store has diverged, this node's objects belong to the lost history too.
            let why = tokio::select! {
                () = served.run() => return,
                why = member.diverged() => why,
            };
            served.withdraw(why).await;
        }));
        let refused = store.err().inspect(|error| tracing::error!("{error}"));
        let metadata_task = tokio::spawn(metadata.clone().run());
        if is_first_start && refused.is_none() && opened.is_ok() {
            let _ = tokio::time::timeout(REGISTER_WAIT, objects.registered()).await;
        }
        Ok((Servers { metadata, metadata_task, objects, refused, replaced, tasks }, opened))
    }

    /// Why stores of this node are out of service.
    pub fn problems(&self) -> Vec<String> {
        self.metadata
            .problem()
            .into_iter()
            .chain(self.refused.iter().map(Error::to_string))
            .chain(self.objects.trouble())
            .collect()
    }

    /// Whether the disk of the object store hangs. A process that waits for it cannot end.
    pub fn is_disk_hung(&self) -> bool {
        self.objects.is_disk_hung()
    }

    /// Returns once [`crate::Client::replace_stores`] has taken effect here. The next start creates the new stores.
    pub async fn replaced(&self) {
        self.replaced.notified().await;
    }

    /// What the object server has served.
    pub fn traffic(&self) -> TrafficCounters {
        self.objects.traffic()
    }

    /// Makes this node's objects durable, for example before it stops. The metadata is always durable.
    ///
    /// # Errors
    /// A disk failed.
    pub async fn sync(&self) -> Result<(), Error> {
        Ok(self.objects.sync_open_objects().await?)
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
        if let Err(error) = self.objects.sync_open_objects().await {
            tracing::error!(%error, "cannot sync the object store");
        }
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    spawn_blocking(work).await.map_err(|_| Error::Stopped)?
}

/// Loads the node's registry of stores. Blocks.
fn load_registry(config: &Config, options: &Options) -> Result<StoreRegistry, Error> {
    let Config { mdt_dir, ost_dir, .. } = config;
    let wanted = [
        (config.mds == config.node).then_some((StoreKind::Metadata, &**mdt_dir)),
        options.storage.then_some((StoreKind::Objects, &**ost_dir)),
    ];
    let wanted: Vec<_> = wanted.into_iter().flatten().collect();
    let path = options.store_registry.clone().unwrap_or_else(|| {
        let mut beside = ost_dir.components().as_path().as_os_str().to_owned();
        beside.push(".stores");
        beside.into()
    });
    StoreRegistry::load(path, &wanted, options.store_registry.is_none())
}

fn replace_missing(registry: &mut StoreRegistry, config: &Config, replaced: &Notify) -> Result<bool, Error> {
    let was_missing = registry.replace_if_missing(StoreKind::Metadata, &config.mdt_dir)?
        | registry.replace_if_missing(StoreKind::Objects, &config.ost_dir)?;
    if was_missing {
        replaced.notify_one();
    }
    Ok(was_missing)
}

fn hooks(registry: Arc<Mutex<StoreRegistry>>, config: Config, replaced: Arc<Notify>) -> Hooks {
    let adopting = (registry.clone(), config.clone());
    let adopt = move |(registry, config): (Arc<Mutex<StoreRegistry>>, Config)| {
        for (kind, directory) in
            [(StoreKind::Metadata, &config.mdt_dir), (StoreKind::Objects, &config.ost_dir)]
        {
            let entry = registry.lock().identity(kind);
            if let Err(error) = entry.map_or(Ok(()), |identity| identity.adopt_format(directory)) {
                tracing::warn!(%error, "cannot record the store's format; do not run an older build on it");
            }
        }
    };
    Hooks {
        replace_stores: Box::new(move || replace_missing(&mut registry.lock(), &config, &replaced)),
        adopt_format: Box::new(move || {
            let adopting = adopting.clone();
            spawn_blocking(move || adopt(adopting));
        }),
    }
}
