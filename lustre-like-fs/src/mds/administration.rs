//! The operator's requests: settings, drains, and the overview of the nodes.

mod health;

use super::audit::Audit;
use super::leader::Leader;
use super::rebuild::Rebuilder;
use super::scrubber::Scrubber;
use super::stores::Stores;
use crate::model::{Error, StorageSettings, StoreNumber, record};
use crate::namespace::Batch;
use crate::rpc::admin::{Call, MetadataRole, NodeStatus, Overview, Request, Response};
use crate::rpc::{
    DISKS_FORMAT, MetadataResponse, Settings, StorageChanges, StoreState, StoresCall, StoresRequest,
};
use base::NodeId;
use prost::Message;
use rustix::io::Errno;
use std::sync::Arc;
use std::time::Duration;

/// How long a change of the settings waits for a client that hangs. What that client places by the old settings is
/// moved or copied when its file is confirmed.
const CLIENTS_WAIT: Duration = Duration::from_secs(2);

pub struct Administration {
    leader: Arc<Leader>,
    stores: Arc<Stores>,
    scrubber: Arc<Scrubber>,
    rebuilder: Arc<Rebuilder>,
    audit: Arc<Audit>,
    /// Held while a request goes on with the scan of an outage.
    counting: tokio::sync::Mutex<()>,
}

impl Administration {
    pub fn new(
        leader: Arc<Leader>,
        stores: Arc<Stores>,
        scrubber: Arc<Scrubber>,
        rebuilder: Arc<Rebuilder>,
        audit: Arc<Audit>,
    ) -> Administration {
        Administration { leader, stores, scrubber, rebuilder, audit, counting: Default::default() }
    }

    pub async fn administer(&self, request: Request) -> Result<Response, Error> {
        match request.call.ok_or(Errno::NOSYS)? {
            Call::Overview(()) => return Ok(Response { overview: self.overview()?, ..Response::default() }),
            Call::Configure(changes) => self.configure(&changes)?,
            Call::Drain(node) => self.drain_node(NodeId(node), true).await?,
            Call::Undrain(node) => self.drain_node(NodeId(node), false).await?,
            Call::Survey(survey) => {
                let findings = self.scrubber.survey(survey, None).await?;
                return Ok(Response { findings, ..Response::default() });
            }
        }
        self.reconsider().await?;
        Ok(Response { overview: self.overview()?, ..Response::default() })
    }

    pub async fn administer_stores(&self, request: StoresRequest) -> Result<MetadataResponse, Error> {
        let mut response = MetadataResponse::default();
        match request.call.ok_or(Errno::NOSYS)? {
            StoresCall::Health(()) => response.health = Some(self.health(false).await?.into()),
            StoresCall::Survey(survey) => {
                let stores = survey.stores.into_iter().map(StoreNumber).collect();
                let findings = self.scrubber.survey(survey.request, Some(stores)).await?;
                response.admin = Some(Response { findings, ..Response::default() });
            }
            StoresCall::UseCopy(survey) => {
                self.leader.require_format(crate::rpc::LIVES_FORMAT)?;
                (!self.audit.is_due()).then_some(()).ok_or(Errno::BUSY)?;
                let stores = Vec::from_iter(survey.stores.into_iter().map(StoreNumber));
                let findings = self.scrubber.use_copies(survey.request, &stores).await?;
                response.admin = Some(Response { findings, ..Response::default() });
            }
            StoresCall::Drain(store) => self.drain_store(StoreNumber(store), true).await?,
            StoresCall::Undrain(store) => self.drain_store(StoreNumber(store), false).await?,
            StoresCall::Configure(changes) => self.configure_storage(changes).await?,
        }
        Ok(response)
    }

    fn configure(&self, changes: &Settings) -> Result<(), Error> {
        self.leader.namespace(|namespace| {
            let settings = namespace.index.settings.with(changes).ok_or(Errno::INVAL)?;
            let mut storage = namespace.index.storage.clone();
            storage.is_rate_chosen |= changes.rebuild_mib_s.is_some();
            // Another default changes what nearly every file needs.
            let mut batch =
                namespace.rows_to_renew_index(namespace.index.store_index.reserved, settings.copies());
            batch.extend(rows_of(&settings, &storage));
            namespace.commit(batch)
        })?;
        self.leader.due.index_renewed.notify_one();
        Ok(())
    }

