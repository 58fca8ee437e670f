//! The setup of a task in the child, between clone3 and exec.
#![allow(unsafe_code)]

mod attributes;
mod plan;

pub use plan::{ExecParams, InteriorNul, LaunchPlan, SessionRole, TerminalAction, join};

#[doc(hidden)]
pub use crate::compat::sys_task::*;

use crate::sys::clone::exit_at_once;
use crate::sys::isolation;
use crate::sys::mount::bind;
use crate::wire::ResourceLimit;
use plan::strings;
use std::borrow::Borrow;
use std::ffi::{CStr, c_char};
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

/// The step at which the child failed. It is sent through the error pipe as one byte, followed by a four-byte errno. `Exec` with
/// errno 0 announces that the exec is next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum LaunchStep {
    /// Putting the task's descriptors in place.
    Streams = 1,
    /// Making the pty the task's controlling terminal.
    Terminal = 2,
    /// Mounting the node's own /proc.
    LocalView = 3,
    /// Taking the caller's groups.
    Groups = 4,
    /// Setting the user and group ids.
    User = 5,
    /// Changing to the working directory.
    Chdir = 6,
    /// Executing the program.
    Exec = 7,
    /// Entering the task's control groups.
    Group = 8,
    /// Mounting the cluster-wide resource files over the node's.
    Resources = 9,
}

/// The size of an encoded step and its errno.
pub const REPORT_BYTES: usize = 5;

impl LaunchStep {
    /// Reads what [`start`]'s child wrote: the step and its errno.
    pub fn decode(report: &[u8]) -> Option<(LaunchStep, i32)> {
        const STEPS: [LaunchStep; 9] = [
            LaunchStep::Streams,
            LaunchStep::Terminal,
            LaunchStep::LocalView,
            LaunchStep::Groups,
            LaunchStep::User,
            LaunchStep::Chdir,
            LaunchStep::Exec,
            LaunchStep::Group,
            LaunchStep::Resources,
        ];
        let (step, errno) = report.split_first()?;
        let step = STEPS.into_iter().find(|s| *s as u8 == *step)?;
        Some((step, i32::from_le_bytes(*errno.first_chunk()?)))
    }
}

const LOCAL_PROC: &CStr = c"/run/ssi/localproc";
/// An empty directory that only root may enter, used in place of an inaccessible working directory.
const CLOSED: &CStr = c"/run/ssi/closed";
const SHELL: &CStr = c"/bin/sh";
/// Descriptors of the child are first moved up here, out of the way of 0, 1, 2, 3.
const FD_PARKED_MIN: RawFd = 64;

/// The null-terminated arrays for execve, pointing into the `ExecParams`.
struct ExecVectors {
    argv: Vec<*const c_char>,
    env: Vec<*const c_char>,
    /// `sh PATH args...`; index 1 is set to the candidate path.
    script: Vec<*const c_char>,
}

impl ExecVectors {
    fn new(params: &ExecParams) -> ExecVectors {
        let end = std::iter::once(std::ptr::null());
        let script = [SHELL.as_ptr(), std::ptr::null()];
        let arguments = strings(&params.argv).map(CStr::as_ptr);
        let mut environment = strings(&params.env).collect();
        crate::system_v::add_preload(&mut environment, &params.limits);
        ExecVectors {
            argv: arguments.clone().chain(end.clone()).collect(),
            env: environment.into_iter().map(CStr::as_ptr).chain(end.clone()).collect(),
            script: script.into_iter().chain(arguments.skip(1)).chain(end).collect(),
        }
    }
}

/// Starts the task that `plan` describes and returns its pid at once. The other end of `error_pipe` yields a step and errno on
/// failure, or end of file after the exec. `keep_pid` requests a specific pid.
///
/// The plan may be built in the child, because every page that the parent writes between fork and exec is copied.
///
/// Must be called from a single-threaded process.
///
/// # Errors
/// clone3(2): EEXIST if the pid is taken, EINVAL if it lies beyond pid_max, EAGAIN if there are too many processes.
pub fn start<P: Borrow<LaunchPlan>>(
    keep_pid: Option<u32>,
    error_pipe: &OwnedFd,
    plan: impl FnOnce() -> io::Result<P>,
) -> io::Result<u32> {
    match crate::sys::clone::fork(0, keep_pid)? {
        0 => become_task(error_pipe, plan),
        pid => Ok(pid),
    }
}

