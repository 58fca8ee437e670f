//! The server's side of [`crate::health`].

use super::background::logged;
use super::namespace::CensusInputs;
use super::reports::is_full;
use super::server::MetadataServer;
use crate::admin::{NodeStatus, StoreState, SurveyFindings};
use crate::error::Error;
use crate::health::{Health, HealthProblemKind, ScrubStatus, SoleCopies};
use crate::rpc::FORMAT;
use crate::store_number::StoreNumber;
use base::NodeId;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a health request spends on counting files.
const COUNT_TIME: Duration = Duration::from_secs(1);
const COUNT_INTERVAL: Duration = Duration::from_secs(5);
/// The most problems of each kind that are listed.
const PROBLEMS_MAX: usize = 100;
/// A store with less than a tenth left is nearly full, unless that is more than this.
const AMPLE_BYTES: u64 = 20 << 30;
const METADATA_LOW_BYTES: u64 = 256 << 20;

/// Keeps the counts of files up to date until it is dropped.
pub async fn count_files(server: &MetadataServer) {
    loop {
        if logged(server.count(COUNT_TIME).await.map(Some)) != Some(false) {
            sleep(COUNT_INTERVAL).await;
        }
    }
}

impl MetadataServer {
    /// Counts files for up to `time`. True if the numbers are final.
    async fn count(&self, time: Duration) -> Result<bool, Error> {
        let started = Instant::now();
        loop {
            let stores = self.stores()?;
            let serving = stores.health.keys().copied().filter(|node| stores.serves(*node)).collect();
            let is_final = self.namespace(|namespace| {
                let default_copies = namespace.index.settings.copies();
                namespace.count(CensusInputs {
                    serving,
                    possible: stores.possible(usize::MAX),
                    default_copies,
                })
            })?;
            if is_final || started.elapsed() >= time {
                return Ok(is_final);
            }
            tokio::task::yield_now().await;
        }
    }

    pub(super) async fn health(&self) -> Result<Health, Error> {
        let mut health = Health {
            is_counting: !self.count(COUNT_TIME).await?,
            format: self.format()?,
            ..Health::default()
        };
        let mut problems = self.namespace(|namespace| {
            let (census, scrub) = (namespace.census.as_ref().ok_or(Error::Stopped)?, namespace.index.scrub);
            (health.files, health.degraded, health.unavailable) =
                (census.files, census.degraded, census.unavailable.len() as u64);
            health.unconfirmed = namespace.index.unsynced.total() as u64;
            let sole = census.sole.iter().filter(|(_, files)| **files > 0);
            health.sole_copies =
                sole.map(|(node, files)| SoleCopies { node: node.0, files: *files }).collect();
            health.scrub = ScrubStatus {
                interval_s: scrub.interval_s(),
                is_running: scrub.next.is_some(),
                finished_s: scrub.finished_s,
            };
            let mut damaged = Vec::new();
            for (object, damage) in &namespace.index.damaged {
                if damaged.last().is_none_or(|(ino, _)| *ino != object.ino)
                    && namespace.inode(object.ino)?.is_some()
                {
                    damaged.push((object.ino, format!("stripe {}: {}", object.stripe, damage.what)));
                }
            }
            health.damaged = damaged.len() as u64;
            damaged.truncate(PROBLEMS_MAX);
            Ok((
                damaged,
                namespace
                    .inodes(&census.unavailable.iter().copied().take(PROBLEMS_MAX).collect::<Vec<_>>())?,
            ))
        })?;
        let stores = self.stores()?;
        for inode in &problems.1 {
            problems.0.extend(self.why_unavailable(inode, &stores)?.map(|why| (inode.ino, why)));
        }
        let overview = self.overview()?;
        health.explain_counts(overview.has_metadata_copies);
        for status in &overview.nodes {
            self.explain_store(status, &mut health)?;
            let slow = self
                .reports
                .latest(StoreNumber(status.node))
                .filter(|_| self.peers.is_alive(NodeId(status.node)))
                .unwrap_or_default()
                .slow;
            health.add_slow(status.node, &slow);
            let what = |seconds, waits_for| {
                format!("a request on node {} has waited {seconds} s for {waits_for}", status.node)
            };
            problems.0.extend(slow.into_iter().map(|slow| (slow.ino, what(slow.seconds, slow.waits_for))));
        }
        let mut findings = SurveyFindings::default();
        problems
            .0
            .into_iter()
            .take(3 * PROBLEMS_MAX)
            .for_each(|(ino, what)| self.note(&mut findings, ino, what, false));
        Ok(Health { problems: findings.problems, ..health })
    }

