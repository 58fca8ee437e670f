//! Scripted multi-node tests. Each message is delivered or dropped explicitly, to reach interleavings that random runs rarely
//! hit.

use base::{Epoch, Incarnation, NodeId, Time};
use dlm::node::{Config, Effect, Event, Member, MemberState, Node, RemasterPolicy};
use dlm::{
    Convert, Effect as UserEffect, Envelope, Event as UserEvent, Flags, Grant, LockId, Lockspace, Message,
    Mode, Name, Owner, Refusal, Request, Scope, Transaction,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

struct ScriptedCluster {
    nodes: BTreeMap<NodeId, Node>,
    wire: VecDeque<(NodeId, Envelope)>,
    effects: Vec<(NodeId, UserEffect)>,
    now: u64,
}

fn owner(node: u32) -> Owner {
    Owner { node: NodeId(node), holder: u64::from(node) }
}

impl ScriptedCluster {
    fn new(count: u32) -> ScriptedCluster {
        let mut nodes = BTreeMap::new();
        for node in (1..=count).map(NodeId) {
            let config = Config {
                node,
                life: Incarnation(1),
                table: dlm::Config::default(),
                tokens_idle_max: 10,
                trees_idle_max: 10,
                guarded: BTreeSet::new(),
                lease: Duration::from_secs(1),
                remaster: RemasterPolicy::default(),
            };
            nodes.insert(node, Node::new(config).unwrap());
        }
        let mut cluster = ScriptedCluster { nodes, wire: VecDeque::new(), effects: Vec::new(), now: 0 };
        cluster.view(1, &[]);
        cluster
    }

    fn view(&mut self, epoch: u64, dead: &[u32]) {
        let all: Vec<NodeId> = self.nodes.keys().copied().chain(dead.iter().copied().map(NodeId)).collect();
        let state = |node: NodeId| match dead.contains(&node.0) {
            true => MemberState::Fenced,
            false => MemberState::Alive,
        };
        let member =
            |node: &NodeId| Member { node: *node, life: Incarnation(1), state: state(*node), speaks: 0 };
        let members: Vec<Member> = all.iter().map(member).collect();
        for node in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.apply(node, Event::View { epoch: Epoch(epoch), members: members.clone() });
        }
        self.deliver(|_, _| true);
    }

    /// Gives the other nodes a view in which one node is STALLED.
    fn stalls(&mut self, epoch: u64, stalled: u32) {
        let state = |node: NodeId| match node.0 == stalled {
            true => MemberState::Stalled,
            false => MemberState::Alive,
        };
        let member =
            |node: &NodeId| Member { node: *node, life: Incarnation(1), state: state(*node), speaks: 0 };
        let members: Vec<Member> = self.nodes.keys().map(member).collect();
        for node in self.nodes.keys().copied().filter(|node| node.0 != stalled).collect::<Vec<_>>() {
            self.apply(node, Event::View { epoch: Epoch(epoch), members: members.clone() });
        }
    }

    fn apply(&mut self, node: NodeId, event: Event) {
        self.now += 1;
        let mut effects = Vec::new();
        let Some(shown) = self.nodes.get_mut(&node) else { return };
        shown.handle(Time(self.now), event, &mut effects);
        for effect in effects {
            match effect {
                Effect::Send { to, envelope } => self.wire.push_back((to, envelope)),
                Effect::User(output) => self.effects.push((node, output)),
            }
        }
    }

    /// Delivers the messages that `arrives` accepts and drops the rest, until none is in flight.
    fn deliver(&mut self, arrives: impl Fn(NodeId, &Message) -> bool) {
        while let Some((to, envelope)) = self.wire.pop_front() {
            if arrives(to, &envelope.message) {
                self.apply(to, Event::Message(envelope));
            }
        }
    }

    fn request(&mut self, node: u32, name: Name, mode: Mode, scope: Scope) {
        self.request_with(node, name, mode, scope, Flags::NONE);
    }

    fn request_with(&mut self, node: u32, name: Name, mode: Mode, scope: Scope, flags: Flags) {
        let (owner, lockspace, transaction) = (owner(node), Lockspace(1), Transaction(0));
        let (tag, parent, deadline) = (self.now, None, None);
        let request =
            Request { tag, owner, transaction, lockspace, parent, name, mode, scope, flags, deadline };
        self.apply(NodeId(node), Event::User(UserEvent::Request(request)));
    }

    fn convert(&mut self, node: u32, lock: LockId, mode: Mode) {
        let (owner, tag, scope, flags) = (owner(node), self.now, None, Flags::NONE);
        let (value, deadline) = (None, None);
        let convert = Convert { tag, owner, lock, mode, scope, flags, value, deadline };
        self.apply(NodeId(node), Event::User(UserEvent::Convert(convert)));
    }

    /// The last refusal on a node.
    fn refusal(&self, node: u32) -> Option<Refusal> {
        let refusals = self.effects.iter().rev().filter(|(at, _)| at.0 == node);
        refusals
            .filter_map(
                |(_, output)| if let UserEffect::Refused { why, .. } = output { Some(*why) } else { None },
            )
            .next()
    }

    /// The last grant on a node.
    fn grant(&self, node: u32) -> Option<Grant> {
        let grants = self.effects.iter().rev().filter(|(at, _)| at.0 == node);
        grants
            .filter_map(
                |(_, output)| if let UserEffect::Granted(grant) = output { Some(*grant) } else { None },
            )
            .next()
    }
}

