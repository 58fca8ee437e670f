//! The simulated cluster: virtual time, drifting clocks, a network with delay, loss, duplication and partitions, and disks that
//! keep only synced data.

mod effects;
mod happening;
mod sending;

use super::agenda::Agenda;
use super::ground::row;
use super::machine::Machine;
use super::network::{Air, BlackHoles, Cuts};
use super::oracle::Oracle;
use super::what::What;
use crate::core::Canary;
use crate::table::rules;
use crate::talk::{Ask, Change, Request};
use crate::watch::pace::DIRECT_MAX;
use crate::{Act, Command, Event, NodeState, RequestId, Table, Timings, View, table};
use base::{NodeId, Prng, Time};
use std::collections::BTreeMap;
use std::time::Duration;

pub const MS: Duration = Duration::from_millis(1);

pub struct World {
    pub now: Time,
    pub prng: Prng,
    pub air: Air,
    pub black_holes: BlackHoles,
    pub machines: BTreeMap<u32, Machine>,
    pub oracle: Oracle,
    /// A daemon crashes between two effects one time in this many; 0 for never.
    pub torn_one_in: u64,
    /// The maximum disk latency in microseconds.
    pub disk_us_max: u64,
    /// How long a daemon takes to pass new heartbeat targets to `ssi-init`.
    pub aim_ms: u32,
    pub fencing: bool,
    pub canary: Canary,
    pub steps: u64,
    cuts: Cuts,
    agenda: Agenda<What>,
    next_request: u64,
    next_life: u64,
    timings: Timings,
}

impl World {
    /// Starts `size` machines that are already in the table. The first created the cluster.
    pub fn new(seed: u64, size: u32) -> World {
        World::set_to(seed, size, DIRECT_MAX)
    }

    /// As `new`, with direct mode up to `direct_max` nodes.
    pub fn set_to(seed: u64, size: u32, direct_max: u32) -> World {
        let mut view = table::founded("blue", &row(1), 16_384);
        view.direct_max = direct_max;
        for id in 2..=size {
            rules::join(&mut view, &row(id)).unwrap();
        }
        let mut world = World {
            now: Time(1),
            prng: Prng::new(seed),
            air: Air::default(),
            black_holes: BlackHoles::default(),
            machines: BTreeMap::new(),
            oracle: Oracle::default(),
            torn_one_in: 0,
            disk_us_max: 2_000,
            aim_ms: 1,
            fencing: false,
            canary: Canary::None,
            steps: 0,
            cuts: Cuts::default(),
            agenda: Agenda::new(),
            next_request: 0,
            next_life: 10,
            timings: Timings::default(),
        };
        for id in 1..=size {
            world.add_machine(id, &view);
        }
        world
    }

    /// A world whose nodes are all UP and have the same view.
    pub fn settled(seed: u64, size: u32) -> World {
        World::settled_with(seed, size, Canary::None)
    }

    pub fn settled_with(seed: u64, size: u32, canary: Canary) -> World {
        World::settled_to(seed, size, DIRECT_MAX, canary)
    }

    pub fn settled_to(seed: u64, size: u32, direct_max: u32, canary: Canary) -> World {
        let mut world = World::set_to(seed, size, direct_max);
        world.canary = canary;
        assert!(world.run_until(10_000, World::at_rest), "seed {seed}: {}", world.describe());
        world
    }

    pub fn add_machine(&mut self, id: u32, view: &View) {
        let table = Table::from_view(view.clone());
        let machine = Machine::new(id, &table, id == 1, &mut self.prng);
        self.machines.insert(id, machine);
        self.plan(Duration::ZERO, What::StartNode { node: id });
    }

    /// Runs for `ms` of virtual time.
    pub fn run(&mut self, ms: u32) {
        self.run_until(ms, |_| false);
    }

