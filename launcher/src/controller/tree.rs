//! The paths to a job's agents. Each is a task of `ssirun`, or of a relay that is one.

use crate::Error;
use crate::protocol::relay::{RelayOrder, UNAVAILABLE};
use crate::protocol::{Decoder, frame};
use crate::streams::Backlog;
use base::NodeId;
use bytes::Bytes;
use pm::client::{TaskClient, TaskEvent, TaskEventKind, TaskOutcome};
use pm::wire::client::{Event, Spawn, ToClient};
use pm::wire::{CHANNEL, STDERR, TaskSpec};
use std::collections::BTreeMap;

/// An event for the controller.
pub enum TreeEvent {
    /// An event whose `index` is that of an agent.
    Agent(TaskEvent),
    /// The relay of these agents has ended, or its node, which is that of the first, is DOWN.
    RelayLost { agents: Vec<u32>, is_down: bool },
}

/// A task of `ssirun`.
#[derive(Default)]
struct Branch {
    agents: Vec<u32>,
    backlog: Backlog,
    /// `None` if the task is the only agent itself.
    relay: Option<RelayLink>,
}

#[derive(Default)]
struct RelayLink {
    reports: Decoder,
    output: Decoder,
    /// All orders, until the relay is known to run.
    unconfirmed: Option<Vec<RelayOrder>>,
}

impl Branch {
    fn send(&mut self, order: RelayOrder) {
        let Some(relay) = &mut self.relay else { return self.backlog.unsent.push(order.data) };
        self.backlog.unsent.push(frame(&order));
        if let Some(orders) = &mut relay.unconfirmed {
            orders.push(order);
        }
    }
}

impl RelayLink {
    /// Appends the events of `agents` that `data` completes. `None` if it is malformed.
    fn decode(
        &mut self,
        agents: &[u32],
        stream: u32,
        data: &[u8],
        events: &mut Vec<TreeEvent>,
    ) -> Option<()> {
        self.unconfirmed = None;
        let decoder = if stream == CHANNEL { &mut self.reports } else { &mut self.output };
        decoder.push(data);
        while let Some(ToClient { index, event }) = decoder.pop().ok()? {
            let news = match event {
                Some(Event::Output(chunk)) => {
                    TaskEventKind::Output { stream: chunk.stream, data: chunk.data }
                }
                Some(Event::Changed(change)) => TaskEventKind::Changed(change),
                Some(Event::Failed(failure)) => TaskEventKind::Failed(failure),
                Some(Event::Lost(failure)) => TaskEventKind::Lost(failure),
                _ => continue,
            };
            events.push(TreeEvent::Agent(TaskEvent { index: *agents.get(index as usize)?, news }));
        }
        Some(())
    }
}

#[derive(Default)]
pub struct Tree {
    /// By task.
    branches: BTreeMap<u32, Branch>,
    /// For each live agent, its branch and its index there.
    paths: BTreeMap<u32, (u32, u32)>,
}

impl Tree {
    /// Starts an agent directly, and returns its task.
    pub fn start(&mut self, tasks: &mut TaskClient, agent: u32, spawn: Spawn) -> Result<u32, Error> {
        let task = tasks.spawn(NodeId(spawn.node), spawn.spec.unwrap_or_default())?;
        self.add(task, Branch { agents: vec![agent], ..Branch::default() });
        Ok(task)
    }

    /// Starts `relay` on the node of the group's first agent, and the group through it.
    pub fn start_group(
        &mut self,
        tasks: &mut TaskClient,
        relay: TaskSpec,
        group: &[(u32, Spawn)],
    ) -> Result<(), Error> {
        let (agents, start): (Vec<u32>, Vec<Spawn>) = group.iter().cloned().unzip();
        let task = tasks.spawn(NodeId(start[0].node), relay)?;
        let relay = Some(RelayLink { unconfirmed: Some(Vec::new()), ..RelayLink::default() });
        let mut branch = Branch { agents, relay, ..Branch::default() };
        branch.send(RelayOrder { start, ..RelayOrder::default() });
        self.add(task, branch);
        Ok(())
    }