/// Turns this process into the task that `plan` describes. On failure it reports to the error pipe and exits.
///
/// Must be called from a single-threaded process, all of whose descriptors may be closed.
pub fn become_task<P: Borrow<LaunchPlan>>(error_pipe: &OwnedFd, plan: impl FnOnce() -> io::Result<P>) -> ! {
    let error_pipe = park(error_pipe).unwrap_or(error_pipe.as_raw_fd());
    let (step, errno) = match plan() {
        // Never dropped: the descriptors that it owns are closed by number.
        Ok(plan) => prepare_and_exec((*ManuallyDrop::new(plan)).borrow(), error_pipe),
        Err(error) => (LaunchStep::Exec, error.raw_os_error().unwrap_or(libc::EINVAL)),
    };
    report_failure(error_pipe, step, errno);
    exit_at_once(127)
}

fn report_failure(error_pipe: RawFd, step: LaunchStep, errno: i32) {
    let mut told = [step as u8; REPORT_BYTES];
    told[1..].copy_from_slice(&errno.to_le_bytes());
    // SAFETY: `told` is live.
    unsafe { libc::write(error_pipe, told.as_ptr().cast(), told.len()) };
}

/// The launch step that failed, and its errno.
type LaunchFailure = (LaunchStep, i32);

fn checked(step: LaunchStep, result: libc::c_long) -> Result<RawFd, LaunchFailure> {
    let errno = || io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO);
    if result < 0 { Err((step, errno())) } else { Ok(result as RawFd) }
}

fn prepare_and_exec(plan: &LaunchPlan, error_pipe: RawFd) -> LaunchFailure {
    let params = &plan.recipe;
    let placed =
        enter_groups(plan).and_then(|()| set_session(plan)).and_then(|()| place_streams(plan, error_pipe));
    // Allocate now: the task's resource limits may prevent it later.
    let mut vectors = ExecVectors::new(params);
    let prepared = placed
        .map(|()| wait_for_view(&params.argv))
        .and_then(|()| if params.cluster_resources { mount_cluster_resources() } else { Ok(()) })
        .and_then(|()| if params.local_view { mount_local_view() } else { Ok(()) })
        .and_then(|()| {
            if let Some(clocks) = &params.clocks {
                // On a kernel without time namespaces, the task keeps the node's clocks.
                let _ = crate::pid_space::clock::continue_here(clocks);
            }
            isolation::drop_oom_protection();
            set_limits(params);
            attributes::apply(params)?;
            leave_directory(params)?;
            set_user(params)
        })
        .and_then(|()| enter_directory(params))
        .and_then(|()| attributes::apply_after_setuid(params))
        .and_then(|()| find_needed(params, error_pipe));
    if let Err(failure) = prepared {
        return failure;
    }
    crate::sys::signal::ignore_only(params.ignored_signals);
    crate::sys::signal::block_only(params.blocked_signals);
    let errno = exec(params, &mut vectors);
    match needed(params) {
        Some(program) => exit_after_failed_exec(program, errno),
        None => (LaunchStep::Exec, errno),
    }
}

/// A task must never run in another root than the one that is chosen for its node.
fn wait_for_view(argv: &[u8]) {
    if let Err(reason) = crate::pid_space::startup::wait(argv) {
        let node = rustix::system::uname().nodename().to_string_lossy().into_owned();
        eprintln!("ssi: {node} has no root yet: {reason}. Run `ssi doctor` on its host");
        exit_at_once(126)
    }
}

fn park(fd: &OwnedFd) -> Result<RawFd, LaunchFailure> {
    // SAFETY: fcntl on a number; the copy is never closed before the child execs or exits.
    let parked = unsafe { libc::fcntl(fd.as_raw_fd(), libc::F_DUPFD_CLOEXEC, FD_PARKED_MIN) };
    checked(LaunchStep::Streams, parked.into())
}

fn place_streams(plan: &LaunchPlan, error_pipe: RawFd) -> Result<(), LaunchFailure> {
    let mut parked = Vec::with_capacity(plan.streams.len());
    for fd in &plan.streams {
        parked.push(park(fd)?);
    }
    for (place, fd) in (0..).zip(&parked) {
        // SAFETY: dup2 takes numbers. What it closes is a copy of a descriptor of the parent's that this child
        // never touches again: it runs no destructor.
        checked(LaunchStep::Streams, unsafe { libc::dup2(*fd, place) }.into())?;
    }
    // Close the other descriptors before exec: the remaining steps may block on a filesystem, and must not hold other tasks' pipes
    // open meanwhile.
    let close = |first: libc::c_uint, last: libc::c_uint| {
        // SAFETY: close_range takes numbers; the child uses none of these descriptors and runs no destructor of theirs.
        checked(LaunchStep::Streams, unsafe { libc::syscall(libc::SYS_close_range, first, last, 0) })
    };
    close(parked.len() as libc::c_uint, error_pipe as libc::c_uint - 1)?;
    close(error_pipe as libc::c_uint + 1, libc::c_uint::MAX)?;
    Ok(())
}

