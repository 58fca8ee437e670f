//! Drives a `Session`: its connection, poll(2), and reconnection.

use super::connection::{ConnectError, Connection, LinkError, ReadResult};
use super::{Error, PollEntry, Session, TaskEvent};
use crate::wire::client::{Event, GRACE_MS, Request, ToClient, ToDaemon};
use crate::wire::{TaskSpec, WindowSize};
use admin::restart::{Outlook, WaitNotice};
use base::NodeId;
use bytes::Bytes;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::rand::GetRandomFlags;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The delay between two connection attempts.
const RETRY: Duration = Duration::from_millis(50);
/// If a connection has lasted this long, its loss starts a new grace period.
const STABLE: Duration = Duration::from_millis(1_000);

/// Tasks of this process, run through the `ssid` of its node.
#[derive(Debug)]
pub struct TaskClient {
    path: PathBuf,
    session: Session,
    link: LinkState,
    /// Signals and terminal sizes held back while there is no connection.
    held: Vec<ToDaemon>,
}

/// Whether the client is connected to `ssid`, or reconnecting. The grace period does not run out while the supervisor
/// is restarting the daemon.
#[derive(Debug)]
enum LinkState {
    Up { connection: Connection, since: Instant, grace_end: Instant },
    Down { grace_end: Instant, next_attempt: Instant, why: String, restart: Option<WaitNotice> },
}

/// Whether the message is a signal by which the user wants to end the command.
fn ends_task(message: &ToDaemon) -> bool {
    let signals = [libc::SIGINT, libc::SIGTERM, libc::SIGHUP, libc::SIGQUIT];
    matches!(message.request, Some(Request::Signal(number)) if signals.contains(&number.cast_signed()))
}

impl TaskClient {
    /// Connects to the `ssid` that listens at `socket`; waits for one that is just being restarted.
    ///
    /// # Errors
    /// [`Error::NoAnswer`], [`Error::Connect`], or no randomness.
    pub fn open(socket: &Path) -> Result<TaskClient, Error> {
        let mut id = [0; 8];
        // Call getrandom(2) directly: in a static program the `getrandom` crate reads a file instead.
        rustix::rand::getrandom(&mut id, GetRandomFlags::empty())
            .map_err(Error::system("random number for the session"))?;
        TaskClient::connected(socket, Session::new(u64::from_ne_bytes(id).max(1)), false)
    }

    /// Claims the task that this process became by migrating to `node`, as its shadow.
    ///
    /// # Errors
    /// As [`TaskClient::open`].
    pub fn of_migrated(socket: &Path, session: u64, node: NodeId) -> Result<TaskClient, Error> {
        TaskClient::connected(socket, Session::taken_over(session, node), true)
    }

    fn connected(socket: &Path, session: Session, again: bool) -> Result<TaskClient, Error> {
        let now = Instant::now();
        let link = LinkState::Down {
            grace_end: now + grace(),
            next_attempt: now,
            why: String::new(),
            restart: None,
        };
        let mut tasks = TaskClient { path: socket.to_owned(), session, link, held: Vec::new() };
        while let LinkState::Down { next_attempt, .. } = &tasks.link {
            pause_until(*next_attempt)?;
            tasks.connect(again)?;
        }
        Ok(tasks)
    }

    /// Adopts the connection and session inherited over exec, with one task started on `node`.
    pub fn taken_over(socket: &Path, connection: OwnedFd, session: u64, node: NodeId) -> TaskClient {
        let (connection, since) = (Connection::taken_over(connection), Instant::now());
        let link = LinkState::Up { connection, since, grace_end: since + grace() };
        let session = Session::taken_over(session, node);
        TaskClient { path: socket.to_owned(), session, link, held: Vec::new() }
    }

    /// Tells the runner of each write, for a task that waits until its output is written.
    pub(super) fn acknowledge_at_once(&mut self) {
        self.session.acknowledges_at_once = true;
    }

    /// The inherited task, if any.
    pub(super) fn begun(&self) -> Option<u32> {
        self.session.tasks().next()
    }

    /// The connection's state, for [`TaskClient::taken_over`].
    pub(super) fn connection(&self) -> Option<(BorrowedFd<'_>, u64)> {
        match &self.link {
            LinkState::Up { connection, .. } => Some((connection.as_fd(), self.session.id())),
            LinkState::Down { .. } => None,
        }
    }

