//! The life of one instance on its node.
//!
//! ```text
//!  Sweeping --> Backoff --> Starting --> Running --> Stopping --> Killing --> Ended
//!                  ^                                                 |
//!                  +------------------ after a failure --------------+
//! ```
//!
//! Invariant: the service is started, and reported as ended, only while the runner has no descendants, and no other process has its mark.

use super::log::Log;
use super::pid_file::PidFile;
use super::processes::{self, Step};
use super::scripts::StopRequests;
use super::{Assignment, backoff};
use crate::ServiceType;
use crate::model::{Phase, RecordId, Report};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, WaitStatus, getpid};
use std::io::{self, PipeReader, PipeWriter, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

/// A command without a check is ready once it has lasted this long.
const SETTLING_TIME: Duration = Duration::from_millis(200);
/// The longest time between two checks of a service that is starting.
const STARTUP_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const FAILED_CHECKS_MAX: u32 = 3;
const KILL_INTERVAL: Duration = Duration::from_millis(20);
/// How often the clock is read while a time limit runs. A gap of more than two ticks is a pause.
const TICK: Duration = Duration::from_millis(100);
const MESSAGE_CHARS_MAX: usize = 200;
const OCF_NOT_RUNNING: i32 = 7;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Killing what an earlier runner has left.
    Sweeping,
    Backoff,
    Starting,
    Running,
    /// The service has been asked to stop.
    Stopping,
    Killing,
    Ended,
}

#[derive(Clone, Copy)]
enum Check {
    Off,
    Due(Instant),
    Running { pid: Pid, until: Instant },
}

/// How far the search for a forking service's server has come.
enum Server {
    /// The service has no pid file, or does not run.
    Untracked,
    /// The pid file is read as soon as the command has exited.
    Awaited(PidFile),
    /// The server is the main process. This pidfd reports its exit, also if a helper is its parent.
    Found(OwnedFd),
}

pub struct Supervisor {
    id: RecordId,
    assignment: Assignment,
    report: Report,
    stage: Stage,
    /// The last reading of the clock.
    now: Instant,
    /// When the stage's time is up.
    until: Option<Instant>,
    /// The command's main process, or the agent's `start` or `stop`.
    main: Option<Pid>,
    server: Server,
    stop_requests: StopRequests,
    check: Check,
    failed_checks: u32,
    /// Failures in a row on this node.
    failures_here: u32,
    must_stop: bool,
    output: (PipeReader, PipeWriter),
    log: Log,
}

impl Supervisor {
    pub fn new(id: RecordId, assignment: Assignment, directory: &Path) -> io::Result<Supervisor> {
        let output = io::pipe()?;
        rustix::io::ioctl_fionbio(&output.0, true)?;
        Ok(Supervisor {
            id,
            report: Report { pid: 0, ..assignment.report.clone() },
            stage: Stage::Sweeping,
            until: Some(Instant::now()),
            now: Instant::now(),
            main: None,
            server: Server::Untracked,
            stop_requests: StopRequests::default(),
            check: Check::Off,
            failed_checks: 0,
            failures_here: 0,
            must_stop: false,
            output,
            log: Log::new(directory.join(&assignment.log))?,
            assignment,
        })
    }

    pub fn report(&self) -> &Report {
        &self.report
    }

    /// Readable when [`Supervisor::advance`] has output to copy, or the exit of a forked server to handle.
    pub fn sources(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let exit = if let Server::Found(exit) = &self.server { Some(exit.as_fd()) } else { None };
        exit.into_iter().chain([self.output.0.as_fd()])
    }

    /// When [`Supervisor::advance`] is due, unless a child exits before.
    pub fn deadline(&self) -> Option<Instant> {
        let check = match self.check {
            Check::Off => None,
            Check::Due(at) | Check::Running { until: at, .. } => Some(at),
        };
        self.until.into_iter().chain(check).chain(self.has_time_limit().then(|| self.now + TICK)).min()
    }

    fn has_time_limit(&self) -> bool {
        matches!(self.stage, Stage::Starting | Stage::Stopping) || matches!(self.check, Check::Running { .. })
    }

    /// Reads the clock. The runner is frozen together with its service, whose time limits must not count that.
    fn tick(&mut self) {
        let before = std::mem::replace(&mut self.now, Instant::now());
        if self.has_time_limit() {
            let pause = (self.now - before).saturating_sub(2 * TICK);
            self.until = self.until.map(|until| until + pause);
            if let Check::Running { until, .. } = &mut self.check {
                *until += pause;
            }
        }
    }

