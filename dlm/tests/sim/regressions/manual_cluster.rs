//! A three-node cluster for scripted scenarios, with explicit message delivery.
//!
//! Invariant: undelivered messages stay in flight, in order.

use crate::node::{CanaryBug, Config, Effect, Event, Member, MemberState, RemasterPolicy};
use crate::sim::users::{GUARDED, bytes};
use crate::{
    Convert, Effect as UserEffect, Envelope, Event as UserEvent, Flags, Grant, Key, LockId, Lockspace, Mode,
    Name, Node, Owner, Request, Scope, Transaction, Unlock,
};
use base::{Epoch, Incarnation, NodeId, Time};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// Three nodes and the messages in flight between them.
pub struct ManualCluster {
    pub nodes: BTreeMap<NodeId, Node>,
    /// The dead nodes. Views show them as DOWN if `is_unfenced` is set, else as FENCED.
    down: BTreeSet<NodeId>,
    pub is_unfenced: bool,
    /// The settings of each node's current run.
    configs: BTreeMap<NodeId, Config>,
    pub channels: BTreeMap<(NodeId, NodeId), VecDeque<Envelope>>,
    pub effects: Vec<UserEffect>,
    epoch: u64,
    now: Time,
    pub last_tag: u64,
}

pub const ONE: NodeId = NodeId(1);
pub const TWO: NodeId = NodeId(2);
pub const THREE: NodeId = NodeId(3);

impl ManualCluster {
    pub fn new(canary: CanaryBug) -> ManualCluster {
        ManualCluster::with(canary, |_| {})
    }

    /// As `new`, with `set` adjusting each node's settings.
    pub fn with(canary: CanaryBug, set: impl Fn(&mut Config)) -> ManualCluster {
        let config = |number: u32| {
            let mut config = Config {
                node: NodeId(number),
                life: Incarnation(1),
                table: crate::Config::default(),
                tokens_idle_max: 16,
                trees_idle_max: 16,
                guarded: BTreeSet::from([GUARDED]),
                lease: Duration::from_secs(1),
                remaster: RemasterPolicy::default(),
            };
            set(&mut config);
            (NodeId(number), config)
        };
        let configs: BTreeMap<NodeId, Config> = (1..=3).map(config).collect();
        let node = |config: &Config| {
            let mut node = Node::new(config.clone()).unwrap();
            node.inject(canary);
            (config.node, node)
        };
        let mut stage = ManualCluster {
            nodes: configs.values().map(node).collect(),
            configs,
            down: BTreeSet::new(),
            is_unfenced: false,
            channels: BTreeMap::new(),
            effects: Vec::new(),
            epoch: 0,
            now: Time(1),
            last_tag: 0,
        };
        stage.next_epoch();
        [ONE, TWO, THREE].into_iter().for_each(|node| stage.view(node));
        stage.settle();
        stage
    }

    /// Advances the epoch, so that the next views include the deaths so far.
    pub fn next_epoch(&mut self) {
        self.epoch += 1;
    }

    /// Applies the current view on one node.
    pub fn view(&mut self, node: NodeId) {
        let member = |number| {
            let node = NodeId(number);
            let state = match self.down.contains(&node) {
                true if self.is_unfenced => MemberState::Down,
                true => MemberState::Fenced,
                false => MemberState::Alive,
            };
            Member { node, life: self.configs[&node].life, state, speaks: 0 }
        };
        let members = (1..=3).map(member).collect();
        self.apply(node, Event::View { epoch: Epoch(self.epoch), members });
    }

    /// Kills a node. Its sent messages stay in flight if `is_heard`.
    pub fn dies(&mut self, node: NodeId, is_heard: bool) {
        self.down.insert(node);
        self.channels.retain(|(from, to), _| *to != node && (is_heard || *from != node));
    }

    /// Replaces a node's daemon by its next run, which waits for reclaims. Messages from and to the old run are lost.
    pub fn restarts(&mut self, node: NodeId) {
        let config = self.configs.get_mut(&node).unwrap();
        config.life = Incarnation(config.life.0 + 1);
        let mut next = Node::new(config.clone()).unwrap();
        next.resume();
        self.nodes.insert(node, next);
        self.channels.retain(|(from, to), _| *from != node && *to != node);
    }

    pub fn apply(&mut self, node: NodeId, event: Event) {
        if self.down.contains(&node) {
            return;
        }
        let mut effects = Vec::new();
        self.nodes.get_mut(&node).unwrap().handle(self.now, event, &mut effects);
        for effect in effects {
            match effect {
                Effect::Send { to, envelope } if !self.down.contains(&to) => {
                    self.channels.entry((node, to)).or_default().push_back(envelope);
                }
                Effect::Send { .. } => {}
                Effect::User(output) => self.effects.push(output),
            }
        }
    }

    /// Delivers the next message from `from` to `to`.
    pub fn deliver(&mut self, from: NodeId, to: NodeId) -> bool {
        let Some(envelope) = self.channels.get_mut(&(from, to)).and_then(VecDeque::pop_front) else {
            return false;
        };
        self.apply(to, Event::Message(envelope));
        true
    }

    /// Delivers messages until none is in flight.
    pub fn settle(&mut self) {
        self.settle_but(&[]);
    }

