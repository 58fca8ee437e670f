//! The leader's picture of all object stores: which serve, which are expected back, and which take new objects.

mod calls;
mod pages;
mod plan;
mod reports;
mod throttle;

pub use calls::{CopyObservation, StoreReplies};
pub use pages::{PAGE_PATIENCE, by_store};
pub use plan::{RebuildAction, StoreHealth, StoreStates};
pub use reports::{headroom, is_full};
pub use throttle::WEIGHT_MAX;

use super::leader::{Leader, LeaderStore};
use crate::model::{Error, NodeRecord, Racks, StoreNumber, Topology, distinct_nodes};
use crate::namespace::Namespace;
use crate::namespace::file_groups::FileGroup;
use crate::rpc::StoreState;
use crate::rpc::health::StoreStatus;
use membership::View;
use parking_lot::Mutex;
use reports::NodeReports;
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use throttle::Throttle;
use tokio::time::Instant;

fn state_of(record: &NodeRecord, view: &View, store: StoreNumber) -> StoreState {
    match view.node(store.node()).filter(|row| row.is_alive() && row.incarnation == record.registered) {
        _ if record.store == 0 && record.registered != 0 && !record.has_failed => StoreState::None,
        None => StoreState::Down,
        Some(_) if record.has_failed => StoreState::Failed,
        Some(_) => StoreState::Up,
    }
}

/// Whether the operator has given the store up: removed its node, or drained it and taken it out of the configuration.
fn is_removed(namespace: &Namespace<LeaderStore>, view: &View, store: StoreNumber) -> bool {
    view.node(store.node()).is_none()
        || (namespace.store_record(store).is_unlisted && namespace.is_draining(store))
}

pub struct Stores {
    leader: Arc<Leader>,
    /// Since when stores have been out of service, as far as this leader knows.
    away: Mutex<HashMap<StoreNumber, Instant>>,
    latest: Mutex<Arc<StoreStates>>,
    reports: Mutex<BTreeMap<StoreNumber, NodeReports>>,
    throttle: Throttle,
}

impl Stores {
    pub fn new(leader: Arc<Leader>) -> Stores {
        let (away, latest, reports, throttle) = Default::default();
        Stores { leader, away, latest, reports, throttle }
    }

    /// The result of the last [`Stores::states`], which is at most a second old. It is good enough for
    /// planning.
    pub fn latest(&self) -> Arc<StoreStates> {
        self.latest.lock().clone()
    }

    /// The store's health, and for how long it has been out of service.
    fn health(
        &self,
        namespace: &Namespace<LeaderStore>,
        view: &View,
        store: StoreNumber,
    ) -> (StoreHealth, Duration) {
        let is_draining = namespace.is_draining(store);
        if state_of(&namespace.store_record(store), view, store) == StoreState::Up {
            self.away.lock().remove(&store);
            return (if is_draining { StoreHealth::Draining } else { StoreHealth::Good }, Duration::ZERO);
        }
        let away = self.away.lock().entry(store).or_insert_with(Instant::now).elapsed();
        let is_lost = away.as_secs() >= namespace.index.settings.rebuild_delay_s().into() || is_draining;
        (if is_lost { StoreHealth::Lost } else { StoreHealth::Away }, away)
    }

    pub fn is_up(&self, store: StoreNumber) -> bool {
        let record = self.leader.store_record(store).unwrap_or_default();
        state_of(&record, &self.leader.peers.view(), store) == StoreState::Up
    }

    pub fn is_removed(&self, store: StoreNumber) -> Result<bool, Error> {
        self.leader.namespace(|namespace| Ok(self.is_removed_in(namespace, store)))
    }

    pub fn is_removed_in(&self, namespace: &Namespace<LeaderStore>, store: StoreNumber) -> bool {
        is_removed(namespace, &self.leader.peers.view(), store)
    }

    /// The states of all stores, now.
    pub fn states(&self) -> Result<Arc<StoreStates>, Error> {
        let view = self.leader.peers.view();
        self.leader.namespace(|namespace| {
            let (mut states, mut spaces) = (StoreStates::default(), BTreeMap::new());
            let firsts = view.nodes.iter().map(|row| StoreNumber::first_of(row.node_id()));
            for store in firsts.chain(namespace.index.stores.keys().copied()) {
                if is_removed(namespace, &view, store) {
                    continue;
                }
                states.health.insert(store, self.health(namespace, &view, store).0);
                if namespace.store_record(store).accepts_objects && !namespace.is_draining(store) {
                    spaces.insert(store, self.space(store));
                }
                states.full.extend(self.is_full(store).then_some(store));
            }
            let serving = states.health.keys().filter(|store| states.serves(**store));
            states.runs =
                Arc::new(serving.map(|store| (*store, namespace.store_record(*store).run)).collect());
            states.nodes = distinct_nodes(spaces.keys().copied());
            states.eligible = Topology::new(&spaces, Racks::of(&view));
            let mut latest = self.latest.lock();
            *latest = Arc::new(states);
            Ok(latest.clone())
        })
    }

