//! Replaces the daemons of a running node with the installed binary.

use super::pid_file::PidFile;
use crate::config::StateDir;
use crate::error::Error;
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
    state.load()?;
    let dir = state.0.display();
    if super::running(state).is_none() {
        return Err(Error::Said(format!("no node is running in {dir}; start it with `ssi node start`")));
    }
    let place = SocketPaths { run_dir: state.run_dir(), in_view: false };
    let stats = files::call(&place.data_socket(), Call::Stats(()), Some(STATS_TIMEOUT));
    if stats.is_ok_and(|response| response.stats.is_disk_hung) {
        return Err(Error::said(
            "the disk of the object store hangs, so ssid-data could not end and the node would go DOWN; repair the disk, or drain the node and reboot it",
        ));
    }
    let has_data = || place.ask_data(RequestKind::Fabric(())).is_ok();
    let has_control = || place.ask(RequestKind::Nodes(())).is_ok();
    for (name, is_ready) in [("ssid", &has_control as &dyn Fn() -> bool), ("ssid-data", &has_data)] {
        if PidFile::load(state).named(name).kill() == 0 {
            return Err(Error::Said(format!(
                "cannot end {name}: it is not running, or belongs to another user"
            )));
        }
        let deadline = Instant::now() + READY_TIMEOUT;
        while !is_ready() {
            if Instant::now() > deadline {
                return Err(Error::Said(format!("{name} did not come back; read {dir}/{name}.log")));
            }
            std::thread::park_timeout(POLL_INTERVAL);
        }
    }
    Ok(())
}
