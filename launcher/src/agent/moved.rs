//! A rank may migrate until it initialises MPI. Its peers expect it on the node where it was started, so it then comes back.

use super::descendants::PROC;
use base::status::StatusFile;
use pm::migrate::{Client, MoveRequest, MoveState, SHADOW_FLAG};
use rustix::net::SocketAddrUnix;
use rustix::time::Timespec;
use std::os::fd::OwnedFd;

const POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };

/// Gives our end of a rank's PMI socket a name, which tells `migrate` to refuse the rank.
pub fn forbid_moves(socket: &OwnedFd) {
    let _ = rustix::net::bind(socket, &SocketAddrUnix::new_unnamed());
}

/// Returns when the process and its descendants run on this node.
pub fn bring_home(pid: u32) -> Result<(), Box<dyn std::error::Error>> {
    let read = |name: &str| {
        String::from_utf8_lossy(&std::fs::read(format!("{PROC}/{pid}/{name}")).unwrap_or_default())
            .into_owned()
    };
    // The copy runs a moment before its original has become the shadow.
    let is_leaving = || {
        let tracer = StatusFile(read("status")).ids("TracerPid").next();
        tracer.is_some_and(|tracer| {
            tracer > 1
                && std::fs::read(format!("{PROC}/{tracer}/comm")).is_ok_and(|name| name == b"ssi-mover\n")
        })
    };
    while is_leaving() {
        let _ = rustix::event::poll(&mut [], Some(&POLL_INTERVAL));
    }
    if read("cmdline").split('\0').nth(1) == Some(SHADOW_FLAG) {
        let target = std::fs::read_link("/run/ssi/node")?.to_string_lossy().parse()?;
        let mut client = Client::connect("/run/ssi/admin.sock".as_ref())?;
        let mut status =
            client.start(MoveRequest { pid, target, cause: "MPI_Init".into(), ..MoveRequest::default() })?;
        while status.state() == MoveState::Moving {
            status = client.follow(&status)?;
        }
        if status.state() != MoveState::Moved {
            return Err(status.reasons.join("; ").into());
        }
    }
    read(&format!("task/{pid}/children"))
        .split(' ')
        .filter_map(|child| child.parse().ok())
        .try_for_each(bring_home)
}
