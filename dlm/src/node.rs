//! The pure state machine of one node: its local lock table, its directory partitions, and the resource trees that it masters.
//!
//! ```text
//!  Event::User ------> local_table.rs    local owners compete with a proxy lock, which stands for the rest of the cluster
//!                        |  ^
//!               Lookup,  |  |  Granted, Callback            all messages, including those to this node, go through `send`
//!               Ask,Drop v  |
//!  Event::Message --> directory.rs --Forward--> master.rs   the master table, whose lock owners are nodes
//!  Event::View -----> recovery.rs
//! ```
//!
//! Invariants: a cached lock's mode is never stronger at its holder than at its master, because it is lowered at the holder first
//! and raised at the master first. The holders that survive a failure are therefore compatible. A tree has one master per era.

mod cached_locks;
mod canary;
mod cluster;
mod detector;
mod directory;
mod envelopes;
#[cfg(test)]
pub(crate) mod fingerprint;
mod idle;
mod local_table;
mod master;
mod recovery;
mod remaster;
mod request_counts;
mod restart;
mod scoped;
mod small_map;
mod sorted_hash_map;
mod transferred;
mod trees;
mod trylocks;
mod value_journal;
mod values;
mod withdrawal;

pub use canary::CanaryBug;
pub use cluster::{Member, MemberState, PARTITIONS, partition};
pub(crate) use detector::AT_MASTER;
pub use request_counts::RemasterPolicy;
pub use value_journal::{JOURNAL_ENTRIES_MAX, JournalEntry};

#[doc(hidden)]
pub use crate::compat::node::*;

use crate::error::Error;
use crate::event::{self, LockId, Lockspace};
use crate::message::{Envelope, Key};
use crate::table::{Table, first_token};
use base::{Epoch, Incarnation, NodeId, Time};
use cached_locks::CachedLock;
use cluster::Cluster;
use detector::DeadlockDetector;
use directory::Directory;
use idle::IdleList;
use master::{MasterResource, MasterTreeState};
use recovery::Recovery;
use remaster::TreeTransfer;
use restart::RestartState;
use scoped::{DeferredUnlock, ScopedLock};
use sorted_hash_map::{ResourceMap, SortedHashMap};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use trylocks::ParkedDeadlines;
use value_journal::ValueJournal;

/// Settings of a node's lock manager.
#[derive(Clone, Debug)]
pub struct Config {
    /// The local node's id.
    pub node: NodeId,
    /// The incarnation of this run of the daemon.
    pub life: Incarnation,
    /// Settings of the local table and the master table.
    pub table: event::Config,
    /// Maximum number of idle cached locks.
    pub tokens_idle_max: usize,
    /// Maximum number of empty resource trees that stay mastered here.
    pub trees_idle_max: usize,
    /// Lockspaces that guard shared storage, in addition to those whose id has the guard bit ([`Lockspace::guards`]).
    pub guarded: BTreeSet<Lockspace>,
    /// How long after being declared DOWN a node may still access storage.
    pub lease: Duration,
    /// When a resource tree moves to another master.
    pub remaster: RemasterPolicy,
}

/// An input to a node's state machine.
#[derive(Clone, Debug)]
pub enum Event {
    /// A new membership view. Views must be applied in order, with none skipped; [`crate::Handle::follow`] knows the exceptions.
    View {
        /// The view's epoch.
        epoch: Epoch,
        /// The view's members.
        members: Vec<Member>,
    },
    /// A message from a peer.
    Message(Envelope),
    /// An operation of a lock owner on this node.
    User(event::Event),
    /// A timer tick.
    Tick,
    /// A tick while the node has no lease and may grant nothing: local waits still time out.
    Expire,
}

/// An output of a node's state machine.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Send a message to a peer.
    Send {
        /// The receiver.
        to: NodeId,
        /// The message.
        envelope: Envelope,
    },
    /// Deliver an effect to a local lock owner.
    User(event::Effect),
}

