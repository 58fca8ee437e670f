//! The client's pure state machine: stream offsets, and what to retransmit.
//!
//! ```text
//!  output   received (offset)                     bytes below it are dropped; a gap breaks the connection
//!           |<-- written by the caller: acknowledged
//!  input    accepted      accepted + kept
//!           |<- kept here ->|                     at most one window; resent after a reconnect
//! ```
//!
//! Invariants: `received` grows by exactly the bytes passed to the caller, and input is retained until it is accepted. A task's
//! exit is reported after all its output, although the two travel on different channels and one may stall.

use super::{Error, TaskEvent, TaskEventKind};
use crate::sys::pipe::SHARED_BYTES;
use crate::wire::client::{Event, Hello, Request, ResumeTask, Spawn, ToClient, ToDaemon};
use crate::wire::{
    Chunk, FlowWindow, REFUSED, STDIN, StartedTask, StatusChange, StreamOffset, TaskSpec, WindowSize,
};
use base::NodeId;
use base::limits::TASKS_PER_CLIENT_MAX;
use base::stream::{Gap, Retained, repeated};
use bytes::Bytes;
use std::collections::BTreeMap;

/// All tasks of one client.
#[derive(Debug)]
pub struct Session {
    id: u64,
    next_index: u32,
    tasks: BTreeMap<u32, SessionTask>,
    /// Exits that became reportable when the caller refused output.
    due: Vec<TaskEvent>,
    /// Each write of output is acknowledged, not only a part of the window.
    pub(super) acknowledges_at_once: bool,
}

/// The client's state for one task.
#[derive(Debug)]
struct SessionTask {
    node: NodeId,
    /// Kept until the task is known to run: an `ssid` that died may never have read it.
    spec: Option<TaskSpec>,
    /// The start was reported to the caller.
    runs: bool,
    shadow: bool,
    /// The task's streams may use the large flow-control window (`StartedTask::wide`).
    wide: bool,
    /// The runner acknowledges standard input as the task reads it (`StartedTask::shares_input`).
    shares_input: bool,
    pid: u32,
    ended: bool,
    /// The last stop or continue that was reported to the caller.
    change: Option<StatusChange>,
    /// The exit status, held until all output has arrived.
    ending: Option<StatusChange>,
    outputs: BTreeMap<u32, OutputOffsets>,
    /// Each input stream's bytes, until the runner accepts them.
    inputs: BTreeMap<u32, Retained>,
}

/// How much of one output stream has been received, written and acknowledged.
#[derive(Debug, Default)]
struct OutputOffsets {
    /// Bytes received.
    received: u64,
    /// Bytes that the caller has written.
    written: u64,
    /// Bytes acknowledged to `ssid`.
    acknowledged: u64,
    ended: bool,
}

impl OutputOffsets {
    /// The received offset, in which end of stream counts as one more byte.
    fn received(&self, stream: u32) -> StreamOffset {
        StreamOffset { stream, offset: self.received + u64::from(self.ended) }
    }
}

/// A message of `ssid` that contradicts the session's state.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Violation {
    #[error("an event of an unknown kind for task {index}")]
    UnknownEvent { index: u32 },
    #[error("bytes {:?} of stream {stream} of task {index} are missing", .gap.0)]
    Gap { index: u32, stream: u32, gap: Gap },
    #[error("task {index} has accepted more input ({accepted}) than was sent ({sent})")]
    AcceptedUnsent { index: u32, accepted: u64, sent: u64 },
}

impl Session {
    /// Creates a session. `id` must be random and non-zero.
    pub fn new(id: u64) -> Session {
        Session { id, next_index: 0, tasks: BTreeMap::new(), due: Vec::new(), acknowledges_at_once: false }
    }

    /// The session inherited over exec by a shadow whose first task runs on `node`.
    pub fn taken_over(id: u64, node: NodeId) -> Session {
        Session {
            next_index: 1,
            tasks: BTreeMap::from([(0, SessionTask::new(node, None, true))]),
            ..Session::new(id)
        }
    }

    /// Drops the tasks' specifications, which their runners now have.
    pub fn forget_specs(&mut self) {
        self.tasks.values_mut().for_each(|task| task.spec = None);
    }

