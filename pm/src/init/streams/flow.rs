//! Schedules the tasks' streams in the event loop: when they are read, and when output goes to the daemon.

use super::endpoint::StreamEndpoint;
use super::stream::OutputStream;
use crate::init::poller::{PollKey, Readiness};
use crate::init::server::{DaemonRole, Server};
use crate::sys::pipe::READ_CHECK_INTERVAL;
use crate::wire::TaskId;
use crate::wire::init::{FromInit, InitReport};
use base::limits::shrinkable;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// How long end of file waits for the task's exit, which usually follows at once, so that one message carries both. It also
/// bounds the delay for a task that closes its output and runs on.
const EOF_DELAY: Duration = Duration::from_millis(2);
/// How long short writes of bulk output accumulate in the pipe. We preempt the writer, so each would otherwise cost a context
/// switch and a message.
const COALESCE_DELAY: Duration = Duration::from_millis(1);
/// How often to check whether a slow reader has emptied its input pipe.
const SLOW_READER_DELAY: Duration = Duration::from_millis(20);

/// Tasks whose stream handling is deferred, and the deadline.
#[derive(Debug, Default)]
pub(in crate::init) struct DeferredTasks {
    tasks: BTreeSet<TaskId>,
    due: Option<Instant>,
}

impl DeferredTasks {
    fn add(&mut self, task: TaskId, timeout: Duration) {
        self.tasks.insert(task);
        self.due.get_or_insert_with(|| Instant::now() + timeout);
    }

    /// The deferred tasks' deadline, or `latest` if that is earlier.
    pub(in crate::init) fn due_by(&self, latest: Instant) -> Instant {
        self.due.map_or(latest, |due| due.min(latest))
    }

    fn take_due(&mut self, now: Instant) -> BTreeSet<TaskId> {
        self.due.take_if(|due| now >= *due).map(|_| std::mem::take(&mut self.tasks)).unwrap_or_default()
    }
}

impl Server {
    /// Handles a poll event on one of a task's descriptors.
    pub(in crate::init) fn endpoint_ready(&mut self, id: TaskId, key: PollKey, ready: Readiness) {
        let Some(task) = self.tasks.get_mut(&id) else { return };
        let has_ended = task.has_ended();
        let found = task.endpoints.iter_mut().find(|end| end.registration().key() == key);
        let Some(endpoint) = found else { return };
        if ready.read && endpoint.read() {
            let only_ends = endpoint.output.as_ref().is_some_and(OutputStream::only_ends);
            if only_ends && !has_ended {
                self.closing.add(id, shrinkable(EOF_DELAY, Duration::ZERO));
            } else {
                self.pending_output.insert(id);
            }
        }
        if ready.write {
            endpoint.on_writable();
            endpoint.write(&self.procfs);
        }
        if endpoint.gathers() && endpoint.has_slow_reader() {
            self.slow_readers.add(id, SLOW_READER_DELAY);
        } else if endpoint.gathers() {
            self.gathering.add(id, COALESCE_DELAY);
        }
        let hung_up = endpoint.take_hang_up();
        let event = endpoint.take_ack();
        let _ = endpoint.watch(&self.poller);
        if hung_up {
            self.hang_up_on(id);
        }
        if let Some(mark) = event {
            self.report(id, InitReport::Accepted(mark));
        }
        self.watch_shared_input(id);
        self.count_carried(id);
    }

    /// Has the task's progress in its shared input checked, as long as some of that is unread.
    pub(in crate::init) fn watch_shared_input(&mut self, id: TaskId) {
        let task = self.tasks.get(&id);
        if task.is_some_and(|task| task.endpoints.iter().any(StreamEndpoint::has_unread_shared_input)) {
            self.shared_readers.add(id, READ_CHECK_INTERVAL);
        }
    }

    /// A client that is killed cannot consume the input that its task has read, so it must hear of that early.
    fn check_shared_input(&mut self, id: TaskId) {
        let Some(task) = self.tasks.get_mut(&id) else { return };
        if let Some(mark) = task.endpoints.iter_mut().find_map(StreamEndpoint::take_partial_ack) {
            self.report(id, InitReport::Accepted(mark));
        }
        self.watch_shared_input(id);
    }

    /// Accounts for a task's traffic. If it becomes wide, its `Started` report, which new daemons also resend, tells the client.
    pub(in crate::init) fn count_carried(&mut self, id: TaskId) {
        let Some(task) = self.tasks.get_mut(&id).filter(|task| task.may_widen && !task.has_ended()) else {
            return;
        };
        if self.wide.carried(id, task.endpoints.iter().map(StreamEndpoint::carried).sum(), Instant::now()) {
            task.endpoints.iter_mut().for_each(|endpoint| endpoint.widen(&self.poller));
            task.started.wide = true;
            let started = task.started.clone();
            self.report(id, InitReport::Started(started));
        }
    }

    /// Resumes the deferred streams whose deadline has passed.
    pub(in crate::init) fn resume_streams(&mut self, now: Instant) {
        self.pending_output.append(&mut self.closing.take_due(now));
        self.shared_readers.take_due(now).into_iter().for_each(|id| self.check_shared_input(id));
        for id in self.gathering.take_due(now).into_iter().chain(self.slow_readers.take_due(now)) {
            let endpoints = self.tasks.get_mut(&id).into_iter().flat_map(|task| &mut task.endpoints);
            endpoints.for_each(|endpoint| endpoint.stop_gathering(&self.poller));
        }
    }

    /// True if output was held back and the daemon's queue has room again; no event signals that.
    pub(in crate::init) fn can_send_output(&self) -> bool {
        let mut daemons = self.daemons.values();
        !self.pending_output.is_empty()
            && daemons.any(|d| d.role == DaemonRole::Control && d.connection.has_room())
    }

    /// Sends each task's pending output in turn, while the daemon keeps up.
    pub(in crate::init) fn send_output(&mut self) {
        let Some(daemon) = self.daemons.values_mut().find(|d| d.role == DaemonRole::Control) else { return };
        while let Some(id) = self.pending_output.pop_first() {
            if !daemon.connection.has_room() {
                self.pending_output.insert(id);
                return;
            }
            let Some(task) = self.tasks.get_mut(&id).filter(|task| task.launching.is_none()) else {
                continue;
            };
            for output in task.endpoints.iter_mut().filter_map(|end| end.output.as_mut()) {
                while let Some(chunk) = output.next_chunk() {
                    let report = Some(InitReport::Output(chunk));
                    daemon.connection.send(&FromInit { task: Some(id), request_id: 0, report });
                }
            }
        }
    }
}
