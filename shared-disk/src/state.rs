//! The replicated record of which machines are in which lockspaces.

use crate::error::Error;
use crate::lvm::claims::Claim;
use crate::wire::Feature;
use base::NodeId;
use membership::View;
use prost::Message;
use records::{Records, Transaction};
use std::collections::{BTreeMap, BTreeSet};

/// The record is never deleted, so that no late commit finds it absent again.
pub const KEY: &str = "shared-disk/state";
pub const HOSTS_MAX: usize = 32;
pub const SPACES_MAX: usize = 128;
pub const CLAIMS_MAX: usize = 4_096;

/// One boot of a node's machine.
#[derive(Clone, PartialEq, Message)]
pub struct Host {
    #[prost(uint32, tag = "1")]
    pub node: u32,
    #[prost(string, tag = "2")]
    pub boot_id: String,
    /// The incarnation that registered it.
    #[prost(uint64, tag = "3")]
    pub incarnation: u64,
    #[prost(string, tag = "4")]
    pub address: String,
    /// Unique to this registration.
    #[prost(uint64, tag = "5")]
    pub serial: u64,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct Member {
    /// Unique to this joining.
    #[prost(uint64, tag = "1")]
    pub serial: u64,
    /// The last generation for which its kernel has stopped.
    #[prost(uint64, tag = "2")]
    pub stopped: u64,
    /// A generation that its kernel has started. It is kept up to date only while [`Space::withdrawn`] has entries.
    #[prost(uint64, tag = "3")]
    pub started: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct Space {
    /// Grows with every change of the members.
    #[prost(uint64, tag = "1")]
    pub generation: u64,
    #[prost(btree_map = "uint32, message", tag = "2")]
    pub members: BTreeMap<u32, Member>,
    #[prost(message, repeated, tag = "3")]
    pub claims: Vec<Claim>,
    /// The nodes that have left after a disk error, each with the first generation without it. Their journals must be
    /// replayed. An entry ends when all members have started that generation, or a later one.
    #[prost(btree_map = "uint32, uint64", tag = "4")]
    pub withdrawn: BTreeMap<u32, u64>,
}

impl Space {
    pub fn is_acknowledged(&self) -> bool {
        self.members.values().all(|member| member.stopped == self.generation)
    }

    /// The members, and the nodes that have left claims behind.
    pub fn users(&self) -> BTreeSet<u32> {
        self.members.keys().copied().chain(self.claims.iter().map(|claim| claim.node)).collect()
    }
}

#[derive(Clone, PartialEq, Message)]
pub struct State {
    /// The last serial number or generation.
    #[prost(uint64, tag = "1")]
    counter: u64,
    #[prost(btree_map = "uint32, message", tag = "2")]
    pub hosts: BTreeMap<u32, Host>,
    #[prost(btree_map = "string, message", tag = "3")]
    pub spaces: BTreeMap<String, Space>,
}

pub fn feature_of(space: &str) -> Feature {
    if space.starts_with(crate::wire::LVM_PREFIX) { Feature::Lvm } else { Feature::Gfs2 }
}

/// A record's value; the default if it is absent.
pub fn decode<M: Message + Default>(records: &Records, key: &str) -> Result<M, Error> {
    let record = records.with_prefix(key).find(|record| record.key == key);
    Ok(M::decode(record.map(|record| record.value.clone()).unwrap_or_default())?)
}

impl State {
    pub fn of(records: &Records) -> Result<State, Error> {
        decode(records, KEY)
    }

    /// Stores this state in place of that in `seen`.
    pub fn replacing(&self, seen: &Records) -> Transaction {
        let mut transaction = Transaction::default();
        transaction.put(KEY, seen.version(KEY), self);
        transaction
    }

    pub fn spaces_of(&self, feature: Feature) -> impl Iterator<Item = (&String, &Space)> {
        self.spaces.iter().filter(move |(name, _)| feature_of(name) == feature)
    }

    pub fn member(&self, space: &str, node: NodeId) -> Option<&Member> {
        self.spaces.get(space)?.members.get(&node.0)
    }

    pub fn join(&mut self, name: &str, host: &Host) -> Result<(), Error> {
        if !self.hosts.contains_key(&host.node) && self.hosts.len() >= HOSTS_MAX
            || !self.spaces.contains_key(name) && self.spaces.len() >= SPACES_MAX
        {
            return Err(Error::Limit);
        }
        let serial = self.counter + 1;
        self.hosts.entry(host.node).or_insert_with(|| Host { serial, ..host.clone() });
        self.spaces
            .entry(name.into())
            .or_default()
            .members
            .insert(host.node, Member { serial, ..Member::default() });
        self.renew(name);
        Ok(())
    }

    pub fn leave(&mut self, name: &str, node: NodeId) {
        if self.spaces.get_mut(name).and_then(|space| space.members.remove(&node.0)).is_some() {
            self.renew(name);
        }
        self.drop_unused();
    }

    /// As [`State::leave`], for a member whose journal must be replayed although its machine still runs.
    pub fn withdraw(&mut self, name: &str, node: NodeId) {
        self.leave(name, node);
        if let Some(space) = self.spaces.get_mut(name) {
            space.withdrawn.insert(node.0, space.generation);
        }
    }

    /// Notes that a member's kernel has started a generation, and forgets the withdrawals that all kernels now know.
    pub fn note_start(&mut self, name: &str, node: NodeId, generation: u64) {
        let Some(Space { members, withdrawn, .. }) = self.spaces.get_mut(name) else { return };
        members.entry(node.0).and_modify(|member| member.started = generation);
        withdrawn.retain(|_, since| members.values().any(|member| member.started < *since));
    }

    /// Begins a new generation.
    pub fn renew(&mut self, name: &str) {
        self.counter += 1;
        self.spaces.entry(name.into()).and_modify(|space| space.generation = self.counter);
    }

    pub fn drop_unused(&mut self) {
        self.spaces.retain(|_, space| !space.members.is_empty() || !space.claims.is_empty());
    }

    /// Takes everything from a machine that can no longer write.
    pub fn expel(&mut self, node: NodeId) {
        self.hosts.remove(&node.0);
        self.spaces.values_mut().for_each(|space| space.claims.retain(|claim| claim.node != node.0));
        for name in Vec::from_iter(self.spaces.keys().cloned()) {
            // The next generation removes its connection, which replays its journal on every kernel.
            if self.spaces.get_mut(&name).and_then(|space| space.withdrawn.remove(&node.0)).is_some() {
                self.renew(&name);
            }
            self.leave(&name, node);
        }
    }

    /// Expels the earlier boot of `own`, and the machines that an agent has fenced. The view may be of any age. A watchdog does
    /// not count, because it spares a machine whose processes have ended.
    pub fn expel_dead(&mut self, own: &Host, view: &View) {
        let is_dead = |host: &&Host| {
            let fencing = view.node(NodeId(host.node)).and_then(|node| node.fencing.as_ref());
            host.node == own.node && host.boot_id != own.boot_id
                || fencing
                    .is_some_and(|last| last.done && last.by != "watchdog" && last.life >= host.incarnation)
        };
        for node in Vec::from_iter(self.hosts.values().filter(is_dead).map(|host| NodeId(host.node))) {
            self.expel(node);
        }
    }
}
