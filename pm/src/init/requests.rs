//! Handlers for the daemons' requests.

use super::connection::ConnectionError;
use super::kill::{self, SignalTargets};
use super::poller::PollKey;
use super::server::{DaemonRole, Server};
use super::streams::endpoint::StreamEndpoint;
use super::tasks::launch::window_size;
use crate::wire::call::CallResult;
use crate::wire::init::{
    FromInit, Hello, HelloReply, InitReport, JOURNAL_VERSION, Request, ShadowUpdate, ToInit, VERSION,
};
use crate::wire::{Chunk, REFUSED, SIGNALS, Signal, StartedTask, StreamOffset, TaskId, WindowSize};
use rustix::mount::UnmountFlags;
use std::io;
use std::os::fd::OwnedFd;

/// The largest FUSE state that a daemon may save for its successor.
const FUSE_STATE_BYTES_MAX: usize = 64 << 10;

impl Server {
    /// Handles one message from the daemon with this key.
    pub(super) fn request(&mut self, key: PollKey, message: ToInit) {
        let Some(role) = self.daemons.get(&key).map(|daemon| daemon.role) else { return };
        match (message.request, role) {
            (Some(Request::Hello(hello)), DaemonRole::Stranger) => self.welcome(key, &hello),
            (Some(Request::FuseState(state)), DaemonRole::Control | DaemonRole::Data) => {
                if state.len() <= FUSE_STATE_BYTES_MAX {
                    self.retained.fuse_states[usize::from(role == DaemonRole::Data)] = state;
                }
            }
            (Some(request), DaemonRole::Control) => {
                self.control(key, message.task, message.request_id, request)
            }
            (None, DaemonRole::Control | DaemonRole::Data) => {
                self.refuse_unknown(key, message.task, message.request_id)
            }
            _ => {
                let error = io::Error::new(io::ErrorKind::InvalidData, "unexpected message");
                self.hang_up(key, &ConnectionError::Io(error));
            }
        }
    }

    /// Rejects a request of a newer protocol version.
    fn refuse_unknown(&mut self, key: PollKey, task: Option<TaskId>, request_id: u64) {
        tracing::warn!("unsupported request from a newer daemon");
        let report = Some(InitReport::Errno(libc::ENOSYS as u32));
        if let Some(daemon) = self.daemons.get_mut(&key).filter(|_| request_id != 0) {
            daemon.connection.send(&FromInit { task, request_id, report });
        }
    }

    fn control(&mut self, key: PollKey, task: Option<TaskId>, request_id: u64, request: Request) {
        match (request, task) {
            (Request::Call(call), _) => self.call(key, request_id, call),
            (Request::Kin(order), _) => self.placeholder_request(key, request_id, order),
            (Request::Migration(order), _) => self.migration_step(request_id, order),
            (Request::Spawn(spec), Some(id)) => self.spawn(id, *spec),
            (Request::Signal(signal), task) => self.signal(key, task, request_id, signal),
            (Request::Input(chunk), Some(id)) => self.input(id, &chunk),
            (Request::Acknowledge(mark), Some(id)) => self.acknowledge(id, &mark),
            (Request::Rewind(mark), Some(id)) => self.rewind(id, &mark),
            (Request::Resize(size), Some(id)) => self.resize(id, &size),
            (Request::Forget(()), Some(id)) => self.forget(id),
            (Request::Orphan(reason), Some(id)) => self.orphan(id, reason),
            (Request::Shadow(shadow), Some(id)) => self.shadow(id, &shadow),
            (Request::Heartbeat(order), _) => self.heartbeats.configure(&order),
            (Request::Lease(until), _) => self.daemon_lease = base::Time(until),
            (Request::Key(key), _) => self.heartbeats.sign_with(&key),
            (Request::Pids(pids), _) => {
                self.cursor.use_range(pids.first..pids.end);
                self.report_pid_range();
            }
            (Request::Shutdown(()), _) => self.ending = true,
            (other, _) => tracing::warn!("a request that names no task, or comes twice: {other:?}"),
        }
    }

    /// Handles `Hello`: sends the descriptors, and to a control daemon the whole state.
    fn welcome(&mut self, key: PollKey, hello: &Hello) {
        let role = if hello.data { DaemonRole::Data } else { DaemonRole::Control };
        let older = self.daemons.iter().find(|(_, daemon)| daemon.role == role).map(|(key, _)| *key);
        if let Some(older) = older {
            self.hang_up(older, &ConnectionError::Closed);
        }
        let descriptors = match self.descriptors(hello) {
            Ok(descriptors) => descriptors,
            Err(error) => return self.hang_up(key, &ConnectionError::Io(error)),
        };
        let welcome = HelloReply {
            version: VERSION,
            descriptors: descriptors.len() as u32,
            incarnation: self.config.incarnation.0,
            fuse_state: self.retained.fuse_states[usize::from(hello.data)].clone(),
        };
        if hello.version != VERSION {
            tracing::info!(
                "a daemon uses protocol version {}, this ssi-init version {VERSION}",
                hello.version
            );
        }
        let Some(daemon) = self.daemons.get_mut(&key) else { return };
        daemon.role = role;
        let report = Some(InitReport::Welcome(welcome));
        daemon.connection.welcome(&FromInit { task: None, request_id: 0, report }, descriptors);
        if role == DaemonRole::Control {
            self.tracer.forget_daemon();
            self.report_all_state();
        }
    }

