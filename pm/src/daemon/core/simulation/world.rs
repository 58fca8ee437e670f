//! The network, the daemons and the faults, in virtual time.

use super::exists::LookupCheckState;
use super::model::{ClientTask, ModelTask};
use super::{MILLISECOND, NODES, REGION};
use crate::daemon::core::ordered_channel::{SendAttempt, TrafficClass};
use crate::daemon::{ClientId, CoreConfig, Effect, Event, ProcessControl};
use crate::wire::client::ToClient;
use crate::wire::init::{FromInit, InitReport, TaskState, ToInit};
use crate::wire::peer::Request;
use crate::wire::{STDIN, StartedTask, StreamOffset, TaskId};
use base::{NodeId, PidRegions, Prng, Time};
use membership::{Node, NodeState, View};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A simulated client and its session.
#[derive(Debug)]
pub(super) struct ModelClient {
    pub(super) node: u32,
    pub(super) session: u64,
    pub(super) connection: Option<ClientId>,
    pub(super) before: bool,
    /// The client never reconnects once its connection ends.
    pub(super) dead: bool,
    /// The client's process has exited.
    pub(super) gone: bool,
    /// The client's pid in the view, 0 outside. Its first task has the same pid if it runs on another node.
    pub(super) pid: u32,
    pub(super) tasks: Vec<ClientTask>,
}

#[derive(Debug)]
pub(super) enum SimEvent {
    ToCore {
        node: u32,
        life: u64,
        event: Event,
    },
    Request {
        from: u32,
        life: u64,
        to: u32,
        track: TrafficClass,
        ticket: SendAttempt,
        request: Request,
    },
    ToInit {
        node: u32,
        message: ToInit,
    },
    ToClient {
        client: ClientId,
        message: ToClient,
    },
    Connect(usize),
    Disconnect(usize),
    KillDaemon(u32),
    StartDaemon(u32),
    KillNode(u32),
    /// A membership view reaches the node.
    View {
        node: u32,
        view: Arc<View>,
    },
    /// The node starts a new incarnation.
    ReturnNode(u32),
    /// The pids are reserved on the node.
    Reserved {
        node: u32,
        life: u64,
        pids: Vec<u32>,
    },
    /// An orphaned task, which has outlived its home node, exits.
    End {
        node: u32,
        task: TaskId,
    },
}

/// The simulated cluster: daemons, clients, tasks and messages in flight.
pub(super) struct World {
    pub(super) prng: Prng,
    pub(super) now: u64,
    pub(super) count: u64,
    pub(super) queue: BTreeMap<(u64, u64), SimEvent>,
    /// The delivery time of the last message on each one-way connection; later messages are not delivered before it.
    pub(super) streams: BTreeMap<String, u64>,
    pub(super) cores: BTreeMap<u32, (u64, ProcessControl)>,
    pub(super) incarnations: u64,
    pub(super) processes: BTreeMap<u32, BTreeMap<TaskId, ModelTask>>,
    pub(super) scripts: BTreeMap<TaskId, (Vec<u8>, u32)>,
    pub(super) read: BTreeMap<TaskId, Vec<u8>>,
    pub(super) clients: Vec<ModelClient>,
    pub(super) connections: u64,
    pub(super) pids: BTreeMap<u32, u32>,
    /// By node: the pids that it may not allocate because they run elsewhere.
    pub(super) reserved: BTreeMap<u32, BTreeSet<u32>>,
    /// Since when a lookup has been undecided, by requesting node and pid.
    pub(super) unknown: BTreeMap<(u32, u32), u64>,
    /// The state at the last lookup check of all live processes.
    pub(super) checked: Option<LookupCheckState>,
    /// The one node that has died.
    pub(super) dead: Option<u32>,
    /// The dead node has returned in a new incarnation.
    pub(super) back: bool,
    pub(super) faulty_until: u64,
}

