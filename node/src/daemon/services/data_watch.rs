//! `ssid` monitors the data daemon, because other nodes wait for it as long as this node is a member.
//!
//! The data daemon holds two connections to the admin socket: `data`, which closes as soon as it exits, and `data-heartbeat`, on
//! which its runtime sends a byte every second. An older data daemon has only the first, and counts as working.

use membership::DataDaemonState;
use procfs_core::FromRead;
use procfs_core::process::Stat;
use rustix::process::{Pid, Signal, kill_process};
use service::local::Access;
use service::{Context, Duplicate};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::{MissedTickBehavior, sleep};

pub const PRESENCE: &str = "data";
pub const HEARTBEAT: &str = "data-heartbeat";

/// Interval of heartbeats and of checks. The first heartbeat is delayed as long, so a daemon that crashes at each start sends
/// none.
const INTERVAL: Duration = Duration::from_secs(1);
const RECONNECT_PAUSE: Duration = Duration::from_millis(20);
/// Seconds without a heartbeat, after which the node is STALLED.
const STALLED_AFTER: u32 = 4;
/// Seconds without a heartbeat or a running thread, after which the daemon is killed.
const HUNG_AFTER: u32 = 10;
/// Seconds without a heartbeat, after which the data daemon is killed even if its threads are running.
const SPINNING_AFTER: u32 = 24;
/// Seconds that a restarted data daemon has to send its first heartbeat.
const RESTART_TIME: u32 = 8;

/// The watchdog's response to a hung data daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HangResponse {
    Wait,
    Kill,
    /// Have the master declare this node DOWN.
    GiveUp,
    /// End this incarnation locally: the master has not declared the node DOWN, so the master is of an older release.
    EndIncarnation,
}

/// Times the data daemon's silence. Counts checks rather than time, so that a pause of the whole machine is not a hang.
#[derive(Default)]
struct HangTimer {
    seconds: u32,
    idle_seconds: u32,
    /// When the daemon was due to be killed.
    hung_at: Option<u32>,
}

impl HangTimer {
    /// A daemon that is only busy gets a quarter of the failure timeout, because each transition adds to the load.
    fn is_stalled(&self, failure_timeout: u32) -> bool {
        self.hung_at.is_some()
            || self.idle_seconds >= STALLED_AFTER
            || self.seconds >= STALLED_AFTER.max(failure_timeout / 4)
    }

    /// One more second has passed without a heartbeat.
    fn count(&mut self, is_running: bool, failure_timeout: u32) -> HangResponse {
        self.seconds += 1;
        self.idle_seconds += u32::from(!is_running);
        let Some(hung_at) = self.hung_at else {
            let hangs = self.idle_seconds >= HUNG_AFTER || self.seconds >= SPINNING_AFTER;
            self.hung_at = hangs.then_some(self.seconds);
            return if hangs { HangResponse::Kill } else { HangResponse::Wait };
        };
        match self.seconds.checked_sub((hung_at + RESTART_TIME).max(failure_timeout)) {
            None => HangResponse::Wait,
            Some(overdue) if overdue < RESTART_TIME + failure_timeout => HangResponse::GiveUp,
            Some(_) => HangResponse::EndIncarnation,
        }
    }
}

#[derive(Default)]
struct MonitorState {
    presences: u32,
    heartbeat_connections: u32,
    silence: HangTimer,
}

/// The data daemon's monitor. Clones share their state.
#[derive(Clone)]
pub struct DataDaemonMonitor {
    membership: membership::Handle,
    seen: Arc<Mutex<MonitorState>>,
}

impl DataDaemonMonitor {
    pub fn start(context: &Context, membership: membership::Handle) -> Result<(), Duplicate> {
        let watch = DataDaemonMonitor { membership, seen: Arc::default() };
        service::task::spawn(watch.clone().run());
        let (local, other) = (&context.local, watch.clone());
        local.register(PRESENCE, Access::Administrator, move |connection| {
            other.clone().serve_presence(connection.stream)
        })?;
        local.register(HEARTBEAT, Access::Administrator, move |connection| {
            watch.clone().serve_heartbeats(connection.stream)
        })
    }