    fn descriptors(&self, hello: &Hello) -> io::Result<Vec<OwnedFd>> {
        let kept = &self.retained;
        // Fills the FUSE slot when /proc is node-local, so that the other descriptors keep their positions.
        let null = std::fs::File::open("/dev/null")?.into();
        let mut given = match (hello.data, &kept.fs_fuse) {
            (true, None) => return Ok(Vec::new()),
            (true, Some(device)) => vec![device],
            (false, _) => vec![
                &kept.listener,
                kept.proc_fuse.as_ref().unwrap_or(&null),
                self.procfs.root(),
                &kept.ledger,
            ],
        };
        if hello.version >= JOURNAL_VERSION {
            given.push(&kept.fuse_journals[usize::from(hello.data)]);
        }
        given.into_iter().map(OwnedFd::try_clone).collect()
    }

    fn report_all_state(&mut self) {
        self.report_placeholders();
        let running = self.tasks.iter_mut().filter(|(_, task)| task.launching.is_none());
        // Shadows first, so that they can mirror the changes of their local tasks.
        let mut states = self.tracer.states();
        for (id, task) in running {
            task.endpoints
                .iter_mut()
                .filter_map(|end| end.output.as_mut())
                .for_each(|output| output.rewind(0));
            self.pending_output.insert(*id);
            states.push((*id, task.state()));
        }
        for (id, state) in states {
            self.report(id, state);
        }
        self.report_moves();
        self.report_pid_range();
        self.report_proxies();
    }

    fn signal(&mut self, key: PollKey, task: Option<TaskId>, request_id: u64, mut signal: Signal) {
        let own = task.and_then(|id| self.tasks.get(&id));
        if signal.target == 0
            && let Some(own) = own
        {
            (signal.target, signal.start_time) = (own.started.pid as i32, own.started.start_time);
        }
        let known = signal.call.and_then(|call| self.reply_cache.known(&call)).map(|called| called.errno);
        let errno = match known {
            Some(errno) => errno,
            // The process has migrated away. ESTALE makes the sender retry, and find it on its new node.
            None if task.is_none() && self.moves.has_left(signal.target) => libc::ESTALE.unsigned_abs(),
            None => {
                let delivered = match task {
                    Some(id) => self.signal_task(id, &signal),
                    None => self.deliver(&signal, &self.signal_targets(signal.target)),
                };
                let errno = delivered.err().unwrap_or(0).unsigned_abs();
                // EAGAIN is not cached: nothing was delivered, so it may be retried.
                let done = signal.call.iter().filter(|_| errno != libc::EAGAIN.unsigned_abs());
                done.for_each(|call| self.reply_cache.remember(call, &CallResult::failed(errno)));
                errno
            }
        };
        let reply = FromInit { task, request_id, report: Some(InitReport::Errno(errno)) };
        if let Some(daemon) = self.daemons.get_mut(&key) {
            daemon.connection.send(&reply);
        }
    }

    fn input(&mut self, id: TaskId, chunk: &Chunk) {
        if chunk.stream == SIGNALS {
            return self.take_signals(id, chunk);
        }
        let key = self.key_in(id, chunk);
        let Some(task) = self.tasks.get_mut(&id) else { return };
        task.endpoints.iter_mut().for_each(StreamEndpoint::note_input);
        let Some(endpoint) = task.input_of(chunk.stream) else { return };
        let Some(input) = &mut endpoint.input else { return };
        input.push(chunk);
        endpoint.write(&self.procfs);
        let hung_up = endpoint.take_hang_up();
        let _ = endpoint.watch(&self.poller);
        let event = endpoint.take_ack();
        if let Some(mark) = event {
            self.report(id, InitReport::Accepted(mark));
        }
        if hung_up {
            self.hang_up_on(id);
        }
        if let Some(signal) = key {
            self.pressed(id, signal);
        }
        self.watch_shared_input(id);
        self.count_carried(id);
    }

