//! One of the two daemons: its process, and when there is to be another one.

use crate::config::StateDir;
use crate::error::Error;
use crate::note;
use crate::sys;
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Deaths within [`QUICK`] after which the next start waits.
const QUICK_DEATHS_MAX: u32 = 5;
/// A daemon that lived longer than this died of something new.
pub(super) const QUICK: Duration = Duration::from_secs(10);
/// Deaths within [`QUICK`] of which the operator is told: fewer may be somebody who kills it.
const DEATHS_TOLD: u32 = 3;
/// The wait before starting a daemon that keeps dying.
const PAUSE: Duration = Duration::from_secs(1);

/// One of the two.
pub(super) struct Daemon {
    pub role: &'static str,
    pub pid: Option<Pid>,
    started: Instant,
    quick_deaths: u32,
    start_at: Instant,
}

impl Daemon {
    /// It is to be started at once.
    pub(super) fn new(role: &'static str) -> Daemon {
        let now = Instant::now();
        Daemon { role, pid: None, started: now, quick_deaths: 0, start_at: now }
    }

    /// For how long there is nothing to be started; `None`: it runs.
    pub(super) fn rests(&self) -> Option<Duration> {
        self.pid.is_none().then(|| self.start_at.saturating_duration_since(Instant::now()))
    }

    /// Starts it. `harmless`: how long after its lease the node is, with its watchdog device.
    pub(super) fn start(&mut self, binary: &Path, state: &StateDir, harmless: Option<Duration>) {
        self.started = Instant::now();
        match start(binary, state, self.role, harmless) {
            Ok(pid) => self.pid = Some(pid),
            Err(error) => {
                note!("ssi-keeper: {error}");
                self.start_at = self.started + PAUSE;
            }
        }
    }

    /// It has ended: when to start it again. Whoever dies again and again is told of.
    pub(super) fn died(&mut self, state: &StateDir) {
        self.pid = None;
        let quick = self.started.elapsed() < QUICK;
        self.quick_deaths = if quick { self.quick_deaths + 1 } else { 0 };
        let pause = if self.quick_deaths > QUICK_DEATHS_MAX { PAUSE } else { Duration::ZERO };
        self.start_at = Instant::now() + pause;
        if self.quick_deaths == DEATHS_TOLD {
            tell_death(state, self.role);
        }
    }

    /// It hangs: another one is to take its place. One that somebody debugs may stand still for as long as he likes.
    pub(super) fn replace(&mut self) {
        let Some(pid) = self.pid.filter(|pid| !is_traced(*pid)) else { return };
        let _ = kill_process(pid, Signal::KILL);
        note!("ssi-keeper: {} hangs: no heartbeat for too long; restarting it", self.role);
    }
}

pub(crate) fn is_traced(pid: Pid) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let tracer = status.lines().find_map(|line| line.strip_prefix("TracerPid:"));
    tracer.is_some_and(|tracer| tracer.trim() != "0")
}

/// Says on standard error that a daemon dies again and again, and what it said last.
fn tell_death(state: &StateDir, role: &str) {
    let path = state.log_file(role);
    let log = std::fs::read(&path).unwrap_or_default();
    let log = String::from_utf8_lossy(&log);
    let last = log.lines().rfind(|line| !line.trim().is_empty()).unwrap_or("nothing");
    note!(
        "ssi-keeper: {role} has exited {DEATHS_TOLD} times within {} s of starting; restarting it. The last \
            line of {}:\n  {last}",
        QUICK.as_secs(),
        path.display()
    );
}

fn start(binary: &Path, state: &StateDir, role: &str, harmless: Option<Duration>) -> Result<Pid, Error> {
    let path = state.log_file(role);
    let opened = File::options().create(true).append(true).open(&path);
    if let (Ok(log), "ssid-data") = (&opened, role) {
        // It names users' files.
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
