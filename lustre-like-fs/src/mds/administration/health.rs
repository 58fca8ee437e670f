//! The server's side of [`crate::rpc::health`].

use super::Administration;
use crate::mds::leader::ListWalk;
use crate::mds::stores::is_full;
use crate::model::{Error, StoreNumber};
use crate::namespace::file_groups::FileGroup;
use crate::namespace::outage::{FileCounts, NAMED_MAX, Outage};
use crate::rpc::health::{
    Health, HealthProblem, HealthProblemKind, RebuildStatus, ScrubStatus, SoleCopies, StoreStatus,
};
use crate::rpc::{FORMAT, StoreState, SurveyFindings};
use base::NodeId;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// How long a health request spends on looking at files.
const COUNT_TIME: Duration = Duration::from_secs(1);
/// A store with less than a tenth left is nearly full, unless that is more than this.
const AMPLE_BYTES: u64 = 20 << 30;
const METADATA_LOW_BYTES: u64 = 256 << 20;

/// The files that lack copies, as far as they are known.
struct Shortfall {
    counts: FileCounts,
    is_final: bool,
    /// Some of the unavailable files.
    named: Vec<u64>,
}

impl Administration {
    /// Counts the files that lack copies. Where the counters do not tell that, or to name files, it goes on with the
    /// scan of the stores that are out of service.
    async fn shortfall(&self, with_sole: bool) -> Result<Shortfall, Error> {
        let (started, mut turn) = (Instant::now(), None);
        loop {
            let stores = self.stores.states()?;
            let (outage, shortfall, is_indexed) = self.leader.namespace(|namespace| {
                let out = namespace.used_stores().filter(|store| !stores.serves(*store)).collect();
                let outage = Outage { stores: out, possible: stores.possible(usize::MAX) };
                let (counts, is_final) = namespace.count_files(&outage, with_sole);
                let named =
                    namespace.outage_scan(&outage).iter().flat_map(|scan| &scan.named).copied().collect();
                let is_indexed = namespace.is_indexed();
                Ok((outage, Shortfall { counts, is_final: is_final && is_indexed, named }, is_indexed))
            })?;
            let lacks_names =
                (shortfall.named.len() as i64) < shortfall.counts.unavailable.min(NAMED_MAX as i64);
            if (shortfall.is_final && !lacks_names) || started.elapsed() >= COUNT_TIME {
                return Ok(shortfall);
            }
            if !is_indexed {
                self.leader.read(|namespace| namespace.index_more()).await?;
                self.leader.sync().await?;
            } else if let Some(_alone) = turn.take() {
                let first = self.leader.namespace(|namespace| Ok(namespace.begin_outage_page(&outage)))?;
                self.leader.sync().await?;
                let mut walk = ListWalk::on_stores(outage.stores, first);
                let inos = self.leader.next_listed(&mut walk).await?.unwrap_or_default();
                self.leader.read(|namespace| namespace.end_outage_page(&inos, walk.next)).await?;
            } else {
                // Another request may scan the last page meanwhile, so the counts are looked at once more.
                turn = Some(self.counting.lock().await);
            }
        }
    }

