//! `ssi fs drain` and `ssi fs replace`, and the filesystem checks of the commands that change the membership.

use super::status::StatusReport;
use crate::cli::commands::{CommandResult, find_node, print_json};
use crate::client::files::stores::{StoreSelection, request, spaces, survey_stores};
use crate::client::files::survey::{overview, wait};
use crate::client::files::{WAITING, call, explained, health, overview_within, try_call};
use crate::client::view;
use crate::error::FilesError;
use crate::{Error, note, say};
use admin::SocketPaths;
use admin::wire::View;
use clap::Args;
use lustre_like_fs::admin::{Call, MetadataRole, NodeStatus, Overview, Request, StoreState};
use lustre_like_fs::health::{Health, HealthProblemKind, StoreStatus};
use lustre_like_fs::local::{self as files, CallError, StoresCall};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Long enough for the metadata servers to elect a leader, and for that leader to check its Raft group.
const LEADER_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Args)]
#[command(
    after_help = "Returns when the node or disk is empty; `ssi rmnode` then succeeds, or the disk can be taken out of ost_dirs. The work goes on if this command is interrupted."
)]
pub struct Drain {
    /// Name or number of the node. NODE:DISK is one of its disks, by number or directory.
    node: String,
    /// Use the node or disk again. What has moved stays where it is.
    #[arg(long)]
    cancel: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
#[command(
    after_help = "The node must be UP, and the directory of each lost store missing or empty. Returns when the copies are rebuilt."
)]
pub struct Replace {
    /// Name or number of the node. NODE:DISK is one of its disks, by number or directory. Name all that are lost at
    /// once.
    #[arg(value_name = "NODE", required = true)]
    nodes: Vec<String>,
    /// Replace it although files have their only copy of some data there. That data is lost.
    #[arg(long)]
    discard_data: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

fn status_of(overview: &Overview, node: u32) -> NodeStatus {
    overview.nodes.iter().copied().find(|status| status.node == node).unwrap_or_default()
}

/// Fetches the filesystem's overview with a timeout, whereas other requests wait indefinitely for the metadata server.
fn overview_soon(sockets: &SocketPaths) -> Result<Overview, Error> {
    overview_within(sockets, LEADER_TIMEOUT)
}

/// Waits until the cluster's voters `have_changed` and the metadata replicas have moved to them, so that a former voter may
/// be switched off. False on timeout.
pub fn await_metadata(sockets: &SocketPaths, have_changed: impl Fn(&View) -> bool) -> bool {
    let started = Instant::now();
    let followed = wait(|| {
        let (table, _) = view(sockets)?;
        let left = LEADER_TIMEOUT.saturating_sub(started.elapsed());
        if left.is_zero() {
            return Ok(Ok(false));
        }
        Ok(match have_changed(&table) && overview_within(sockets, left)?.settled_epoch >= table.epoch {
            false => Err("moving the metadata".into()),
            true => Ok(true),
        })
    });
    followed.unwrap_or(false)
}

/// Whether the metadata is known to depend on `node` alone.
pub fn has_only_metadata(sockets: &SocketPaths, node: u32) -> bool {
    overview_soon(sockets).is_ok_and(|overview| {
        let has_follower = overview.nodes.iter().any(|status| status.metadata() == MetadataRole::Follower);
        status_of(&overview, node).metadata() == MetadataRole::Leader && !has_follower
    })
}

/// How many files have data on `node`, which may be DOWN, of which no other copy can be read now.
///
/// # Errors
/// The metadata server cannot be reached.
pub fn only_on(sockets: &SocketPaths, node: u32) -> Result<u64, Error> {
    overview_soon(sockets)?;
    Ok(StoreSelection { node, disk: None }.survey(sockets, &counted_health(sockets)?)?.only_on_node)
}

/// The health, once its numbers are final.
pub(super) fn counted_health(sockets: &SocketPaths) -> Result<Health, Error> {
    wait(|| {
        admin::Client::connect(&sockets.data_socket())?;
        let health = health(sockets, LEADER_TIMEOUT)?;
        let is_known = health.causes.iter().all(|cause| cause.kind() != HealthProblemKind::NoMetadata);
        Ok(match (is_known, health.is_counting) {
            (false, _) => Err(WAITING.into()),
            (true, true) => Err("counting the files".into()),
            (true, false) => Ok(health),
        })
    })
}

/// Parses `NODE` or `NODE:DISK`.
pub(super) fn select(sockets: &SocketPaths, text: &str) -> Result<StoreSelection, Error> {
    let (node, disk) = text.split_once(':').map_or((text, None), |(node, disk)| (node, Some(disk)));
    let node = find_node(&view(sockets)?.0, node)?.id;
    match disk {
        None => Ok(StoreSelection { node, disk: None }),
        Some(disk) => StoreSelection::disk_of(&counted_health(sockets)?, node, disk),
    }
}

impl Drain {
    pub fn run(self, sockets: &SocketPaths) -> CommandResult {
        let place @ StoreSelection { node, disk } = select(sockets, &self.node)?;
        let moved = if self.cancel {
            let whole = files::Call::Admin(Request { call: Some(Call::Undrain(node)) });
            call(sockets, place.store().map_or(whole, |store| request(StoresCall::Undrain(store.0))), WAITING)
                .map(|_| 0)?
        } else {
            let files = drain(sockets, place)?;
            if disk.is_none()
                && overview(sockets)?.nodes.iter().all(|status| status.metadata() != MetadataRole::Follower)
            {
                note!(
                    "warning: no node can take over the metadata now, so the filesystem stops if its leader fails; \
                     add a node, or run `ssi fs drain --cancel {node}`"
                );
            }
            files
        };
        if self.json {
            let disk = disk.map(|disk| disk.0);
            return print_json(
                &serde_json::json!({"node": node, "disk": disk, "drained": !self.cancel, "files": moved}),
            );
        }
        match (self.cancel, disk) {
            (true, _) => say!("{place} takes data again")?,
            (false, None) => {
                say!("{place} is empty; {moved} files had data there. Remove it with `ssi rmnode`")?
            }
            (false, Some(_)) => say!(
                "{place} is empty; {moved} files had data there. Take it out of ost_dirs, and run `ssi node reload` there"
            )?,
        }
        Ok(0)
    }
}

/// What a drain has yet to move.
struct Remainder {
    files: u64,
    /// The files that cannot move, because their only copy is out of service.
    stuck: u64,
    /// The files whose copies are all kept, because they are damaged.
    damaged: u64,
    has_stale_copies: bool,
}

impl Remainder {
    /// Reads the leader's counters. They do not tell what depends on a store that is out of service, and an older
    /// leader has none.
    fn of(
        sockets: &SocketPaths,
        health: &Health,
        place: StoreSelection,
        node: NodeStatus,
    ) -> Result<Remainder, Error> {
        let own = || health.stores.iter().filter(|store| place.contains(store));
        let (serving, out): (Vec<_>, Vec<_>) = own().partition(|store| store.state() == StoreState::Up);
        if health.is_from_older_leader() {
            let (findings, serves) = (place.survey(sockets, health)?, node.store() == StoreState::Up);
            let stuck = if serves { 0 } else { findings.only_on_node };
            return Ok(Remainder {
                files: findings.on_node,
                stuck,
                damaged: 0,
                has_stale_copies: serves && node.stale_copies > 0,
            });
        }
        let has_stale_copies = serving.iter().any(|store| store.stale_copies > 0);
        let files = own().map(|store| if place.disk.is_some() { store.files } else { store.node_files });
        let (files, is_served) = (files.max().unwrap_or(0), out.iter().all(|store| store.files == 0));
        if is_served && !(1..=health.damaged).contains(&files) {
            return Ok(Remainder { files, stuck: 0, damaged: 0, has_stale_copies });
        }
        let findings = place.survey(sockets, health)?;
        let damaged = (findings.problems.len() as u64).saturating_sub(findings.unavailable);
        let stuck = if is_served {
            0
        } else if serving.is_empty() {
            findings.only_on_node
        } else {
            findings.unavailable.min(findings.only_on_node)
        };
        Ok(Remainder { files: findings.on_node, stuck, damaged, has_stale_copies })
    }
}

/// Moves all file data off a node or disk. Returns how many files had a copy there.
fn drain(sockets: &SocketPaths, place: StoreSelection) -> Result<u64, Error> {
    let (node, health, nodes) = (place.node, counted_health(sockets)?, overview(sockets)?);
    let is_other =
        |status: &NodeStatus| status.node != node && status.store() == StoreState::Up && !status.draining;
    let is_other_store =
        |store: &StoreStatus| !place.contains(store) && store.state() == StoreState::Up && !store.draining;
    if !nodes.nodes.iter().any(is_other) && !health.stores.iter().any(is_other_store) {
        return Err(FilesError::NoOtherStore { node }.into());
    }
    let files = Remainder::of(sockets, &health, place, status_of(&nodes, node))?.files;
    let whole = files::Call::Admin(Request { call: Some(Call::Drain(node)) });
    let start = place.store().map_or(whole, |store| request(StoresCall::Drain(store.0)));
    match (try_call(sockets, start, "checking that the other stores have room")?, place.disk) {
        (Err(CallError::Failed { errno: libc::ENOSPC, .. }), None) => {
            return Err(FilesError::NoRoom { node }.into());
        }
        (Err(CallError::Failed { errno: libc::ENOSPC, .. }), Some(disk)) => {
            return Err(FilesError::NoRoomForDisk { node, disk: disk.0 }.into());
        }
        (drained, _) => drained.map_err(explained)?,
    };
    let mut warned = BTreeSet::new();
    wait(|| {
        // Clients learn where new objects may go when they next call the server.
        let _ = call(sockets, files::Call::SyncCluster(()), "waiting for the disks");
        let (health, status) = (counted_health(sockets)?, status_of(&overview(sockets)?, node));
        // The drain waits for as long as the other stores are full.
        for cause in health.causes.iter().filter(|cause| cause.kind() == HealthProblemKind::LowSpace) {
            let is_own =
                cause.node == node && place.disk.is_none_or(|disk| cause.disk == Some(disk.0.into()));
            if !is_own && warned.insert((cause.node, cause.disk)) {
                note!("warning: {}, so the drain may wait: {}", cause.what, cause.remedy);
            }
        }
        let is_draining =
            status.draining || health.stores.iter().any(|store| place.contains(store) && store.draining);
        let has_metadata = place.disk.is_none() && status.metadata() != MetadataRole::None;
        Ok(match Remainder::of(sockets, &health, place, status)? {
            Remainder { files: left, .. } if !is_draining && (left > 0 || has_metadata) => {
                return Err(FilesError::DrainCancelled { place: place.to_string() }.into());
            }
            Remainder { files, damaged: damaged @ 1.., .. } if files == damaged => {
                return Err(FilesError::DrainKeepsDamaged { place: place.to_string(), files }.into());
            }
            Remainder { stuck: files @ 1.., .. } => {
                return Err(FilesError::OnlyCopyOutOfService { node, files }.into());
            }
            Remainder { files: left @ 1.., .. } => {
                Err(format!("{left} of {files} files are left on {place}"))
            }
            _ if has_metadata => Err("moving the metadata".into()),
            Remainder { has_stale_copies: true, .. } => Err("removing the old copies".into()),
            _ => Ok(files),
        })
    })
}

/// Waits for a data daemon that has started after `since`. The old one may end in the middle of any request.
fn await_restart(sockets: &SocketPaths, since: Instant) -> Result<(), Error> {
    wait(|| {
        let passed = since.elapsed();
        let stats = try_call(sockets, files::Call::Stats(()), WAITING);
        Ok(match stats {
            Ok(Ok(response)) if Duration::from_millis(response.stats.uptime_ms) < passed => Ok(()),
            Err(error) if passed > LEADER_TIMEOUT => return Err(error),
            _ => Err("the data daemon restarts".into()),
        })
    })
}

impl Replace {
    /// Replaces the missing stores, unless that would lose data. False if none is missing. The inner error is what to
    /// wait for.
    fn attempt(&self, sockets: &SocketPaths, place: StoreSelection) -> Result<Result<bool, String>, Error> {
        let node = place.node;
        let is_alive =
            find_node(&view(sockets)?.0, &node.to_string())?.state() < admin::wire::NodeState::Down;
        let state = status_of(&overview_soon(sockets)?, node).store();
        match state {
            StoreState::Down if !is_alive => return Err(FilesError::NodeDown { node }.into()),
            StoreState::Down => return Ok(Err(format!("node {node} is starting"))),
            _ => {}
        }
        let health = counted_health(sockets)?;
        let own = || health.stores.iter().filter(|store| place.contains(store));
        let out: Vec<u32> = spaces(sockets)?
            .iter()
            .filter(|space| !space.error.is_empty())
            .map(|space| space.store)
            .collect();
        if own().any(|store| store.state() == StoreState::Up && out.contains(&store.store().0)) {
            return Ok(Err(format!("waiting for the state of {place}")));
        }
        let has_failed =
            state == StoreState::Failed || own().any(|store| store.state() == StoreState::Failed);
        if has_failed && !self.discard_data {
            let failed =
                own().filter(|store| store.state() == StoreState::Failed).map(StoreStatus::store).collect();
            if let lost @ 1.. = survey_stores(sockets, &health, failed, node)?.only_on_node {
                return Err(FilesError::OnlyCopyOnLostStore { node, lost }.into());
            }
        }
        let replace = place
            .store()
            .map_or(files::Call::ReplaceStores(node), |store| files::Call::ReplaceStore(store.0));
        let (own, asked) = (call(sockets, files::Call::Stats(()), WAITING)?.stats.node, Instant::now());
        Ok(match try_call(sockets, replace, "waiting for the node")? {
            Ok(response) if response.replaced && node == own && place.disk.is_none() => {
                Ok(await_restart(sockets, asked).map(|()| true)?)
            }
            Err(CallError::Failed { errno: libc::EBUSY, .. }) => {
                Err(format!("taking {place} out of service"))
            }
            response => Ok(response.map_err(explained)?.replaced),
        })
    }