    /// The session id.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// The indexes of the tasks that the session still tracks.
    pub fn tasks(&self) -> impl Iterator<Item = u32> {
        self.tasks.keys().copied()
    }

    /// The first message of a connection; `again` if it is not the session's first connection.
    pub fn hello(&self, again: bool) -> ToDaemon {
        ToDaemon { index: 0, request: Some(Request::Hello(Hello { session: self.id, again })) }
    }

    /// A new task, numbered from 0 in the order of the calls. `shadow`: the caller's process is to be its shadow.
    ///
    /// # Errors
    /// [`Error::TooMany`].
    pub fn spawn(&mut self, node: NodeId, spec: TaskSpec) -> Result<(u32, ToDaemon), Error> {
        let index = self.next_index;
        if index as usize >= TASKS_PER_CLIENT_MAX {
            return Err(Error::TooMany { asked: index as usize + 1, max: TASKS_PER_CLIENT_MAX });
        }
        self.next_index += 1;
        let shadow = spec.keep_pid != 0;
        let task = SessionTask::new(node, Some(spec), shadow);
        let message = task.spawn(index);
        self.tasks.insert(index, task);
        Ok((index, message))
    }

    /// How many bytes of input the task takes at the moment.
    pub fn input_room(&self, index: u32, stream: u32) -> usize {
        let Some(task) = self.tasks.get(&index) else { return 0 };
        match task.inputs.get(&stream) {
            None => FlowWindow::NARROW.bytes,
            Some(input) => input.room(FlowWindow::of(task.wide, stream, input.start()).bytes),
        }
    }

    /// Queues as much of `data` as the task's window allows. Returns the byte count and the messages to send.
    pub fn input(&mut self, index: u32, stream: u32, data: &Bytes) -> (usize, Vec<ToDaemon>) {
        let taken = data.len().min(self.input_room(index, stream));
        let Some(task) = self.tasks.get_mut(&index).filter(|_| taken > 0) else { return (0, Vec::new()) };
        let input = task.inputs.entry(stream).or_default();
        let from = input.end();
        input.push(data.slice(..taken));
        (taken, input_messages(input, index, stream, task.wide, from))
    }

    /// How many bytes of input the runner has not acknowledged; `None` if the task is forgotten.
    pub(super) fn unacknowledged_input(&self, index: u32, stream: u32) -> Option<usize> {
        Some(self.tasks.get(&index)?.inputs.get(&stream).map_or(0, Retained::len))
    }

    /// The input from `offset` on that is still retained for retransmission.
    pub(super) fn input_from(&self, index: u32, stream: u32, offset: u64) -> Vec<u8> {
        let input = self.tasks.get(&index).and_then(|task| task.inputs.get(&stream));
        input.map_or_else(Vec::new, |input| input.copy_from(offset))
    }

    /// Ends this input stream, and returns the messages to send.
    pub fn end_input(&mut self, index: u32, stream: u32) -> Vec<ToDaemon> {
        let Some(task) = self.tasks.get_mut(&index) else { return Vec::new() };
        let input = task.inputs.entry(stream).or_default();
        if input.is_finished() {
            return Vec::new();
        }
        input.finish();
        input_messages(input, index, stream, task.wide, input.end())
    }

    /// Records that the caller has written `bytes` more of this stream. Returns an acknowledgement when one is due; the remainder
    /// is dropped with the task.
    pub fn written(&mut self, index: u32, stream: u32, bytes: usize) -> Option<ToDaemon> {
        let task = self.tasks.get_mut(&index)?;
        let output = task.outputs.get_mut(&stream)?;
        output.written = (output.written + bytes as u64).min(output.received);
        let credit = FlowWindow::of(task.wide, stream, output.acknowledged).credit;
        let is_due = self.acknowledges_at_once || output.written - output.acknowledged >= credit as u64;
        is_due.then(|| {
            output.acknowledged = output.written;
            to_daemon(index, Request::Acknowledge(StreamOffset { stream, offset: output.written }))
        })
    }

    /// Closes a stream whose reader is gone, so that its writers get a broken pipe. `None` if the task is forgotten or the stream
    /// has ended.
    pub fn refuse(&mut self, index: u32, stream: u32) -> Option<ToDaemon> {
        let task = self.tasks.get_mut(&index)?;
        let has_ended = std::mem::replace(&mut task.outputs.entry(stream).or_default().ended, true);
        self.due.extend(task.take_ending().map(|event| TaskEvent { index, news: event }));
        let all = StreamOffset { stream, offset: REFUSED };
        (!has_ended).then(|| to_daemon(index, Request::Acknowledge(all)))
    }

