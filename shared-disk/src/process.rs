//! Host processes that outlive the daemon which started them.

use crate::error::Error;
use crate::store;
use prost::Message;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, Signal, pidfd_getfd, pidfd_open, pidfd_send_signal};
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use tokio::io::unix::AsyncFd;
use tokio::process::Command;

#[derive(PartialEq, Message)]
struct Identity {
    #[prost(int32, tag = "1")]
    pid: i32,
    #[prost(string, tag = "2")]
    start_time: String,
}

impl Identity {
    fn of(pid: i32) -> Option<Identity> {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let mut fields = stat.rsplit_once(") ")?.1.split(' ');
        fields.next().filter(|state| *state != "Z")?;
        Some(Identity { pid, start_time: fields.nth(18)?.into() })
    }
}

/// The effective user of a process, if it exists.
pub fn user_of(pid: u32) -> Option<u32> {
    Some(std::fs::metadata(format!("/proc/{pid}")).ok()?.uid())
}

pub struct Process(AsyncFd<File>);

impl Process {
    /// The process that was started under this name, if it still runs.
    pub fn find(name: &str) -> Option<Process> {
        let saved: Identity = store::load(name).ok()?;
        let pidfd = pidfd_open(Pid::from_raw(saved.pid)?, PidfdFlags::empty()).ok()?;
        crate::sys::watch(pidfd)
            .ok()
            .filter(|_| Identity::of(saved.pid).as_ref() == Some(&saved))
            .map(Process)
    }

    pub fn start(name: &'static str, command: &mut Command) -> Result<Process, Error> {
        let mut child =
            command.process_group(0).spawn().map_err(|error| Error::Program(name, error.to_string()))?;
        let identity = child.id().and_then(|pid| Identity::of(pid.cast_signed()));
        store::save(name, &identity.unwrap_or_default()).inspect_err(|_| _ = child.start_kill())?;
        service::task::spawn(async move { child.wait().await });
        Process::find(name).ok_or_else(|| Error::Program(name, "it exited at once".into()))
    }

    pub async fn exited(&self) {
        let _ = self.0.readable().await;
    }

    /// Kills the process of this name, if there is one.
    pub async fn kill(name: &str) {
        if let Some(process) = Process::find(name) {
            let _ = pidfd_send_signal(&process.0, Signal::KILL);
            process.exited().await;
        }
    }

    pub fn standard_input(&self) -> io::Result<OwnedFd> {
        Ok(pidfd_getfd(&self.0, 0, PidfdGetfdFlags::empty())?)
    }
}