    /// `with_sole` adds the [`Health::sole_copies`].
    pub async fn health(&self, with_sole: bool) -> Result<Health, Error> {
        let (Shortfall { counts, is_final, named }, stores) =
            (self.shortfall(with_sole).await?, self.stores.latest());
        let sole = counts.sole.iter().filter(|(_, files)| **files > 0);
        let mut health = Health {
            is_counting: !is_final,
            format: self.leader.format()?,
            degraded: counts.degraded.max(0).unsigned_abs(),
            unavailable: counts.unavailable.max(0).unsigned_abs(),
            sole_copies: sole
                .map(|(node, files)| SoleCopies { node: node.0, files: files.unsigned_abs() })
                .collect(),
            stores: self.stores.store_statuses()?,
            leader: Some(self.leader.load_report()?.into()),
            workers: self.leader.worker_statuses(counts.degraded.max(0).unsigned_abs())?,
            ..Health::default()
        };
        let mut damaged =
            self.leader.namespace(|namespace| {
                let index = &namespace.index;
                health.files = namespace.counters_of(FileGroup::All).files;
                health.unconfirmed = index.unsynced.total() as u64;
                health.scrub = ScrubStatus {
                    interval_s: index.scrub.interval_s(),
                    is_running: index.scrub.next.is_some(),
                    finished_s: index.scrub.finished_s,
                };
                let (bytes_left, bytes_per_second) = self.rebuilder.progress(&index.groups, &stores);
                health.rebuild = Some(RebuildStatus {
                    bytes_left,
                    bytes_per_second,
                    store_mib_s: index.storage.store_rebuild_mib_s(),
                    cluster_mib_s: index.cluster_rebuild_mib_s(),
                });
                health.metadata_nodes = index.storage.metadata_nodes.clone();
                let damaged = index.damaged.iter().rev();
                Ok(BTreeMap::from_iter(damaged.map(|(object, damage)| {
                    (object.ino, format!("stripe {}: {}", object.stripe, damage.what))
                })))
            })?;
        let existing =
            self.leader.read(|namespace| namespace.inodes(&Vec::from_iter(damaged.keys().copied()))).await?;
        health.damaged = existing.len() as u64;
        let mut problems: Vec<_> =
            existing.iter().take(NAMED_MAX).filter_map(|inode| damaged.remove_entry(&inode.ino)).collect();
        for inode in self.leader.load(&named).await? {
            problems.extend(self.scrubber.why_unavailable(&inode, &stores)?.map(|why| (inode.ino, why)));
        }
        let overview = self.overview()?;
        health.explain_counts(overview.has_metadata_copies, &self.leader.group.lock().refusing);
        if self.audit.is_due() {
            let what = "the metadata was restored from a dump, and is served once it has been compared with all stores";
            let remedy = "start all nodes, and replace or remove the stores that are lost";
            health.add(HealthProblemKind::Restoring, 0, what.into(), remedy);
        }
        for node in overview.nodes.iter().map(|status| NodeId(status.node)) {
            self.explain_node(node, &mut health)?;
            let report = self.stores.latest_report(StoreNumber::first_of(node));
            let slow = report.filter(|_| self.leader.peers.is_alive(node)).unwrap_or_default().slow;
            health.add_slow(node.0, &slow);
            let what = |seconds, waits_for| {
                format!("a request on node {node} has waited {seconds} s for {waits_for}")
            };
            problems.extend(slow.into_iter().map(|slow| (slow.ino, what(slow.seconds, slow.waits_for))));
        }
        let mut findings = SurveyFindings::default();
        for (ino, what) in problems.into_iter().take(3 * NAMED_MAX) {
            self.leader.note(&mut findings, ino, what, false).await?;
        }
        Ok(Health { problems: findings.problems, ..health })
    }

    fn explain_node(&self, node: NodeId, health: &mut Health) -> Result<(), Error> {
        let stores: Vec<StoreStatus> =
            health.stores.iter().filter(|store| store.node == node.0).cloned().collect();
        if self.leader.peers.is_alive(node) {
            let has_several = stores.len() > 1 || stores.iter().any(|store| store.disk != 0);
            stores.iter().try_for_each(|store| self.explain_store(store, has_several, health))?;
        } else if !stores.is_empty() {
            let subject = if stores.len() > 1 {
                format!("the stores of node {node} are")
            } else {
                format!("the store of node {node} is")
            };
            let remedy = format!("start it, or remove it with `ssi rmnode {node}`");
            let what = format!("{subject} out of service: the node is DOWN");
            health.add(HealthProblemKind::StoreOut, node.0, what, remedy);
        }
        if let Some(spare) =
            self.leader.group.lock().spare_bytes.get(&node).filter(|spare| **spare < METADATA_LOW_BYTES)
        {
            let what = format!("the metadata on node {node} can grow by only {} MiB", spare >> 20);
            let remedy = "remove files, or make room on the disk of its mdt_dir";
            health.add(HealthProblemKind::LowSpace, node.0, what, remedy);
        }
        if self.leader.store_record(StoreNumber::first_of(node))?.format < FORMAT
            && self.leader.format()? < FORMAT
        {
            let what = format!("format {FORMAT} of the filesystem waits for node {node}");
            let remedy = "upgrade it and run `ssi node reload` there, or remove it";
            health.add(HealthProblemKind::OldFormat, node.0, what, remedy);
        }
        Ok(())
    }

