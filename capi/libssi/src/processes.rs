//! The C entry points that migrate and locate processes, and helpers for rexec(3) and rfork(3).

#![allow(unsafe_code)]

use crate::errno::{from_error, guard};
use crate::layout::NodeNumber;
use crate::nodes::{local_cluster, number};
use admin::{ApiNodeState, Cluster, SocketPaths};
use libc::{EINVAL, c_int, pid_t};
use pm::migrate::{Client, ClientError};
use std::ffi::{CStr, CString};
use std::io;

/// The program that stands in locally for a process that runs on another node.
pub const SHADOW: &CStr = c"/run/ssi/bin/ssi-shadow";

/// The errno of the last system call.
pub fn last_errno() -> c_int {
    io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO)
}

/// Checks that a process can be started on a node. Returns the node's id and whether it is the local one.
pub fn target(nodenum: NodeNumber) -> Result<(u32, bool), c_int> {
    let node = number(nodenum)?;
    let cluster: Cluster = local_cluster()?;
    if !cluster.is_inside() {
        // Outside the process view the pid is a host pid, which cannot be kept on another node.
        return Err(libc::ENOSYS);
    }
    let info = cluster.node(node).map_err(|error| from_error(&error))?;
    match info.state {
        ApiNodeState::Up | ApiNodeState::Shutdown => Ok((node, info.local)),
        _ => Err(libc::EHOSTDOWN),
    }
}

/// Formats a number as a command-line argument.
pub fn decimal(number: impl ToString) -> CString {
    CString::new(number.to_string()).unwrap_or_default()
}

/// Moves the calling process to another node.
// SAFETY: no other symbol in a program linked to this library has this name.
#[unsafe(no_mangle)]
pub extern "C" fn migrate(nodenum: NodeNumber) -> c_int {
    guard(-1, || {
        let (node, _) = target(nodenum)?;
        let place = SocketPaths::find(None).map_err(|error| from_error(&error))?;
        match Client::connect(&place.admin_socket()).and_then(|mut client| client.move_self(node)) {
            _ if place.node() == Some(node) => Ok(0),
            Ok(refused) => Err(refused.errno().map_or(libc::EAGAIN, |errno| errno.raw_os_error())),
            Err(ClientError::Declined { errno, .. }) => Err(errno),
            Err(ClientError::Connection(_)) => Err(libc::EAGAIN),
        }
    })
}

/// The node where a process runs.
// SAFETY: no other symbol in a program linked to this library has this name.
#[unsafe(no_mangle)]
pub extern "C" fn where_pid(pid: pid_t) -> NodeNumber {
    guard(-1, || {
        let pid = u32::try_from(pid).ok().filter(|pid| *pid > 0).ok_or(EINVAL)?;
        let node = local_cluster()?.where_pid(pid).map_err(|error| from_error(&error))?;
        node.map(NodeNumber::from).ok_or(libc::ESRCH)
    })
}

/// The same as [`where_pid`].
// SAFETY: no other symbol in a program linked to this library has this name.
#[unsafe(no_mangle)]
pub extern "C" fn node_pid(pid: pid_t) -> NodeNumber {
    where_pid(pid)
}
