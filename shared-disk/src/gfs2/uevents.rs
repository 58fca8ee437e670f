//! The kernel's announcements of mounts and unmounts.
//!
//! An unmount is announced only once, and shows nowhere else. So while there are lockspaces, a sleeping process keeps the socket
//! open for the next daemon, and an event stays queued until it is saved.

use crate::error::Error;
use crate::process::Process;
use rustix::io::Errno;
use rustix::net::netlink::{KOBJECT_UEVENT, SocketAddrNetlink};
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, recv, sockopt};
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::process::Stdio;
use tokio::io::unix::AsyncFd;
use tokio::process::Command;

pub const HOLDER: &str = "uevent-holder";
const KERNEL_GROUP: u32 = 1;
/// Room for the events of all devices while no daemon reads.
const BUFFER_BYTES: usize = 32 << 20;

pub struct Uevents(AsyncFd<File>);

fn subscribe() -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket =
        rustix::net::socket_with(AddressFamily::NETLINK, SocketType::DGRAM, flags, Some(KOBJECT_UEVENT))?;
    sockopt::set_socket_recv_buffer_size_force(&socket, BUFFER_BYTES)?;
    rustix::net::bind(&socket, &SocketAddrNetlink::new(0, KERNEL_GROUP))?;
    Ok(socket)
}

impl Uevents {
    pub fn open() -> io::Result<Uevents> {
        crate::sys::watch(Process::find(HOLDER).map_or_else(subscribe, |holder| holder.standard_input())?)
            .map(Uevents)
    }

    /// Makes sure that a process holds the socket, and returns it.
    pub fn hold(&self) -> Result<Process, Error> {
        let mut command = Command::new("sleep");
        command
            .arg("infinity")
            .stdin(self.0.get_ref().try_clone()?)
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        Process::find(HOLDER).map_or_else(|| Process::start(HOLDER, &mut command), Ok)
    }

    /// Passes on the lockspaces that the kernel wants to leave. True if there was any event.
    pub fn drain(&self, mut save: impl FnMut(&str) -> Result<(), Error>) -> Result<bool, Error> {
        let (mut buffer, mut has_events) = ([0; 256], false);
        loop {
            let length = match recv(&self.0, &mut buffer, RecvFlags::PEEK) {
                Err(Errno::AGAIN) => return Ok(has_events),
                received => received.map_err(io::Error::from)?.0,
            };
            let header = buffer[..length].split(|byte| *byte == 0).next().unwrap_or_default();
            if let Some(name) = header.strip_prefix(b"offline@/kernel/dlm/") {
                save(&String::from_utf8_lossy(name))?;
            }
            recv(&self.0, &mut buffer, RecvFlags::empty()).map_err(io::Error::from)?;
            has_events = true;
        }
    }

    /// Waits for events that have arrived since the last call.
    pub async fn arrived(&self) -> io::Result<()> {
        self.0.readable().await.map(|mut guard| guard.clear_ready())
    }
}
