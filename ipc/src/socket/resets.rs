//! Resets a connection whose program has nothing unread in our socket, after the loss of the other node.
//!
//! Linux resets a Unix connection only if an end is closed with unread data. So a thread borrows the program's own end,
//! writes a byte to ours, and closes that.

use crate::sys;
use rustix::event::PollFlags;
use rustix::net::{self, SendFlags};
use rustix::process::{Pid, PidfdGetfdFlags, pidfd_getfd};
use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::LazyLock;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

/// How often a connection is looked at that its server has yet to accept. Until then, its end cannot be borrowed.
const ACCEPT_INTERVAL: Duration = Duration::from_millis(200);
/// A search can miss an end that is just being accepted or passed on, so it is repeated.
const SEARCHES_MAX: usize = 3;

/// Closes our end of a connection, with a reset if the program's end can be found and can still write.
pub fn close_with_reset(socket: OwnedFd) {
    static QUEUE: LazyLock<Sender<OwnedFd>> = LazyLock::new(|| {
        let (sender, queue) = channel();
        let _ = std::thread::Builder::new().name("ssi-resets".into()).spawn(move || serve(&queue));
        sender
    });
    if QUEUE.send(socket).is_err() {
        tracing::warn!("a connection with a lost node ends without an error, for lack of a thread");
    }
}

/// A lost node ends many connections at once, so one search of all processes serves all that are waiting.
fn serve(queue: &Receiver<OwnedFd>) {
    let mut unaccepted = Vec::new();
    loop {
        let first =
            if unaccepted.is_empty() { queue.recv().ok() } else { queue.recv_timeout(ACCEPT_INTERVAL).ok() };
        let mut by_peer = HashMap::new();
        for socket in std::mem::take(&mut unaccepted).into_iter().chain(first).chain(queue.try_iter()) {
            match rustix::fs::fstat(&socket).ok().and_then(|found| pm::loans::peer_of(found.st_ino)) {
                _ if !sys::poll_now(&socket, PollFlags::RDHUP).is_empty() => {}
                Some(0) => unaccepted.push(socket),
                Some(inode) => drop(by_peer.insert(inode, socket)),
                None => tracing::warn!(
                    "cannot reset a connection with a lost node; load the kernel module unix_diag"
                ),
            }
        }
        for pid in (0..SEARCHES_MAX).flat_map(|_| numbers_in(Path::new("/proc"))).filter_map(Pid::from_raw) {
            if by_peer.is_empty() {
                break;
            }
            reset_in(pid, &mut by_peer);
        }
        by_peer.retain(|_, socket| sys::poll_now(&*socket, PollFlags::RDHUP).is_empty());
        for inode in by_peer.keys() {
            tracing::warn!(
                "cannot reset socket:[{inode}], whose peer is lost; its data may end early without an error"
            );
        }
    }
}

fn numbers_in(directory: &Path) -> impl Iterator<Item = i32> + use<> {
    let entries = directory.read_dir().into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Resets and removes the connections whose other ends this process has. The keys are the inodes of those.
fn reset_in(pid: Pid, by_peer: &mut HashMap<u64, OwnedFd>) {
    let directory = format!("/proc/{}/fd", pid.as_raw_pid());
    for number in numbers_in(directory.as_ref()) {
        let write = || {
            let link = std::fs::read_link(format!("{directory}/{number}")).ok()?;
            let inode: u64 = link.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()?;
            by_peer.get(&inode)?;
            let pidfd = rustix::process::pidfd_open(pid, rustix::process::PidfdFlags::empty()).ok()?;
            let end = pidfd_getfd(pidfd, number, PidfdGetfdFlags::empty()).ok()?;
            // The process may have given the number to another socket meanwhile.
            rustix::fs::fstat(&end).ok().filter(|found| found.st_ino == inode)?;
            net::send(end, &[0], SendFlags::DONTWAIT | SendFlags::NOSIGNAL).ok().map(|_| inode)
        };
        if let Some(inode) = write() {
            by_peer.remove(&inode);
        }
    }
}