    async fn configure_storage(&self, changes: StorageChanges) -> Result<(), Error> {
        let view = self.leader.peers.view();
        self.leader.namespace(|namespace| {
            let (mut settings, mut storage) = (namespace.index.settings, namespace.index.storage.clone());
            storage.store_rebuild_mib_s = changes.store_rebuild_mib_s.or(storage.store_rebuild_mib_s);
            if changes.lifts_cluster_rate {
                (settings.rebuild_mib_s, storage.is_rate_chosen) = (None, false);
            }
            if let Some(list) = changes.metadata_nodes {
                let has_disk = |node: &u32| view.node(NodeId(*node)).is_some_and(|row| !row.is_diskless());
                list.nodes.iter().all(has_disk).then_some(()).ok_or(Errno::NOENT)?;
                storage.metadata_nodes = list.nodes;
            }
            (storage.store_rebuild_mib_s() > 0).then_some(()).ok_or(Errno::INVAL)?;
            namespace.commit(rows_of(&settings, &storage))
        })?;
        self.reconsider().await
    }

    async fn drain_node(&self, node: NodeId, draining: bool) -> Result<(), Error> {
        self.leader.peers.view().node(node).ok_or(Errno::NOENT)?;
        let (record, stores) =
            self.leader.namespace(|namespace| Ok((namespace.node(node), namespace.stores_of(node))))?;
        if draining && !record.draining {
            self.rebuilder.require_room_without(&stores).await?;
        }
        self.leader.update_store(StoreNumber::first_of(node), |record| record.draining = draining)
    }

    async fn drain_store(&self, store: StoreNumber, is_disk_draining: bool) -> Result<(), Error> {
        // An older leader would forget it.
        self.leader.require_format(DISKS_FORMAT)?;
        self.leader.peers.view().node(store.node()).ok_or(Errno::NOENT)?;
        let record = self.leader.index(|index| index.stores.get(&store).copied())?.ok_or(Errno::NOENT)?;
        if is_disk_draining && !record.is_disk_draining {
            self.rebuilder.require_room_without(&[store]).await?;
        }
        self.leader.update_store(store, |record| record.is_disk_draining = is_disk_draining)?;
        self.reconsider().await
    }

    /// Lets everything follow a change of the settings or a drain.
    async fn reconsider(&self) -> Result<(), Error> {
        self.leader.group.lock().is_complete = false;
        self.leader.due.servers_changed.notify_one();
        self.stores.apply_view()?;
        // Clients place objects themselves, by the settings of their last reply.
        let wait = base::limits::shrinkable(CLIENTS_WAIT, Duration::ZERO);
        let _ = tokio::time::timeout(wait, self.leader.flush_clients()).await;
        self.leader.due.repairs.add_all();
        Ok(())
    }

    pub fn overview(&self) -> Result<Overview, Error> {
        let (group, view, stores) =
            (self.leader.group.lock().clone(), self.leader.peers.view(), self.stores.store_statuses()?);
        let (settings, inodes) = self.leader.namespace(|namespace| {
            let settings = namespace.index.settings.with(&Settings::default()).unwrap_or_default();
            Ok((settings, namespace.change(0, |change| change.counters())?.inodes))
        })?;
        let status = |node: NodeId| {
            let role = match group.roles.get(&node) {
                _ if node == self.leader.peers.local() => MetadataRole::Leader,
                None => MetadataRole::None,
                Some(_) if !self.leader.peers.is_alive(node) => MetadataRole::Unreachable,
                Some(role) => *role,
            };
            let own = || stores.iter().filter(|store| store.node == node.0);
            // A node has the state of its worst store.
            let worst = [StoreState::Failed, StoreState::Down, StoreState::Up]
                .into_iter()
                .find(|state| own().any(|store| store.state() == *state));
            Ok(NodeStatus {
                node: node.0,
                metadata: role.into(),
                store: worst.unwrap_or(StoreState::None).into(),
                draining: self.leader.namespace(|namespace| Ok(namespace.node(node).draining))?,
                stale_copies: own().map(|store| store.stale_copies).sum(),
            })
        };
        let nodes = view.nodes.iter().map(|row| status(row.node_id())).collect::<Result<Vec<_>, Error>>()?;
        let has_metadata_copies = group.is_complete
            && group.epoch == view.epoch
            && nodes.iter().all(|node| node.metadata() != MetadataRole::Unreachable);
        let settled_epoch = if group.is_settled { group.epoch } else { 0 };
        Ok(Overview { settings, nodes, inodes, has_metadata_copies, settled_epoch })
    }
}

fn rows_of(settings: &Settings, storage: &StorageSettings) -> Batch {
    Batch::from([
        (record::SETTINGS.to_vec(), Some(settings.encode_to_vec())),
        (record::STORAGE_SETTINGS.to_vec(), Some(storage.encode_to_vec())),
    ])
}