    /// Waits for the only task's first event without consuming it, for the program that this process executes next. Frees the
    /// specification, because after vfork(2) the memory is the parent's.
    ///
    /// # Errors
    /// The errors of [`TaskClient::wait`].
    pub(super) fn peek_first_event(&mut self) -> Result<Event, Error> {
        loop {
            self.send_queued();
            if self.poll_once(&mut [], None)?
                && let LinkState::Up { connection, .. } = &mut self.link
            {
                match connection.peek() {
                    Ok(Some(ToClient { event: Some(event), .. })) => {
                        self.session.forget_specs();
                        connection.leave_outgoing();
                        return Ok(event);
                    }
                    Ok(_) => {}
                    Err(why) => self.lost(why),
                }
            }
            self.connect_if_due()?;
        }
    }

    /// Starts a task; its number is its place in the order of the calls, from 0. Sent by the next [`TaskClient::wait`].
    ///
    /// # Errors
    /// [`Error::TooMany`].
    pub fn spawn(&mut self, node: NodeId, spec: TaskSpec) -> Result<u32, Error> {
        let (index, message) = self.session.spawn(node, spec)?;
        self.send(&message);
        Ok(index)
    }

    /// How many bytes of input the task takes at the moment.
    pub fn input_room(&self, index: u32, stream: u32) -> usize {
        self.session.input_room(index, stream)
    }

    pub(super) fn unacknowledged_input(&self, index: u32, stream: u32) -> Option<usize> {
        self.session.unacknowledged_input(index, stream)
    }

    /// Sends input to a task, and returns how many bytes of `data` were taken.
    pub fn input(&mut self, index: u32, stream: u32, data: &Bytes) -> usize {
        let (taken, messages) = self.session.input(index, stream, data);
        messages.iter().for_each(|message| self.send(message));
        taken
    }

    /// The input from `offset` on that is still retained for retransmission.
    pub(super) fn input_from(&self, index: u32, stream: u32, offset: u64) -> Vec<u8> {
        self.session.input_from(index, stream, offset)
    }

    /// Ends this input stream of the task.
    pub fn end_input(&mut self, index: u32, stream: u32) {
        let messages = self.session.end_input(index, stream);
        messages.iter().for_each(|message| self.send(message));
    }

    /// Acknowledges that `bytes` more of this stream's output are written.
    pub fn written(&mut self, index: u32, stream: u32, bytes: usize) {
        if let Some(message) = self.session.written(index, stream, bytes) {
            self.send(&message);
        }
    }

    /// Closes a stream whose reader is gone, so that its writers get a broken pipe.
    pub fn refuse(&mut self, index: u32, stream: u32) {
        if let Some(message) = self.session.refuse(index, stream) {
            self.send(&message);
        }
    }

    /// Sends the task a signal. Without a connection it is held until there is one.
    pub fn signal(&mut self, index: u32, number: u32) {
        let message = self.session.signal(index, number);
        self.send_or_hold(message);
    }

    /// Sends the task its terminal's size.
    pub fn resize(&mut self, index: u32, size: WindowSize) {
        let message = self.session.resize(index, size);
        self.send_or_hold(message);
    }

    /// Drops the task, killing it if it still runs.
    pub fn forget(&mut self, index: u32) {
        if let Some(message) = self.session.forget(index) {
            self.send(&message);
        }
    }