/// A name whose directory is node 3, so that node 3 masters it if it requests first.
fn name_of_node_3() -> Name {
    name_of_node(3)
}

/// A name whose directory is `node`.
fn name_of_node(node: u32) -> Name {
    let cluster = ScriptedCluster::new(3);
    let names = (0..100).map(|number| Name::new(format!("n{number}").as_bytes()).unwrap());
    let mut names = names.filter(|name| {
        let mut probe = ScriptedCluster {
            nodes: cluster.nodes.clone(),
            wire: VecDeque::new(),
            effects: Vec::new(),
            now: 9,
        };
        probe.request(node, *name, Mode::NL, Scope::Bits(1));
        probe.wire.is_empty()
    });
    names.next().expect("a third of all names are each node's")
}

#[test]
fn a_conversion_that_a_dead_master_has_granted_is_not_taken_back() {
    let (name, bits) = (name_of_node_3(), Scope::Bits(1));
    let mut cluster = ScriptedCluster::new(3);
    cluster.request(3, name, Mode::NL, bits);
    cluster.request(1, name, Mode::PR, bits);
    cluster.deliver(|_, _| true);
    let lock = cluster.grant(1).expect("nobody else has it").lock;
    cluster.request(2, name, Mode::CW, bits);
    cluster.deliver(|_, _| true);
    assert!(cluster.grant(2).is_none(), "PR is in its way");
    // The master grants node 1's conversion and node 2's request, but dies before its `Granted` reaches node 1.
    cluster.convert(1, lock, Mode::CW);
    cluster.deliver(|to, message| !(to == NodeId(1) && matches!(message, Message::Granted { .. })));
    assert_eq!(cluster.grant(2).map(|grant| grant.mode), Some(Mode::CW));
    assert_eq!(cluster.grant(1).map(|grant| grant.mode), Some(Mode::PR));
    cluster.nodes.remove(&NodeId(3));
    cluster.view(2, &[3]);
    // Node 1's old mode would conflict with node 2's grant, so recovery concludes that the conversion was granted.
    let grant = cluster.grant(1).expect("it was told so before");
    assert_eq!((grant.mode, grant.lock), (Mode::CW, lock));
    assert!(grant.token > cluster.grant(2).unwrap().token);
}