    /// Ends the instance for good.
    pub fn stop(&mut self) {
        if std::mem::replace(&mut self.must_stop, true) || self.stage == Stage::Ended {
            return;
        }
        self.log.note("stopping");
        self.set_phase(Phase::Stopping);
        match self.stage {
            Stage::Starting | Stage::Running => self.ask_to_stop(),
            Stage::Backoff => self.enter(Stage::Killing, Duration::ZERO),
            _ => {}
        }
    }

    /// Handles output, exits and timers.
    pub fn advance(&mut self) {
        self.tick();
        self.copy_output();
        let has_server_exited = self.has_server_exited();
        let has_children = self.reap();
        self.follow_server(has_server_exited, has_children);
        if self.stage == Stage::Stopping && !self.is_agent() {
            self.ask_the_rest();
        }
        if !has_children && matches!(self.stage, Stage::Stopping | Stage::Killing) {
            self.copy_output();
            if processes::kill_leftovers(self.id) {
                self.on_all_gone();
            } else {
                self.enter(Stage::Killing, KILL_INTERVAL);
            }
        }
        if self.until.take_if(|until| *until <= self.now).is_some() {
            self.on_time_up();
        }
        match self.check {
            Check::Due(at) if at <= self.now => self.start_check(),
            Check::Running { pid, until } if until <= self.now => {
                processes::kill_tree(pid);
                self.on_check_failed("timed out", false);
            }
            _ => {}
        }
    }

    fn has_server_exited(&self) -> bool {
        let Server::Found(exit) = &self.server else { return false };
        poll(&mut [PollFd::new(exit, PollFlags::IN)], Some(&Timespec::default())) == Ok(1)
    }

    /// Looks for a forking service's server, or handles an exit of it that was not ours to reap.
    fn follow_server(&mut self, has_exited: bool, has_children: bool) {
        match &self.server {
            Server::Awaited(file) if self.stage == Stage::Starting && self.main.is_none() => {
                match file.server() {
                    Ok((pid, exit)) => {
                        self.log.note(&format!("its server is process {pid}"));
                        self.set_main(Some(pid));
                        self.server = Server::Found(exit);
                        match self.assignment.program.check {
                            Some(_) => self.check = Check::Due(self.now),
                            None => self.enter(Stage::Starting, SETTLING_TIME),
                        }
                    }
                    Err(_) if !has_children => self.fail("it exited with code 0, and left no server".into()),
                    Err(_) => {}
                }
            }
            Server::Found(_) if has_exited => {
                self.set_main(None);
                if matches!(self.stage, Stage::Starting | Stage::Running) {
                    self.fail("its server has exited".into());
                }
            }
            _ => {}
        }
    }

    /// Passes the request to stop on to the processes that nobody else has stopped.
    fn ask_the_rest(&mut self) {
        if self.main.is_none() {
            self.stop_requests.ask_orphans();
        }
        let half = Duration::from_millis(self.assignment.program.stop_timeout_ms) / 2;
        if self.until.is_some_and(|until| until <= self.now + half) {
            self.stop_requests.ask_deferred();
            self.stop_requests.end_continuing_scripts();
        }
    }

    fn is_agent(&self) -> bool {
        self.assignment.program.agent.is_some()
    }

    fn is_scheduled(&self) -> bool {
        self.assignment.program.cron.is_some()
    }

