//! `ssi-sentinel`, which outlives the forwarder in order to send SIGBUS to the processes that map borrowed files.
//!
//! The kernel keeps the pages of a mount whose server has died. Without the signal, loads would be stale, and stores
//! would succeed and be lost.
//!
//! The sentinel holds the FUSE device of each mount that has a shared mapping. That tells it whether the mount still
//! exists, which a forwarder that hung may have missed. Otherwise its device number could be another filesystem's.

use pm::loans::{self, shared_mappings};
use prost::Message;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use rustix::process::{PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use std::collections::{HashMap, HashSet};
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::sync::Arc;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The only argument with which the `ssi` binary acts as the sentinel.
pub const ARGUMENT: &str = "forwarder-sentinel";

/// With a descriptor this adds a mount, and without one it removes it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Message)]
pub(crate) struct GuardedMount {
    #[prost(uint64, tag = "1")]
    pub device: u64,
    /// Tells apart the mounts that have had the device number.
    #[prost(uint64, tag = "2")]
    pub serial: u64,
}

/// The forwarder's end. The process starts with the first shared mapping.
#[derive(Default)]
pub(crate) struct Sentinel(tokio::sync::Mutex<Option<Running>>);

struct Running {
    process: Child,
    socket: AsyncFd<Arc<OwnedFd>>,
    mounts: HashSet<GuardedMount>,
}

impl Running {
    fn start() -> io::Result<Running> {
        let (own, theirs) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        rustix::io::ioctl_fionbio(&own, true)?;
        let socket = crate::sys::register_for(own, Interest::WRITABLE)?;
        let process = Command::new("/proc/self/exe").arg0("ssi").arg(ARGUMENT).stdin(theirs).spawn()?;
        Ok(Running { process, socket, mounts: HashSet::new() })
    }

    async fn send(&self, mount: GuardedMount, fds: &[BorrowedFd<'_>]) -> io::Result<()> {
        self.socket.async_io(Interest::WRITABLE, |socket| loans::send(socket, &mount, fds)).await
    }
}

impl Sentinel {
    /// Makes sure that a sentinel runs and knows of the mount, whose FUSE device is `connection`.
    pub async fn guard(&self, mount: GuardedMount, connection: &OwnedFd) -> io::Result<()> {
        let mut slot = self.0.lock().await;
        slot.take_if(|running| !matches!(running.process.try_wait(), Ok(None)));
        let running = match &mut *slot {
            Some(running) => running,
            None => slot.insert(Running::start()?),
        };
        if !running.mounts.contains(&mount) {
            running.send(mount, &[connection.as_fd()]).await?;
            running.mounts.insert(mount);
        }
        Ok(())
    }

    pub async fn release(&self, mount: GuardedMount) {
        if let Some(running) = &mut *self.0.lock().await
            && running.mounts.remove(&mount)
        {
            let _ = running.send(mount, &[]).await;
        }
    }
}

/// Acts as the sentinel, until the forwarder at the other end of the standard input has ended.
pub fn main() -> u8 {
    let _ = rustix::thread::set_name(c"ssi-sentinel");
    let mut mounts = HashMap::new();
    while let Ok((mount, mut fds)) = loans::receive::<GuardedMount>(io::stdin()) {
        match fds.pop() {
            Some(connection) => mounts.insert(mount, connection),
            None => mounts.remove(&mount),
        };
    }
    // This closes the devices first. A process that waits for one can hold the lock that reading its mappings needs.
    let still_mounted = mounts.into_iter().filter(|(_, connection)| is_mounted(connection));
    let lost: HashSet<u64> = still_mounted.map(|(mount, _)| mount.device).collect();
    if !lost.is_empty() {
        signal_mappers(|file| lost.contains(&file.device));
        let _ = writeln!(
            io::stderr(),
            "moved processes that have mapped their homes' files get SIGBUS: ssi-forward has ended"
        );
    }
    0
}

fn is_mounted(connection: &OwnedFd) -> bool {
    let mut polled = [PollFd::new(connection, PollFlags::empty())];
    poll(&mut polled, Some(&Timespec::default())) != Ok(1)
}

/// Sends SIGBUS to each process that has a shared mapping of a lost file.
pub(crate) fn signal_mappers(is_lost: impl Fn(loans::ObjectId) -> bool) {
    for (pid, process) in crate::sys::other_processes() {
        if let Ok(pidfd) = pidfd_open(pid, PidfdFlags::empty())
            && shared_mappings(&process).into_iter().any(|(file, _)| is_lost(file))
        {
            let _ = pidfd_send_signal(pidfd, Signal::BUS);
        }
    }
}
