//! Replaces the daemons of a running node with the installed binary.

use super::pid_file::PidFile;
use crate::config::StateDir;
use crate::error::{DaemonError, Error};
use admin::SocketPaths;
use admin::wire::RequestKind;
use lustre_like_fs::local::{self as files, Call};
use std::time::{Duration, Instant};

const READY_TIMEOUT: Duration = Duration::from_secs(60);
const STATS_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Kills each daemon in turn, and waits until the supervisor has started a successor that answers.
///
/// # Errors
/// The configuration is invalid, the node is not supervised, its disk hangs, or a daemon does not come back.
pub fn reload(state: &StateDir) -> Result<(), Error> {
    let config = state.load()?;
    let supervisor = super::running(state).ok_or_else(|| DaemonError::NotRunning { dir: state.0.clone() })?;
    if let Ok(cpus) = rustix::thread::sched_getaffinity(Some(supervisor)) {
        crate::protection::unreserved(&config, cpus)?;
    }
    let sockets = SocketPaths { run_dir: state.run_dir(), in_view: false };
    let stats = files::call(&sockets.data_socket(), Call::Stats(()), Some(STATS_TIMEOUT));
    if stats.is_ok_and(|response| response.stats.is_disk_hung) {
        return Err(DaemonError::DiskHung.into());
    }
    let has_data = || sockets.ask_data(RequestKind::Fabric(())).is_ok();
    let has_control = || sockets.ask(RequestKind::Nodes(())).is_ok();
    for (name, is_ready) in [("ssid", &has_control as &dyn Fn() -> bool), ("ssid-data", &has_data)] {
        if PidFile::load(state).named(name).kill() == 0 {
            return Err(DaemonError::CannotKill { name }.into());
        }
        let deadline = Instant::now() + READY_TIMEOUT;
        while !is_ready() {
            if Instant::now() > deadline {
                return Err(DaemonError::NotRestarted { name, dir: state.0.clone() }.into());
            }
            std::thread::park_timeout(POLL_INTERVAL);
        }
    }
    let stats = files::call(&sockets.data_socket(), Call::Stats(()), Some(STATS_TIMEOUT));
    for error in stats.into_iter().flat_map(|response| response.stats.errors) {
        crate::note!("ssi: warning: {error}");
    }
    Ok(())
}
