//! The filesystem's health, as [`crate::Client::health`] tells it, and the results of maintenance.

use super::admin::FileProblem;
use super::{StoreState, SurveyFindings};
use crate::model::{DiskNumber, StoreNumber};
use serde::Serialize;
use std::collections::BTreeSet;

/// The filesystem's health: one verdict with its causes. Its cost does not depend on the number of files.
#[derive(Clone, PartialEq, prost::Message)]
#[non_exhaustive]
pub struct Health {
    /// What is wrong, errors first. They name no file, so any user may see them.
    #[prost(message, repeated, tag = "1")]
    pub causes: Vec<HealthProblem>,
    /// The files are being counted, so the numbers are not final. That is needed after an upgrade or a new default
    /// number of copies, and for the files of stores that are out of service.
    #[prost(bool, tag = "2")]
    pub is_counting: bool,
    /// The number of regular files.
    #[prost(uint64, tag = "3")]
    pub files: u64,
    /// Readable files with fewer copies in service than they should have.
    #[prost(uint64, tag = "4")]
    pub degraded: u64,
    /// Files with data of which no copy is in service.
    #[prost(uint64, tag = "5")]
    pub unavailable: u64,
    /// Files with damage that could not be repaired.
    #[prost(uint64, tag = "6")]
    pub damaged: u64,
    /// Requests that have waited for more than 30 s, one for each node, file and cause.
    #[prost(uint64, tag = "7")]
    pub slow_requests: u64,
    /// The nodes that have the only copy in service of some data.
    #[prost(message, repeated, tag = "8")]
    pub sole_copies: Vec<SoleCopies>,
    /// Some of the unavailable and damaged files, and those of slow requests.
    #[prost(message, repeated, tag = "9")]
    pub problems: Vec<FileProblem>,
    /// The background scrub.
    #[prost(message, required, tag = "10")]
    pub scrub: ScrubStatus,
    /// The on-disk format that is in effect; 0 if that is not known, and then neither are the `sole_copies` and the `scrub`.
    #[prost(uint32, tag = "11")]
    pub format: u32,
    /// Files that are open for writing, or whose objects have not been synced and given a version since they were.
    #[prost(uint64, tag = "12")]
    pub unconfirmed: u64,
    /// All object stores, by node and disk. An older leader lists none.
    #[prost(message, repeated, tag = "13")]
    pub stores: Vec<StoreStatus>,
    /// The rebuilding of copies; absent from an older leader.
    #[prost(message, optional, tag = "14")]
    pub rebuild: Option<RebuildStatus>,
    /// The nodes that the operator has chosen for the metadata.
    #[prost(uint32, repeated, tag = "15")]
    pub metadata_nodes: Vec<u32>,
    /// Absent from an older leader.
    #[doc(hidden)]
    #[prost(message, optional, boxed, tag = "16")]
    pub leader: Option<Box<super::LeaderLoad>>,
    /// An older leader lists none.
    #[doc(hidden)]
    #[prost(message, repeated, tag = "17")]
    pub workers: Vec<super::WorkerStatus>,
}

/// The object store on one disk.
#[derive(Clone, PartialEq, prost::Message)]
#[non_exhaustive]
pub struct StoreStatus {
    /// The node's id.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The disk's number within the node.
    #[prost(uint32, tag = "2")]
    pub disk: u32,
    /// The store's directory; empty if it has not reported to this leader.
    #[prost(string, tag = "3")]
    pub directory: String,
    /// Whether it is in service.
    #[prost(enumeration = "StoreState", tag = "4")]
    pub state: i32,
    /// The store is being emptied, alone or with its node.
    #[prost(bool, tag = "5")]
    pub draining: bool,
    /// The files with a copy in this store.
    #[prost(uint64, tag = "6")]
    pub files: u64,
    /// The files with a copy in any store of its node.
    #[prost(uint64, tag = "7")]
    pub node_files: u64,
    /// The copies in this store, current or not.
    #[prost(uint64, tag = "8")]
    pub copies: u64,
    /// The size of these copies, without recent writes.
    #[prost(uint64, tag = "9")]
    pub bytes: u64,
    /// The copies that are out of date, or wait to be destroyed.
    #[prost(uint64, tag = "10")]
    pub stale_copies: u64,
    /// A number that the stores on one machine share; 0 if it is not known, or in a local cluster.
    #[prost(fixed64, tag = "11")]
    pub machine: u64,
}

impl StoreStatus {
    #[doc(hidden)]
    pub fn store(&self) -> StoreNumber {
        StoreNumber::of(base::NodeId(self.node), DiskNumber::of_field(self.disk))
    }
}

