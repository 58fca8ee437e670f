//! The event loop of `ssi-init`: handle ready descriptors, flush messages to the daemons, and wait again.

use super::connection::{Connection, ConnectionError};
use super::credential_helper::CredentialHelpers;
use super::freezer::Freezer;
use super::heartbeat::HeartbeatSender;
use super::migration::moves::MoveTable;
use super::pid_cursor::PidCursor;
use super::placeholders::pidfd_proxies::PidfdProxies;
use super::placeholders::reserved_pids::ReservedPids;
use super::placeholders::table::Placeholders;
use super::poller::{EpollRegistration, PollKey, Poller, Readiness};
use super::process::Procfs;
use super::reply_cache::ReplyCache;
use super::shadows::tracer::Tracer;
use super::streams::flow::DeferredTasks;
use super::streams::terminal::Terminal;
use super::streams::wide::WideWindowTasks;
use super::tasks::cgroup::TaskCgroups;
use super::tasks::task::Task;
use super::{Error, InitConfig};
use crate::cgroup::CgroupTree;
use crate::sys::signal;
use crate::wire::init::{FromInit, InitReport, PidInterval};
use crate::wire::{ResourceLimit, TaskId};
use base::Time;
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The interval of periodic maintenance, such as rewinding the pid cursor.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(50);
/// The longest wait between lease checks: poll timeouts stand still during a system suspend, while the lease runs on.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(300);
/// How often to check whether an exited task's descendants still use its terminal; leaving a session raises no event.
const LINGER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Most connections that have not sent `Hello`.
const UNIDENTIFIED_MAX: usize = 16;

/// Which daemon a connection belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DaemonRole {
    /// The peer has not sent `Hello` yet.
    Stranger,
    /// `ssid`.
    Control,
    /// `ssid --data`.
    Data,
}

/// The kind of descriptor that a poll event belongs to.
#[derive(Clone, Copy, Debug)]
pub(super) enum EventSource {
    Listener,
    Signals,
    Daemon,
    Helper,
    Endpoint(TaskId),
    Placeholder,
    Mover(u64),
    Flushes(u64),
    ErrorPipe(TaskId),
}

/// The connection to one daemon.
#[derive(Debug)]
pub(super) struct DaemonConnection {
    pub(super) role: DaemonRole,
    pub(super) connection: Connection,
    pub(super) registration: EpollRegistration,
}

/// The descriptors and state that outlive daemons and are passed to each new one.
#[derive(Debug)]
pub(super) struct RetainedFds {
    pub(super) listener: OwnedFd,
    pub(super) ledger: OwnedFd,
    pub(super) proc_fuse: Option<OwnedFd>,
    pub(super) fs_fuse: Option<OwnedFd>,
    /// What each of the two daemons agreed with the kernel on its FUSE descriptor: control, data.
    pub(super) fuse_states: [Vec<u8>; 2],
    /// Each mount's journal of the FUSE requests that its daemon has read.
    pub(super) fuse_journals: [OwnedFd; 2],
    /// Makes the kernel close the FUSE devices at our exit before it unmounts the view. Otherwise the unmount of a loop device
    /// on /ssi would wait for them forever.
    pub(super) _mount_namespace: OwnedFd,
}

/// The state of `ssi-init`.
#[derive(Debug)]
pub(super) struct Server {
    pub(super) config: InitConfig,
    pub(super) poller: Poller,
    pub(super) sources: BTreeMap<PollKey, EventSource>,
    pub(super) procfs: Rc<Procfs>,
    pub(super) cursor: PidCursor,
    pub(super) heartbeats: HeartbeatSender,
    /// The lease expiry that `ssid` last sent.
    pub(super) daemon_lease: Time,
    pub(super) freezer: Freezer,
    pub(super) tracer: Tracer,
    pub(super) retained: RetainedFds,
    pub(super) daemons: BTreeMap<PollKey, DaemonConnection>,
    pub(super) helpers: CredentialHelpers,
    pub(super) reply_cache: ReplyCache,
    pub(super) proxies: PidfdProxies,
    pub(super) placeholders: Placeholders,
    pub(super) reserved_pids: ReservedPids,
    pub(super) moves: MoveTable,
    /// The terminals of sessions that span nodes, by session id.
    pub(super) terminals: BTreeMap<u32, Terminal>,
    pub(super) tasks: BTreeMap<TaskId, Task>,
    pub(super) groups: TaskCgroups,
    pub(super) pids: BTreeMap<u32, TaskId>,
    /// Tasks that may have output not yet sent to the control daemon.
    pub(super) pending_output: BTreeSet<TaskId>,
    /// Tasks that have ended, and on whose terminal others still write.
    pub(super) lingering: BTreeSet<TaskId>,
    /// When to check the `lingering` tasks next.
    pub(super) linger_check_due: Instant,
    /// Tasks whose only pending output is end of file.
    pub(super) closing: DeferredTasks,
    /// Tasks whose output is left in the pipe for a moment, so that short writes coalesce.
    pub(super) gathering: DeferredTasks,
    /// Tasks that have left input in their pipe for a while, and are checked less often.
    pub(super) slow_readers: DeferredTasks,
    /// Tasks with unread input that other processes may read too.
    pub(super) shared_readers: DeferredTasks,
    pub(super) wide: WideWindowTasks,
    /// Tasks that could not take all signals of their shadows.
    pub(super) undelivered: BTreeSet<TaskId>,
    /// Limits that tasks get where their description names none.
    pub(super) limits: Vec<ResourceLimit>,
    pub(super) ending: bool,
    /// The last round of reaping stopped at its limit, so more wait results may be pending.
    pub(super) unreaped: bool,
    socket: UnixListener,
    signals: OwnedFd,
    /// The poller registrations of the listening socket and the signalfd.
    _registrations: [EpollRegistration; 2],
    maintenance_due: Instant,
}