/// The lock manager state of one node.
#[derive(Clone, Debug)]
pub struct Node {
    config: Config,
    now: Time,
    cluster: Cluster,
    users: Table,
    cached_locks: ResourceMap<CachedLock>,
    last_proxy: u64,
    last_tag: u64,
    last_fetch: u64,
    idle: IdleList,
    last_idle: u64,
    scoped: BTreeMap<LockId, ScopedLock>,
    deferred_unlocks: BTreeMap<LockId, DeferredUnlock>,
    scoped_by_tag: BTreeMap<u64, LockId>,
    scoped_by_master_id: BTreeMap<(NodeId, LockId), LockId>,
    scoped_deadlines: BTreeSet<(Time, LockId)>,
    trylocks: ParkedDeadlines,
    master_hints: SortedHashMap<Key, NodeId>,
    directory: Directory,
    trees: SortedHashMap<Key, MasterTreeState>,
    master_resources: ResourceMap<MasterResource>,
    master_table: Table,
    node_lock_keys: SortedHashMap<LockId, Key>,
    scoped_locks: SortedHashMap<LockId, (Key, NodeId, LockId)>,
    empty_trees: IdleList,
    incoming_trees: BTreeMap<(NodeId, Key), TreeTransfer>,
    trees_taken: u64,
    recovery: Recovery,
    restart: RestartState,
    notes: ValueJournal,
    /// Messages from this node to itself. `early` holds messages from future membership eras.
    inbox: VecDeque<Envelope>,
    early: Vec<Envelope>,
    out: Vec<Effect>,
    detector: DeadlockDetector,
    canary: CanaryBug,
    /// A reusable buffer for the local table's effects.
    scratch: Vec<event::Effect>,
    /// A reusable buffer for the master table's effects.
    master_scratch: Vec<event::Effect>,
}

impl Node {
    /// Creates an empty node, which serves requests after its first view.
    ///
    /// # Errors
    /// [`Error::Limit`]: see [`Table::new`].
    pub fn new(config: Config) -> Result<Node, Error> {
        let seed = config.table.seed;
        Ok(Node {
            users: Table::new(config.table)?,
            // In the master table one owner is a whole node, so lift the per-owner limit.
            master_table: Table::new(event::Config {
                locks_per_owner: config.table.locks_max,
                ..config.table
            })?,
            now: Time::default(),
            cluster: Cluster::default(),
            cached_locks: ResourceMap::new(seed),
            config,
            last_proxy: 0,
            last_tag: 0,
            last_fetch: 0,
            idle: IdleList::default(),
            last_idle: 0,
            scoped: BTreeMap::new(),
            deferred_unlocks: BTreeMap::new(),
            scoped_by_tag: BTreeMap::new(),
            scoped_by_master_id: BTreeMap::new(),
            scoped_deadlines: BTreeSet::new(),
            trylocks: ParkedDeadlines::default(),
            master_hints: SortedHashMap::new(seed),
            directory: Directory::new(seed),
            trees: SortedHashMap::new(seed),
            master_resources: ResourceMap::new(seed),
            node_lock_keys: SortedHashMap::new(seed),
            scoped_locks: SortedHashMap::new(seed),
            empty_trees: IdleList::default(),
            incoming_trees: BTreeMap::new(),
            trees_taken: 0,
            recovery: Recovery::default(),
            restart: RestartState::default(),
            notes: ValueJournal::default(),
            inbox: VecDeque::new(),
            early: Vec::new(),
            out: Vec::new(),
            detector: DeadlockDetector::default(),
            canary: CanaryBug::None,
            scratch: Vec::new(),
            master_scratch: Vec::new(),
        })
    }