    /// Sends what is queued and waits until something happened to a task, one of `others` is ready, or `timeout` is
    /// over (then nothing comes back). Connects again when it must.
    ///
    /// # Errors
    /// [`Error::NoAnswer`] after the grace time, [`Error::Connect`], or poll(2) failed.
    pub fn wait(
        &mut self,
        others: &mut [PollEntry<'_>],
        timeout: Option<Duration>,
    ) -> Result<Vec<TaskEvent>, Error> {
        let deadline = timeout.map(|timeout| Instant::now() + timeout);
        loop {
            self.send_queued();
            let due = self.session.take_due();
            if !due.is_empty() {
                return Ok(due);
            }
            let own = self.poll_once(others, deadline)?;
            let events = if own { self.receive() } else { Vec::new() };
            self.connect_if_due()?;
            let over = deadline.is_some_and(|deadline| deadline <= Instant::now());
            if !events.is_empty() || over || others.iter().any(PollEntry::is_ready) {
                return Ok(events);
            }
        }
    }

    /// Keeps the session connected without reading, on behalf of the suspended parent. Returns only when that fails.
    pub(super) fn stay_connected(&mut self) -> Error {
        if let LinkState::Up { connection, .. } = &mut self.link {
            connection.leave_outgoing();
        }
        loop {
            let kept = match &mut self.link {
                LinkState::Up { connection, .. } => {
                    let mut wanted = PollFlags::RDHUP;
                    wanted.set(PollFlags::OUT, connection.flush().is_ok() && connection.has_outgoing());
                    let mut fds = [PollFd::from_borrowed_fd(connection.as_fd(), wanted)];
                    if poll(&mut fds, None).is_ok() && fds[0].revents() != PollFlags::OUT {
                        self.lost(LinkError::Closed);
                    }
                    Ok(())
                }
                LinkState::Down { next_attempt, .. } => {
                    let moment = *next_attempt;
                    pause_until(moment).and_then(|()| self.connect(true))
                }
            };
            if let Err(error) = kept {
                return error;
            }
        }
    }

    /// False while the client is reconnecting to `ssid` within the grace period.
    pub fn is_connected(&self) -> bool {
        matches!(self.link, LinkState::Up { .. })
    }

    /// Sends the queued messages, waiting at most `timeout` for room. Call it before the command exits.
    pub fn flush(&mut self, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        while let LinkState::Up { connection, .. } = &mut self.link {
            if connection.flush().is_err() || !connection.has_outgoing() || Instant::now() >= deadline {
                return;
            }
            let mut fds = [PollFd::new(&*connection, PollFlags::OUT)];
            let left = until(deadline);
            let _ = poll(&mut fds, Some(&left));
        }
    }

    fn send(&mut self, message: &ToDaemon) {
        // Nothing is queued while the link is down: the session resends it all.
        if let LinkState::Up { connection, .. } = &mut self.link {
            connection.send(message);
        }
    }

    /// Sends a message that is never retransmitted, first checking for a hang-up hidden behind unread data.
    fn send_or_hold(&mut self, message: Option<ToDaemon>) {
        if let LinkState::Up { connection, .. } = &self.link
            && connection.is_hung_up()
        {
            self.lost(LinkError::Closed);
        }
        match (message, &mut self.link) {
            (Some(message), LinkState::Up { connection, .. }) => connection.send(&message),
            (Some(message), LinkState::Down { .. }) => {
                // Equal signals merge, as they do in the kernel.
                self.held.retain(|held| *held != message);
                self.held.push(message);
            }
            (None, _) => {}
        }
    }

    /// One poll(2). True if our own connection has something to read.
    fn poll_once(&mut self, others: &mut [PollEntry<'_>], deadline: Option<Instant>) -> Result<bool, Error> {
        let mut fds: Vec<PollFd<'_>> =
            others.iter().map(|other| PollFd::from_borrowed_fd(other.fd, other.wanted)).collect();
        let wake = match &self.link {
            LinkState::Up { connection, .. } => {
                let mut wanted = PollFlags::IN;
                wanted.set(PollFlags::OUT, connection.has_outgoing());
                fds.push(PollFd::from_borrowed_fd(connection.as_fd(), wanted));
                deadline
            }
            LinkState::Down { next_attempt, .. } => {
                Some(deadline.map_or(*next_attempt, |d| d.min(*next_attempt)))
            }
        };
        let left = wake.map(until);
        match poll(&mut fds, left.as_ref()) {
            Ok(_) => {}
            // The caller's signals come through a descriptor of their own, which is ready now.
            Err(rustix::io::Errno::INTR) => return Ok(false),
            Err(error) => return Err(Error::system("poll")(error)),
        }
        let ready: Vec<PollFlags> = fds.iter().map(PollFd::revents).collect();
        for (other, ready) in others.iter_mut().zip(&ready) {
            other.ready = *ready;
        }
        let own = ready.get(others.len()).copied().unwrap_or(PollFlags::empty());
        Ok(own.intersects(PollFlags::IN | PollFlags::HUP | PollFlags::ERR))
    }

    fn receive(&mut self) -> Vec<TaskEvent> {
        let LinkState::Up { connection, .. } = &mut self.link else { return Vec::new() };
        let (messages, closed) = match connection.receive() {
            ReadResult::Messages(messages) => (messages, None),
            ReadResult::Closed(messages, why) => (messages, Some(why)),
        };
        match self.handle_messages(messages) {
            (events, None) => {
                if let Some(why) = closed {
                    self.lost(why);
                }
                events
            }
            (events, Some(why)) => {
                self.lost(why);
                events
            }
        }
    }

    fn handle_messages(&mut self, messages: Vec<ToClient>) -> (Vec<TaskEvent>, Option<LinkError>) {
        let mut all = Vec::new();
        for message in messages {
            match self.session.handle(message) {
                Ok(events) => all.extend(events),
                Err(why) => return (all, Some(why.into())),
            }
        }
        (all, None)
    }

    fn send_queued(&mut self) {
        if let LinkState::Up { connection, .. } = &mut self.link
            && let Err(error) = connection.flush()
        {
            self.lost(error.into());
        }
    }

    fn connect_if_due(&mut self) -> Result<(), Error> {
        match &self.link {
            LinkState::Down { next_attempt, .. } if *next_attempt <= Instant::now() => self.connect(true),
            _ => Ok(()),
        }
    }

    fn lost(&mut self, why: LinkError) {
        let now = Instant::now();
        // A connection that breaks at once neither restarts the grace period nor is retried without delay.
        let (grace_end, next_attempt) = match &self.link {
            LinkState::Up { since, grace_end, .. } if now.duration_since(*since) < STABLE => {
                (*grace_end, now + RETRY)
            }
            LinkState::Up { .. } => (now + grace(), now),
            LinkState::Down { grace_end, next_attempt, .. } => (*grace_end, *next_attempt),
        };
        self.link = LinkState::Down { grace_end, next_attempt, why: why.to_string(), restart: None };
    }

    /// One attempt to connect.
    fn connect(&mut self, again: bool) -> Result<(), Error> {
        let LinkState::Down { grace_end, next_attempt, why, restart } = &mut self.link else { return Ok(()) };
        let (opened, now) = (Connection::open(&self.path), Instant::now());
        let no_answer = |why| Err(Error::NoAnswer { path: self.path.clone(), why });
        if restart.is_some() {
            *grace_end = now + grace();
        }
        if let Err(ConnectError::Absent(error)) = &opened {
            *why = error.to_string();
            match Outlook::of(&self.path) {
                Outlook::Restarting if !self.held.iter().any(ends_task) => {
                    restart.get_or_insert_default().still_waiting(&self.path)
                }
                // Before the first connection, the node's supervisor may be just starting.
                Outlook::Stopped if again => return no_answer("the node is not running".into()),
                _ => *restart = None,
            }
        }
        if restart.is_none() && now >= *grace_end {
            return no_answer(format!("{why}; tried for {} s", grace().as_secs()));
        }
        match opened {
            Ok(mut connection) => {
                connection.send(&self.session.hello(again));
                let resume = if again { self.session.resume() } else { Vec::new() };
                resume.iter().chain(&self.held).for_each(|message| connection.send(message));
                self.held.clear();
                // The next wait detects a broken connection.
                let _ = connection.flush();
                self.link = LinkState::Up { connection, since: now, grace_end: *grace_end };
                Ok(())
            }
            Err(ConnectError::Absent(_)) => {
                *next_attempt = now + RETRY;
                Ok(())
            }
            Err(ConnectError::Final(error)) => Err(error),
        }
    }
}

fn grace() -> Duration {
    Duration::from_millis(GRACE_MS)
}

fn until(deadline: Instant) -> Timespec {
    let left = deadline.saturating_duration_since(Instant::now());
    Timespec { tv_sec: left.as_secs().min(1 << 30) as i64, tv_nsec: i64::from(left.subsec_nanos()) }
}

/// Sleeps until `moment`, or until a signal arrives.
fn pause_until(moment: Instant) -> Result<(), Error> {
    let left = until(moment);
    match poll(&mut [], Some(&left)) {
        Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
        Err(error) => Err(Error::system("poll")(error)),
    }
}

#[cfg(test)]
#[path = "tasks_tests.rs"]
mod tests;