    /// Events that arose without a message from `ssid`.
    pub fn take_due(&mut self) -> Vec<TaskEvent> {
        std::mem::take(&mut self.due)
    }

    /// A signal for the task; `None` if it is forgotten.
    pub fn signal(&self, index: u32, number: u32) -> Option<ToDaemon> {
        self.tasks.contains_key(&index).then(|| to_daemon(index, Request::Signal(number)))
    }

    /// The terminal's new size; `None` if the task is forgotten.
    pub fn resize(&self, index: u32, size: WindowSize) -> Option<ToDaemon> {
        self.tasks.contains_key(&index).then(|| to_daemon(index, Request::Resize(size)))
    }

    /// Drops the task from the session. If it still runs, it is killed.
    pub fn forget(&mut self, index: u32) -> Option<ToDaemon> {
        self.tasks.remove(&index).map(|_| to_daemon(index, Request::Forget(())))
    }

    /// The messages that restore the session on a new connection, after `hello`.
    pub fn resume(&self) -> Vec<ToDaemon> {
        let mut messages = Vec::new();
        for (&index, task) in &self.tasks {
            messages.push(if task.spec.is_some() { task.spawn(index) } else { task.resume(index) });
            for (&stream, input) in &task.inputs {
                messages.extend(input_messages(input, index, stream, task.wide, input.start()));
            }
        }
        messages
    }

    /// Handles one message from `ssid`, and returns the events for the caller.
    ///
    /// # Errors
    /// A description of the protocol violation; reconnect and resume.
    pub fn receive(&mut self, message: ToClient) -> Result<Vec<TaskEvent>, String> {
        self.handle(message).map_err(|violation| violation.to_string())
    }

    /// As [`Session::receive`], with a typed error.
    pub(super) fn handle(&mut self, message: ToClient) -> Result<Vec<TaskEvent>, Violation> {
        let index = message.index;
        // Messages about a forgotten task may still be in flight; ignore them.
        let Some(task) = self.tasks.get_mut(&index) else { return Ok(Vec::new()) };
        let mut event = match message.event {
            Some(Event::Output(chunk)) => task.output(index, chunk)?,
            Some(Event::Accepted(mark)) => task.accepted(index, &mark)?,
            Some(Event::Started(started)) => task.started(started),
            Some(Event::Changed(change)) => task.changed(change),
            Some(Event::Failed(failed)) => {
                self.tasks.remove(&index);
                vec![TaskEventKind::Failed(failed)]
            }
            Some(Event::Lost(failed)) => {
                self.tasks.remove(&index);
                vec![TaskEventKind::Lost(failed)]
            }
            None => return Err(Violation::UnknownEvent { index }),
        };
        event.extend(self.tasks.get_mut(&index).and_then(SessionTask::take_ending));
        Ok(event.into_iter().map(|event| TaskEvent { index, news: event }).collect())
    }
}

fn to_daemon(index: u32, request: Request) -> ToDaemon {
    ToDaemon { index, request: Some(request) }
}

impl SessionTask {
    fn new(node: NodeId, spec: Option<TaskSpec>, shadow: bool) -> SessionTask {
        SessionTask {
            node,
            spec,
            runs: false,
            shadow,
            wide: false,
            shares_input: false,
            pid: 0,
            ended: false,
            change: None,
            ending: None,
            outputs: BTreeMap::new(),
            inputs: BTreeMap::new(),
        }
    }

    fn spawn(&self, index: u32) -> ToDaemon {
        to_daemon(index, Request::Spawn(Box::new(Spawn { node: self.node.0, spec: self.spec.clone() })))
    }

    fn resume(&self, index: u32) -> ToDaemon {
        let received = self.outputs.iter().map(|(&stream, output)| output.received(stream)).collect();
        let resume = ResumeTask { node: self.node.0, pid: self.pid, received, shadow: self.shadow };
        to_daemon(index, Request::Resume(resume))
    }