    fn seen(&self) -> MutexGuard<'_, MonitorState> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn serve_presence(self, mut stream: UnixStream) {
        let note = |is_present| {
            let mut seen = self.seen();
            seen.presences = if is_present { seen.presences + 1 } else { seen.presences - 1 };
            self.membership.set_data_up(seen.presences > 0);
        };
        note(true);
        // The client sends nothing, so any read result means that it is gone.
        let _ = stream.read(&mut [0]).await;
        note(false);
    }

    async fn serve_heartbeats(self, mut stream: UnixStream) {
        self.seen().heartbeat_connections += 1;
        while stream.read(&mut [0; 64]).await.is_ok_and(|read| read > 0) {
            self.note_heartbeat();
        }
        self.seen().heartbeat_connections -= 1;
    }

    fn note_heartbeat(&self) {
        let mut seen = self.seen();
        if std::mem::take(&mut seen.silence).seconds >= STALLED_AFTER {
            self.membership.set_data_up(seen.presences > 0);
        }
        self.membership.set_data_daemon(DataDaemonState::Working);
    }

    async fn run(self) {
        let mut checks = tokio::time::interval_at(tokio::time::Instant::now() + INTERVAL, INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last = HangResponse::Wait;
        loop {
            checks.tick().await;
            let action = self.check();
            // The cluster stops without its only voter, so leaving it would help no other node.
            let has_successor = self.membership.view().voters != [self.membership.local().id];
            match action {
                HangResponse::Kill => kill_data_daemon(),
                HangResponse::GiveUp if has_successor => {
                    if last != action {
                        tracing::error!(
                            "ssid-data hangs or cannot start; this node leaves the cluster until it works"
                        );
                    }
                    self.membership.set_data_daemon(DataDaemonState::Failed);
                }
                HangResponse::EndIncarnation if has_successor && self.membership.lease().is_held() => {
                    crate::daemon::log::exit(crate::daemon::control::EVICTED)
                }
                _ => {}
            }
            last = action;
        }
    }

    fn check(&self) -> HangResponse {
        let mut seen = self.seen();
        if seen.presences > 0 && seen.heartbeat_connections == 0 {
            drop(seen);
            self.note_heartbeat();
            return HangResponse::Wait;
        }
        let is_running = seen.silence.seconds > 1 && data_daemon().is_some_and(has_running_thread);
        let failure_timeout = self.membership.view().timeouts().failure_ms / 1_000;
        let response = seen.silence.count(is_running, failure_timeout);
        if seen.silence.is_stalled(failure_timeout) {
            self.membership.set_data_up(false);
        }
        response
    }
}

/// The data daemon's pid, only if it is a child of this node's supervisor, which can restart it.
fn data_daemon() -> Option<Pid> {
    let supervisor = crate::daemon::supervisor_pid()?;
    let children = std::fs::read_to_string(format!("/proc/{supervisor}/task/{supervisor}/children")).ok()?;
    let is_it =
        |pid: &&str| std::fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"ssid-data\n");
    Pid::from_raw(children.split_whitespace().find(is_it)?.parse().ok()?)
}

fn has_running_thread(pid: Pid) -> bool {
    let mut threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.any(|thread| Stat::from_file(thread.path().join("stat")).is_ok_and(|stat| stat.state == 'R'))
}

fn kill_data_daemon() {
    if let Some(pid) = data_daemon().filter(|pid| !crate::supervisor::is_traced(*pid)) {
        let _ = kill_process(pid, Signal::KILL);
        tracing::error!("ssid-data hangs: no heartbeat for too long; restarting it");
    }
}

/// Sends the data daemon's heartbeats, and reconnects when `ssid` restarts. An older `ssid` refuses them.
pub async fn send_heartbeats(socket: PathBuf) {
    loop {
        if let Ok(heartbeats) = crate::daemon::connect_service(&socket, HEARTBEAT).await
            && let Ok(mut presence) = crate::daemon::connect_service(&socket, PRESENCE).await
        {
            while tokio::time::timeout(INTERVAL, presence.read(&mut [0])).await.is_err() {
                let _ = heartbeats.try_write(&[0]);
            }
        }
        sleep(RECONNECT_PAUSE).await;
    }
}

/// Sends a single heartbeat. A data daemon that refuses to start until the operator acts calls this, so that `ssid` does not take it
/// for hung and end the node.
pub async fn send_one_heartbeat(socket: &Path) {
    if let Ok(mut heartbeats) = crate::daemon::connect_service(socket, HEARTBEAT).await {
        // Wait first, because `ssid` discards bytes that arrive together with the connection's opening message.
        sleep(INTERVAL).await;
        let _ = heartbeats.write_all(&[0]).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_daemon_gets_more_time_and_a_node_is_given_up_only_after_a_restart() {
        let seconds_until = |is_running, failure_timeout| {
            let mut silence = HangTimer::default();
            let actions: Vec<_> = (0..200).map(|_| silence.count(is_running, failure_timeout)).collect();
            assert_eq!(actions.iter().filter(|action| **action == HangResponse::Kill).count(), 1);
            [HangResponse::Kill, HangResponse::GiveUp, HangResponse::EndIncarnation]
                .map(|wanted| 1 + actions.iter().position(|action| *action == wanted).unwrap())
        };
        assert_eq!(seconds_until(false, 15), [10, 18, 41]);
        assert_eq!(seconds_until(true, 15), [24, 32, 55]);
        assert_eq!(seconds_until(false, 60), [10, 60, 128]);
    }

    #[test]
    fn a_long_failure_timeout_delays_stalled_only_for_a_busy_daemon() {
        let stalled_after = |(is_running, failure_timeout)| {
            let mut silence = HangTimer::default();
            while !silence.is_stalled(failure_timeout) {
                silence.count(is_running, failure_timeout);
            }
            silence.seconds
        };
        assert_eq!([(true, 15), (false, 60), (true, 60), (true, 600)].map(stalled_after), [4, 4, 15, 24]);
    }
}