    /// Runs until `done` holds, for at most `ms`. Returns whether it held.
    pub fn run_until(&mut self, ms: u32, done: impl Fn(&World) -> bool) -> bool {
        let end = self.now + MS * ms;
        while !done(self) {
            let Some(at) = self.agenda.next_time() else { break };
            if at > end {
                self.now = end;
                return done(self);
            }
            self.now = at;
            let Some(what) = self.agenda.take_due(at) else { break };
            self.steps += 1;
            self.happen(what);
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
        self.tell_links(node, false);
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

    /// Injects a bug into this run of a node's `ssid`.
    pub fn infect(&mut self, node: u32, canary: Canary) {
        let daemon = self.machine(node).daemon.as_mut();
        daemon.expect("it runs").core.infect(canary);
    }

    pub fn start_daemon(&mut self, node: u32, after_ms: u32) {
        self.plan(MS * after_ms, What::StartDaemon { node });
    }

    pub fn start_node(&mut self, node: u32, after_ms: u32) {
        self.plan(MS * after_ms, What::StartNode { node });
    }

    /// Cuts or heals the link between two nodes. Packets are dropped silently.
    pub fn set_cut(&mut self, one: u32, other: u32, cut: bool) {
        self.set_way(one, other, cut);
        self.set_way(other, one, cut);
    }

    /// Cuts or heals one direction only.
    pub fn set_way(&mut self, from: u32, to: u32, cut: bool) {
        self.cuts.set_way(from, to, cut, self.now);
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

    /// Closes the connections to a live daemon, which soon reconnect. One in `spared` stays open (0: none).
    pub fn lose_links(&mut self, node: u32, spared: u64) {
        let others: Vec<u32> = self.machines.keys().copied().filter(|&id| id != node).collect();
        for other in others {
            if spared > 0 && self.prng.one_in(spared) {
                continue;
            }
            let (run, lost) = (self.machines[&other].run, self.delay());
            self.plan(lost, What::Closed { node: other, run, peer: node });
            self.plan(lost + MS * 30, What::Link { node: other, run, peer: node, linked: true });
        }
    }

    /// Heals all cuts; daemons that could not reach each other connect.
    pub fn heal(&mut self) {
        self.cuts.heal();
        self.black_holes = BlackHoles::default();
        let running: Vec<u32> =
            self.machines.iter().filter(|(_, machine)| machine.daemon.is_some()).map(|(&id, _)| id).collect();
        running.into_iter().for_each(|node| self.tell_links(node, true));
    }

    /// Delivers an event to a core now.
    pub fn give(&mut self, node: u32, event: Event) {
        let now = self.now;
        let machine = self.machine(node);
        let shown = machine.clock.show(now);
        let Some(daemon) = machine.daemon.as_mut() else { return };
        let effects = daemon.core.handle(shown, event);
        let mastership = daemon.core.mastership(shown);
        let run = machine.run;
        self.carry_out(node, effects);
        if let Some(term) = mastership {
            let sure = self.surely_masters();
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
        let at = clock.truly(deadline).max(now + Duration::from_micros(10));
        if daemon.wake <= now || at < daemon.wake {
            daemon.wake = at;
            self.agenda.plan(at, What::Wake { node, run });
        }
    }

    /// All nodes that consider themselves master now.
    pub fn masters(&self) -> Vec<u32> {
        let is_master = |machine: &Machine| {
            let shown = machine.clock.show(self.now);
            machine.daemon.as_ref().is_some_and(|daemon| {
                daemon.core.log().is_leader() && daemon.core.mastership(shown).is_some()
            })
        };
        self.machines.iter().filter(|(_, machine)| is_master(machine)).map(|(&id, _)| id).collect()
    }

    /// The nodes that hold a Raft lease, and so are sure to be the only master.
    fn surely_masters(&self) -> Vec<u32> {
        let is_sure = |machine: &Machine| {
            let until = machine.daemon.as_ref().and_then(|daemon| daemon.core.log().lease_until());
            until.is_some_and(|until| machine.clock.show(self.now) < until)
        };
        self.machines.iter().filter(|(_, machine)| is_sure(machine)).map(|(&id, _)| id).collect()
    }

    /// Sends a node a request in its own name. The reply is stored in its machine's `replies`.
    pub fn ask(&mut self, node: u32, ask: Ask) {
        self.next_request += 1;
        let id = RequestId(self.next_request);
        let incarnation = self.machines[&node].life;
        let request = Request { sender: node, incarnation, epoch: 0, ask: Some(ask) };
        self.machine(node).waiting.insert(id, (0, 0));
        self.give(node, Event::Request { id, from: NodeId(node), request });
    }

    /// Requests a change of the table at a node.
    pub fn change(&mut self, node: u32, act: Act) {
        let session = self.prng.next_u64();
        let command = Some(Command { at_ms: 0, act: Some(act) });
        self.ask(node, Ask::Change(Change { command, session, forwarded: false }));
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
        let shown = machine.clock.show(self.now);
        machine.daemon.as_ref().is_some_and(|daemon| daemon.core.lease(shown).is_some())
    }

    /// True if the machine's `ssi-init` holds a lease from lease replies, regardless of its daemon.
    pub fn is_upheld(&self, node: u32) -> bool {
        let machine = &self.machines[&node];
        machine.alive && machine.clock.show(self.now) < machine.upheld
    }

    /// True if every machine runs, all have the same view, and it shows each UP in its current incarnation.
    pub fn all_up(&self) -> bool {
        let first = self.machines.values().next().map(|machine| machine.table().view());
        self.machines.iter().all(|(&id, machine)| {
            let view = machine.table().view();
            let row = view.node(NodeId(id));
            machine.daemon.is_some()
                && row.is_some_and(|row| row.state() == NodeState::Up && row.incarnation == machine.life)
                && Some(view) == first
        })
    }

    /// True if all nodes are UP with a lease, and have one master and the right number of voters.
    pub fn at_rest(&self) -> bool {
        let few = self.machines.len().min(3);
        let voters = if few == 2 { 1 } else { few };
        self.all_up()
            && self.machines.keys().all(|&id| self.is_leased(id))
            && self.machines.keys().all(|&id| self.view(id).voters.len() == voters)
            && self.masters().len() == 1
    }

    /// True if all voters have the same configuration, and it names their current disks.
    pub fn keeps_all_promises(&self) -> bool {
        let voters = |machine: &Machine| {
            let log = machine.daemon.as_ref().map(|daemon| daemon.core.log().voters().clone());
            log.filter(|voters| !voters.is_joint()).map(|voters| voters.voters).unwrap_or_default()
        };
        let Some(master) = self.master() else { return false };
        let present = voters(&self.machines[&master]);
        // Empty means joint consensus, which needs majorities of both sets.
        !present.is_empty()
            && present.iter().all(|member| {
                let machine = &self.machines[&member.node.0];
                machine.disk_id == member.disk && voters(machine) == present
            })
    }

    /// True if the master's configuration has this many voters.
    pub fn keeps_promises_on(&self, nodes: usize) -> bool {
        let master = self.master().and_then(|id| self.machines[&id].daemon.as_ref());
        master.is_some_and(|daemon| daemon.core.log_voters().len() == nodes)
    }

    pub fn describe(&self) -> String {
        let machine = |(id, machine): (&u32, &Machine)| {
            let view = machine.table().view();
            let rows: Vec<String> =
                view.nodes.iter().map(|n| format!("{}:{:?}/{}", n.id, n.state(), n.incarnation)).collect();
            let (running, life) = (machine.daemon.is_some(), machine.life);
            let core = machine.daemon.as_ref().map(|daemon| &daemon.core);
            let status = core.map(|core| (core.status(machine.clock.show(self.now)), core.log().status()));
            let status = status.map(|(status, log)| {
                (status.master, status.lease, log.role, log.term, log.voters.voters, log.commit, log.last)
            });
            let (epoch, voters) = (view.epoch, &view.voters);
            format!("\n  {id}: runs {running} life {life} epoch {epoch} {rows:?} {voters:?} {status:?}")
        };
        let machines: String = self.machines.iter().map(machine).collect();
        format!("\n  at {:?}{machines}", self.now)
    }

    fn machine(&mut self, node: u32) -> &mut Machine {
        self.machines.get_mut(&node).expect("the test names machines that exist")
    }

    fn plan(&mut self, after: Duration, what: What) {
        self.agenda.plan(self.now + after, what);
    }
}