#[test]
fn a_conversion_that_nobody_can_have_granted_is_asked_for_again() {
    let (name, bits) = (name_of_node_3(), Scope::Bits(1));
    let mut cluster = ScriptedCluster::new(3);
    cluster.request(3, name, Mode::NL, bits);
    cluster.request(1, name, Mode::PR, bits);
    cluster.request(2, name, Mode::PR, bits);
    cluster.deliver(|_, _| true);
    let [one, two] = [1, 2].map(|node| cluster.grant(node).unwrap().lock);
    cluster.convert(1, one, Mode::CW);
    cluster.deliver(|_, _| true);
    cluster.nodes.remove(&NodeId(3));
    cluster.view(2, &[3]);
    assert_eq!(cluster.grant(1).map(|grant| grant.mode), Some(Mode::PR), "node 2 has PR");
    cluster.convert(2, two, Mode::NL);
    cluster.deliver(|_, _| true);
    assert_eq!(cluster.grant(1).map(|grant| grant.mode), Some(Mode::CW));
}

/// Three nodes. Node 3 holds `name` in EX and is about to go silent; node 2 is the master.
fn silent_holder() -> (ScriptedCluster, Name) {
    let name = name_of_node(2);
    let mut cluster = ScriptedCluster::new(3);
    cluster.request(2, name, Mode::NL, Scope::Plain);
    cluster.request(3, name, Mode::EX, Scope::Plain);
    cluster.deliver(|_, _| true);
    assert_eq!(cluster.grant(3).map(|grant| grant.mode), Some(Mode::EX));
    (cluster, name)
}

fn is_delivered(to: NodeId, _: &Message) -> bool {
    to != NodeId(3)
}

/// Regression: a trylock never completed, because the master waited for a stopped holder's reply to its callback.
#[test]
fn a_try_does_not_wait_for_a_holder_that_is_stalled() {
    let (mut cluster, name) = silent_holder();
    cluster.request_with(1, name, Mode::PR, Scope::Plain, Flags::NOQUEUE);
    cluster.deliver(is_delivered);
    assert_eq!(cluster.refusal(1), None, "nobody knows yet that node 3 is silent");
    // Now a view marks node 3 as STALLED.
    cluster.stalls(2, 3);
    cluster.deliver(is_delivered);
    assert_eq!(cluster.refusal(1), Some(Refusal::Again));
    cluster.effects.clear();
    // From now on conflicting trylocks fail at once, compatible ones succeed, and ordinary requests wait.
    cluster.request_with(1, name, Mode::PR, Scope::Plain, Flags::NOQUEUE);
    cluster.deliver(is_delivered);
    assert_eq!(cluster.refusal(1), Some(Refusal::Again));
    cluster.request_with(1, name, Mode::NL, Scope::Plain, Flags::NOQUEUE);
    cluster.deliver(is_delivered);
    assert_eq!(cluster.grant(1).map(|grant| grant.mode), Some(Mode::NL));
    cluster.request(2, name, Mode::PR, Scope::Plain);
    cluster.deliver(is_delivered);
    assert!(cluster.refusal(2).is_none() && cluster.grant(2).is_none_or(|grant| grant.mode == Mode::NL));
}

#[test]
fn a_try_does_not_wait_for_a_master_or_directory_that_is_stalled() {
    let name = name_of_node_3();
    let mut cluster = ScriptedCluster::new(3);
    cluster.request_with(1, name, Mode::PR, Scope::Plain, Flags::NOQUEUE);
    cluster.deliver(is_delivered);
    assert_eq!(cluster.refusal(1), None);
    cluster.stalls(2, 3);
    assert_eq!(cluster.refusal(1), Some(Refusal::Again));
    cluster.effects.clear();
    cluster.request_with(2, name, Mode::PR, Scope::Plain, Flags::NOQUEUE);
    assert_eq!(cluster.refusal(2), Some(Refusal::Again));
}

