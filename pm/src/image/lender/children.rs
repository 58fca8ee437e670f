//! A parent moves without its children. They stay with its shadow, as loans, and it gets a *proxy* with the pid of each, which
//! `ssi-forward` stops and ends like the child. So waiting and SIGCHLD are the kernel's own.

use super::Lender;
use super::forwarder::Forwarder;
use crate::client::PROXY_FLAG;
use crate::image::descriptors::sockets;
use crate::image::memory::rebuild::MOVER;
use crate::image::process::Process;
use crate::image::state::restore;
use crate::image::tracee::Tracee;
use crate::image::{Error, ErrorContext, SHADOW, wait_for};
use crate::procfs::stat::{GROUP, START_TIME};
use crate::sys::{native, signal};
use crate::wire::loans::{Action, Loan, LoanKind, ObjectId, Order};
use crate::wire::process_image::{Child, Image};
use rustix::event::PollFlags;
use std::fs::File;
use std::os::fd::{AsFd, AsRawFd};
use std::time::Duration;

/// How long a frozen process waits for the end of children that have no shadow to stay with.
const END_WITHIN: Duration = Duration::from_secs(3);
const EXIT_CODE: usize = 52;

pub fn list(process: Process) -> Vec<u32> {
    let texts = process
        .list("task")
        .into_iter()
        .flatten()
        .flat_map(|tid| process.text(&format!("task/{tid}/children")));
    texts.collect::<String>().split_ascii_whitespace().filter_map(|pid| pid.parse().ok()).collect()
}

pub fn descendants(process: Process) -> Vec<u32> {
    let next = |level: &Vec<u32>| {
        (!level.is_empty()).then(|| level.iter().flat_map(|pid| list(Process(*pid))).collect())
    };
    std::iter::successors(Some(list(process)), next).flatten().collect()
}

fn has_ended(pid: u32) -> bool {
    !native::pidfd_open(pid).is_ok_and(|pidfd| !sockets::has_event(&pidfd, PollFlags::IN))
}

/// Gives the children that a stopped process has started away from home a moment to end.
pub fn await_local(process: Process, lender: &Lender) {
    let is_local = |pid: &u32| {
        !lender.leaves_shadow && matches!(lender.forwarder.find(ObjectId::process(*pid)), Ok(None))
    };
    let local: Vec<u32> = list(process).into_iter().filter(is_local).collect();
    wait_for(END_WITHIN, || local.iter().copied().all(has_ended).then_some(()));
}

pub fn survey(
    process: Process,
    lender: Option<&Lender>,
    is_frozen: bool,
    reasons: &mut Vec<String>,
) -> Result<Vec<Child>, Error> {
    let (pids, mut children) = (list(process), Vec::new());
    let Some(lender) = lender else {
        let pids: Vec<String> = pids.iter().map(u32::to_string).collect();
        reasons.extend((!pids.is_empty()).then(|| format!("it has child processes: {}", pids.join(" "))));
        return Ok(children);
    };
    let (threads, uptime) =
        (process.list("task")?, rustix::time::clock_gettime(rustix::time::ClockId::Boottime).tv_sec);
    for pid in pids {
        let is_zombie = has_ended(pid);
        let (Ok([group, start, code]), Ok(status)) =
            (Process(pid).stat([GROUP, START_TIME, EXIT_CODE]), Process(pid).status())
        else {
            continue;
        };
        let is_young =
            uptime - start / rustix::param::clock_ticks_per_second() as i64 <= END_WITHIN.as_secs() as i64;
        let mut loan = lender.forwarder.find(ObjectId::process(pid))?;
        if threads.contains(&(status.number("TracerPid", 10) as u32)) {
            reasons.push(format!("it traces its child {pid}"));
        } else if lender.leaves_shadow {
            loan = is_frozen
                .then(|| lend(pid, &lender.forwarder))
                .transpose()
                .context(format!("leave its child {pid} behind"))?;
        } else if loan.is_none() && !is_zombie && (is_frozen || !is_young) {
            reasons
                .push(format!("it has started child {pid} away from its home; move it when that has ended"));
        }
        children.push(Child {
            pid,
            status: is_zombie.then_some(code as u32),
            loan,
            leads_group: group == pid.into(),
        });
    }
    Ok(children)
}

fn lend(pid: u32, forwarder: &Forwarder) -> std::io::Result<Loan> {
    let (pidfd, stat) = (native::pidfd_open(pid)?, File::open(Process(pid).path("stat"))?);
    let loan = Loan { kind: LoanKind::Child.into(), object: ObjectId::process(pid), ..Loan::default() };
    forwarder.make(&Order::about(&loan, Action::Lend, 0), &[pidfd.as_fd(), stat.as_fd()])
}