impl World {
    pub(super) fn new(seed: u64) -> World {
        let mut world = World {
            prng: Prng::new(seed),
            now: 0,
            count: 0,
            queue: BTreeMap::new(),
            streams: BTreeMap::new(),
            cores: BTreeMap::new(),
            incarnations: 0,
            processes: (1..=NODES).map(|node| (node, BTreeMap::new())).collect(),
            scripts: BTreeMap::new(),
            read: BTreeMap::new(),
            clients: Vec::new(),
            connections: 0,
            pids: BTreeMap::new(),
            reserved: BTreeMap::new(),
            unknown: BTreeMap::new(),
            checked: None,
            dead: None,
            back: false,
            faulty_until: 3_000 * MILLISECOND,
        };
        for node in 1..=NODES {
            world.start_daemon(node);
        }
        for number in 0..4 {
            world.add_client(number % NODES + 1, false);
        }
        world.plan_faults();
        world
    }

    /// A client in the view of `node`, or one outside that starts all its tasks on that very node.
    pub(super) fn add_client(&mut self, node: u32, outside: bool) {
        let number = self.clients.len();
        let session = number as u64 + 100;
        let mut tasks = Vec::new();
        for index in 0..1 + self.prng.below(4) as u32 {
            let length = self.prng.below(400) as usize;
            let bytes = |prng: &mut Prng, n| (0..n).map(|_| prng.below(256) as u8).collect::<Vec<u8>>();
            let script = bytes(&mut self.prng, length);
            let typed = bytes(&mut self.prng, length / 3);
            let status = self.prng.below(256) as u32 * 256;
            self.scripts.insert(TaskId { home: node, session, index, uid: 0 }, (script, status));
            let other = self.prng.below(u64::from(NODES)) as u32 + 1;
            tasks.push(ClientTask {
                node: if outside { node } else { other },
                typed,
                ..ClientTask::default()
            });
        }
        let pid = if outside { 0 } else { self.take_pid(node) };
        let (connection, before, dead, gone) = (None, false, false, false);
        self.clients.push(ModelClient { node, session, connection, before, dead, gone, pid, tasks });
        self.after(self.prng.clone().below(50), SimEvent::Connect(number));
    }

    pub(super) fn plan_faults(&mut self) {
        for _ in 0..self.prng.below(6) {
            let node = self.prng.below(u64::from(NODES)) as u32 + 1;
            let at = self.prng.below(2_000);
            self.after(at, SimEvent::KillDaemon(node));
        }
        for _ in 0..self.prng.below(6) {
            let (client, at) = (self.prng.below(4) as usize, self.prng.below(2_000));
            self.after(at, SimEvent::Disconnect(client));
        }
        if self.prng.one_in(2) {
            let (node, at) = (self.prng.below(u64::from(NODES)) as u32 + 1, self.prng.below(1_000));
            self.after(at, SimEvent::KillNode(node));
        }
        if self.prng.one_in(3) {
            let client = self.prng.below(4) as usize;
            self.clients[client].dead = true;
            let at = self.prng.below(1_500);
            self.after(at, SimEvent::Disconnect(client));
        }
    }

    pub(super) fn after(&mut self, milliseconds: u64, event: SimEvent) {
        self.count += 1;
        self.queue.insert((self.now + milliseconds * MILLISECOND, self.count), event);
    }

    /// Delivers `event` after a delay, in order with the other events of `stream`.
    pub(super) fn send(&mut self, stream: String, event: SimEvent) {
        let delay = self.prng.below(3 * MILLISECOND);
        let last = self.streams.entry(stream).or_default();
        let at = (self.now + delay).max(*last + 1);
        *last = at;
        self.count += 1;
        self.queue.insert((at, self.count), event);
    }

    pub(super) fn view(&self) -> Arc<View> {
        let state = |id| if self.is_down(id) { NodeState::Down } else { NodeState::Up };
        let node = |id| Node {
            id,
            name: format!("n{id}"),
            state: state(id) as i32,
            incarnation: if self.back && self.dead == Some(id) { 2 } else { 1 },
            ..Node::default()
        };
        let epoch = 1 + u64::from(self.dead.is_some()) + u64::from(self.back);
        Arc::new(View { epoch, nodes: (1..=NODES).map(node).collect(), ..View::default() })
    }

