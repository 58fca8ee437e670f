//! Models of the two ends that own a task's state: `ssi-init` and the client.

use super::model::ModelTask;
use super::world::{SimEvent, World};
use crate::daemon::{ClientId, Event, FENCE};
use crate::wire::client::{
    Event as ClientEvent, Hello, Request as ClientRequest, ResumeTask, Spawn, ToClient, ToDaemon,
};
use crate::wire::init::{FromInit, InitReport, Request as InitRequest, ToInit};
use crate::wire::{Credentials, STDIN, STDOUT, StartedTask, StreamOffset, TaskSpec};

impl World {
    /// The model of `ssi-init`.
    pub(super) fn init(&mut self, node: u32, message: ToInit) {
        if message.request_id == FENCE {
            let Some((incarnation, _)) = self.cores.get(&node) else { return };
            let report = FromInit { task: None, request_id: FENCE, report: Some(InitReport::Errno(0)) };
            let (incarnation, event) = (*incarnation, Event::Init(report));
            return self.send(
                format!("init {node} {incarnation}"),
                SimEvent::ToCore { node, life: incarnation, event },
            );
        }
        let (request_id, task) = (message.request_id, message.task);
        let (Some(id), Some(request)) = (task, message.request) else { return };
        let processes = self.processes.get_mut(&node).unwrap();
        match request {
            InitRequest::Spawn(spec) => {
                if !processes.contains_key(&id) {
                    let pid = if spec.keep_pid == 0 { self.take_pid(node) } else { spec.keep_pid };
                    let process =
                        ModelTask { pid, to_print: self.scripts[&id].0.clone(), ..ModelTask::default() };
                    self.processes.get_mut(&node).unwrap().insert(id, process);
                }
                let process = &self.processes[&node][&id];
                let started = StartedTask { pid: process.pid, start_time: 1, node, ..StartedTask::default() };
                let change = process.change.clone();
                self.report(node, id, InitReport::Started(started));
                if let Some(change) = change {
                    self.report(node, id, InitReport::Changed(change));
                }
            }
            InitRequest::Input(chunk) => {
                let Some(process) = processes.get_mut(&id) else { return };
                let have = process.read.len();
                if chunk.offset <= have as u64 && !process.read_end {
                    process.read.extend(&chunk.data[(have - chunk.offset as usize).min(chunk.data.len())..]);
                    process.read_end = chunk.end;
                }
                let offset = process.read.len() as u64 + u64::from(process.read_end);
                self.read.insert(id, process.read.clone());
                self.report(node, id, InitReport::Accepted(StreamOffset { stream: STDIN, offset }));
            }
            InitRequest::Acknowledge(mark) => {
                let Some(process) = processes.get_mut(&id) else { return };
                process.acknowledged = process.acknowledged.max(mark.offset);
            }
            InitRequest::Rewind(mark) if mark.stream == STDOUT => {
                let Some(process) = processes.get_mut(&id) else { return };
                process.sent = mark.offset.max(process.acknowledged) as usize;
            }
            InitRequest::Signal(_) if request_id != 0 => {
                let Some((incarnation, _)) = self.cores.get(&node) else { return };
                let report = FromInit { task, request_id, report: Some(InitReport::Errno(0)) };
                let (incarnation, event) = (*incarnation, Event::Init(report));
                self.send(
                    format!("init {node} {incarnation}"),
                    SimEvent::ToCore { node, life: incarnation, event },
                );
            }
            InitRequest::Orphan(_) => self.orphan(node, id),
            InitRequest::Forget(()) => {
                processes.remove(&id);
            }
            _ => {}
        }
        self.run_processes(node);
    }

    pub(super) fn run_processes(&mut self, node: u32) {
        let mut reports = Vec::new();
        for (id, process) in self.processes.get_mut(&node).unwrap() {
            let ended = process.live(self.scripts[id].1);
            while let Some(chunk) = process.unsent(1 + self.prng.below(30) as usize) {
                reports.push((*id, InitReport::Output(chunk)));
            }
            if ended {
                reports.push((*id, InitReport::Changed(process.change.clone().unwrap())));
            }
        }
        for (id, report) in reports {
            self.report(node, id, report);
        }
    }

