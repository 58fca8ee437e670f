//! The parts in `ssid`. Until a feature is enabled, they only wait.

use crate::error::Error;
use crate::state::{Host, KEY, State};
use crate::wire::Feature;
use crate::{Fencing, gfs2, lvm, prerequisites, requests, store};
use records::{Records, Refusal, Table, Transaction};
use service::{Context, Duplicate};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinHandle;
use tokio::time::sleep;

pub const RETRY_DELAY: Duration = Duration::from_secs(1);

/// What shared disks need from the node.
pub struct Config {
    /// The table of records.
    pub table: Table,
    /// The address at which the kernel's lock manager listens.
    pub address: IpAddr,
    /// The kernel's boot id.
    pub boot_id: String,
    /// The configured fence devices, each with the name of its node or `*`.
    pub fence_devices: Vec<(String, Fencing)>,
    /// The node shares its kernel with others.
    pub is_local_cluster: bool,
    /// The daemon's socket.
    pub admin_socket: PathBuf,
    /// The lock manager's socket.
    pub lock_socket: PathBuf,
}

#[derive(Clone, Default, PartialEq)]
pub enum Health {
    #[default]
    Starting,
    Ready,
    Failing(String),
}

/// The task that serves a feature.
#[derive(Default)]
pub struct Worker {
    /// Locked during enabling and disabling.
    pub task: Mutex<Option<JoinHandle<()>>>,
    pub health: watch::Sender<Health>,
}

pub struct Daemon {
    pub context: Context,
    pub config: Config,
    pub host: Host,
    workers: [Worker; 2],
}

/// Starts the parts for shared disks in a daemon.
///
/// # Errors
/// The service's name is in use.
pub fn start(context: &Context, config: Config) -> Result<(), Duplicate> {
    let host = Host {
        node: context.node.0,
        boot_id: config.boot_id.clone(),
        incarnation: context.incarnation.0,
        address: config.address.to_string(),
        serial: 0,
    };
    let daemon = Arc::new(Daemon { context: context.clone(), config, host, workers: Default::default() });
    for feature in
        [Feature::Lvm, Feature::Gfs2].into_iter().filter(|feature| daemon.marker(*feature).exists())
    {
        *daemon.worker(feature).task.try_lock().expect("no request is served yet") =
            Some(daemon.spawn(feature));
    }
    service::task::spawn(expel_dead(daemon.clone()));
    crate::fencing::serve(&daemon)?;
    requests::serve(&daemon)
}

async fn expel_dead(daemon: Arc<Daemon>) {
    let (mut records, mut views) = (daemon.config.table.watch(), daemon.context.views.clone());
    loop {
        let seen = records.borrow_and_update().clone();
        let mut state = State::of(&seen).unwrap_or_default();
        let hosts = state.hosts.len();
        state.expel_dead(&daemon.host, &views.borrow_and_update());
        if state.hosts.len() < hosts && daemon.read().await.is_err() {
            sleep(RETRY_DELAY).await;
            continue;
        }
        tokio::select! {
            () = daemon.changed(&seen) => {}
            Ok(()) = views.changed() => {}
        }
    }
}

impl Daemon {
    pub fn fencing(&self) -> Fencing {
        Fencing::of(self, self.context.node)
    }

    pub fn worker(&self, feature: Feature) -> &Worker {
        &self.workers[feature as usize]
    }

    /// The file that says that a feature is enabled.
    pub fn marker(&self, feature: Feature) -> PathBuf {
        self.context.state_dir.join(format!("{}-enabled", feature.name()))
    }

    /// Serves a feature. After an error it starts from the stored state, as a new daemon would.
    pub fn spawn(self: &Arc<Self>, feature: Feature) -> JoinHandle<()> {
        let daemon = self.clone();
        daemon.worker(feature).health.send_replace(Health::Starting);
        service::task::spawn(async move {
            loop {
                if let Err(error) = daemon.serve(feature).await {
                    let health = Health::Failing(error.to_string());
                    if daemon.worker(feature).health.send_replace(health.clone()) != health {
                        tracing::warn!("{}: {error}", feature.name());
                    }
                }
                sleep(RETRY_DELAY).await;
            }
        })
    }

    async fn serve(&self, feature: Feature) -> Result<(), Error> {
        store::reserve(&self.context.state_dir)?;
        prerequisites::load_modules(feature).await?;
        self.context.lease.clone().wait().await;
        match feature {
            Feature::Lvm => lvm::serve(self).await,
            Feature::Gfs2 => gfs2::serve(self).await,
        }
    }

    /// The current records and state, without machines that are known to be dead.
    pub async fn read(&self) -> Result<(Arc<Records>, State), Error> {
        loop {
            let records = self.config.table.read().await?;
            let mut state = State::of(&records)?;
            let hosts = state.hosts.len();
            state.expel_dead(&self.host, &self.context.view());
            if state.hosts.len() == hosts {
                return Ok((records, state));
            }
            self.commit(state.replacing(&records)).await?;
        }
    }

    /// False if another commit came first.
    pub async fn commit(&self, transaction: Transaction) -> Result<bool, Error> {
        match self.config.table.commit(transaction).await {
            Err(records::Error::Refused(Refusal::Conflict)) => Ok(false),
            result => Ok(result.map(|()| true)?),
        }
    }

    /// Changes the current state.
    pub async fn update<T>(&self, change: impl Fn(&mut State) -> Result<T, Error>) -> Result<T, Error> {
        loop {
            let (records, old) = self.read().await?;
            let mut state = old.clone();
            let result = change(&mut state)?;
            if state == old || self.commit(state.replacing(&records)).await? {
                return Ok(result);
            }
        }
    }

    /// The state in this node's copy of the table.
    pub fn cached(&self) -> Result<State, Error> {
        State::of(&self.config.table.watch().borrow())
    }

    /// Waits for a state newer than that in `seen`.
    pub async fn changed(&self, seen: &Records) {
        let _ = self.config.table.watch().wait_for(|records| records.version(KEY) > seen.version(KEY)).await;
    }
}