/// The progress and the bounds of rebuilding.
#[derive(Clone, Copy, PartialEq, prost::Message)]
#[non_exhaustive]
pub struct RebuildStatus {
    /// The size of the copies that have to be made, without those of stores that are expected back.
    #[prost(uint64, tag = "1")]
    pub bytes_left: u64,
    /// The mean rate in the last half minute; 0 while nothing is copied.
    #[prost(uint64, tag = "2")]
    pub bytes_per_second: u64,
    /// The bound for each store, in MiB per second.
    #[prost(uint32, tag = "3")]
    pub store_mib_s: u32,
    /// The bound for the whole cluster, if the operator has set one.
    #[prost(uint32, optional, tag = "4")]
    pub cluster_mib_s: Option<u32>,
}

impl RebuildStatus {
    /// How long the rest takes at the present rate.
    pub fn seconds_left(&self) -> Option<u64> {
        (self.bytes_per_second > 0).then(|| self.bytes_left.div_ceil(self.bytes_per_second))
    }
}

impl Health {
    /// Whether the leader runs a release that has one store for each node and no index of their objects.
    pub fn is_from_older_leader(&self) -> bool {
        self.rebuild.is_none()
    }

    /// Derives the health from a survey, for a daemon that is too old to give a verdict.
    pub fn of_older_build(
        SurveyFindings { files, degraded, unavailable, problems, .. }: SurveyFindings,
        has_metadata_copies: bool,
    ) -> Health {
        let mut health = Health { files, degraded, unavailable, problems, ..Health::default() };
        health.explain_counts(has_metadata_copies, &[]);
        let what = "this node's data daemon, or the metadata's leader, runs an older build";
        health.add(
            HealthProblemKind::OldFormat,
            0,
            what.into(),
            "upgrade all nodes, and run `ssi node reload` on each",
        );
        health
    }

    /// The worst of the causes.
    pub fn verdict(&self) -> HealthLevel {
        self.causes.iter().map(|cause| cause.kind().verdict()).max().unwrap_or(HealthLevel::Ok)
    }

    /// Adds a cause about `node`, or about none if that is 0.
    pub fn add(&mut self, kind: HealthProblemKind, node: u32, what: String, remedy: impl Into<String>) {
        self.add_problem(HealthProblem { kind: kind.into(), node, disk: None, what, remedy: remedy.into() });
    }

    pub(crate) fn add_problem(&mut self, problem: HealthProblem) {
        self.causes.push(problem);
        self.causes.sort_by_key(|cause| std::cmp::Reverse(cause.kind().verdict()));
    }

    /// Adds the causes that follow from the numbers. The `refusing` nodes run, but cannot take the metadata.
    pub(crate) fn explain_counts(&mut self, has_metadata_copies: bool, refusing: &[base::NodeId]) {
        let Health { unavailable, damaged, degraded, .. } = *self;
        if unavailable > 0 {
            let what = format!("{unavailable} file(s) have data of which no copy is in service");
            self.add(
                HealthProblemKind::Unavailable,
                0,
                what,
                "bring back the stores that are out of service",
            );
        }
        if damaged > 0 {
            let what = format!("{damaged} file(s) are damaged, and no copy can repair them");
            let remedy = "`ssi fs check --repair` names them, and any older copies that can be used. If a store was \
                rolled back, put the newer one back; otherwise restore them from a backup, or remove them";
            self.add(HealthProblemKind::Damaged, 0, what, remedy);
        }
        if degraded > 0 {
            let remedy =
                "keep the other nodes running; `ssi fs status --wait` returns when the copies are rebuilt";
            self.add(HealthProblemKind::Degraded, 0, format!("{degraded} file(s) lack a copy"), remedy);
        }
        if !has_metadata_copies {
            let remedy = match &*Vec::from_iter(refusing.iter().map(|node| node.0.to_string())).join(" ") {
                "" => "bring back its nodes, or remove them with `ssi rmnode`; a new member copies it by itself. For a node that is UP, `ssi fs stats` there says what is wrong".into(),
                nodes => format!("`ssi fs stats` on node(s) {nodes} says why the copy there is out of service. \
                    If it is lost for good, as after `ssi fs restore`, run `ssi fs replace {nodes}`"),
            };
            self.add(HealthProblemKind::MetadataDegraded, 0, "the metadata lacks a copy".into(), remedy);
        }
    }

