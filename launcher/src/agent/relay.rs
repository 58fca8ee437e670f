//! The relay: an inner node of a large job's tree. It starts a group of agents, copies `ssirun`'s orders to them, and passes their
//! reports and output on in batches. It reads neither, so the agents may be of any release.
//!
//! Invariant: the agents are its tasks, so they kill their ranks when it ends or its node is DOWN.

use super::io::FrameWriter;
use super::{Error, receive, spawn};
use crate::protocol::Decoder;
use crate::protocol::relay::{RelayOrder, UNAVAILABLE};
use crate::streams::Backlog;
use base::NodeId;
use pm::client::{CaughtSignals, PollEntry, TaskClient, TaskEvent, TaskEventKind};
use pm::wire::client::{Event, ToClient};
use pm::wire::{CHANNEL, Chunk};
use rustix::event::PollFlags;
use std::collections::BTreeMap;
use std::os::fd::AsFd;
use std::time::Duration;

/// How long the last messages to `ssid` may take.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs `ssi-job-agent JOB relay` until `ssirun` drops it or is gone.
pub fn main() -> u8 {
    let Ok(mut relay) = Relay::new() else { return UNAVAILABLE };
    let error = loop {
        if let Err(error) = relay.step() {
            break error;
        }
    };
    relay.agents.keys().for_each(|agent| relay.tasks.forget(*agent));
    relay.tasks.flush(FLUSH_TIMEOUT);
    if !matches!(error, Error::Abandoned) {
        crate::messages::say_last(&format!("{}: {error}", super::NAME));
    }
    255
}

struct Relay {
    tasks: TaskClient,
    agents: BTreeMap<u32, Backlog>,
    channel: FrameWriter,
    output: FrameWriter,
    orders: Decoder,
    signals: CaughtSignals,
}

impl Relay {
    fn new() -> Result<Relay, Error> {
        let mut channel = FrameWriter::new(spawn::channel()?)?;
        channel.send(&ToClient::default());
        Ok(Relay {
            channel,
            tasks: TaskClient::open("/run/ssi/admin.sock".as_ref())?,
            agents: BTreeMap::new(),
            output: FrameWriter::new(rustix::stdio::stdout().try_clone_to_owned()?)?,
            orders: Decoder::default(),
            signals: CaughtSignals::catch(&[libc::SIGHUP, libc::SIGTERM, libc::SIGPIPE])?,
        })
    }

    /// Waits for one round of events and handles them.
    fn step(&mut self) -> Result<(), Error> {
        self.channel.flush().and(self.output.flush()).map_err(|_| Error::Abandoned)?;
        for (agent, backlog) in &mut self.agents {
            backlog.flush(&mut self.tasks, *agent, self.output.queue.is_empty());
        }
        let mut watches = vec![
            PollEntry::new(self.signals.as_fd(), PollFlags::IN),
            PollEntry::new(self.channel.fd.as_fd(), PollFlags::IN),
        ];
        let blocked = [&self.channel, &self.output].into_iter().filter(|writer| !writer.queue.is_empty());
        watches.extend(blocked.map(|writer| PollEntry::new(writer.fd.as_fd(), PollFlags::OUT)));
        let events = self.tasks.wait(&mut watches, None)?;
        if watches[0].is_ready() {
            return Err(Error::Abandoned);
        }
        if watches[1].is_ready() {
            receive(&self.channel.fd, &mut self.orders)?;
        }
        events.into_iter().for_each(|event| self.pass_on(event));
        while let Some(order) = self.orders.pop()? {
            self.obey(order)?;
        }
        Ok(())
    }

    fn obey(&mut self, RelayOrder { start, to, data, forget }: RelayOrder) -> Result<(), Error> {
        for agent in start {
            let task = self.tasks.spawn(NodeId(agent.node), agent.spec.unwrap_or_default())?;
            self.agents.insert(task, Backlog::default());
        }
        for agent in to {
            self.agents.entry(agent).and_modify(|backlog| backlog.unsent.push(data.clone()));
        }
        forget.into_iter().for_each(|agent| self.forget(agent));
        Ok(())
    }

    fn forget(&mut self, agent: u32) {
        self.agents.remove(&agent);
        self.tasks.forget(agent);
    }

    fn pass_on(&mut self, TaskEvent { index, news }: TaskEvent) {
        let (is_urgent, event) = match news {
            TaskEventKind::Output { stream, data } => {
                self.agents.entry(index).and_modify(|backlog| backlog.received(stream, data.len()));
                (stream == CHANNEL, Event::Output(Chunk { stream, data, ..Chunk::default() }))
            }
            TaskEventKind::Changed(change) if change.ended => (false, Event::Changed(change)),
            TaskEventKind::Failed(failure) => (true, Event::Failed(failure)),
            TaskEventKind::Lost(failure) => (true, Event::Lost(failure)),
            _ => return,
        };
        if !matches!(event, Event::Output(_)) {
            self.forget(index);
        }
        let writer = if is_urgent { &mut self.channel } else { &mut self.output };
        writer.send(&ToClient { index, event: Some(event) });
    }
}