impl Server {
    /// Builds the server, and starts polling `socket` and `signals`.
    pub(super) fn new(
        config: InitConfig,
        procfs: Rc<Procfs>,
        retained: RetainedFds,
        socket: UnixListener,
        signals: OwnedFd,
        limits: Vec<ResourceLimit>,
        tree: CgroupTree,
    ) -> Result<Server, Error> {
        let failed = |source| Error::Start { what: "watch the sockets".into(), source };
        let cursor = PidCursor::new(&procfs, config.regions.home(config.node))?;
        let mut poller = Poller::new().map_err(failed)?;
        let mut sources = BTreeMap::new();
        let (mut listening, mut signalled) = (poller.register(), poller.register());
        poller.watch(&mut listening, &socket, Readiness::READ).map_err(failed)?;
        poller.watch(&mut signalled, &signals, Readiness::READ).map_err(failed)?;
        sources.insert(listening.key(), EventSource::Listener);
        sources.insert(signalled.key(), EventSource::Signals);
        Ok(Server {
            heartbeats: HeartbeatSender::new(&config),
            daemon_lease: Time(0),
            freezer: Freezer::new(&tree),
            groups: TaskCgroups::new(tree),
            config,
            poller,
            sources,
            tracer: Tracer::new(procfs.clone()),
            procfs,
            cursor,
            retained,
            daemons: BTreeMap::new(),
            helpers: CredentialHelpers::new(),
            reply_cache: ReplyCache::default(),
            proxies: PidfdProxies::default(),
            placeholders: Placeholders::default(),
            reserved_pids: ReservedPids::default(),
            moves: MoveTable::default(),
            terminals: BTreeMap::new(),
            tasks: BTreeMap::new(),
            pids: BTreeMap::new(),
            pending_output: BTreeSet::new(),
            lingering: BTreeSet::new(),
            linger_check_due: Instant::now(),
            closing: DeferredTasks::default(),
            gathering: DeferredTasks::default(),
            slow_readers: DeferredTasks::default(),
            shared_readers: DeferredTasks::default(),
            wide: WideWindowTasks::default(),
            undelivered: BTreeSet::new(),
            limits,
            ending: false,
            unreaped: false,
            socket,
            signals,
            _registrations: [listening, signalled],
            maintenance_due: Instant::now(),
        })
    }

    /// Lets the daemons connect.
    pub(super) fn listen(&self, waiting_max: i32) -> Result<(), Error> {
        rustix::net::listen(&self.socket, waiting_max)
            .map_err(|errno| Error::Start { what: "listen for the daemons".into(), source: errno.into() })
    }

    /// Runs the event loop until `ssi-init` is told to exit.
    pub(super) fn serve(&mut self) -> Result<(), Error> {
        while !self.ending {
            self.answer_flushes();
            self.send_output();
            self.flush_movers();
            self.flush_daemons();
            let now = Instant::now();
            let due = self.maintenance_due + self.maintenance_slack();
            let due = self.heartbeats.due().map_or(due, |beat| beat.min(due));
            let due = self.leased_for().map_or(due, |left| due.min(now + left.min(LEASE_CHECK_INTERVAL)));
            let deferred = [&self.closing, &self.gathering, &self.slow_readers, &self.shared_readers];
            let due = deferred.into_iter().fold(due, |due, tasks| tasks.due_by(due));
            let due = if self.unreaped || self.can_send_output() { now } else { due };
            let events = self
                .poller
                .wait(due.saturating_duration_since(now))
                .map_err(|source| Error::Start { what: "wait for events".into(), source })?;
            for (key, ready) in events {
                self.dispatch(key, ready);
                // Heartbeats must not wait for a long batch of events.
                self.heartbeats.beat(Instant::now());
            }
            if self.unreaped {
                self.reap();
            }
            let now = Instant::now();
            self.heartbeats.beat(now);
            self.enforce_lease();
            self.resume_streams(now);
            if now >= self.maintenance_due {
                self.maintain_pid_cursor();
                self.kill_overdue_helpers(now);
                self.retry_signals();
                self.check_arrivals(now);
                self.check_restarts(now);
                self.groups.remove_unused(self.tasks.keys().copied().chain(self.moves.arriving_tasks()));
                self.dismiss_idle(now);
                self.reserve_free_pids();
                if now >= self.linger_check_due {
                    self.check_lingering();
                    self.linger_check_due = now + LINGER_CHECK_INTERVAL;
                }
                self.maintenance_due = now + MAINTENANCE_INTERVAL;
            }
        }
        Ok(())
    }