    /// Whether I/O should wait for this store. One that does not open, or whose disk keeps failing, is not worth it.
    pub fn is_expected_in(&self, namespace: &Namespace<LeaderStore>, store: StoreNumber) -> bool {
        let view = self.leader.peers.view();

        let record = namespace.store_record(store);
        // A drain has the copies rebuilt at once, but the store is as likely to return as any other.
        let delay_s = namespace.index.settings.rebuild_delay_s().into();
        match (!is_removed(namespace, &view, store)).then(|| self.health(namespace, &view, store)) {
            None => false,
            Some((StoreHealth::Lost, away)) if away.as_secs() >= delay_s => false,
            Some((_, away)) if state_of(&record, &view, store) == StoreState::Failed => {
                record.is_stalled || (record.has_lost_writes && away < self.leader.peers.hang_limit())
            }
            Some(_) => true,
        }
    }

    /// New objects go to the stores that work and have room; if those are too few for their copies, to the least full
    /// too.
    pub fn choose_servers(&self) -> Result<(), Error> {
        self.weigh_stores()?;
        self.leader.due.repairs.wake();
        Ok(())
    }

    pub fn weigh_stores(&self) -> Result<(), Error> {
        let states = self.states()?;
        self.leader.namespace(|namespace| {
            let mut stores: Vec<_> =
                states.eligible.stores().filter(|store| self.leader.peers.is_alive(store.node())).collect();
            // A file gets a layout even while no store works.
            if stores.iter().any(|store| !namespace.store_record(*store).has_failed) {
                stores.retain(|store| !namespace.store_record(*store).has_failed);
            }
            let (mut chosen, mut full): (Vec<_>, Vec<_>) =
                stores.into_iter().partition(|store| !states.full.contains(store));
            full.sort_by_key(|store| Reverse(self.space(*store).map(|space| space.available)));
            for store in full {
                let is_needed = distinct_nodes(chosen.iter().copied())
                    < namespace.index.settings.copies() as usize
                    && chosen.iter().all(|other| other.node() != store.node());
                chosen.extend(is_needed.then_some(store));
            }
            let spaces = chosen.into_iter().map(|store| (store, self.space(store))).collect();
            namespace.set_topology(Topology::new(&spaces, states.eligible.racks.clone()));
            Ok(())
        })
    }

    /// Applies the membership view: new objects go to live nodes, and ended nodes lose their file locks.
    pub fn apply_view(&self) -> Result<(), Error> {
        self.choose_servers()?;
        self.leader.forget_ended_nodes()
    }

    /// All stores, except those that have left their node's configuration and have no copies.
    pub fn store_statuses(&self) -> Result<Vec<StoreStatus>, Error> {
        let view = self.leader.peers.view();
        let mut stores = self.leader.namespace(|namespace| {
            let firsts = view.nodes.iter().map(|row| StoreNumber::first_of(row.node_id()));
            let known =
                namespace.index.stores.keys().copied().filter(|store| view.node(store.node()).is_some());
            let status = |store: StoreNumber| {
                let listed = namespace.counters_of(FileGroup::OnStore(store));
                let is_gone =
                    namespace.store_record(store).is_unlisted && listed.files == 0 && namespace.is_indexed();
                let report = self.last_report(store).unwrap_or_default();
                (!is_gone).then(|| StoreStatus {
                    node: store.node().0,
                    disk: store.disk().0.into(),
                    directory: report.directory,
                    state: state_of(&namespace.store_record(store), &view, store).into(),
                    draining: namespace.is_draining(store),
                    files: listed.files,
                    node_files: namespace.counters_of(FileGroup::OnNode(store.node())).files,
                    copies: listed.copies,
                    bytes: listed.bytes,
                    stale_copies: namespace.counters_of(FileGroup::Stale(store)).copies,
                    machine: report.machine,
                })
            };
            Ok(Vec::from_iter(
                std::collections::BTreeSet::from_iter(firsts.chain(known)).into_iter().filter_map(status),
            ))
        })?;
        stores.retain(|status| status.state() != StoreState::None);
        stores.sort_by_key(|status| (status.node, status.disk));
        Ok(stores)
    }
}