    pub(crate) fn add_slow(&mut self, node: u32, slow: &[crate::rpc::SlowRequest]) {
        self.slow_requests += slow.len() as u64;
        if let Some(longest) = slow.iter().map(|request| request.seconds).max() {
            let causes = Vec::from_iter(BTreeSet::from_iter(slow.iter().map(|request| &*request.waits_for)));
            let what = format!(
                "requests on node {node} have waited for up to {longest} s, for {}",
                causes.join("; for ")
            );
            self.add(
                HealthProblemKind::SlowRequests,
                node,
                what,
                "that node's ssid-data.log names the files; look at what they wait for",
            );
        }
    }
}

/// The severity of a health problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum HealthLevel {
    /// Nothing is wrong.
    Ok,
    /// Everything has its copies and is served, but something needs attention.
    Warning,
    /// Data lacks copies, or programs wait for it.
    Error,
}

/// One problem that lowers the health verdict.
#[derive(Clone, PartialEq, prost::Message)]
#[non_exhaustive]
pub struct HealthProblem {
    /// The kind of problem.
    #[prost(enumeration = "HealthProblemKind", tag = "1")]
    pub kind: i32,
    /// The node that it is about, or 0.
    #[prost(uint32, tag = "2")]
    pub node: u32,
    /// A description for the operator.
    #[prost(string, tag = "3")]
    pub what: String,
    /// What an operator can do.
    #[prost(string, tag = "4")]
    pub remedy: String,
    /// The node's disk, if it is about one.
    #[prost(uint32, optional, tag = "5")]
    pub disk: Option<u32>,
}

/// The kinds of [`HealthProblem`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum HealthProblemKind {
    /// The metadata server does not answer, so nothing else is known.
    NoMetadata = 0,
    /// The metadata lacks a copy.
    MetadataDegraded = 1,
    /// Some readable files have fewer copies in service than they should.
    Degraded = 2,
    /// Some files have data of which no copy is in service.
    Unavailable = 3,
    /// Some files have damage that could not be repaired.
    Damaged = 4,
    /// Some requests have waited for more than 30 s.
    SlowRequests = 5,
    /// A store has returned with older contents, and its copies are being checked.
    RolledBack = 6,
    /// A store is out of service.
    StoreOut = 7,
    /// An object store or a metadata store is nearly full.
    LowSpace = 8,
    /// The newest format waits for nodes that run an older build.
    OldFormat = 9,
    /// A node's clock differs from the others', and so do the times of the files that it writes.
    ClockOffset = 10,
    /// The metadata was restored from a dump. Nothing is served until it has been compared with all stores.
    Restoring = 11,
}

impl HealthProblemKind {
    /// All kinds.
    pub fn all() -> impl Iterator<Item = HealthProblemKind> {
        (0..).map_while(|number| HealthProblemKind::try_from(number).ok())
    }

    /// The verdict that a cause of this kind leads to.
    pub fn verdict(self) -> HealthLevel {
        match self {
            HealthProblemKind::StoreOut
            | HealthProblemKind::LowSpace
            | HealthProblemKind::OldFormat
            | HealthProblemKind::ClockOffset => HealthLevel::Warning,
            _ => HealthLevel::Error,
        }
    }
}

/// A node that has the only copy in service of some files.
#[derive(Clone, Copy, PartialEq, prost::Message)]
#[non_exhaustive]
pub struct SoleCopies {
    /// The node's id.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The files that would be unavailable without it.
    #[prost(uint64, tag = "2")]
    pub files: u64,
}

/// The background scrub, which reads and repairs all copies at the rebuild rate.
#[derive(Clone, Copy, PartialEq, prost::Message)]
#[non_exhaustive]
pub struct ScrubStatus {
    /// Seconds from the start of one scrub to the start of the next; 0: never.
    #[prost(uint64, tag = "1")]
    pub interval_s: u64,
    /// A scrub is under way.
    #[prost(bool, tag = "2")]
    pub is_running: bool,
    /// When the last scrub ended, in seconds since 1970; 0 if none has.
    #[prost(uint64, tag = "3")]
    pub finished_s: u64,
}

/// One step of [`crate::Client::rebalance`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
#[non_exhaustive]
pub struct RebalanceProgress {
    /// The inode at which the next step starts; absent at the end.
    #[prost(uint64, optional, tag = "1")]
    pub next: Option<u64>,
    /// Inodes looked at.
    #[prost(uint64, tag = "2")]
    pub inodes: u64,
    /// Copies that were moved.
    #[prost(uint64, tag = "3")]
    pub moved: u64,
    /// The size of the moved copies.
    #[prost(uint64, tag = "4")]
    pub bytes: u64,
    /// Copies that could not be moved. The leader's log says why.
    #[prost(uint64, tag = "5")]
    pub failed: u64,
}
