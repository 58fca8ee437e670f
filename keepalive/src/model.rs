//! The records of services in the cluster's table.
//!
//! | key below `services/` | value | written by |
//! |---|---|---|
//! | `settings` | [`Settings`] | commands |
//! | `service/NAME` | [`Service`] | commands; the planner with each instance that it creates |
//! | `instance/NAME/NUMBER` | [`Instance`] | the planner; `move`; its node's agent |
//! | `node/ID` | [`Offer`] | that node's agent |

use crate::Definition;
use base::NodeId;
use prost::Message;
use records::{Record, Records, Transaction, Version};
use std::collections::BTreeMap;
use std::ops::Deref;

const SETTINGS: &str = "services/settings";
const SERVICES: &str = "services/service/";
const INSTANCES: &str = "services/instance/";
const OFFERS: &str = "services/node/";
pub const DEFAULT_LEVEL: &str = "default";
/// Starts the message of an instance that has ended, but whose volumes could not be written out or released.
pub const UNWRITTEN: &str = "its volumes were not unmounted cleanly";

/// The cluster's settings for services.
#[derive(Clone, PartialEq, Message)]
pub struct Settings {
    /// The current run level.
    #[prost(string, required, tag = "1", default = "default")]
    pub level: String,
    /// Ordinary users may define services.
    #[prost(bool, tag = "2")]
    pub allow_users: bool,
}

#[derive(Clone, PartialEq, Message)]
pub struct Service {
    #[prost(message, required, tag = "1")]
    pub definition: Definition,
    /// The owner.
    #[prost(uint32, tag = "2")]
    pub uid: u32,
    /// The owner's group, for an owner without an account.
    #[prost(uint32, tag = "3")]
    pub gid: u32,
    #[prost(bool, tag = "4")]
    pub is_stopped: bool,
    /// The record goes once its instances have ended.
    #[prost(bool, tag = "5")]
    pub is_removed: bool,
    /// Grows with each restart and each change of the program. Instances of earlier generations are replaced.
    #[prost(uint64, tag = "6")]
    pub generation: u64,
    /// The number of instances so far. Counting them here makes two planners that both create one conflict.
    #[prost(uint64, tag = "7")]
    pub launches: u64,
    /// Due times of the schedule up to this one are dealt with; seconds since 1970.
    #[prost(uint64, tag = "8")]
    pub handled_until: u64,
    /// The owner is not the administrator.
    #[prost(bool, tag = "9")]
    pub is_unprivileged: bool,
    /// A due time of the last period in which runs were skipped; seconds since 1970.
    #[prost(uint64, optional, tag = "10")]
    pub skipped_at: Option<u64>,
}

/// How far an instance has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum Phase {
    /// Its node has not started it yet.
    Pending = 0,
    /// Its processes run, but it is not ready.
    Starting = 1,
    /// It is ready.
    Running = 2,
    /// It has failed, and waits for its restart.
    Backoff = 3,
    /// Its processes are being ended.
    Stopping = 4,
    /// Its processes are gone for good.
    Ended = 5,
}

/// What a runner says about its instance.
#[derive(Clone, PartialEq, Message)]
pub struct Report {
    /// The phase.
    #[prost(enumeration = "Phase", tag = "1")]
    pub phase: i32,
    /// The main process; 0 if there is none, as with an agent.
    #[prost(uint32, tag = "2")]
    pub pid: u32,
    /// When the phase began, in seconds since 1970.
    #[prost(uint64, tag = "3")]
    pub since: u64,
    /// Restarts on this node.
    #[prost(uint32, tag = "4")]
    pub restarts: u32,
    /// Failures in a row, on any node.
    #[prost(uint32, tag = "5")]
    pub failures: u32,
    /// It keeps failing here, so another node should be tried.
    #[prost(bool, tag = "6")]
    pub is_stuck: bool,
    /// The last failure, or the result of a scheduled run.
    #[prost(string, tag = "7")]
    pub message: String,
}

/// A service on one incarnation of one node.
#[derive(Clone, PartialEq, Message)]
pub struct Instance {
    #[prost(uint32, tag = "1")]
    pub node: u32,
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    #[prost(uint64, tag = "3")]
    pub generation: u64,
    /// Never cleared, so a node that has seen it cannot be told to run the instance again.
    #[prost(bool, tag = "4")]
    pub must_stop: bool,
    /// The node to which it is to move.
    #[prost(uint32, optional, tag = "5")]
    pub target: Option<u32>,
    #[prost(message, required, tag = "6")]
    pub report: Report,
    /// When it stops even if the services after it have not; seconds since 1970.
    #[prost(uint64, optional, tag = "7")]
    pub stop_at: Option<u64>,
}

