//! Makes this node follow the table, with one task for each mount point, so that one that hangs delays no other.

use super::mount_point::{self, MountNote};
use super::{Daemon, startup, storage};
use crate::error::Error;
use crate::ownership::{self, Candidate, Duty};
use crate::record::{self, Entry, Kind, Ownership, Stored};
use forwarder::Route;
use records::{Records, Transaction, Version};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// See [`Duty::Propose`].
const TURN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
/// Also the interval at which a mount that was unmounted by hand is made again.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);
/// An owner that cannot mount its storage for this long offers the export to the next node.
const SERVE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Default)]
pub struct Progress {
    /// The record that the node has followed, or failed to.
    pub version: Version,
    pub problem: Option<String>,
    /// The mount is made or has failed. A takeover may still be under way.
    pub is_attempted: bool,
}

pub async fn run(daemon: Arc<Daemon>) {
    service::task::spawn(startup::announce(daemon.clone()));
    let (mut table, mut views) = (daemon.config.table.watch(), daemon.context.views.clone());
    // A restarted daemon's copy is empty at first, which must not be taken for a removal.
    let _ = table.wait_for(|records| records.revision() > 0).await;
    let mut paths: Vec<_> = MountNote::all(&daemon).into_iter().map(|note| note.definition.path).collect();
    loop {
        paths
            .extend(record::all(&publish_routes(&daemon)).into_iter().map(|each| each.entry.definition.path));
        for path in paths.drain(..).filter(|path| !daemon.progress.borrow().contains_key(path)) {
            daemon.progress.send_modify(|all| _ = all.insert(path.clone(), Progress::default()));
            service::task::spawn(
                Follower { daemon: daemon.clone(), path, claiming: None, failing: None }.run(),
            );
        }
        tokio::select! {
            _ = table.changed() => {}
            Ok(()) = views.changed() => {}
        }
    }
}

/// Returns the records whose routes the forwarder gets with its next order.
fn publish_routes(daemon: &Daemon) -> Arc<Records> {
    let (records, view) = (daemon.config.table.watch().borrow().clone(), daemon.context.view());
    let route = |Stored { id, version, entry }| {
        let has_standby = !ownership::candidates(&entry, &view).is_empty();
        Route { tree: id.0, owner: entry.owner.node, epoch: version.0, has_standby }
    };
    daemon
        .config
        .forwarder
        .set_routes(records.revision(), record::all(&records).into_iter().map(route).collect());
    records
}

struct Follower {
    daemon: Arc<Daemon>,
    path: String,
    /// Since when this version of the record could be claimed.
    claiming: Option<(Version, Instant)>,
    /// Since when the storage cannot be served.
    failing: Option<Instant>,
}

impl Follower {
    async fn run(mut self) {
        let daemon = self.daemon.clone();
        let (mut table, mut views) = (daemon.config.table.watch(), daemon.context.views.clone());
        let (mut forwarder, mut leaving) = (daemon.config.forwarder.watch(), daemon.is_leaving.subscribe());
        let mut backoff = RETRY_DELAY_MIN;
        loop {
            let stored = record::find(&publish_routes(&daemon), &self.path);
            let problem = self.follow(stored.as_ref()).await.err().map(|error| error.to_string());
            let delay = match (&problem, self.claiming) {
                (_, Some(_)) => RETRY_DELAY_MIN,
                (Some(_), _) if self.failing.is_some() => backoff.min(TURN),
                (Some(_), _) => backoff,
                _ => RETRY_DELAY_MAX,
            };
            backoff = if problem.is_some() { RETRY_DELAY_MAX.min(2 * backoff) } else { RETRY_DELAY_MIN };
            let version = stored.map_or(Version::ABSENT, |stored| stored.version);
            let key = record::key(&self.path);
            if problem.is_none() && [version, table.borrow().version(&key)] == [Version::ABSENT; 2] {
                return daemon.progress.send_modify(|all| _ = all.remove(&self.path));
            }
            daemon.progress.send_modify(|all| {
                let progress = all.entry(self.path.clone()).or_default();
                if let Some(new) = problem.as_ref().filter(|_| problem != progress.problem) {
                    tracing::warn!("mount at {}: {new}", self.path);
                }
                *progress = Progress { version, problem, is_attempted: true };
            });
            tokio::select! {
                () = async { _ = table.wait_for(|records| records.version(&key) != version).await } => {}
                Ok(()) = views.changed() => {}
                _ = forwarder.changed() => {}
                _ = leaving.changed() => {}
                () = tokio::time::sleep(delay) => {}
            }
        }
    }