    fn add(&mut self, task: u32, branch: Branch) {
        self.paths.extend((0..).zip(&branch.agents).map(|(index, agent)| (*agent, (task, index))));
        self.branches.insert(task, branch);
    }

    /// Queues `data` for the channels of these agents, once for each branch.
    pub fn send(&mut self, agents: impl IntoIterator<Item = u32>, data: &Bytes) {
        let mut receivers: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
        for (task, index) in agents.into_iter().filter_map(|agent| self.paths.get(&agent)) {
            receivers.entry(*task).or_default().push(*index);
        }
        for (task, to) in receivers {
            let order = RelayOrder { to, data: data.clone(), ..RelayOrder::default() };
            self.branches.entry(task).and_modify(|branch| branch.send(order));
        }
    }

    pub fn flush(&mut self, tasks: &mut TaskClient, wants_output: bool) {
        self.branches.iter_mut().for_each(|(task, branch)| branch.backlog.flush(tasks, *task, wants_output));
    }

    /// Drops an agent, and a relay with its last one.
    pub fn forget(&mut self, tasks: &mut TaskClient, agent: u32) {
        let Some((task, index)) = self.paths.remove(&agent) else { return };
        match self.branches.get_mut(&task) {
            Some(branch) if branch.agents.iter().any(|other| self.paths.contains_key(other)) => {
                branch.send(RelayOrder { forget: Some(index), ..RelayOrder::default() });
            }
            _ => {
                self.branches.remove(&task);
                tasks.forget(task);
            }
        }
    }

    /// Turns an event of a task into those of its agents.
    pub fn receive(
        &mut self,
        tasks: &mut TaskClient,
        TaskEvent { index: task, news }: TaskEvent,
    ) -> Result<Vec<TreeEvent>, Error> {
        let mut events = Vec::new();
        let Some(Branch { agents, backlog, relay }) = self.branches.get_mut(&task) else { return Ok(events) };
        if let TaskEventKind::Output { stream, data } = &news {
            backlog.received(*stream, data.len());
        }
        let of_first = |news| TreeEvent::Agent(TaskEvent { index: agents[0], news });
        let Some(relay) = relay else { return Ok(vec![of_first(news)]) };
        let lost = |is_down| TreeEvent::RelayLost { agents: agents.clone(), is_down };
        let is_unavailable = match &news {
            TaskEventKind::Changed(change) => {
                TaskOutcome::of(change) == Some(TaskOutcome::Exited(UNAVAILABLE))
            }
            other => matches!(other, TaskEventKind::Failed(_)),
        };
        if let Some(orders) = relay.unconfirmed.take_if(|_| is_unavailable) {
            return self.bypass(tasks, task, orders).map(|()| events);
        }
        match news {
            TaskEventKind::Output { stream: STDERR, .. } => {
                events.extend(relay.unconfirmed.is_none().then(|| of_first(news)))
            }
            TaskEventKind::Output { stream, data } => {
                let is_malformed = relay.decode(agents, stream, &data, &mut events).is_none();
                events.extend(is_malformed.then(|| lost(false)));
            }
            TaskEventKind::Changed(change) if change.ended => events.push(lost(false)),
            TaskEventKind::Failed(_) => events.push(lost(false)),
            TaskEventKind::Lost(_) => events.push(lost(true)),
            _ => {}
        }
        Ok(events)
    }

    /// Carries out the orders of a relay that could not start.
    fn bypass(&mut self, tasks: &mut TaskClient, relay: u32, orders: Vec<RelayOrder>) -> Result<(), Error> {
        let agents = self.branches.remove(&relay).unwrap_or_default().agents;
        tasks.forget(relay);
        for order in orders {
            for (agent, spawn) in agents.iter().zip(order.start) {
                if self.paths.contains_key(agent) {
                    self.start(tasks, *agent, spawn)?;
                }
            }
            self.send(order.to.iter().map(|index| agents[*index as usize]), &order.data);
        }
        Ok(())
    }
}