    fn acknowledge(&mut self, id: TaskId, mark: &StreamOffset) {
        if mark.stream == SIGNALS {
            let reports = self.tracer.acknowledge(id, mark.offset);
            return reports.into_iter().for_each(|report| self.report(id, report));
        }
        let Some(endpoint) = self.tasks.get_mut(&id).and_then(|task| task.output_of(mark)) else { return };
        if let Some(output) = &mut endpoint.output {
            output.acknowledge(mark.offset);
        }
        if mark.offset == REFUSED {
            endpoint.refuse_output();
            self.pending_output.insert(id);
        }
        if endpoint.is_last() {
            endpoint.end_output();
            self.pending_output.insert(id);
        }
        let _ = endpoint.watch(&self.poller);
    }

    fn rewind(&mut self, id: TaskId, mark: &StreamOffset) {
        let Some(endpoint) = self.tasks.get_mut(&id).and_then(|task| task.output_of(mark)) else { return };
        if let Some(output) = &mut endpoint.output {
            output.rewind(mark.offset);
            self.pending_output.insert(id);
        }
    }

    fn resize(&mut self, id: TaskId, size: &WindowSize) {
        let Some(task) = self.tasks.get(&id) else { return };
        let waits = !task.has_keys && task.started.on_terminal;
        let (target, start_time) = (task.started.pid as i32, task.started.start_time);
        let (wanted, mut is_resized) = (window_size(size.rows, size.columns), false);
        for terminal in task.endpoints.iter().filter_map(|end| end.terminal()) {
            is_resized |= rustix::termios::tcgetwinsize(terminal).is_ok_and(|before| before != wanted);
            let _ = rustix::termios::tcsetwinsize(terminal, wanted);
        }
        if size.foreground && waits {
            self.announce_keys(id);
        } else if size.foreground {
            self.give_terminal(id);
        } else if waits && (!self.withdraw_keys(id) || is_resized) {
            // The task is in the foreground at home but waits in the background here, where the kernel sends it no SIGWINCH.
            let number = libc::SIGWINCH as u32;
            let signal = Signal { number, privileged: true, kindred: true, ..Signal::default() };
            let _ = self.signal_task(id, &Signal { target, start_time, ..signal });
        }
    }

    /// Drops a task, killing it and its process group if it still runs.
    fn forget(&mut self, id: TaskId) {
        for report in self.tracer.release(id) {
            self.report(id, report);
        }
        let Some(task) = self.drop_task(id) else { return };
        if task.has_ended() {
            return;
        }
        self.kill_with_group(&task.started);
    }

    /// Kills what a job agent has left in its session.
    pub(super) fn kill_session(&self, session: u32) {
        for pid in self.procfs.pids() {
            if let Some(stat) = self.procfs.stat(pid).filter(|stat| stat.session == session) {
                self.kill_with_group(&StartedTask {
                    pid,
                    start_time: stat.start_time,
                    ..StartedTask::default()
                });
            }
        }
    }

    pub(super) fn kill_with_group(&self, started: &StartedTask) {
        let pid = started.pid as i32;
        let number = libc::SIGKILL as u32;
        let order = Signal { number, privileged: true, sender: 1, ..Signal::default() };
        if started.agent.is_some() {
            for number in [libc::SIGHUP as u32, libc::SIGCONT as u32] {
                let signal = Signal { target: pid, start_time: started.start_time, number, ..order.clone() };
                let _ = kill::deliver(&self.procfs, &signal, &SignalTargets::default());
            }
            return;
        }
        // Kill the group first, while the leader still holds its id.
        let group = SignalTargets::group(started.pid);
        let _ = kill::deliver(&self.procfs, &Signal { target: -pid, ..order.clone() }, &group);
        let start_time = started.start_time;
        let _ = kill::deliver(&self.procfs, &Signal { target: pid, start_time, ..order }, &group);
    }

    fn shadow(&mut self, id: TaskId, shadow: &ShadowUpdate) {
        let reports = match &shadow.change {
            Some(change) if self.must_continue(shadow.pid, change) => self.tracer.continue_in_foreground(id),
            Some(change) => self.tracer.mirror(id, change),
            None if shadow.release || shadow.pid == 0 => self.tracer.release(id),
            // The pid may have been reused by another user, or the process may have changed user.
            None if self.procfs.owner(shadow.pid).is_none_or(|owner| owner.saved_uid != id.uid) => {
                vec![InitReport::ShadowGone(0)]
            }
            None => {
                let parent = self.procfs.stat(shadow.pid).map_or(0, |stat| stat.parent);
                self.tracer.seize(id, shadow, parent)
            }
        };
        reports.into_iter().for_each(|report| self.report(id, report));
    }

    /// Force-unmounts the FUSE filesystems to wake blocked processes. The kernel kills them all when pid 1 exits.
    pub(super) fn tear_down(&self) {
        let flags = UnmountFlags::FORCE | UnmountFlags::DETACH;
        let points = [self.config.cluster_proc.then_some("/proc".as_ref()), self.config.fs_mount.as_deref()];
        for point in points.into_iter().flatten() {
            let _ = rustix::mount::unmount(point, flags);
        }
    }
}