    /// The likely cause of a SIGKILL. The runner shares the instance's control group, so the kernel may choose either.
    fn memory_hint(&self) -> &'static str {
        let is_limited = self.assignment.program.limits.is_some_and(|limits| limits.memory > 0);
        if is_limited { ", probably for exceeding --memory" } else { "" }
    }

    fn check_interval(&self) -> Duration {
        Duration::from_millis(self.assignment.program.check_interval_ms)
    }

    fn enter(&mut self, stage: Stage, limit: Duration) {
        self.tick();
        (self.stage, self.until) = (stage, Some(self.now + limit));
        if stage != Stage::Running
            && let Check::Running { pid, .. } = std::mem::replace(&mut self.check, Check::Off)
        {
            processes::kill_tree(pid);
        }
    }

    fn set_phase(&mut self, phase: Phase) {
        if self.report.phase() != phase {
            self.report.set_phase(phase);
            self.report.since = crate::schedule::now();
        }
    }

    fn set_main(&mut self, main: Option<Pid>) {
        self.main = main;
        if matches!(self.server, Server::Found(_)) {
            self.server = Server::Untracked;
        }
        self.report.pid = main.filter(|_| !self.is_agent()).map_or(0, |pid| pid.as_raw_pid().cast_unsigned());
    }

    fn spawn(&self, step: Step) -> Result<Pid, String> {
        processes::spawn(&self.assignment, step, &self.output.1)
    }

    fn copy_output(&mut self) {
        let mut buffer = [0; 64 << 10];
        if let Ok(length) = self.output.0.read(&mut buffer) {
            self.log.write(&buffer[..length]);
        }
    }

    /// Handles all exits, and returns whether children remain.
    fn reap(&mut self) -> bool {
        loop {
            match rustix::process::wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) => self.on_exit(pid, status),
                Ok(None) => return true,
                Err(errno) => return errno != Errno::CHILD,
            }
        }
    }

    fn on_time_up(&mut self) {
        match self.stage {
            Stage::Sweeping if !processes::kill_leftovers(self.id) => {
                self.enter(Stage::Sweeping, KILL_INTERVAL)
            }
            Stage::Sweeping if self.assignment.report.phase() != Phase::Pending => {
                self.fail(format!("its runner was lost{}", self.memory_hint()));
            }
            Stage::Sweeping | Stage::Backoff if self.must_stop => self.enter(Stage::Killing, Duration::ZERO),
            Stage::Sweeping => self.start(),
            Stage::Backoff => {
                self.report.restarts = self.report.restarts.saturating_add(1);
                self.start();
            }
            Stage::Starting if matches!(self.server, Server::Awaited(_)) => {
                let why = match &self.server {
                    Server::Awaited(file) if self.main.is_none() => {
                        file.server().err().map(|why| why.to_string())
                    }
                    _ => None,
                };
                let why = why.as_deref().unwrap_or("its command has not exited in time");
                self.fail(format!("no server was found within its start timeout: {why}"));
            }
            Stage::Starting if self.is_agent() || self.assignment.program.check.is_some() => {
                self.fail("it was not ready within its start timeout".into());
            }
            Stage::Starting => self.on_ready(),
            Stage::Running => (self.report.failures, self.failures_here) = (0, 0),
            Stage::Stopping => {
                self.log.note("not stopped within its stop timeout: killing it");
                self.enter(Stage::Killing, Duration::ZERO);
            }
            Stage::Killing => {
                processes::children(getpid()).into_iter().for_each(processes::kill_tree);
                self.enter(Stage::Killing, KILL_INTERVAL);
            }
            Stage::Ended => {}
        }
    }

    fn start(&mut self) {
        // Otherwise the service would write to the directory underneath.
        let mut mounts = self.assignment.program.mounts().into_iter();
        if let Some((_, name)) = mounts.find(|(directory, name)| !volume::is_mounted(name, directory)) {
            return self
                .fail(format!("volume {name} has been unmounted; `ssi service restart` mounts it again"));
        }
        let mut directories = Path::new(&self.assignment.program.directory).ancestors();
        if let Some(cover) = directories.find(|directory| pm::cover::is_at(*directory)) {
            return self.fail(format!("it cannot start in {}, {}", cover.display(), pm::cover::EXPLANATION));
        }
        if let ServiceType::Forking { pid_file } = self.assignment.program.service_type() {
            let path = Path::new(&self.assignment.program.directory).join(pid_file);
            self.server = Server::Awaited(PidFile::new(path));
        }
        let pid = match self.spawn(Step::Start) {
            Ok(pid) => pid,
            Err(message) => return self.fail(message),
        };
        self.log.note(&format!("started as process {pid}"));
        self.set_main(Some(pid));
        self.set_phase(Phase::Starting);
        self.failed_checks = 0;
        let program = &self.assignment.program;
        let (has_check, timeout) = (program.check.is_some(), Duration::from_millis(program.start_timeout_ms));
        let is_forking = matches!(self.server, Server::Awaited(_));
        let has_own_readiness = has_check || is_forking || self.is_agent();
        self.enter(Stage::Starting, if has_own_readiness { timeout } else { SETTLING_TIME });
        if has_check && !is_forking {
            self.check = Check::Due(self.now + SETTLING_TIME);
        }
    }

    fn on_ready(&mut self) {
        self.enter(Stage::Running, backoff::FORGET_AFTER);
        self.set_phase(Phase::Running);
        self.report.is_stuck = false;
        if self.report.restarts == 0 {
            // Checks that fail during the first start are no news.
            self.report.message.clear();
        }
    }

    fn on_exit(&mut self, pid: Pid, status: WaitStatus) {
        let has_succeeded = status.exit_status() == Some(0);
        let check = if let Check::Running { pid, .. } = self.check { Some(pid) } else { None };
        if check == Some(pid) && has_succeeded {
            (self.check, self.failed_checks) = (Check::Due(self.now + self.check_interval()), 0);
            if self.stage == Stage::Starting {
                self.on_ready();
            }
        } else if check == Some(pid) {
            let is_final = self.is_agent() && status.exit_status() == Some(OCF_NOT_RUNNING);
            self.on_check_failed(&processes::describe(status), is_final);
        } else if self.main == Some(pid) {
            self.set_main(None);
            self.on_main_exit(status, check);
        } else if let Check::Due(at) = &mut self.check
            && self.assignment.program.agent.is_some()
            && status.terminating_signal().is_some()
        {
            // This may have been the agent's daemon.
            *at = (*at).min(self.now + SETTLING_TIME);
        }
    }

    fn on_main_exit(&mut self, status: WaitStatus, check: Option<Pid>) {
        let (has_succeeded, how) = (status.exit_status() == Some(0), processes::describe(status));
        let others = || {
            processes::children(getpid())
                .into_iter()
                .filter(|pid| Some(*pid) != check && !processes::is_of_check(*pid))
        };
        let has_heir = has_succeeded && self.assignment.program.service_type() == ServiceType::Automatic;
        match self.stage {
            Stage::Starting if has_succeeded && matches!(self.server, Server::Awaited(_)) => {}
            Stage::Starting if self.is_agent() && has_succeeded => {
                self.on_ready();
                self.check = Check::Due(self.now + self.check_interval());
            }
            Stage::Starting if self.is_agent() => self.fail(format!("the agent's start {how}")),
            // A daemon has forked: its oldest remaining process takes over.
            Stage::Starting | Stage::Running => match others().next().filter(|_| has_heir) {
                Some(heir) => self.set_main(Some(heir)),
                None if status.terminating_signal() == Some(libc::SIGKILL) => {
                    self.fail(format!("it {how}{}", self.memory_hint()));
                }
                None => self.fail(format!("it {how}")),
            },
            Stage::Stopping if self.is_agent() => {
                self.log.note(&format!("the agent's stop {how}"));
                self.enter(Stage::Killing, Duration::ZERO);
            }
            _ => {}
        }
    }

    fn start_check(&mut self) {
        processes::kill_checks();
        let started = self.spawn(Step::Check);
        self.tick();
        match started {
            Ok(pid) => self.check = Check::Running { pid, until: self.now + self.check_interval() },
            Err(message) => self.on_check_failed(&format!("did not start: {message}"), false),
        }
    }

    fn on_check_failed(&mut self, how: &str, is_final: bool) {
        if self.stage == Stage::Starting {
            self.report.message = format!("its check {how}").chars().take(MESSAGE_CHARS_MAX).collect();
            self.check = Check::Due(self.now + self.check_interval().min(STARTUP_CHECK_INTERVAL));
            return;
        }
        self.check = Check::Due(self.now + self.check_interval());
        self.failed_checks += 1;
        let message = format!("{} {how}", if self.is_agent() { "the agent's monitor" } else { "its check" });
        if is_final || self.failed_checks >= FAILED_CHECKS_MAX {
            self.fail(message)
        } else {
            self.log.note(&message)
        }
    }

    /// Records a failure, or the end of a scheduled run, and ends what is left.
    fn fail(&mut self, message: String) {
        self.copy_output();
        self.log.note(&message);
        self.report.message = message.chars().take(MESSAGE_CHARS_MAX).collect();
        if !self.must_stop && !self.is_scheduled() {
            self.report.failures = self.report.failures.saturating_add(1);
            self.failures_here = self.failures_here.saturating_add(1);
            self.report.is_stuck = self.failures_here >= backoff::ATTEMPTS_PER_NODE;
            self.set_phase(Phase::Backoff);
        }
        self.ask_to_stop();
    }

    fn ask_to_stop(&mut self) {
        self.enter(Stage::Stopping, Duration::from_millis(self.assignment.program.stop_timeout_ms));
        self.stop_requests = StopRequests::default();
        if self.is_agent() {
            self.main.into_iter().for_each(|start| processes::signal(start, Signal::KILL));
            let stop = self.spawn(Step::Stop).inspect_err(|message| self.log.note(message));
            self.set_main(stop.ok());
        } else if let Some(main) = self.main {
            let signal = Signal::from_named_raw(self.assignment.program.stop_signal).unwrap_or(Signal::TERM);
            self.stop_requests.ask(main, signal);
        }
        // A server that has not written its pid file yet is among the orphans.
        if self.main.is_none() && !matches!(self.server, Server::Awaited(_)) {
            self.enter(Stage::Killing, Duration::ZERO);
        }
    }

    fn on_all_gone(&mut self) {
        if !self.must_stop && !self.is_scheduled() {
            return self.enter(Stage::Backoff, backoff::delay(self.report.failures));
        }
        if self.must_stop {
            self.log.note("stopped");
            if self.is_scheduled() {
                self.report.message = "it was stopped".into();
            }
        }
        (self.stage, self.until) = (Stage::Ended, None);
        self.set_phase(Phase::Ended);
    }
}