    async fn follow(&mut self, stored: Option<&Stored>) -> Result<(), Error> {
        let daemon = &self.daemon.clone();
        let mut note = MountNote::all(daemon).into_iter().find(|note| note.definition.path == self.path);
        if let Some(old) = note.take_if(|note| Some(note.id()) != stored.map(|stored| stored.id)) {
            mount_point::unmount(daemon, &old).await?;
            storage::release(daemon, old.id(), &old.definition).await?;
            old.remove(daemon).await?;
            self.failing = None;
        }
        let Some(stored) = stored else { return Ok(()) };
        let mut note = match note {
            Some(note) => note,
            None => MountNote::create(daemon, stored).await?,
        };
        let Entry { definition, owner, .. } = &stored.entry;
        let covers_source = !definition.can_move()
            && definition.directory == definition.path
            && owner.node == daemon.context.node.0;
        if !covers_source {
            // mount(8) may outlast the wait of a starting node's tasks, so its cover comes first.
            if definition.kind() == Kind::Mount {
                note.cover(daemon).await?;
            }
            let mut mounted = mount_point::mount(daemon, &note, &stored.entry).await;
            if mounted.is_err() {
                mounted = note.cover(daemon).await.and(mounted);
            }
            daemon.progress.send_modify(|all| all.entry(self.path.clone()).or_default().is_attempted = true);
            return self.do_duty(stored).await.and(mounted);
        }
        // The directory must be opened before it is covered.
        if mount_point::is_dead(daemon, &note).await? {
            mount_point::unmount(daemon, &note).await?;
        }
        let served = self.do_duty(stored).await;
        served.and(mount_point::mount(daemon, &note, &stored.entry).await)
    }

    async fn do_duty(&mut self, stored: &Stored) -> Result<(), Error> {
        let (daemon, definition) = (&*self.daemon, &stored.entry.definition);
        let (claiming, failing) = (self.claiming.take(), self.failing.take());
        let declines =
            *daemon.is_leaving.borrow() || failing.is_some_and(|since| since.elapsed() > SERVE_TIMEOUT);
        let me = Candidate { node: daemon.context.node, incarnation: daemon.context.incarnation, declines };
        match ownership::duty(&stored.entry, &daemon.context.view(), me) {
            Duty::None => Ok(()),
            Duty::Serve => {
                let served = storage::serve(daemon, stored).await;
                if served.is_err() {
                    self.failing = failing.or(Some(Instant::now()));
                    if !definition.can_move() {
                        daemon.config.forwarder.fail(stored.id).await?;
                    }
                }
                served
            }
            Duty::Propose { owner, turns } => {
                let since =
                    claiming.filter(|old| old.0 == stored.version).map_or_else(Instant::now, |old| old.1);
                self.claiming = Some((stored.version, since));
                if since.elapsed() >= TURN * turns { set_owner(daemon, stored, owner).await } else { Ok(()) }
            }
            Duty::HandOver(offer) => {
                storage::release(daemon, stored.id, definition).await?;
                storage::await_unmounted(definition).await?;
                set_owner(daemon, stored, offer).await
            }
        }
    }
}

/// Returns when this node's copy of the record is newer than `stored`, by this change or by another node's.
pub async fn set_owner(daemon: &Daemon, stored: &Stored, owner: Ownership) -> Result<(), Error> {
    let (mut transaction, entry) = (Transaction::default(), Entry { owner, ..stored.entry.clone() });
    transaction.put(&record::key(&entry.definition.path), stored.version, &entry);
    match daemon.config.table.commit(transaction).await {
        Ok(()) | Err(records::Error::Refused(records::Refusal::Conflict)) => {
            Ok(daemon.config.table.read().await.map(drop)?)
        }
        Err(error) => Err(error.into()),
    }
}