    pub(super) fn connect(&mut self, number: usize) {
        let node = self.clients[number].node;
        if self.clients[number].gone {
            return;
        }
        if !self.cores.contains_key(&node) {
            return self.after(50, SimEvent::Connect(number));
        }
        self.connections += 1;
        let connection = ClientId(self.connections);
        let client = &mut self.clients[number];
        client.connection = Some(connection);
        let hello = Hello { session: client.session, again: std::mem::replace(&mut client.before, true) };
        let mut batch = Vec::new();
        let pid = client.pid;
        for (index, seen) in client.tasks.iter().enumerate().filter(|(_, seen)| !seen.forgotten) {
            let shadow = index == 0 && pid != 0 && seen.node != node;
            let received = vec![StreamOffset { stream: STDOUT, offset: seen.received() }];
            let request = if seen.started {
                ClientRequest::Resume(ResumeTask { node: seen.node, received, pid, shadow })
            } else {
                let spec = TaskSpec {
                    argv: vec!["task".into()],
                    keep_pid: if shadow { pid } else { 0 },
                    ..TaskSpec::default()
                };
                ClientRequest::Spawn(Box::new(Spawn { node: seen.node, spec: Some(spec) }))
            };
            let input = seen.input().map(ClientRequest::Input);
            let requests = std::iter::once(request).chain(input);
            batch.extend(requests.map(|request| ToDaemon { index: index as u32, request: Some(request) }));
        }
        let opened = Event::ClientOpened {
            client: connection,
            hello,
            credentials: Credentials::default(),
            pid,
            confined: false,
        };
        self.drive_core(node, opened);
        self.drive_core(node, Event::ClientSaid { client: connection, batch });
    }

    pub(super) fn disconnect(&mut self, number: usize) {
        let client = &mut self.clients[number];
        let (node, dead) = (client.node, client.dead);
        client.gone |= dead;
        if let Some(connection) = client.connection.take() {
            self.drive_core(node, Event::ClientClosed(connection));
        }
        if !dead {
            self.after(self.prng.clone().below(1_000), SimEvent::Connect(number));
        }
    }

    /// The model of a client.
    pub(super) fn client(&mut self, connection: ClientId, message: ToClient) {
        let Some(number) = self.clients.iter().position(|client| client.connection == Some(connection))
        else {
            return;
        };
        let client = &mut self.clients[number];
        let (node, seen) = (client.node, &mut client.tasks[message.index as usize]);
        let mut replies = Vec::new();
        match message.event.expect("an event") {
            _ if seen.forgotten => return,
            ClientEvent::Started(_) => seen.started = true,
            ClientEvent::Failed(failed) | ClientEvent::Lost(failed) => {
                assert_eq!(self.dead, Some(seen.node), "{failed:?}");
                (seen.lost, seen.forgotten) = (true, true);
            }
            ClientEvent::Output(chunk) => {
                assert_eq!(chunk.offset, seen.received(), "a byte is lost or doubled");
                seen.printed.extend(&chunk.data);
                seen.end |= chunk.end;
                replies.push(ClientRequest::Acknowledge(StreamOffset {
                    stream: STDOUT,
                    offset: seen.received(),
                }));
            }
            ClientEvent::Accepted(mark) => seen.accepted = seen.accepted.max(mark.offset),
            ClientEvent::Changed(change) => seen.status = Some(change.wait_status),
        }
        if seen.status.is_some() && seen.end && !seen.forgotten {
            seen.forgotten = true;
            replies.push(ClientRequest::Forget(()));
        }
        let batch = replies
            .into_iter()
            .map(|request| ToDaemon { index: message.index, request: Some(request) })
            .collect();
        self.drive_core(node, Event::ClientSaid { client: connection, batch });
    }
}
