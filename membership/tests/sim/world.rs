//! The simulated cluster: virtual time, drifting clocks, a network with delay, loss, duplication and partitions, and disks that
//! keep only synced data.

mod delivery;
mod dispatch;
mod effects;

use super::event::SimEvent;
use super::fixtures::row;
use super::machine::Machine;
use super::oracle::Oracle;
use crate::core::CanaryBug;
use crate::observers::timings::DIRECT_MAX;
use crate::rpc::{ChangeRequest, Request, RequestBody};
use crate::table::rules;
use crate::{Command, Event, NodeState, Operation, RequestId, Table, Timings, View, table};
use base::{NodeId, Prng, Time};
use simkit::event_queue::EventQueue;
use simkit::network::{BlackHoles, CutLinks, NetworkFaults};
use std::collections::BTreeMap;
use std::time::Duration;

pub const MS: Duration = Duration::from_millis(1);

pub struct World {
    pub now: Time,
    pub prng: Prng,
    pub network_faults: NetworkFaults,
    pub black_holes: BlackHoles,
    pub machines: BTreeMap<u32, Machine>,
    pub oracle: Oracle,
    /// A daemon crashes between two effects with probability 1/`torn_one_in`; 0 for never.
    pub torn_one_in: u64,
    /// The maximum disk latency in microseconds.
    pub disk_us_max: u64,
    /// The time that every sync takes in addition.
    pub slow_sync: Option<Duration>,
    /// How long a daemon takes to pass new heartbeat targets to `ssi-init`.
    pub retarget_ms: u32,
    pub fencing: bool,
    pub canary: CanaryBug,
    pub steps: u64,
    cuts: CutLinks,
    queue: EventQueue<SimEvent>,
    next_request: u64,
    next_incarnation: u64,
    timings: Timings,
}

impl World {
    /// Starts `size` machines that are already in the table. Node 1 founded the cluster.
    pub fn new(seed: u64, size: u32) -> World {
        World::set_to(seed, size, DIRECT_MAX)
    }

    /// As `new`, with direct mode up to `direct_max` nodes.
    pub fn set_to(seed: u64, size: u32, direct_max: u32) -> World {
        let mut view = table::initial_view("blue", &row(1), 16_384);
        view.direct_max = direct_max;
        for id in 2..=size {
            rules::join(&mut view, &row(id)).unwrap();
        }
        let mut world = World {
            now: Time(1),
            prng: Prng::new(seed),
            network_faults: NetworkFaults::default(),
            black_holes: BlackHoles::default(),
            machines: BTreeMap::new(),
            oracle: Oracle::default(),
            torn_one_in: 0,
            disk_us_max: 2_000,
            slow_sync: None,
            retarget_ms: 1,
            fencing: false,
            canary: CanaryBug::None,
            steps: 0,
            cuts: CutLinks::default(),
            queue: EventQueue::default(),
            next_request: 0,
            next_incarnation: 10,
            timings: Timings::default(),
        };
        for id in 1..=size {
            world.add_machine(id, &view);
        }
        world
    }

    /// A world whose nodes are all UP and have the same view.
    pub fn settled(seed: u64, size: u32) -> World {
        World::settled_with(seed, size, CanaryBug::None)
    }

    pub fn settled_with(seed: u64, size: u32, canary: CanaryBug) -> World {
        World::settled_to(seed, size, DIRECT_MAX, canary)
    }

    pub fn settled_to(seed: u64, size: u32, direct_max: u32, canary: CanaryBug) -> World {
        let mut world = World::set_to(seed, size, direct_max);
        world.canary = canary;
        assert!(world.run_until(10_000, World::has_converged), "seed {seed}: {}", world.describe());
        world
    }

    pub fn add_machine(&mut self, id: u32, view: &View) {
        let table = Table::from_view(view.clone());
        let machine = Machine::new(id, &table, id == 1, &mut self.prng);
        self.machines.insert(id, machine);
        self.schedule(Duration::ZERO, SimEvent::StartNode { node: id });
    }