/// Gives the original, which is about to become the shadow, the pipe that names the children to reap. Returns its descriptor.
pub fn connect_reaper(tracee: &mut Tracee, forwarder: &Forwarder) -> Result<u32, Error> {
    let mut calls = tracee.calls();
    let ends = calls.buffer(8);
    calls.must("make a pipe", libc::SYS_pipe2, &[ends, libc::O_NONBLOCK as u64]);
    tracee.run(tracee.leader(), &calls)?;
    let (reader, writer) = tracee.read_word(ends).map(|both| (both as u32, both >> 32))?;
    // Without the forwarder, the children only stay zombies for longer.
    let _ = forwarder.call(
        &Order::for_object(ObjectId::default(), Action::ReportReaped),
        &[tracee.descriptor(writer as u32)?.as_fd()],
    );
    tracee.call("close a descriptor", libc::SYS_close, [writer, 0, 0, 0, 0, 0]).map(|_| reader)
}

/// Keeps the shadow of a returning parent from reaping its children when their proxies go.
pub fn reclaim(image: &Image, forwarder: &Forwarder) -> Result<(), Error> {
    let mut loans = image.children.iter().filter_map(|child| child.loan.as_ref());
    loans.try_for_each(|loan| forwarder.take_back(loan, 0).map(drop)).context("take its children back")
}

/// Makes the children of a stub those of the image. A stub that was the shadow has the real ones.
pub fn restore(
    tracee: &mut Tracee,
    image: &Image,
    forwarder: &Forwarder,
    is_home: bool,
) -> Result<(), Error> {
    for child in image.children.iter().filter(|child| !is_home || child.loan.is_none()) {
        start_proxy(tracee, image, child, forwarder)?;
    }
    let mut calls = tracee.calls();
    for reaped in
        list(tracee.process).into_iter().filter(|pid| image.children.iter().all(|child| child.pid != *pid))
    {
        calls.may(libc::SYS_wait4, &[reaped.into(), 0, libc::WNOHANG as u64, 0]);
    }
    // The image has the SIGCHLD of its zombies, unless the process has taken it.
    let arguments = [calls.words(&[signal::bit(libc::SIGCHLD)]), 0, calls.buffer(16), 8];
    calls.may(libc::SYS_rt_sigtimedwait, &arguments);
    tracee.run(tracee.leader(), &calls).map(drop)
}

/// Sends SIGCHLD for the children that have ended while their parent was returning.
pub fn report_late_ends(tracee: &mut Tracee, image: &Image) {
    let is_late = |child: &Child| child.status.is_none() && has_ended(child.pid);
    tracee.deferred.extend(image.children.iter().any(is_late).then_some(libc::SIGCHLD));
}

fn start_proxy(
    tracee: &mut Tracee,
    image: &Image,
    child: &Child,
    forwarder: &Forwarder,
) -> Result<(), Error> {
    let what = format!("start a proxy for its child {}", child.pid);
    let (reader, writer) = rustix::pipe::pipe().context(&what)?;
    let mut calls = tracee.calls();
    calls.may(libc::SYS_close_range, &[0, MOVER - 1, 0]);
    calls.must("take a pipe", libc::SYS_pidfd_getfd, &[MOVER, reader.as_raw_fd() as u64, 0]);
    calls.may(libc::SYS_fcntl, &[0, libc::F_SETFD as u64, 0]);
    if child.leads_group {
        calls.may(libc::SYS_setpgid, &[0, 0]);
    }
    let (wanted, current) = (image.credentials.as_ref().ok_or(Error::Ended)?, tracee.process.credentials()?);
    restore::set_credentials(&mut calls, wanted, &current, false);
    tracee.start_child(child.pid, calls, &[SHADOW, PROXY_FLAG])?;
    let proxy = native::pidfd_open(child.pid).context(&what)?;
    let fds = [writer.as_fd(), proxy.as_fd(), tracee.pidfd.as_fd()];
    let followed = child
        .loan
        .iter()
        .try_for_each(|loan| forwarder.call(&Order::about(loan, Action::Follow, 0), &fds).map(drop));
    let Some(status) = child.status else { return followed.context(what) };
    rustix::io::write(&writer, &status.to_le_bytes()).context(what)?;
    wait_for(END_WITHIN, || has_ended(child.pid).then_some(()));
    Ok(())
}