    /// Explains what is wrong with a store on a node that runs. If the node `has_several`, the disk is named.
    fn explain_store(
        &self,
        status: &StoreStatus,
        has_several: bool,
        health: &mut Health,
    ) -> Result<(), Error> {
        let StoreStatus { node, disk, directory, .. } = status;
        let store = status.store();
        let (record, report) =
            (self.leader.store_record(store)?, self.stores.latest_report(store).unwrap_or_default());
        let (name, argument) = match (has_several, directory.is_empty()) {
            (false, _) => (format!("the store of node {node}"), node.to_string()),
            (true, true) => (format!("disk {node}:{disk}"), format!("{node}:{disk}")),
            (true, false) => (format!("disk {node}:{disk} ({directory})"), format!("{node}:{disk}")),
        };
        let mut add = |kind: HealthProblemKind, what: String, remedy: String| {
            let (kind, node, disk) = (kind.into(), *node, Some(*disk));
            health.add_problem(HealthProblem { kind, node, disk, what, remedy })
        };
        let out = |why: &str| format!("{name} is out of service: {why}");
        match (status.state(), self.stores.must_reach(store).first()) {
            (StoreState::Down, _) => add(
                HealthProblemKind::StoreOut,
                out("it is starting"),
                "if that lasts, see its ssid-data.log".into(),
            ),
            (StoreState::Failed, _) if record.is_unlisted => add(
                HealthProblemKind::StoreOut,
                out("node.toml no longer lists it, but it has copies"),
                format!(
                    "put it back into ost_dirs and run `ssi node reload`, or give it up with `ssi fs drain {node}:{disk}`"
                ),
            ),
            (StoreState::Failed, Some(other)) if report.trouble.is_empty() => add(
                HealthProblemKind::StoreOut,
                out(&format!("large messages do not pass between it and node {other}")),
                "check the MTU and the firewall on that path; it returns by itself".into(),
            ),
            (StoreState::Failed, _) => {
                let why = if report.trouble.is_empty() { "it does not answer" } else { &report.trouble };
                let remedy = format!(
                    "check its disk and `dmesg`. A disk that works again returns by itself, a remounted one after `ssi node reload`; for a new one run `ssi fs replace {argument}`"
                );
                add(HealthProblemKind::StoreOut, out(why), remedy)
            }
            (StoreState::Up, _) => {
                let is_low = |space: &crate::model::DiskSpace| {
                    is_full(space) || space.available < (space.total / 10).min(AMPLE_BYTES)
                };
                if let Some(space) = report.space.filter(is_low) {
                    let what = format!("{name} has only {} MiB left", space.available >> 20);
                    let remedy = "remove files, add a disk or a node, or run `ssi fs rebalance`";
                    add(HealthProblemKind::LowSpace, what, remedy.into());
                }
            }
            (StoreState::None, _) => {}
        }
        if record.is_unverified {
            add(
                HealthProblemKind::RolledBack,
                format!("{name} has returned with older contents, and its copies are being checked"),
                "if that was a mistake, put the newer directory back; otherwise wait for the rebuild".into(),
            );
        }
        Ok(())
    }
}