    pub(super) fn start_daemon(&mut self, node: u32) {
        self.incarnations += 1;
        let regions = PidRegions::new(REGION).unwrap();
        let config = CoreConfig { node: NodeId(node), regions, life: self.incarnations << 32 };
        let (core, effects) = ProcessControl::start(config, Time(self.now));
        self.cores.insert(node, (self.incarnations, core));
        let known: Vec<(TaskId, TaskState)> = self.processes[&node]
            .iter()
            .map(|(id, process)| {
                let started =
                    Some(StartedTask { pid: process.pid, start_time: 1, node, ..StartedTask::default() });
                let offset = process.read.len() as u64 + u64::from(process.read_end);
                let accepted = vec![StreamOffset { stream: STDIN, offset }];
                (*id, TaskState { started, change: process.change.clone(), accepted, orphan: process.orphan })
            })
            .collect();
        for (id, state) in known {
            self.report(node, id, InitReport::Task(state));
        }
        for process in self.processes.get_mut(&node).unwrap().values_mut() {
            process.sent = process.acknowledged as usize;
        }
        self.execute(node, effects);
        let view = self.view();
        self.drive_core(node, Event::View(view));
        self.run_processes(node);
    }

    pub(super) fn report(&mut self, node: u32, task: TaskId, report: InitReport) {
        let Some((incarnation, _)) = self.cores.get(&node) else { return };
        let (incarnation, event) =
            (*incarnation, Event::Init(FromInit { task: Some(task), request_id: 0, report: Some(report) }));
        self.send(format!("init {node} {incarnation}"), SimEvent::ToCore { node, life: incarnation, event });
    }

    pub(super) fn drive_core(&mut self, node: u32, event: Event) {
        let Some((_, core)) = self.cores.get_mut(&node) else { return };
        let effects = core.handle(Time(self.now), event);
        self.execute(node, effects);
    }

    pub(super) fn execute(&mut self, node: u32, effects: Vec<Effect>) {
        let incarnation = self.cores[&node].0;
        for effect in effects {
            match effect {
                Effect::Init(message) => {
                    self.send(format!("to init {node}"), SimEvent::ToInit { node, message });
                }
                Effect::Client { client, message } => {
                    self.send(format!("client {client:?}"), SimEvent::ToClient { client, message });
                }
                Effect::CloseClient { client, why } => assert_eq!(why, "", "{client:?} is turned away"),
                Effect::Call { to, track: class, ticket, request } => {
                    let call = SimEvent::Request {
                        from: node,
                        life: incarnation,
                        to: to.0,
                        track: class,
                        ticket,
                        request,
                    };
                    match self.now < self.faulty_until && self.prng.one_in(30) {
                        true => self.after(self.prng.clone().below(20), call),
                        false => self.send(format!("{node} {} {class:?}", to.0), call),
                    }
                }
                Effect::Finished(_) | Effect::Keep(_) => {}
                Effect::Answer(_) => unreachable!("answers are taken where the request is delivered"),
                Effect::Reserve(pids) => {
                    self.after(
                        self.prng.clone().below(5),
                        SimEvent::Reserved { node, life: incarnation, pids },
                    );
                }
            }
        }
    }

