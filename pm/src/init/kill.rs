//! kill(2) and related calls on behalf of a remote sender, with the kernel's checks and errors.

use super::process::{Procfs, ThreadOwner};
use super::server::Server;
use crate::sys::{native, signal};
use crate::wire::Signal;
use std::collections::BTreeSet;
use std::os::fd::{AsFd, OwnedFd};

/// The largest signal number.
const SIGNAL_MAX: u32 = 64;

/// The local targets of a signal to a group or to all processes.
#[derive(Clone, Debug, Default)]
pub struct SignalTargets {
    /// The local process groups that count as the target group.
    pub groups: BTreeSet<u32>,
    /// Excluded pids: shadows and placeholders, whose real processes are signalled on their own nodes.
    pub without: BTreeSet<u32>,
}

impl SignalTargets {
    /// A kernel process group, including its shadows.
    pub fn group(group: u32) -> SignalTargets {
        SignalTargets { groups: [group].into(), without: BTreeSet::new() }
    }
}

impl Server {
    /// The local targets of `target`, if it is not a single process.
    pub(super) fn signal_targets(&self, target: i32) -> SignalTargets {
        if target > 0 {
            return SignalTargets::default();
        }
        let seized: Vec<_> = self.tracer.shadows().collect();
        let placeholders = self.placeholders.pids.iter().copied();
        let without =
            seized.iter().map(|(pid, _)| *pid).chain(self.proxies.pids()).chain(placeholders).collect();
        let mut targets = SignalTargets { without, ..SignalTargets::group(target.unsigned_abs()) };
        let group_of = |pid: u32| self.procfs.stat(pid).map(|stat| stat.group);
        // A task of this node whose shadow is here as well has a group of its own.
        for (shadow, task) in &seized {
            let Some(task) = self.tasks.get(task).filter(|task| !task.has_ended()) else { continue };
            if group_of(*shadow).is_some_and(|group| targets.groups.contains(&group)) {
                targets.groups.extend(group_of(task.started.pid));
            }
        }
        targets
    }
}

/// Delivers a signal to its process, or to the given targets if it is for a group or all processes.
///
/// # Errors
/// The errno that kill(2) would return: EINVAL, ESRCH, EPERM; EAGAIN for a real-time signal whose queue is full.
pub fn deliver(procfs: &Procfs, order: &Signal, targets: &SignalTargets) -> Result<(), i32> {
    if order.number > SIGNAL_MAX {
        return Err(libc::EINVAL);
    }
    match order.target {
        pid @ 1.. => to_process(procfs, order, pid as u32, order.start_time),
        // As in the kernel, pid 1 and the sender are excluded.
        -1 => to_many(procfs, order, targets, |pid, _| pid > 1 && pid != order.sender),
        ..=-2 => to_many(procfs, order, targets, |_, group| targets.groups.contains(&group)),
        0 => Err(libc::ESRCH),
    }
}

/// As kill(2): success if any process got the signal, else EPERM if any matched, else ESRCH.
fn to_many(
    procfs: &Procfs,
    order: &Signal,
    targets: &SignalTargets,
    is_meant: impl Fn(u32, u32) -> bool,
) -> Result<(), i32> {
    let (mut outcome, mut delivered) = (libc::ESRCH, false);
    for pid in procfs.pids().into_iter().filter(|pid| !targets.without.contains(pid)) {
        let Some(stat) = procfs.stat(pid).filter(|stat| is_meant(pid, stat.group)) else { continue };
        match to_process(procfs, order, pid, stat.start_time) {
            Ok(()) => delivered = true,
            Err(libc::ESRCH) => {}
            Err(errno) => outcome = errno,
        }
    }
    if delivered { Ok(()) } else { Err(outcome) }
}

fn to_process(procfs: &Procfs, order: &Signal, pid: u32, start_time: u64) -> Result<(), i32> {
    // The pidfd pins the process. What /proc shows for the pid is this process, unless it has exited, in which case sending
    // fails with ESRCH.
    let pidfd = open_process(procfs, pid)?;
    let owner = check_permission(procfs, order, pid, start_time)?;
    let told = signal::SignalInfo::of(order);
    let sent = match order.thread {
        0 => signal::send(pidfd.as_fd(), told),
        thread => signal::send_to_thread(owner.process, thread, told),
    };
    sent.map_err(|error| error.raw_os_error().unwrap_or(libc::EIO))
}

/// Checks that the signal may reach process `pid`, and returns the owner of the target thread.
///
/// # Errors
/// ESRCH, EPERM.
pub fn check_permission(
    procfs: &Procfs,
    order: &Signal,
    pid: u32,
    start_time: u64,
) -> Result<ThreadOwner, i32> {
    if start_time != 0 && procfs.stat(pid).is_none_or(|stat| stat.start_time != start_time) {
        return Err(libc::ESRCH);
    }
    let owner = procfs.owner(if order.thread == 0 { pid } else { order.thread }).ok_or(libc::ESRCH)?;
    let misses = order.thread != 0 && order.thread != pid && owner.process != pid;
    if misses || order.leads && procfs.owner(pid).is_none_or(|target| target.process != pid) {
        return Err(libc::ESRCH);
    }
    let is_of_its_session = || procfs.stat(pid).is_some_and(|stat| order.session == stat.session);
    let wakes_its_own = order.number == libc::SIGCONT as u32 && order.session != 0 && is_of_its_session();
    let is_its_own =
        [order.sender_uid, order.sender_euid].iter().any(|id| [owner.uid, owner.saved_uid].contains(id));
    if order.privileged || is_its_own || wakes_its_own { Ok(owner) } else { Err(libc::EPERM) }
}

/// A thread's id names its process, as in kill(2).
fn open_process(procfs: &Procfs, pid: u32) -> Result<OwnedFd, i32> {
    let open = |pid: u32| native::pidfd_open(pid).map_err(|error| error.raw_os_error().unwrap_or(libc::EIO));
    match open(pid) {
        Err(libc::EINVAL | libc::ENOENT) => open(procfs.owner(pid).ok_or(libc::ESRCH)?.process),
        result => result,
    }
}