/// A node's offer to run services. Nodes of older releases make none.
#[derive(Clone, PartialEq, Message)]
pub struct Offer {
    #[prost(uint64, tag = "1")]
    pub incarnation: u64,
    /// `ssi node stop` waits for its services to stop.
    #[prost(bool, tag = "2")]
    pub is_leaving: bool,
    /// Its runners follow a [`crate::ServiceType`]. Those of older releases would ignore it.
    #[prost(bool, tag = "3")]
    pub knows_types: bool,
    /// `ssi cluster stop` waits for all nodes' services to stop. One record says so, or they would stop out of order.
    #[prost(bool, tag = "4")]
    pub halts_all: bool,
}

/// Names a service or an instance, and never another one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordId(pub u64);

/// A decoded record.
#[derive(Clone, Debug, Default)]
pub struct Stored<T> {
    key: String,
    version: Version,
    pub id: RecordId,
    value: T,
}

impl<T> Deref for Stored<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T: Message + Default + Clone> Stored<T> {
    fn absent(key: String) -> Stored<T> {
        Stored { key, ..Stored::default() }
    }

    fn decode(record: &Record) -> Stored<T> {
        let value = T::decode(record.value.clone()).expect("only this crate writes these records");
        let (version, id) = (Version(record.version), RecordId(record.created));
        Stored { key: record.key.clone(), version, id, value }
    }

    /// Writes the record with a change, on condition that it is still as it was read.
    pub fn update(&self, transaction: &mut Transaction, change: impl FnOnce(&mut T)) {
        let mut value = self.value.clone();
        change(&mut value);
        transaction.put(&self.key, self.version, &value);
    }

    pub fn require(&self, transaction: &mut Transaction) {
        transaction.require(&self.key, self.version);
    }

    pub fn delete(&self, transaction: &mut Transaction) {
        transaction.delete(&self.key, self.version);
    }
}

/// A service and its instances, oldest first.
#[derive(Clone, Debug)]
pub struct Entry {
    pub name: String,
    pub service: Stored<Service>,
    pub instances: Vec<Stored<Instance>>,
}

/// All records of services at one revision.
#[derive(Clone, Debug)]
pub struct State {
    pub revision: u64,
    pub settings: Stored<Settings>,
    pub entries: BTreeMap<String, Entry>,
    pub addresses: address::Reservations,
    offers: BTreeMap<NodeId, Stored<Offer>>,
}

impl State {
    pub fn decode(records: &Records) -> State {
        let entry = |record: &Record| {
            let name = record.key[SERVICES.len()..].to_owned();
            let prefix = format!("{INSTANCES}{name}/");
            let mut instances: Vec<Stored<Instance>> =
                records.with_prefix(&prefix).map(Stored::decode).collect();
            instances.sort_by_key(|instance| instance.id);
            (name.clone(), Entry { name, service: Stored::decode(record), instances })
        };
        let offer = |record: &Record| {
            Some((NodeId(record.key[OFFERS.len()..].parse().ok()?), Stored::decode(record)))
        };
        let settings = records.with_prefix(SETTINGS).next();
        State {
            revision: records.revision(),
            settings: settings.map_or_else(|| Stored::absent(SETTINGS.into()), Stored::decode),
            entries: records.with_prefix(SERVICES).map(entry).collect(),
            addresses: address::Reservations::decode(records),
            offers: records.with_prefix(OFFERS).filter_map(offer).collect(),
        }
    }

    /// The offer of a node's incarnation.
    pub fn offer(&self, node: NodeId, incarnation: u64) -> Option<&Offer> {
        self.offers.get(&node).map(Deref::deref).filter(|offer| offer.incarnation == incarnation)
    }

    pub fn put_offer(&self, transaction: &mut Transaction, node: NodeId, offer: &Offer) {
        let seen = self.offers.get(&node).map_or(Version::ABSENT, |stored| stored.version);
        transaction.put(&format!("{OFFERS}{node}"), seen, offer);
    }
}

pub fn create_service(transaction: &mut Transaction, name: &str, service: &Service) {
    transaction.put(&format!("{SERVICES}{name}"), Version::ABSENT, service);
}

pub fn create_instance(transaction: &mut Transaction, name: &str, number: u64, instance: &Instance) {
    transaction.put(&format!("{INSTANCES}{name}/{number}"), Version::ABSENT, instance);
}

/// What a node must do about one of its instances.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Duty {
    Run,
    /// Start nothing: the instance is outdated, and the planner stops it in its turn.
    Wait,
    Stop,
}

impl Entry {
    /// The duty of a node's incarnation; `None` if the instance is not its own, or has ended.
    pub fn duty(&self, instance: &Instance, node: NodeId, incarnation: u64) -> Option<Duty> {
        let is_own = instance.node == node.0 && instance.incarnation == incarnation;
        let duty = match (instance.must_stop, instance.generation == self.service.generation) {
            (true, _) => Duty::Stop,
            (false, true) => Duty::Run,
            (false, false) => Duty::Wait,
        };
        (is_own && instance.report.phase() != Phase::Ended).then_some(duty)
    }
}
