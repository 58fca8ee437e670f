//! A supervised daemon: its process and its restart backoff.

use crate::config::StateDir;
use crate::error::Error;
use crate::note;
use crate::sys;
use admin::restart::Supervision;
use base::status::StatusFile;
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// After more consecutive early exits than this, restarts are delayed.
const EARLY_EXITS_MAX: u32 = 5;
/// An exit after a longer run is not an early exit, and resets the count.
pub(super) const EARLY_EXIT: Duration = Duration::from_secs(10);
/// Consecutive early exits at which the operator is warned. Fewer may be deliberate kills.
const EARLY_EXITS_WARNED: u32 = 3;
/// The wait before starting a daemon that keeps dying.
const PAUSE: Duration = Duration::from_secs(1);

/// `ssid` or `ssid --data`.
pub(super) struct SupervisedDaemon {
    pub role: &'static str,
    pub pid: Option<Pid>,
    started: Instant,
    early_exits: u32,
    /// Consecutive failed starts and early exits, without those that SIGKILL has caused.
    failures: u32,
    start_at: Instant,
    supervision: Option<Supervision>,
}

impl SupervisedDaemon {
    /// A daemon that is due to start at once.
    pub(super) fn new(role: &'static str) -> SupervisedDaemon {
        let now = Instant::now();
        SupervisedDaemon {
            role,
            pid: None,
            started: now,
            early_exits: 0,
            failures: 0,
            start_at: now,
            supervision: None,
        }
    }

    /// Time until it is due to start; `None` if it is running.
    pub(super) fn start_delay(&self) -> Option<Duration> {
        self.pid.is_none().then(|| self.start_at.saturating_duration_since(Instant::now()))
    }

    /// Tells commands to wait for the daemon, unless it keeps failing.
    pub(super) fn announce(&mut self, state: &StateDir) {
        let socket = if self.role == "ssid" { state.admin_socket() } else { state.data_socket() };
        if self.failures > EARLY_EXITS_MAX {
            Supervision::withdraw(&socket);
        } else {
            self.supervision = Supervision::announce(&socket).ok();
        }
    }

    /// Tells commands not to wait for the daemon, until its next start. This needs no working disk.
    pub(super) fn renounce(&mut self) {
        self.supervision = None;
    }

    /// Starts the daemon. `harmless` is the longest time from lease expiry to the watchdog's reset.
    pub(super) fn start(&mut self, binary: &Path, state: &StateDir, harmless: Option<Duration>) {
        self.announce(state);
        self.started = Instant::now();
        match start(binary, state, self.role, harmless) {
            Ok(pid) => self.pid = Some(pid),
            Err(error) => {
                note!("ssi-keeper: {error}");
                self.failures += 1;
                self.start_at = self.started + PAUSE;
            }
        }
    }

    /// Records an exit and schedules the restart. Warns about a crash loop.
    pub(super) fn died(&mut self, state: &StateDir, was_killed: bool) {
        self.pid = None;
        let quick = self.started.elapsed() < EARLY_EXIT;
        self.early_exits = if quick { self.early_exits + 1 } else { 0 };
        self.failures = if quick { self.failures + u32::from(!was_killed) } else { 0 };
        let pause = if self.early_exits > EARLY_EXITS_MAX { PAUSE } else { Duration::ZERO };
        self.start_at = Instant::now() + pause;
        if self.early_exits == EARLY_EXITS_WARNED {
            report_crash_loop(state, self.role);
        }
    }

    /// Kills a hung daemon so that it is restarted, unless a debugger is attached to it.
    pub(super) fn kill_hung(&mut self) {
        let Some(pid) = self.pid.filter(|pid| !is_traced(*pid)) else { return };
        let _ = kill_process(pid, Signal::KILL);
        note!("ssi-keeper: {} hangs: no heartbeat for too long; restarting it", self.role);
    }
}

pub(crate) fn is_traced(pid: Pid) -> bool {
    StatusFile::new(std::fs::read(format!("/proc/{pid}/status")).unwrap_or_default()).number("TracerPid", 10)
        != 0
}

/// Reports a crash loop on standard error, with the last line of the daemon's log.
fn report_crash_loop(state: &StateDir, role: &str) {
    let path = state.log_file(role);
    let log = std::fs::read(&path).unwrap_or_default();
    let log = String::from_utf8_lossy(&log);
    let last = log.lines().rfind(|line| !line.trim().is_empty()).unwrap_or("nothing");
    note!(
        "ssi-keeper: {role} has exited {EARLY_EXITS_WARNED} times within {} s of starting; restarting it. The last \
            line of {}:\n  {last}",
        EARLY_EXIT.as_secs(),
        path.display()
    );
}

fn start(binary: &Path, state: &StateDir, role: &str, harmless: Option<Duration>) -> Result<Pid, Error> {
    let path = state.log_file(role);
    let opened = File::options().create(true).append(true).open(&path);
    if let (Ok(log), "ssid-data") = (&opened, role) {
        // This log contains the names of users' files.
        let _ = log.set_permissions(Permissions::from_mode(0o600));
    }
    let log = match opened {
        Err(error) if error.kind() == std::io::ErrorKind::StorageFull => {
            File::options().write(true).open("/dev/null")
        }
        opened => opened,
    };
    let log = log.map_err(|source| Error::File { path, source })?;
    let error_log = log.try_clone().map_err(Error::step("duplicate the log"))?;
    let mut command = Command::new(binary);
    command.arg("daemon").arg("--dir").arg(&state.0);
    if role == "ssid-data" {
        command.arg("--data");
    } else if let Some(harmless) = harmless {
        command.args(["--harmless-ms", &harmless.as_millis().to_string()]);
    }
    command.current_dir("/").stdin(Stdio::null()).stdout(log).stderr(error_log);
    let child = sys::in_new_session(&mut command).spawn().map_err(Error::step(format!("start {role}")))?;
    Ok(Pid::from_child(&child))
}