    fn explain_store(&self, status: &NodeStatus, health: &mut Health) -> Result<(), Error> {
        let (node, number) = (NodeId(status.node), status.node);
        let (record, report) = (
            self.namespace(|namespace| Ok(namespace.node(node)))?,
            self.reports.latest(StoreNumber(number)).unwrap_or_default(),
        );
        let mut add = |kind, what: String, remedy: String| health.add(kind, number, what, remedy);
        let out = |why: &str| format!("the store of node {node} is out of service: {why}");
        match (status.store(), self.reports.must_reach(StoreNumber(number)).first()) {
            (StoreState::Down, _) if self.peers.is_alive(node) => add(
                HealthProblemKind::StoreOut,
                out("it is starting"),
                "if that lasts, see its ssid-data.log".into(),
            ),
            (StoreState::Down, _) => add(
                HealthProblemKind::StoreOut,
                out("the node is DOWN"),
                format!("start it, or remove it with `ssi rmnode {node}`"),
            ),
            (StoreState::Failed, Some(other)) if report.trouble.is_empty() => {
                let why = format!("large messages do not pass between it and node {other}");
                add(
                    HealthProblemKind::StoreOut,
                    out(&why),
                    "check the MTU and the firewall on that path; it returns by itself".into(),
                )
            }
            (StoreState::Failed, _) => {
                let why = if report.trouble.is_empty() { "it does not answer" } else { &report.trouble };
                let remedy = format!(
                    "check its disk and `dmesg`. A disk that works again returns by itself, a remounted one after `ssi node reload`; for a new one run `ssi fs replace {node}`"
                );
                add(HealthProblemKind::StoreOut, out(why), remedy)
            }
            (StoreState::Up, _) => {
                let is_low = |space: &crate::wire::DiskSpace| {
                    is_full(space) || space.available < (space.total / 10).min(AMPLE_BYTES)
                };
                if let Some(space) = report.space.filter(is_low) {
                    let what =
                        format!("the store of node {node} has only {} MiB left", space.available >> 20);
                    add(
                        HealthProblemKind::LowSpace,
                        what,
                        "remove files, add a node, or run `ssi fs rebalance`".into(),
                    );
                }
            }
            (StoreState::None, _) => {}
        }
        if let Some(spare) =
            self.group.lock().spare_bytes.get(&node).filter(|spare| **spare < METADATA_LOW_BYTES)
        {
            let what = format!("the metadata on node {node} can grow by only {} MiB", spare >> 20);
            add(
                HealthProblemKind::LowSpace,
                what,
                "remove files, or make room on the disk of its mdt_dir".into(),
            );
        }
        if record.is_unverified {
            let what = format!(
                "the store of node {node} has returned with older contents, and its copies are being checked"
            );
            add(
                HealthProblemKind::RolledBack,
                what,
                "if that was a mistake, put the newer directory back; otherwise wait for the rebuild".into(),
            );
        }
        if record.format < FORMAT && self.format()? < FORMAT {
            let what =
                format!("format {FORMAT}, which protects against rollbacks and rot, waits for node {node}");
            add(
                HealthProblemKind::OldFormat,
                what,
                "upgrade it and run `ssi node reload` there, or remove it".into(),
            );
        }
        Ok(())
    }
}