/// Sets the session and process group. A task without a terminal or a parent shell gets its own group in init's session, so that
/// the group is not orphaned and SIGTSTP stops it as under a shell.
fn set_session(plan: &LaunchPlan) -> Result<(), LaunchFailure> {
    // SAFETY: all take plain numbers.
    unsafe {
        match &plan.seat {
            SessionRole::Member { group, terminal } => {
                checked(LaunchStep::Streams, libc::setpgid(0, *group as libc::pid_t).into())?;
                // Errors are ignored: the terminal may be gone by now.
                match terminal {
                    Some(TerminalAction::Take(terminal)) => {
                        libc::tcsetpgrp(terminal.as_raw_fd(), libc::getpgrp());
                    }
                    Some(TerminalAction::Leave(terminal)) => {
                        libc::ioctl(terminal.as_raw_fd(), libc::TIOCNOTTY, 0);
                    }
                    None => {}
                }
            }
            SessionRole::Leader { terminal } => {
                checked(LaunchStep::Terminal, libc::setsid().into())?;
                if let Some(stdin) = plan.streams.first().filter(|_| *terminal) {
                    checked(LaunchStep::Terminal, libc::ioctl(stdin.as_raw_fd(), libc::TIOCSCTTY, 0).into())?;
                }
            }
        }
    }
    Ok(())
}

fn enter_groups(plan: &LaunchPlan) -> Result<(), LaunchFailure> {
    for cgroup_file in &plan.doors {
        // SAFETY: one byte is read from a live string.
        let entered = unsafe { libc::write(cgroup_file.as_raw_fd(), c"0".as_ptr().cast(), 1) };
        checked(LaunchStep::Group, entered as libc::c_long)?;
    }
    Ok(())
}

/// Bind mounts as (source, target). `/proc/stat` is a link to the real file, so the mount covers both paths.
const RESOURCES: [(&CStr, &CStr); 5] = [
    (c"/proc/.cluster/stat", c"/proc/stat"),
    (c"/proc/.cluster/meminfo", c"/proc/meminfo"),
    (c"/proc/.cluster/loadavg", c"/proc/loadavg"),
    (c"/proc/.cluster/cpuinfo", c"/proc/cpuinfo"),
    (c"/proc/.cluster/uptime", c"/proc/uptime"),
];
/// The sysfs files from which the C library counts processors. They may be missing.
const PROCESSORS: [&CStr; 2] = [c"/sys/devices/system/cpu/online", c"/sys/devices/system/cpu/possible"];

fn mount_cluster_resources() -> Result<(), LaunchFailure> {
    checked(LaunchStep::Resources, crate::sys::mount::copy_namespace().into())?;
    for (from, to) in RESOURCES {
        checked(LaunchStep::Resources, bind(from, to).into())?;
    }
    for processors in PROCESSORS {
        bind(c"/proc/.cluster/online", processors);
    }
    Ok(())
}

fn mount_local_view() -> Result<(), LaunchFailure> {
    checked(LaunchStep::LocalView, crate::sys::mount::copy_namespace().into())?;
    checked(LaunchStep::LocalView, bind(LOCAL_PROC, c"/proc").into()).map(drop)
}

/// Applies the client's resource limits, clamped to what this node allows.
fn set_limits(params: &ExecParams) {
    for ResourceLimit { resource, soft, hard } in &params.limits {
        let wanted = libc::rlimit { rlim_cur: *soft, rlim_max: *hard };
        let mut here = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
        // SAFETY: both structs are live; a resource the kernel does not know is refused with EINVAL.
        unsafe {
            if libc::setrlimit(*resource as _, &raw const wanted) == 0
                || libc::getrlimit(*resource as _, &raw mut here) != 0
            {
                continue;
            }
            let rlim_max = wanted.rlim_max.min(here.rlim_max);
            let cut = libc::rlimit { rlim_cur: wanted.rlim_cur.min(rlim_max), rlim_max };
            libc::setrlimit(*resource as _, &raw const cut);
        }
    }
}

/// Group ids, then the user id. Plain system calls: glibc's wrappers would look for other threads.
fn set_user(params: &ExecParams) -> Result<(), LaunchFailure> {
    let &ExecParams { uid, gid, ref groups, .. } = params;
    isolation::new_session_keyring(uid).map_err(|errno| (LaunchStep::User, errno.raw_os_error()))?;
    // SAFETY: setgroups reads `len` ids from a live slice; the others take plain numbers.
    unsafe {
        let set = libc::syscall(libc::SYS_setgroups, groups.len(), groups.as_ptr());
        let denied = checked(LaunchStep::Groups, set);
        // A single-id user namespace forbids setgroups (EPERM) or maps none of the groups (EINVAL). It has only one user, so
        // there is nothing to drop.
        if let Err(failure) = denied
            && libc::geteuid() != uid
        {
            return Err(failure);
        }
        let attributes = params.standing.unwrap_or_default();
        set_ids(libc::SYS_setresgid, attributes.real_gid.unwrap_or(gid), gid)?;
        set_ids(libc::SYS_setresuid, attributes.real_uid.unwrap_or(uid), uid)?;
    }
    isolation::link_user_keyring();
    Ok(())
}