    /// Runs for `ms` of virtual time.
    pub fn run(&mut self, ms: u32) {
        self.run_until(ms, |_| false);
    }

    /// Runs until `done` holds, for at most `ms`. Returns whether it held.
    pub fn run_until(&mut self, ms: u32, done: impl Fn(&World) -> bool) -> bool {
        let end = self.now + MS * ms;
        while !done(self) {
            let Some(at) = self.queue.next_time() else { break };
            if at > end {
                self.now = end;
                return done(self);
            }
            self.now = at;
            let Some(what) = self.queue.take_due(at) else { break };
            self.steps += 1;
            self.dispatch(what);
        }
        done(self)
    }

    /// Cuts a node's power.
    pub fn kill_node(&mut self, node: u32) {
        self.machine(node).alive = false;
        self.stop_daemon(node, true);
    }

    /// Kills only `ssid`, as by SIGKILL.
    pub fn kill_daemon(&mut self, node: u32) {
        self.stop_daemon(node, false);
    }

    fn stop_daemon(&mut self, node: u32, power: bool) {
        let World { machines, prng, .. } = self;
        let Some(machine) = machines.get_mut(&node) else { return };
        machine.stop(power, prng);
        machine.run += 1;
        machine.waiting.clear();
        self.notify_links(node, false);
    }

    /// Wipes the Raft store of a powered-off node. The file `table` stays.
    pub fn wipe(&mut self, node: u32) {
        let World { machines, prng, .. } = self;
        let Some(machine) = machines.get_mut(&node) else { return };
        assert!(machine.daemon.is_none(), "only of one that is off");
        machine.make_disk(node, false, prng);
    }

    /// Pauses a whole node for `ms`, as by SIGSTOP.
    pub fn pause(&mut self, node: u32, ms: u32) {
        let until = self.now + MS * ms;
        self.machine(node).paused_until = until;
    }

    /// Injects a bug into a node's `ssid`, until it restarts.
    pub fn inject_bug(&mut self, node: u32, canary: CanaryBug) {
        let daemon = self.machine(node).daemon.as_mut();
        daemon.expect("it runs").core.inject_bug(canary);
    }

    pub fn start_daemon(&mut self, node: u32, after_ms: u32) {
        self.schedule(MS * after_ms, SimEvent::StartDaemon { node });
    }

    pub fn start_node(&mut self, node: u32, after_ms: u32) {
        self.schedule(MS * after_ms, SimEvent::StartNode { node });
    }

    /// Cuts or heals the link between two nodes. Packets are dropped silently.
    pub fn set_cut(&mut self, one: u32, other: u32, cut: bool) {
        self.set_direction(one, other, cut);
        self.set_direction(other, one, cut);
    }

    /// Cuts or heals one direction only.
    pub fn set_direction(&mut self, from: u32, to: u32, cut: bool) {
        self.cuts.set_direction(from, to, cut, self.now);
    }

    pub fn isolate(&mut self, node: u32, cut: bool) {
        self.isolate_all(&[node], cut);
    }

    /// Cuts some nodes off from the rest.
    pub fn isolate_all(&mut self, nodes: &[u32], cut: bool) {
        let others: Vec<u32> = self.machines.keys().copied().filter(|id| !nodes.contains(id)).collect();
        for other in others {
            nodes.iter().for_each(|&node| self.set_cut(node, other, cut));
        }
    }

    /// Closes the connections to a live daemon, which soon reconnect. Each stays open with probability 1/`spared`; 0 closes all.
    pub fn lose_links(&mut self, node: u32, spared: u64) {
        let others: Vec<u32> = self.machines.keys().copied().filter(|&id| id != node).collect();
        for other in others {
            if spared > 0 && self.prng.one_in(spared) {
                continue;
            }
            let (run, lost) = (self.machines[&other].run, self.delay());
            self.schedule(lost, SimEvent::Closed { node: other, run, peer: node });
            self.schedule(lost + MS * 30, SimEvent::Link { node: other, run, peer: node, linked: true });
        }
    }