    /// Applies one event and appends the resulting effects to `effects`, in order.
    pub fn handle(&mut self, now: Time, event: Event, effects: &mut Vec<Effect>) {
        self.now = now;
        match event {
            Event::View { epoch, members } => self.on_view(epoch, members),
            Event::Message(envelope) => self.receive(envelope),
            Event::User(event) => self.on_local_event(event),
            Event::Tick => self.tick(),
            Event::Expire => self.expire(),
        }
        while let Some(envelope) = self.inbox.pop_front() {
            self.receive(envelope);
        }
        effects.append(&mut self.out);
    }

    /// When the next [`Event::Tick`] is due.
    pub fn next_deadline(&self) -> Option<Time> {
        let held = self.recovery.next_lease_expiry();
        let look_at = self.detector.check_at();
        let tables = [self.users.next_deadline(), self.master_table.next_deadline()];
        tables
            .into_iter()
            .chain([held, look_at, self.next_expiry(), self.trylocks.expired_at])
            .flatten()
            .min()
    }

    /// The resource trees that this node is master of.
    pub fn mastered(&self) -> impl Iterator<Item = Key> + '_ {
        self.trees.keys_where(|_, tree| !tree.is_releasing && tree.transferred.is_none()).into_iter()
    }

    /// This node's current era: the last epoch in which an incarnation began or ended.
    pub fn era(&self) -> Epoch {
        self.cluster.era()
    }

    /// The directory node of a resource tree.
    pub fn directory_of(&self, key: &Key) -> Option<NodeId> {
        self.cluster.owner(partition(key))
    }

    /// The incarnation of a live node in the current view. Messages to the node are for that incarnation only.
    pub fn life_of(&self, node: NodeId) -> Option<Incarnation> {
        self.cluster.incarnation(node)
    }

    /// The live nodes in the current view.
    pub fn live(&self) -> Vec<NodeId> {
        self.cluster.live()
    }

    /// The longest time that a trylock waits for other nodes.
    pub(crate) fn try_within(&self) -> Duration {
        self.config.table.try_within
    }

    /// The local table: local owners' locks, and the proxy locks, whose owners are on node 0.
    pub fn users(&self) -> &Table {
        &self.users
    }

    /// Dumps this node's state for a resource, to debug a stuck wait.
    pub fn describe(&self, key: &Key) -> String {
        let users = self.users.locks().filter(|lock| self.users.key_of(lock.lock) == Some(*key));
        format!(
            "token {:?}\nscoped {:?}\ntree {:?}\nspot {:?}\nusers {:#?}\nentry {:?}, lost {}",
            self.cached_locks.get(key),
            self.scoped_of(key),
            self.trees.get(&key.root()),
            self.master_resources.get(key),
            users.collect::<Vec<_>>(),
            self.directory.entries.get(&key.root()),
            self.recovery.lost.contains(&key.root()),
        )
    }

    /// True if the locks of this lockspace guard shared storage.
    fn guards(&self, lockspace: Lockspace) -> bool {
        lockspace.guards() || self.config.guarded.contains(&lockspace)
    }

    fn me(&self) -> NodeId {
        self.config.node
    }

    fn tick(&mut self) {
        let mut effects = Vec::new();
        let has_expired = self.trylocks.expired_at.take().is_some();
        self.users.handle(self.now, event::Event::Tick, &mut effects);
        if has_expired || !effects.is_empty() {
            self.deliver_local_effects(effects);
            self.reconcile_all();
        }
        self.scoped_tick();
        self.refuse_expired();
        self.apply_at_master(event::Event::Tick);
        self.resume_guarded();
        self.check_long_waits();
    }

    fn raise_token_floor(&mut self, token: u64) {
        let mut none = Vec::new();
        self.users.handle(self.now, event::Event::Floor(token), &mut none);
        self.master_table.handle(self.now, event::Event::Floor(token), &mut none);
    }

    fn enter_era(&mut self, era: Epoch) {
        self.detector.forget_search();
        self.raise_token_floor(first_token(era));
    }
}
