//! Keeps a suspended client's session alive.
//!
//! A stopped process cannot reconnect to a restarted `ssid`, so its tasks would be killed after the grace period. It therefore
//! forks a copy, which reads nothing from the connection and reconnects if needed. On continuing, the client kills the copy and
//! finds its own connection broken or unchanged. If the client is killed, the kernel kills the copy.

use super::TaskClient;
use crate::sys::clone::fork_whole;
use rustix::process::{
    Signal, WaitOptions, getppid, kill_process, set_parent_process_death_signal, setpgid, waitpid,
};

/// Stops this process until it is continued.
pub(crate) fn suspend(tasks: &mut TaskClient) {
    let client = rustix::process::getpid();
    let copy = match fork_whole() {
        Ok(None) => {
            // Leave the job, whose signals are for the client. If the client is already gone, just exit.
            let _ = setpgid(None, None);
            if set_parent_process_death_signal(Some(Signal::KILL)).is_ok() && getppid() == Some(client) {
                let _ = tasks.stay_connected();
            }
            std::process::exit(0)
        }
        Ok(copy) => copy,
        Err(_) => None,
    };
    let _ = signal_hook::low_level::emulate_default_handler(libc::SIGSTOP);
    if let Some(copy) = copy {
        let _ = kill_process(copy, Signal::KILL);
        let _ = waitpid(Some(copy), WaitOptions::empty());
    }
}