    pub fn run(self, sockets: &SocketPaths) -> CommandResult {
        let places = self.nodes.iter().map(|name| select(sockets, name)).collect::<Result<Vec<_>, _>>()?;
        for &place @ StoreSelection { node, disk } in &places {
            if !wait(|| self.attempt(sockets, place))? {
                let of_disk = |disk: files::DiskNumber| FilesError::DiskNotMissing { node, disk: disk.0 };
                return Err(disk.map_or(FilesError::NoMissingStore { node }, of_disk).into());
            }
        }
        let report = wait(|| {
            let report = StatusReport::fetch(sockets)?;
            let serves = places.iter().all(|place| match place.disk {
                None => status_of(&report.overview, place.node).store() != StoreState::Failed,
                Some(_) => !report
                    .health
                    .stores
                    .iter()
                    .any(|store| place.contains(store) && store.state() == StoreState::Failed),
            });
            // A file whose data was discarded cannot get its copies back.
            let lost = if self.discard_data { report.health.damaged } else { 0 };
            // The health is fetched apart from the overview, and may be older.
            let lacks_member =
                report.health.causes.iter().any(|cause| cause.kind() == HealthProblemKind::MetadataDegraded);
            let is_done = serves
                && report.overview.has_metadata_copies
                && !lacks_member
                && report.health.degraded <= lost;
            Ok(if is_done { Ok(report) } else { Err(report.progress()) })
        });
        report?.print(self.json)
    }
}
