//! The parts in `ssid`. While there are no services, they only wait.

mod agent;
mod lease;
mod link;
mod planner;
mod requests;
mod volumes;

use crate::model::State;
use parking_lot::Mutex;
use records::{Records, Table};
use service::{Context, Duplicate};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;
use tokio::sync::watch;

/// The pause after the table could not be read or changed.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// What the services need from their daemon.
pub struct Config {
    /// The cluster's table of records.
    pub table: Table,
    /// The process manager.
    pub pm: pm::Handle,
    /// The node view's own procfs.
    pub procfs: OwnedFd,
    /// The directory of the admin socket, which the node view shows.
    pub run_dir: PathBuf,
    /// The admin socket.
    pub socket: PathBuf,
    /// The `ssi` program of this daemon's release, as the node view sees it.
    pub binary: PathBuf,
    /// False if `ssi-init` is too old to freeze processes when the lease ends. The node then runs no services.
    pub enforces_lease: bool,
    /// Mounts the services' volumes.
    pub mounter: volume::Mounter,
}

struct Daemon {
    context: Context,
    config: Config,
    /// The table's copy, as last decoded.
    decoded: Mutex<Arc<State>>,
    /// The number of commands that keep services off this node.
    leaving: watch::Sender<usize>,
    /// How many of them keep services off all nodes. It changes just before `leaving`.
    halting: AtomicUsize,
    /// The failures to write out volumes that those commands have yet to hear of.
    unwritten: Mutex<Vec<String>>,
}

/// Starts the services' parts in a daemon.
///
/// # Errors
/// A name or number is in use.
pub fn start(context: &Context, config: Config) -> Result<(), Duplicate> {
    let decoded = Mutex::new(Arc::new(State::decode(&Records::default())));
    let (leaving, halting, unwritten) = Default::default();
    let daemon = Arc::new(Daemon { context: context.clone(), config, decoded, leaving, halting, unwritten });
    requests::serve(&daemon)?;
    let leader = daemon.clone();
    daemon.config.table.while_leading(move || planner::run(leader.clone()));
    if daemon.config.enforces_lease {
        agent::start(daemon);
    }
    Ok(())
}

impl Daemon {
    /// The records in this node's copy of the table.
    fn state(&self) -> Arc<State> {
        let (records, mut decoded) = (self.config.table.watch().borrow().clone(), self.decoded.lock());
        if records.revision() > decoded.revision {
            *decoded = Arc::new(State::decode(&records));
        }
        decoded.clone()
    }

    /// The records with every change that has been committed.
    async fn current_state(&self) -> Result<Arc<State>, records::Error> {
        self.config.table.read().await?;
        Ok(self.state())
    }

    /// Commits independent transactions and updates the copy. The caller then works out anew what is left to do.
    async fn commit_all(&self, transactions: Vec<records::Transaction>) {
        const CONCURRENT_MAX: usize = 64;
        let commits =
            transactions.into_iter().take(CONCURRENT_MAX).map(|each| self.config.table.commit(each));
        let results = futures_util::future::join_all(commits).await;
        let is_conflict =
            |error: &records::Error| matches!(error, records::Error::Refused(records::Refusal::Conflict));
        let failure = results.into_iter().filter_map(Result::err).find(|error| !is_conflict(error));
        if let Some(error) = self.config.table.read().await.err().or(failure) {
            tracing::debug!("services: {error}");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// The directory of the runners' sockets, through the root of `ssi-init`.
    fn sockets(&self) -> PathBuf {
        format!("/proc/self/fd/{}/1/root{}", self.config.procfs.as_raw_fd(), crate::runner::SOCKETS).into()
    }

    fn directory(&self) -> PathBuf {
        self.config.run_dir.join(crate::runner::DIRECTORY)
    }
}