    pub(super) fn deliver(
        &mut self,
        from: u32,
        incarnation: u64,
        to: u32,
        class: TrafficClass,
        ticket: SendAttempt,
        request: Request,
    ) {
        let faulty = self.now < self.faulty_until;
        let peer = NodeId(to);
        let mut outcome = Event::CallFailed { from: peer, track: class, ticket };
        let lost = faulty && self.prng.one_in(20);
        if let Some((_, core)) = self.cores.get_mut(&to).filter(|_| !lost) {
            let mut effects = core.handle(Time(self.now), Event::Peer { from: NodeId(from), request });
            let at =
                effects.iter().position(|effect| matches!(effect, Effect::Answer(_))).expect("an answer");
            let Effect::Answer(reply) = effects.remove(at) else { unreachable!() };
            self.execute(to, effects);
            if !(faulty && self.prng.one_in(20)) {
                outcome = Event::Answered { from: peer, track: class, ticket, errno: reply.errno };
            }
        }
        self.send(
            format!("answer {to} {from} {class:?}"),
            SimEvent::ToCore { node: from, life: incarnation, event: outcome },
        );
    }

    pub(super) fn kill_daemon(&mut self, node: u32) {
        if self.cores.remove(&node).is_none() {
            return;
        }
        self.after(10 + self.prng.clone().below(300), SimEvent::StartDaemon(node));
        for number in 0..self.clients.len() {
            if self.clients[number].node == node && self.clients[number].connection.is_some() {
                self.disconnect(number);
            }
        }
    }

    pub(super) fn step(&mut self) -> bool {
        let due = self.cores.iter().filter_map(|(node, (_, core))| Some((core.deadline()?.0, *node))).min();
        let next = self.queue.first_key_value().map(|((at, _), _)| *at);
        match (due, next) {
            (None, None) => return false,
            (Some((at, node)), next) if next.is_none_or(|next| at < next) => {
                self.now = self.now.max(at);
                self.drive_core(node, Event::Tick);
                return true;
            }
            _ => {}
        }
        let ((at, _), happening) = self.queue.pop_first().expect("seen above");
        self.now = at.max(self.now);
        match happening {
            SimEvent::ToCore { node, life: incarnation, event } => {
                if self.cores.get(&node).is_some_and(|(current, _)| *current == incarnation) {
                    self.drive_core(node, event);
                }
            }
            SimEvent::Request { from, life: incarnation, to, track: class, ticket, request } => {
                self.deliver(from, incarnation, to, class, ticket, request);
            }
            SimEvent::ToInit { node, message } => {
                if !self.is_down(node) {
                    self.init(node, message);
                }
            }
            SimEvent::ToClient { client, message } => self.client(client, message),
            SimEvent::Connect(number) => self.connect(number),
            SimEvent::Disconnect(number) => self.disconnect(number),
            SimEvent::KillDaemon(node) => self.kill_daemon(node),
            SimEvent::StartDaemon(node) => {
                if !self.is_down(node) && !self.cores.contains_key(&node) {
                    self.start_daemon(node);
                }
            }
            SimEvent::KillNode(node) => self.kill_node(node),
            SimEvent::View { node, view } => self.drive_core(node, Event::View(view)),
            SimEvent::ReturnNode(node) => self.return_node(node),
            SimEvent::Reserved { node, life: incarnation, pids } => self.reserve(node, incarnation, &pids),
            SimEvent::End { node, task } => self.end(node, task),
        }
        true
    }

    pub(super) fn check(&self) {
        for client in self.clients.iter().filter(|client| !client.gone) {
            for (index, seen) in client.tasks.iter().enumerate() {
                let id = TaskId { home: client.node, session: client.session, index: index as u32, uid: 0 };
                if seen.lost {
                    continue;
                }
                let (script, status) = &self.scripts[&id];
                assert_eq!(seen.status, Some(*status), "the status of {id:?} (node {:?} is dead)", self.dead);
                assert_eq!(&seen.printed, script, "the output of {id:?}");
                assert_eq!(self.read.get(&id), Some(&seen.typed), "the input of {id:?}");
            }
        }
        for (node, processes) in self.processes.iter().filter(|(node, _)| !self.is_down(**node)) {
            assert!(processes.is_empty(), "orphans on node {node}: {processes:?}");
            let core = &self.cores[node].1;
            assert_eq!(core.counts(), (0, 0), "node {node} still knows tasks");
            assert!(core.unclaimed.is_empty() && core.lost_shadows.is_empty());
        }
    }
}