/// Sets the real and effective id. If the user namespace does not map the real one, both become the effective id.
fn set_ids(call: libc::c_long, real: u32, id: u32) -> Result<(), LaunchFailure> {
    // SAFETY: plain numbers.
    unsafe {
        if real != id && libc::syscall(call, real, id, id) == 0 {
            return Ok(());
        }
        checked(LaunchStep::User, libc::syscall(call, id, id, id)).map(drop)
    }
}

/// A client in an inaccessible directory gets an inaccessible one here too. Anywhere else, relative paths could affect the wrong
/// files.
fn leave_directory(params: &ExecParams) -> Result<(), LaunchFailure> {
    if strings(&params.cwd).next().is_some_and(|directory| !directory.is_empty()) {
        return Ok(());
    }
    // SAFETY: takes a live string.
    checked(LaunchStep::Chdir, unsafe { libc::chdir(CLOSED.as_ptr()) }.into()).map(drop)
}

fn enter_directory(params: &ExecParams) -> Result<(), LaunchFailure> {
    // SAFETY: umask takes a number, chdir a live string.
    unsafe {
        libc::umask(params.umask as libc::mode_t);
        if let Some(directory) = strings(&params.cwd).next().filter(|directory| !directory.is_empty()) {
            let entered = checked(LaunchStep::Chdir, libc::chdir(directory.as_ptr()).into());
            if crate::cover::is_at(if entered.is_ok() { c"." } else { directory }) {
                return Err((LaunchStep::Chdir, crate::cover::ERRNO.raw_os_error()));
            }
            entered?;
        }
    }
    Ok(())
}

fn needed(params: &ExecParams) -> Option<&CStr> {
    strings(&params.needs).next().filter(|needed| !needed.is_empty())
}

/// Checks that the file `TaskSpec::needs` exists and is executable, so that the start can be reported before execve(2).
fn find_needed(params: &ExecParams, error_pipe: RawFd) -> Result<(), LaunchFailure> {
    let Some(needed) = needed(params) else { return Ok(()) };
    // SAFETY: a live string, and a live struct that is filled in.
    let is_directory = unsafe {
        checked(LaunchStep::Exec, libc::access(needed.as_ptr(), libc::X_OK).into())?;
        let mut stat = std::mem::zeroed::<libc::stat>();
        libc::stat(needed.as_ptr(), &raw mut stat) == 0 && stat.st_mode & libc::S_IFMT == libc::S_IFDIR
    };
    if is_directory {
        return Err((LaunchStep::Exec, libc::EACCES));
    }
    report_failure(error_pipe, LaunchStep::Exec, 0);
    Ok(())
}

/// Reports a failed exec on stderr and exits, because the start has already been reported.
fn exit_after_failed_exec(program: &CStr, errno: i32) -> ! {
    eprintln!("{}: {}", program.to_string_lossy(), io::Error::from_raw_os_error(errno));
    exit_at_once(if errno == libc::ENOENT { 127 } else { 126 })
}

/// Tries the candidate paths as execvp(3) does; returns only on failure, with the errno.
fn exec(params: &ExecParams, vectors: &mut ExecVectors) -> i32 {
    let mut told = libc::ENOENT;
    // Skip missing paths with access(2), because a failing execve(2) takes several times as long.
    let is_there = |candidate: &&CStr| {
        // SAFETY: a live string.
        let found = unsafe { libc::access(candidate.as_ptr(), libc::F_OK) } == 0;
        found || !matches!(io::Error::last_os_error().raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR))
    };
    for candidate in strings(&params.candidates).filter(is_there) {
        // SAFETY: both vectors end with a null pointer and point to strings in the live `ExecParams`.
        unsafe { libc::execve(candidate.as_ptr(), vectors.argv.as_ptr(), vectors.env.as_ptr()) };
        let mut errno = io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO);
        if errno == libc::ENOEXEC {
            vectors.script[1] = candidate.as_ptr();
            // SAFETY: as above.
            unsafe { libc::execve(SHELL.as_ptr(), vectors.script.as_ptr(), vectors.env.as_ptr()) };
            errno = io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO);
        }
        match errno {
            libc::EACCES => told = libc::EACCES,
            libc::ENOENT | libc::ENOTDIR => {}
            errno => return errno,
        }
    }
    told
}
