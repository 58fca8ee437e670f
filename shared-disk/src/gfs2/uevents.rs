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
/// The header, and the 2 KiB that the kernel allows for the variables.
const EVENT_BYTES_MAX: usize = 4 << 10;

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

    /// Passes on the lockspaces that the kernel wants to leave, and whether after a disk error. True if there was any event.
    pub fn drain(&self, mut save: impl FnMut(&str, bool) -> Result<(), Error>) -> Result<bool, Error> {
        let (mut buffer, mut has_events) = ([0; EVENT_BYTES_MAX], false);
        loop {
            let length = match recv(&self.0, &mut buffer, RecvFlags::PEEK) {
                Err(Errno::AGAIN) => return Ok(has_events),
                received => received.map_err(io::Error::from)?.0,
            };
            if let Some((name, is_withdrawn)) = parse_offline(&buffer[..length]) {
                save(&name, is_withdrawn)?;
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

/// The lockspace of an `offline` event, and whether the event asks for the replay of this node's journal.
fn parse_offline(event: &[u8]) -> Option<(String, bool)> {
    let mut fields = event.split(|byte| *byte == 0);
    let name = fields.next()?.strip_prefix(b"offline@/kernel/dlm/")?;
    let is_withdrawn =
        fields.any(|field| field.strip_prefix(b"RELEASE_RECOVER=").is_some_and(|value| value != b"0"));
    Some((String::from_utf8_lossy(name).into_owned(), is_withdrawn))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_withdrawal_is_told_from_an_unmount() {
        let parse = |more: &str| {
            parse_offline(format!("offline@/kernel/dlm/data\0ACTION=offline\0{more}SEQNUM=7\0").as_bytes())
        };
        let events = ["", "RELEASE_RECOVER=0\0", "RELEASE_RECOVER=1\0"].map(parse);
        assert_eq!(events, [false, false, true].map(|is_withdrawn| Some(("data".to_owned(), is_withdrawn))));
        assert_eq!(parse_offline(b"online@/kernel/dlm/data\0"), None);
    }
}