    /// Heals all cuts; daemons that could not reach each other connect.
    pub fn heal(&mut self) {
        self.cuts.heal();
        self.black_holes = BlackHoles::default();
        let running: Vec<u32> =
            self.machines.iter().filter(|(_, machine)| machine.daemon.is_some()).map(|(&id, _)| id).collect();
        running.into_iter().for_each(|node| self.notify_links(node, true));
    }

    /// Delivers an event to a core now.
    pub fn send_event(&mut self, node: u32, event: Event) {
        let now = self.now;
        let machine = self.machine(node);
        let shown = machine.clock.local_time(now);
        let Some(daemon) = machine.daemon.as_mut() else { return };
        let effects = daemon.core.handle(shown, event);
        if effects.iter().any(|effect| matches!(effect, crate::core::Effect::Evicted(_))) {
            assert_eq!(daemon.core.next_deadline(), None, "the thread of an ended core would spin");
        }
        let mastership = daemon.core.mastership(shown);
        let run = machine.run;
        self.execute(node, effects);
        if let Some(term) = mastership {
            let sure = self.raft_lease_holders();
            self.oracle.master(node, term, &sure);
        }
        self.wake(node, run);
    }

    fn wake(&mut self, node: u32, run: u64) {
        let now = self.now;
        let machine = self.machine(node);
        let clock = machine.clock;
        let Some(daemon) = machine.daemon.as_mut().filter(|_| machine.run == run) else { return };
        let Some(deadline) = daemon.core.next_deadline() else { return };
        let at = clock.global_time(deadline).max(now + Duration::from_micros(10));
        if daemon.wake <= now || at < daemon.wake {
            daemon.wake = at;
            self.queue.schedule(at, SimEvent::Wake { node, run });
        }
    }

    /// All nodes that consider themselves master now.
    pub fn masters(&self) -> Vec<u32> {
        let is_master = |machine: &Machine| {
            let shown = machine.clock.local_time(self.now);
            machine.daemon.as_ref().is_some_and(|daemon| {
                daemon.core.log().is_leader() && daemon.core.mastership(shown).is_some()
            })
        };
        self.machines.iter().filter(|(_, machine)| is_master(machine)).map(|(&id, _)| id).collect()
    }

    /// The nodes that hold a Raft lease, and so are sure to be the only master.
    fn raft_lease_holders(&self) -> Vec<u32> {
        let is_sure = |machine: &Machine| {
            let until = machine.daemon.as_ref().and_then(|daemon| daemon.core.log().lease_until());
            until.is_some_and(|until| machine.clock.local_time(self.now) < until)
        };
        self.machines.iter().filter(|(_, machine)| is_sure(machine)).map(|(&id, _)| id).collect()
    }

    /// Delivers an RPC request to a node, with that node as the sender. The reply is stored in its machine's `replies`.
    pub fn request(&mut self, node: u32, body: RequestBody) {
        self.next_request += 1;
        let id = RequestId(self.next_request);
        let incarnation = self.machines[&node].incarnation;
        let request = Request { sender: node, incarnation, epoch: 0, ask: Some(body) };
        self.machine(node).waiting.insert(id, (0, 0));
        self.send_event(node, Event::Request { id, from: NodeId(node), request });
    }

    /// Requests a change of the table at a node.
    pub fn change(&mut self, node: u32, operation: Operation) {
        let session = self.prng.next_u64();
        let command = Some(Command { at_ms: 0, act: Some(operation) });
        self.request(node, RequestBody::Change(ChangeRequest { command, session, forwarded: false }));
    }

    pub fn view(&self, node: u32) -> &View {
        self.machines[&node].table().view()
    }

    pub fn state(&self, at: u32, of: u32) -> Option<NodeState> {
        self.view(at).node(NodeId(of)).map(crate::Node::state)
    }