    /// Delivers messages until `is_so` holds or none is in flight.
    pub fn settle_until(&mut self, is_so: impl Fn(&ManualCluster) -> bool) {
        while !is_so(self) {
            let full = self.channels.iter().find(|(_, queue)| !queue.is_empty());
            let Some((from, to)) = full.map(|(path, _)| *path) else { return };
            self.deliver(from, to);
        }
    }

    /// Delivers all messages except those on the `held` channels.
    pub fn settle_but(&mut self, held: &[(NodeId, NodeId)]) {
        loop {
            let open = |(path, queue): (&(NodeId, NodeId), &VecDeque<Envelope>)| {
                (!queue.is_empty() && !held.contains(path)).then_some(*path)
            };
            let Some((from, to)) = self.channels.iter().find_map(open) else { return };
            self.deliver(from, to);
        }
    }

    pub fn owner(node: NodeId) -> Owner {
        Owner { node, holder: u64::from(node.0) }
    }

    pub fn request(&mut self, node: NodeId, key: Key, mode: Mode) -> u64 {
        self.request_with(Self::owner(node), key, mode, Flags::VALBLK)
    }

    /// Requests a lock for a specific owner, without reading the value block.
    pub fn request_by(&mut self, owner: Owner, key: Key, mode: Mode) -> u64 {
        self.request_with(owner, key, mode, Flags::NONE)
    }

    fn request_with(&mut self, owner: Owner, key: Key, mode: Mode, flags: Flags) -> u64 {
        self.last_tag += 1;
        self.apply(
            owner.node,
            Event::User(UserEvent::Request(Request {
                tag: self.last_tag,
                owner,
                transaction: Transaction(0),
                lockspace: key.lockspace,
                parent: None,
                name: key.name,
                mode,
                scope: Scope::Plain,
                flags,
                deadline: None,
            })),
        );
        self.last_tag
    }

    pub fn convert(&mut self, node: NodeId, lock: LockId, mode: Mode, value: u64) -> u64 {
        self.convert_by(Self::owner(node), lock, mode, Flags::VALBLK, value)
    }

    /// Converts a lock of a specific owner.
    pub fn convert_by(&mut self, owner: Owner, lock: LockId, mode: Mode, flags: Flags, value: u64) -> u64 {
        self.last_tag += 1;
        self.apply(
            owner.node,
            Event::User(UserEvent::Convert(Convert {
                tag: self.last_tag,
                owner,
                lock,
                mode,
                scope: None,
                flags,
                value: Some(bytes(value)),
                deadline: None,
            })),
        );
        self.last_tag
    }

    pub fn unlock(&mut self, node: NodeId, lock: LockId, value: u64) {
        self.last_tag += 1;
        let (tag, owner, value) = (self.last_tag, Self::owner(node), Some(bytes(value)));
        self.apply(
            node,
            Event::User(UserEvent::Unlock(Unlock { tag, owner, lock, flags: Flags::VALBLK, value })),
        );
    }

    /// Cancels a lock's pending request.
    pub fn cancel(&mut self, owner: Owner, lock: LockId) {
        self.last_tag += 1;
        let tag = self.last_tag;
        self.apply(owner.node, Event::User(UserEvent::Cancel { tag, owner, lock }));
    }

    pub fn advance_time(&mut self, length: Duration) {
        self.advance_time_but(length, &[]);
    }

    /// As `advance_time`, but the messages on the `held` channels stay in flight.
    pub fn advance_time_but(&mut self, length: Duration, held: &[(NodeId, NodeId)]) {
        self.now = self.now + length;
        for node in [ONE, TWO, THREE] {
            self.apply(node, Event::Tick);
        }
        self.settle_but(held);
    }

    /// The lock id of a queued request.
    pub fn waiting(&self, tag: u64) -> LockId {
        let queued = self.effects.iter().find_map(|output| match output {
            UserEffect::Queued { tag: of, lock, .. } if *of == tag => Some(*lock),
            _ => None,
        });
        queued.expect("it waits")
    }

    /// The grant for a tag, if there is one.
    pub fn grant(&self, tag: u64) -> Option<Grant> {
        self.effects.iter().find_map(|output| match output {
            UserEffect::Granted(grant) if grant.tag == tag => Some(*grant),
            _ => None,
        })
    }

    /// Requests a lock and expects it to be granted.
    pub fn lock(&mut self, node: NodeId, key: Key, mode: Mode) -> Grant {
        let tag = self.request(node, key, mode);
        self.settle();
        self.grant(tag).expect("nothing is in its way")
    }

    /// Creates a lock tree with the given master and directory node.
    pub fn tree(&mut self, master: NodeId, directory: NodeId) -> (Key, Grant) {
        self.tree_in(Lockspace(1), master, |stage, key| {
            stage.nodes[&ONE].directory_of(key) == Some(directory)
        })
    }

    /// Creates a lock tree mastered by `master`, with a key that satisfies `is_it`.
    pub fn tree_in(
        &mut self,
        lockspace: Lockspace,
        master: NodeId,
        is_it: impl Fn(&ManualCluster, &Key) -> bool,
    ) -> (Key, Grant) {
        let named = |number| Key::new(lockspace, Name::new(format!("r{number}").as_bytes()).unwrap());
        let key = (0..).map(named).find(|key| is_it(self, key)).expect("there are enough names");
        let grant = self.lock(master, key, Mode::PR);
        assert!(self.nodes[&master].mastered().any(|tree| tree == key));
        (key, grant)
    }
}