    /// How long maintenance may be postponed if nothing else wakes the loop.
    fn maintenance_slack(&self) -> Duration {
        let is_waiting = !self.undelivered.is_empty()
            || !self.helpers.is_empty()
            || !self.moves.arrivals.is_empty()
            || self.reserved_pids.are_wanted();
        if is_waiting {
            Duration::ZERO
        } else {
            MAINTENANCE_INTERVAL * self.cursor.margins_left().saturating_sub(1)
        }
    }

    fn dispatch(&mut self, key: PollKey, ready: Readiness) {
        match self.sources.get(&key).copied() {
            Some(EventSource::Listener) => self.accept(),
            Some(EventSource::Signals) => self.signalled(),
            Some(EventSource::Daemon) if ready.read => self.read_daemon(key),
            Some(EventSource::Daemon) => {}
            Some(EventSource::Helper) => self.read_helper_report(key),
            Some(EventSource::Endpoint(task)) => self.endpoint_ready(task, key, ready),
            Some(EventSource::Placeholder) => self.read_placeholder(key),
            Some(EventSource::Mover(id)) => self.read_mover(id),
            Some(EventSource::Flushes(id)) => self.read_flush_channel(id),
            Some(EventSource::ErrorPipe(task)) => self.check_launch(task),
            None => {}
        }
    }

    fn signalled(&mut self) {
        while let Some((number, sender)) = signal::next(self.signals.as_fd()) {
            // Only the supervisor may end the node by a signal. It is outside the view, so its pid appears as 0.
            self.ending |= number != libc::SIGCHLD && sender == 0;
        }
        self.reap();
    }

    fn accept(&mut self) {
        while let Ok((stream, _)) = self.socket.accept() {
            let strangers = self.daemons.values().filter(|d| d.role == DaemonRole::Stranger).count();
            if strangers >= UNIDENTIFIED_MAX {
                continue;
            }
            let Ok(connection) = Connection::new(stream) else { continue };
            let mut registration = self.poller.register();
            if self.poller.watch(&mut registration, &connection, Readiness::READ).is_err() {
                continue;
            }
            let key = registration.key();
            self.sources.insert(key, EventSource::Daemon);
            self.daemons
                .insert(key, DaemonConnection { role: DaemonRole::Stranger, connection, registration });
        }
    }

    fn read_daemon(&mut self, key: PollKey) {
        let Some(daemon) = self.daemons.get_mut(&key) else { return };
        match daemon.connection.receive() {
            Ok(messages) => {
                for message in messages {
                    self.request(key, message);
                }
            }
            Err(broken) => self.hang_up(key, &broken),
        }
    }

    /// Drops a daemon's connection, keeping all state for its successor.
    pub(super) fn hang_up(&mut self, key: PollKey, why: &ConnectionError) {
        self.sources.remove(&key);
        self.proxies.forget(key);
        if let Some(mut daemon) = self.daemons.remove(&key) {
            let _ = self.poller.watch(&mut daemon.registration, &daemon.connection, Readiness::default());
            tracing::info!("{:?} connection ends: {why}", daemon.role);
            if daemon.role == DaemonRole::Control {
                self.abandon_moves();
            }
        }
    }

    /// Sends the control daemon a report about a task. Without a daemon it is dropped; a new one receives the whole state.
    pub(super) fn report(&mut self, task: TaskId, report: InitReport) {
        self.send_to_control(FromInit { task: Some(task), request_id: 0, report: Some(report) });
    }

    /// Sends a message to the control daemon, if one is connected.
    pub(super) fn send_to_control(&mut self, message: FromInit) {
        if let Some(daemon) = self.daemons.values_mut().find(|d| d.role == DaemonRole::Control) {
            daemon.connection.send(&message);
        }
    }

    /// Rewinds the pid cursor if needed, and reports the wrap-around.
    pub(super) fn maintain_pid_cursor(&mut self) {
        if self.cursor.rewind_if_needed() {
            self.report_pid_range();
        }
    }

    /// Reports the current pid range to the control daemon.
    pub(super) fn report_pid_range(&mut self) {
        let range = self.cursor.range();
        let report = Some(InitReport::Pids(PidInterval { first: range.start, end: range.end }));
        if let Some(daemon) = self.daemons.values_mut().find(|d| d.role == DaemonRole::Control) {
            daemon.connection.send(&FromInit { task: None, request_id: 0, report });
        }
    }

    fn flush_daemons(&mut self) {
        let mut broken = Vec::new();
        for (key, daemon) in &mut self.daemons {
            let flushed = daemon.connection.flush();
            let wanted = Readiness { read: true, write: daemon.connection.is_waiting() };
            let _ = self.poller.watch(&mut daemon.registration, &daemon.connection, wanted);
            if let Err(why) = flushed {
                broken.push((*key, why));
            }
        }
        for (key, why) in broken {
            self.hang_up(key, &why);
        }
    }
}