    pub fn master(&self) -> Option<u32> {
        self.masters().first().copied()
    }

    pub fn is_leased(&self, node: u32) -> bool {
        let machine = &self.machines[&node];
        let shown = machine.clock.local_time(self.now);
        machine.daemon.as_ref().is_some_and(|daemon| daemon.core.lease(shown).is_some())
    }

    /// True if the machine's `ssi-init` holds a lease from lease replies, regardless of its daemon.
    pub fn has_init_lease(&self, node: u32) -> bool {
        let machine = &self.machines[&node];
        machine.alive && machine.clock.local_time(self.now) < machine.init_lease
    }

    /// True if every machine runs, all have the same view, and it shows each UP in its current incarnation.
    pub fn all_up(&self) -> bool {
        let first = self.machines.values().next().map(|machine| machine.table().view());
        self.machines.iter().all(|(&id, machine)| {
            let view = machine.table().view();
            let row = view.node(NodeId(id));
            machine.daemon.is_some()
                && row
                    .is_some_and(|row| row.state() == NodeState::Up && row.incarnation == machine.incarnation)
                && Some(view) == first
        })
    }

    /// True if all nodes are UP with a lease, and have one master and the right number of voters.
    pub fn has_converged(&self) -> bool {
        let few = self.machines.len().min(3);
        let voters = if few == 2 { 1 } else { few };
        self.all_up()
            && self.machines.keys().all(|&id| self.is_leased(id))
            && self.machines.keys().all(|&id| self.view(id).voters.len() == voters)
            && self.masters().len() == 1
    }

    /// True if all voters have the same configuration, and it names their current disks.
    pub fn voters_are_intact(&self) -> bool {
        let voters = |machine: &Machine| {
            let log = machine.daemon.as_ref().map(|daemon| daemon.core.log().voters().clone());
            log.filter(|voters| !voters.is_joint()).map(|voters| voters.voters).unwrap_or_default()
        };
        let Some(master) = self.master() else { return false };
        let present = voters(&self.machines[&master]);
        // An empty set means joint consensus, which needs majorities of both sets.
        !present.is_empty()
            && present.iter().all(|member| {
                let machine = &self.machines[&member.node.0];
                machine.disk_id == member.disk && voters(machine) == present
            })
    }

    /// True if the master's configuration has this many voters.
    pub fn has_voters(&self, nodes: usize) -> bool {
        let master = self.master().and_then(|id| self.machines[&id].daemon.as_ref());
        master.is_some_and(|daemon| daemon.core.log_voters().len() == nodes)
    }

    pub fn describe(&self) -> String {
        let machine = |(id, machine): (&u32, &Machine)| {
            let view = machine.table().view();
            let rows: Vec<String> =
                view.nodes.iter().map(|n| format!("{}:{:?}/{}", n.id, n.state(), n.incarnation)).collect();
            let (running, incarnation) = (machine.daemon.is_some(), machine.incarnation);
            let core = machine.daemon.as_ref().map(|daemon| &daemon.core);
            let status =
                core.map(|core| (core.status(machine.clock.local_time(self.now)), core.log().status()));
            let status = status.map(|(status, log)| {
                (status.master, status.lease, log.role, log.term, log.voters.voters, log.commit, log.last)
            });
            let (epoch, voters) = (view.epoch, &view.voters);
            format!(
                "\n  {id}: runs {running} life {incarnation} epoch {epoch} {rows:?} {voters:?} {status:?}"
            )
        };
        let machines: String = self.machines.iter().map(machine).collect();
        format!("\n  at {:?}{machines}", self.now)
    }

    fn machine(&mut self, node: u32) -> &mut Machine {
        self.machines.get_mut(&node).expect("the test names machines that exist")
    }

    fn schedule(&mut self, after: Duration, what: SimEvent) {
        self.queue.schedule(self.now + after, what);
    }
}