    fn started(&mut self, started: StartedTask) -> Vec<TaskEventKind> {
        self.spec = None;
        let widens = started.wide && !self.wide;
        self.wide |= widens;
        self.shares_input = started.shares_input;
        let mut event = Vec::new();
        if !std::mem::replace(&mut self.runs, true) {
            self.pid = started.pid;
            event.push(TaskEventKind::Started(started));
        }
        if widens {
            event.extend(self.inputs.keys().map(|&stream| TaskEventKind::InputRoom { stream }));
        }
        event
    }

    fn changed(&mut self, change: StatusChange) -> Vec<TaskEventKind> {
        if self.ended {
            return Vec::new();
        }
        if change.ended {
            (self.ended, self.ending) = (true, Some(change));
            return Vec::new();
        }
        // After a reconnect `ssid` repeats the last status change. Drop the duplicate, or a caller that was continued meanwhile would stop again.
        let is_news = self.change.replace(change.clone()) != Some(change.clone());
        if is_news { vec![TaskEventKind::Changed(change)] } else { Vec::new() }
    }

    /// The exit event, once all of the task's output has arrived.
    fn take_ending(&mut self) -> Option<TaskEventKind> {
        let is_here = |mark: &StreamOffset| match self.outputs.get(&mark.stream) {
            Some(output) => output.ended || output.received >= mark.offset,
            None => mark.offset == 0,
        };
        let is_whole = self.ending.as_ref()?.written.iter().all(is_here);
        self.ending.take_if(|_| is_whole).map(TaskEventKind::Changed)
    }

    fn output(&mut self, index: u32, chunk: Chunk) -> Result<Vec<TaskEventKind>, Violation> {
        let stream = chunk.stream;
        let output = self.outputs.entry(stream).or_default();
        if output.ended {
            return Ok(Vec::new());
        }
        let known = repeated(output.received, chunk.offset, chunk.data.len())
            .map_err(|gap| Violation::Gap { index, stream, gap })?;
        let data = chunk.data.slice(known..);
        // Ignore an end-of-stream flag below the received offset: that chunk was truncated when it was resent.
        let ends = chunk.end && chunk.offset + chunk.data.len() as u64 == output.received + data.len() as u64;
        output.received += data.len() as u64;
        let mut event = Vec::new();
        if !data.is_empty() {
            event.push(TaskEventKind::Output { stream, data });
        }
        if ends {
            output.ended = true;
            event.push(TaskEventKind::OutputEnd { stream });
        }
        Ok(event)
    }

    fn accepted(&mut self, index: u32, mark: &StreamOffset) -> Result<Vec<TaskEventKind>, Violation> {
        let Some(input) = self.inputs.get_mut(&mark.stream) else { return Ok(Vec::new()) };
        if mark.offset > input.end() + u64::from(input.is_finished()) {
            return Err(Violation::AcceptedUnsent { index, accepted: mark.offset, sent: input.end() });
        }
        let before = input.len();
        let was_full = before == FlowWindow::of(self.wide, mark.stream, input.start()).bytes;
        input.release(mark.offset);
        // The caller may be waiting for room in the window, or for the task to read the first chunk.
        let is_awaited = was_full || input.is_empty();
        // A caller that only peeks at its input consumes what is acknowledged, even after the end.
        let is_peeked = self.shares_input && mark.stream == STDIN && before <= SHARED_BYTES;
        let room = (is_awaited && !input.is_finished() || is_peeked) && input.len() < before;
        Ok(if room { vec![TaskEventKind::InputRoom { stream: mark.stream }] } else { Vec::new() })
    }
}

/// The messages that carry the retained input from offset `from` on, including end of stream.
fn input_messages(input: &Retained, index: u32, stream: u32, wide: bool, from: u64) -> Vec<ToDaemon> {
    let pieces = input.pieces(from, FlowWindow::of(wide, stream, input.start()).piece);
    let mut chunks = Vec::from_iter(pieces.map(|(offset, data)| Chunk { stream, offset, data, end: false }));
    if input.is_finished() {
        match chunks.last_mut() {
            Some(last) => last.end = true,
            None => chunks.push(Chunk { stream, offset: from, data: Bytes::new(), end: true }),
        }
    }
    chunks.into_iter().map(|chunk| to_daemon(index, Request::Input(chunk))).collect()
}

#[cfg(test)]
#[path = "session_tests.rs"]
mod tests;
