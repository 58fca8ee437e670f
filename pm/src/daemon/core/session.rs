//! The home's state for a client: its session and its tasks.
//!
//! ```text
//!  session:  CONNECTED --connection ends--> AWAY --GRACE_MS--> gone, its tasks are killed
//!                ^--------- Hello, same id ---'
//!
//!  task:     SPAWNING (spec kept) --Started--> RUNNING --Changed(ended)--> ENDED --Forget--> gone
//!                |  '--Failed, no reply------> FAILED ----------------------------Forget--^
//!                '----------------node DOWN--> FAILED (Lost)
//! ```
//!
//! Invariant: a task is kept until its client sends `Forget`, or the session ends.

use super::streams::{InputQueue, OutputWindow};
use super::usage::SessionUsage;
use crate::daemon::ClientId;
use crate::wire::client::Event;
use crate::wire::peer::RunnerEvent;
use crate::wire::{
    Chunk, Credentials, OUTPUTS, StartedTask, StatusChange, StreamOffset, TaskFailure, TaskId, TaskSpec,
};
use base::{NodeId, Time};
use std::collections::BTreeMap;

/// Identifies a session. The client chooses the number, so it is scoped to the uid that the kernel reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::daemon) struct SessionId {
    pub uid: u32,
    /// The session id that the client chose.
    pub number: u64,
}

impl From<TaskId> for SessionId {
    fn from(id: TaskId) -> SessionId {
        SessionId { uid: id.uid, number: id.session }
    }
}

/// One client's session.
#[derive(Debug)]
pub(in crate::daemon) struct Session {
    /// The peer credentials of the latest connection, with which tasks are started.
    pub credentials: Credentials,
    /// The client's pid in the view; 0 if it lives outside.
    pub client_pid: u32,
    /// The connection, while there is one.
    pub client: Option<ClientId>,
    /// When the session is over unless the client comes back.
    pub away_until: Option<Time>,
    /// The client was connected to this daemon or its predecessor before.
    pub again: bool,
    /// The client may start nothing on other nodes.
    pub confined: bool,
    /// Bytes on their way into the client's socket.
    pub queued: usize,
    /// The tasks by the client's index.
    pub tasks: BTreeMap<u32, HomeTask>,
    /// The resource usage of the session's tasks.
    pub usage: SessionUsage,
}

impl Session {
    /// A session without a connection.
    pub fn new(credentials: Credentials) -> Session {
        Session {
            credentials,
            client_pid: 0,
            client: None,
            away_until: None,
            again: false,
            confined: false,
            queued: 0,
            tasks: BTreeMap::new(),
            usage: SessionUsage::default(),
        }
    }
}

/// The home node's state for one task of a session.
#[derive(Debug)]
pub(in crate::daemon) struct HomeTask {
    /// The node on which the task runs.
    pub node: NodeId,
    /// The specification, kept until the runner replies.
    pub spec: Option<TaskSpec>,
    /// The spawn's deadline.
    pub spawn_until: Time,
    /// The task's pid and start time, once known.
    pub started: Option<StartedTask>,
    /// The task's last stop, continue or exit.
    pub change: Option<StatusChange>,
    /// The pending `Failed` or `Lost` event.
    pub over: Option<Event>,
    /// Input by stream.
    pub input: BTreeMap<u32, InputQueue>,
    /// Output by stream.
    pub output: BTreeMap<u32, OutputWindow>,
    /// Output that overtook the `StartedTask` event; bounded by the stream windows.
    pub early: Vec<Chunk>,
    /// Output was left out because the client reads too slowly.
    pub lagging: bool,
    /// The pid of its shadow on this node.
    pub shadow: Option<u32>,
    /// The runner's events, held until the shadow is seized.
    pub withheld: Option<Vec<RunnerEvent>>,
}

impl HomeTask {
    /// A task that is being started.
    pub fn spawning(node: NodeId, spec: TaskSpec, spawn_until: Time) -> HomeTask {
        HomeTask { spec: Some(spec), spawn_until, ..HomeTask::resumed(node) }
    }

    /// A task started under a previous daemon.
    pub fn resumed(node: NodeId) -> HomeTask {
        HomeTask {
            node,
            spec: None,
            spawn_until: Time(0),
            started: None,
            change: None,
            over: None,
            input: BTreeMap::new(),
            output: BTreeMap::new(),
            early: Vec::new(),
            lagging: false,
            shadow: None,
            withheld: None,
        }
    }

    /// True once its process has ended.
    pub fn has_ended(&self) -> bool {
        self.change.as_ref().is_some_and(|change| change.ended)
    }

    /// The number of tasks that this one counts as in usage records.
    pub fn ranks(&self) -> u32 {
        self.started.as_ref().and_then(|started| started.agent).map_or(1, |agent| agent.ranks)
    }

    /// Rewinds the output streams to the offsets that a reconnected client has received, and returns where each resumes.
    pub fn take_marks(&mut self, received: &[StreamOffset]) -> Vec<StreamOffset> {
        for stream in OUTPUTS {
            let told = received.iter().find(|mark| mark.stream == stream).map_or(0, |mark| mark.offset);
            let output = self.output.entry(stream).or_default();
            output.resume(told.max(output.mark()));
        }
        self.sent_marks()
    }

    /// The offset up to which each output stream has been sent to the client.
    pub fn sent_marks(&self) -> Vec<StreamOffset> {
        self.output
            .iter()
            .map(|(stream, output)| StreamOffset { stream: *stream, offset: output.sent() })
            .collect()
    }

    /// Marks the task as never started, or lost with its node.
    pub fn end_without_status(&mut self, failed: TaskFailure) {
        let known = self.spec.take().is_none();
        self.over = Some(if known { Event::Lost(failed) } else { Event::Failed(failed) });
    }
}
