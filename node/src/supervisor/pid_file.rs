//! The pid file of the current incarnation, with which the next supervisor kills its processes if this one dies.
//!
//! Invariant: a process is identified by pid and start time, so a process that reuses a pid is left alone.

use crate::config::StateDir;
use crate::error::Error;
use crate::local::start_time;
use base::NodeId;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

/// Seconds to wait for a killed process to exit.
const EXIT_TIMEOUT_S: i64 = 10;

/// Processes, each with its start time.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct PidFile {
    processes: Vec<(i32, u64)>,
}

impl PidFile {
    /// Records these processes; those that have ended are left out.
    pub(super) fn of(pids: impl Iterator<Item = Pid>) -> PidFile {
        let pids = pids.map(Pid::as_raw_pid);
        PidFile { processes: pids.filter_map(|pid| Some((pid, start_time(pid)?))).collect() }
    }

    fn file(state: &StateDir) -> PathBuf {
        state.0.join("life")
    }

    /// Reads the file; empty if it is missing or unreadable.
    pub(super) fn load(state: &StateDir) -> PidFile {
        let text = std::fs::read_to_string(PidFile::file(state)).unwrap_or_default();
        let Some(text) = text.strip_prefix(&boot()) else { return PidFile::default() };
        let parse = |line: &str| {
            let (pid, start) = line.split_once(' ')?;
            Some((super::our_pid(state, pid.parse().ok()?)?, start.parse().ok()?))
        };
        PidFile { processes: text.lines().filter_map(parse).collect() }
    }

    /// Writes the file.
    pub(super) fn store(&self, state: &StateDir) -> Result<(), Error> {
        let path = PidFile::file(state);
        let text: String = self.processes.iter().map(|(pid, start)| format!("{pid} {start}\n")).collect();
        std::fs::write(&path, boot() + &text).map_err(|source| Error::File { path, source })
    }

    /// The pid of ssi-init, if it ran.
    pub(super) fn first(&self) -> Option<i32> {
        self.processes.first().map(|(pid, _)| *pid)
    }

    /// Keeps the processes that ps(1) calls `name`.
    pub(super) fn named(mut self, name: &str) -> PidFile {
        let comm = |pid| std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
        self.processes.retain(|(pid, _)| comm(*pid).trim_end() == name);
        self
    }

    /// Kills the processes that still run, waits for them to exit, and returns their number.
    pub(super) fn kill(&self) -> usize {
        self.processes.iter().filter(|(pid, start)| end_process(*pid, *start)).count()
    }
}

/// The next incarnation number: the time in milliseconds since 1970, but above both this supervisor's last one and the one in the
/// saved cluster table. So a clock that was set back cannot lock the node out.
pub(super) fn next_incarnation(state: &StateDir, node: NodeId, last: u64) -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let known = membership::saved_view(&state.0).ok().and_then(|view| Some(view.node(node)?.incarnation));
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX).max(last + 1).max(known.unwrap_or(0) + 1)
}

/// The boot id, needed because start times are relative to boot.
fn boot() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default()
}

fn end_process(pid: i32, start: u64) -> bool {
    let Some(Ok(fd)) = Pid::from_raw(pid).map(|pid| pidfd_open(pid, PidfdFlags::empty())) else {
        return false;
    };
    // Check the start time after opening the pidfd, which keeps referring to the same process even if the pid is reused.
    if start_time(pid) != Some(start) || pidfd_send_signal(&fd, Signal::KILL).is_err() {
        return false;
    }
    let limit = Timespec { tv_sec: EXIT_TIMEOUT_S, tv_nsec: 0 };
    let _ = poll(&mut [PollFd::new(&fd, PollFlags::IN)], Some(&limit));
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn the_next_keeper_ends_what_the_last_one_left_and_nothing_else() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir(dir.path().into());
        assert_eq!(PidFile::load(&state), PidFile::default());
        let mut left = Command::new("sleep").arg("100").spawn().unwrap();
        let mut other = Command::new("sleep").arg("100").spawn().unwrap();
        let mut pid_file = PidFile::of([Pid::from_child(&left)].into_iter());
        // A process that has a recorded pid, but started at another time.
        pid_file.processes.push((other.id() as i32, 1));
        pid_file.store(&state).unwrap();
        assert_eq!(PidFile::load(&state), pid_file);
        assert_eq!(PidFile::load(&state).kill(), 1);
        assert!(!left.wait().unwrap().success());
        assert_eq!(other.try_wait().unwrap(), None);
        other.kill().unwrap();
        other.wait().unwrap();
    }
    #[test]
    fn a_life_is_later_than_the_last_whatever_the_clock_says() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir(dir.path().to_path_buf());
        let now = next_incarnation(&state, NodeId(1), 0);
        assert!(now > 1_700_000_000_000);
        assert_eq!(next_incarnation(&state, NodeId(1), 2 * now), 2 * now + 1);
        let row = membership::Node { id: 1, incarnation: 3 * now, ..Default::default() };
        let view = membership::View { nodes: vec![row], ..Default::default() };
        membership::table_file::save(dir.path(), &membership::Table::from_view(view)).unwrap();
        assert_eq!(next_incarnation(&state, NodeId(1), 0), 3 * now + 1);
        assert!(next_incarnation(&state, NodeId(2), 0) < 2 * now, "another one's life is no matter");
    }
}