/// If a silent node is never marked STALLED, the trylock times out and leaves no request that blocks others.
#[test]
fn a_try_ends_by_the_clock_though_no_view_explains_it() {
    let bits = Scope::Bits(1);
    for scope in [Scope::Plain, bits] {
        let (mut cluster, name) = if scope == bits {
            let mut cluster = ScriptedCluster::new(3);
            cluster.request(3, name_of_node_3(), Mode::NL, bits);
            (cluster, name_of_node_3())
        } else {
            silent_holder()
        };
        cluster.request_with(1, name, Mode::EX, scope, Flags::NOQUEUE);
        cluster.deliver(is_delivered);
        let due = cluster.nodes[&NodeId(1)].next_deadline().expect("it does not wait for ever");
        assert!(due <= Time(cluster.now) + dlm::Config::default().try_within);
        assert_eq!(cluster.refusal(1), None);
        cluster.now = due.0;
        cluster.apply(NodeId(1), Event::Tick);
        assert_eq!(cluster.refusal(1), Some(Refusal::Again), "{scope:?}");
        cluster.deliver(is_delivered);
        if scope == Scope::Plain {
            // The EX request was withdrawn, so NL is granted without a reply from node 3.
            cluster.request(1, name, Mode::NL, Scope::Plain);
            cluster.deliver(is_delivered);
            assert_eq!(cluster.grant(1).map(|grant| grant.mode), Some(Mode::NL));
        }
    }
}

/// An NL request stays parked until the master replies. Its deadline must apply meanwhile, with or without a lease.
#[test]
fn what_the_table_has_not_seen_ends_at_its_deadline() {
    for has_lease in [true, false] {
        let name = name_of_node_3();
        let mut cluster = ScriptedCluster::new(3);
        let (owner, lockspace, transaction) = (owner(1), Lockspace(1), Transaction(0));
        let (tag, parent, scope, mode) = (7, None, Scope::Plain, Mode::NL);
        let (flags, deadline) = (Flags::TIMEOUT, Some(Time(cluster.now + 100)));
        let request =
            Request { tag, owner, transaction, lockspace, parent, name, mode, scope, flags, deadline };
        cluster.apply(NodeId(1), Event::User(UserEvent::Request(request)));
        cluster.deliver(is_delivered);
        assert_eq!(cluster.nodes[&NodeId(1)].next_expiry(), deadline);
        cluster.now += 100;
        cluster.apply(NodeId(1), if has_lease { Event::Tick } else { Event::Expire });
        assert_eq!(cluster.refusal(1), Some(Refusal::TimedOut));
    }
}

/// Regression: a wait that expired without the lease left its request at the master, because a tick reconciled cached locks only
/// if it ended waits itself.
#[test]
fn what_a_wait_without_a_lease_had_asked_for_is_taken_back_when_the_lease_is_there() {
    let name = name_of_node(2);
    let mut cluster = ScriptedCluster::new(3);
    cluster.request(2, name, Mode::PR, Scope::Plain);
    let (owner, lockspace, transaction) = (owner(1), Lockspace(1), Transaction(0));
    let (tag, parent, scope, mode) = (7, None, Scope::Plain, Mode::EX);
    let (flags, deadline) = (Flags::TIMEOUT, Some(Time(cluster.now + 100)));
    let request = Request { tag, owner, transaction, lockspace, parent, name, mode, scope, flags, deadline };
    cluster.apply(NodeId(1), Event::User(UserEvent::Request(request)));
    cluster.deliver(|_, _| true);
    cluster.now += 100;
    cluster.apply(NodeId(1), Event::Expire);
    assert_eq!(cluster.refusal(1), Some(Refusal::TimedOut));
    assert!(cluster.nodes[&NodeId(1)].next_deadline().is_some_and(|due| due <= Time(cluster.now)));
    cluster.apply(NodeId(1), Event::Tick);
    cluster.deliver(|_, _| true);
    // The EX request is gone, so a reader is not queued behind it.
    cluster.request(3, name, Mode::PR, Scope::Plain);
    cluster.deliver(|_, _| true);
    assert_eq!(cluster.grant(3).map(|grant| grant.mode), Some(Mode::PR));
}
