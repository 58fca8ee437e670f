//! A simulated machine: one node incarnation with its clock and users.
//!
//! Invariant: events for a paused machine wait in `held`, in order.

use super::{DEADLOCK_TIMEOUT, LEASE, SimEvent, World};
use crate::node::{Config, Member, MemberState, RemasterPolicy};
use crate::sim::users::{GUARDED, User};
use crate::{Key, Node};
use base::{Epoch, Incarnation, NodeId, Prng, Time};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// Maximum clock drift, in parts per million.
pub const DRIFT_MAX: u64 = 10_000;

/// A clock with a random offset and drift.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    offset: u64,
    /// The clock's rate, in millionths of real time.
    rate: u64,
}

impl Clock {
    pub fn new(prng: &mut Prng) -> Clock {
        Clock { offset: 1 + prng.below(1 << 40), rate: 1_000_000 - DRIFT_MAX + prng.below(2 * DRIFT_MAX) }
    }

    pub fn local_time(&self, now: Time) -> Time {
        Time(self.offset + (u128::from(now.0) * u128::from(self.rate) / 1_000_000) as u64)
    }

    /// A simulation time by which this clock reads at least `shown`.
    pub fn global_time(&self, shown: Time) -> Time {
        let length = u128::from(shown.0.saturating_sub(self.offset));
        Time((length * 1_000_000 / u128::from(self.rate)) as u64 + 2)
    }
}

pub struct Machine {
    pub node: Node,
    pub incarnation: Incarnation,
    pub clock: Clock,
    pub users: Vec<User>,
    pub runs: bool,
    /// A partition drops the messages to this machine.
    pub drops_incoming: bool,
    /// A partition drops the messages from this machine.
    pub drops_outgoing: bool,
    pub is_paused: bool,
    pub held: VecDeque<SimEvent>,
    pub next_tick: Option<Time>,
    pub epoch: Epoch,
    /// The daemon restarted, and its users hold locks from the previous run.
    pub resumes: bool,
    /// The value journal, kept for the next run.
    pub journal: BTreeMap<Key, [u8; 32]>,
}

impl Machine {
    /// True if users may start operations. After a restart the runtime admits none until reclaiming is over.
    pub fn may_act(&self) -> bool {
        !self.resumes || self.node.is_settled()
    }
}

impl World {
    /// A fresh lock manager core.
    pub(super) fn core(&self, node: NodeId, incarnation: Incarnation) -> Node {
        let (timeout, try_within) =
            (Duration::from_nanos(DEADLOCK_TIMEOUT), Duration::from_nanos(super::effects::TRY_WITHIN));
        let config = Config {
            node,
            life: incarnation,
            table: crate::Config { patience: timeout, try_within, ..crate::Config::default() },
            tokens_idle_max: self.plan.idle_max,
            trees_idle_max: self.plan.idle_max,
            guarded: BTreeSet::from([GUARDED]),
            lease: Duration::from_nanos(LEASE + LEASE * 3 * DRIFT_MAX / 1_000_000),
            remaster: RemasterPolicy {
                asks_min: 5,
                halved: Duration::from_nanos(8_000),
                watched: Duration::from_nanos(300),
                rests: Duration::from_nanos(2_000),
            },
        };
        let mut core = Node::new(config).unwrap();
        core.inject(self.plan.canary);
        core
    }

    /// Starts a node in a new incarnation, with new users.
    pub(super) fn start(&mut self, node: NodeId, incarnation: Incarnation) {
        let core = self.core(node, incarnation);
        let (habit, keys, first) = (self.plan.workload, self.plan.keys, self.last_holder + 1);
        self.last_holder += self.plan.users;
        let users = (first..=self.last_holder).map(|holder| User::new(node, holder, habit, keys)).collect();
        let machine = Machine {
            node: core,
            incarnation,
            clock: Clock::new(&mut self.prng),
            users,
            runs: true,
            drops_incoming: false,
            drops_outgoing: false,
            is_paused: false,
            held: VecDeque::new(),
            next_tick: None,
            epoch: Epoch(0),
            resumes: false,
            journal: BTreeMap::new(),
        };
        self.machines.insert(node, machine);
        self.members.insert(node, Member { node, life: incarnation, state: MemberState::Alive, speaks: 0 });
        for user in 0..self.plan.users as usize {
            let when = self.prng.below(2_000);
            self.later(when, SimEvent::UserStep { node, user });
        }
    }
}
