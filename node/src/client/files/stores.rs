//! Requests about single object stores.

use super::survey::{Progress, survey};
use super::{WAITING, explained, try_call};
use crate::Error;
use crate::error::FilesError;
use admin::SocketPaths;
use base::NodeId;
use lustre_like_fs::admin::{SurveyDepth, SurveyFindings, SurveyRequest};
use lustre_like_fs::health::{Health, StoreStatus};
use lustre_like_fs::local::{
    self as files, Call, CallError, DiskNumber, StoreNumber, StoreSpace, StoresCall, StoresRequest,
    StoresSurvey,
};
use std::fmt;
use std::path::Path;

/// All disks of a node, or one of them.
#[derive(Clone, Copy)]
pub struct StoreSelection {
    pub node: u32,
    pub disk: Option<DiskNumber>,
}

impl StoreSelection {
    /// The disk of `node` that has this number or directory.
    pub fn disk_of(health: &Health, node: u32, name: &str) -> Result<StoreSelection, Error> {
        let is_named = |store: &&StoreStatus| {
            name.parse() == Ok(store.disk)
                || (!name.is_empty() && Path::new(name) == Path::new(&store.directory))
        };
        match health.stores.iter().filter(|store| store.node == node).rfind(is_named) {
            Some(store) => Ok(StoreSelection { node, disk: Some(store.store().disk()) }),
            None if health.is_from_older_leader() && health.format != 0 => {
                Err(FilesError::OlderDaemon.into())
            }
            None => Err(FilesError::NoSuchDisk { node, disk: name.into() }.into()),
        }
    }

    pub fn store(self) -> Option<StoreNumber> {
        self.disk.map(|disk| StoreNumber::of(NodeId(self.node), disk))
    }

    pub fn contains(self, store: &StoreStatus) -> bool {
        store.node == self.node && self.store().is_none_or(|own| own == store.store())
    }

    /// Counts the files with data here, and those with no other copy in service.
    pub fn survey(self, sockets: &SocketPaths, health: &Health) -> Result<SurveyFindings, Error> {
        let stores = health.stores.iter().filter(|store| self.contains(store)).map(StoreStatus::store);
        survey_stores(sockets, health, stores.collect(), self.node)
    }
}

impl fmt::Display for StoreSelection {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.disk.iter().try_for_each(|disk| write!(out, "disk {disk} of "))?;
        write!(out, "node {}", self.node)
    }
}

pub fn request(call: StoresCall) -> Call {
    Call::Stores(StoresRequest { call: Some(call) })
}

/// Counts the files that have a copy in these stores. With older daemons it scans all files, and `node` stands for the
/// stores.
pub fn survey_stores(
    sockets: &SocketPaths,
    health: &Health,
    stores: Vec<StoreNumber>,
    node: u32,
) -> Result<SurveyFindings, Error> {
    if health.is_from_older_leader() {
        return survey(sockets, SurveyDepth::Count, node);
    }
    let (mut findings, mut progress, mut next) =
        (SurveyFindings::default(), Progress::start(), Some(Default::default()));
    let stores: Vec<u32> = stores.iter().map(|store| store.0).collect();
    while let Some(from) = next.filter(|_| !stores.is_empty()) {
        let step = SurveyRequest { from, depth: SurveyDepth::Count.into(), node, single: false };
        let step = request(StoresCall::Survey(StoresSurvey { request: step, stores: stores.clone() }));
        match try_call(sockets, step, WAITING)? {
            Err(CallError::Failed { errno: libc::ENOSYS, .. }) => {
                return survey(sockets, SurveyDepth::Count, node);
            }
            response => findings.add(response.map_err(explained)?.admin.findings),
        }
        progress.show(|| format!("{} files counted", findings.inodes));
        next = findings.next;
    }
    Ok(findings)
}

/// The space of each store; none from an older daemon.
pub fn spaces(sockets: &SocketPaths) -> Result<Vec<StoreSpace>, Error> {
    match files::call(&sockets.data_socket(), Call::Spaces(()), None) {
        Err(CallError::Failed { errno: libc::ENOSYS, .. }) => Ok(Vec::new()),
        response => Ok(response?.spaces),
    }
}
