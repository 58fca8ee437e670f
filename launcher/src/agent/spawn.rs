//! Starts a rank with vfork semantics. `std::process::Command` would copy the agent for each rank as soon as the
//! child needs an affinity, a limit or a parent-death signal.
#![allow(unsafe_code)]

use crate::arch::{self, ProgramBuilds};
use crate::protocol::PlanApp;
use pm::sys::signal;
use rustix::fs::{Access, access};
use rustix::io::Errno;
use rustix::process::{self, Pid, Resource, Rlimit, Signal};
use rustix::thread::{CpuSet, sched_setaffinity};
use std::env::consts::ARCH;
use std::ffi::{CString, OsStr, c_char, c_int, c_void};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

const STACK_BYTES: usize = 64 << 10;
/// The descriptor of a rank's PMI-1 socket. Scripts use 3 to 9 and round numbers; shells take their own from 10 up and
/// from 63 down.
pub const PMI_FD: c_int = 47;

/// The step at which a start failed.
#[derive(Clone, Copy, Debug)]
pub enum StartFailure {
    Fork(Errno),
    /// The limit on open files does not allow [`PMI_FD`].
    FewDescriptors,
    Bind(Errno),
    Chdir(Errno),
    Exec(Errno),
}

/// One program of the job, ready for execve(2).
pub struct Program {
    path: CString,
    /// The program is built for another architecture, so a failed exec must not be retried with /bin/sh.
    is_foreign: bool,
    pub uses_mpi4py: bool,
    argv: Vec<CString>,
    env: Vec<CString>,
    cwd: CString,
}

/// Process attributes of `ssirun` that a rank must inherit, although the agent has changed its own.
#[derive(Clone, Copy)]
pub struct InheritedAttributes {
    pub ignored_signals: u64,
    pub blocked_signals: u64,
    pub open_files: Rlimit,
}

/// Converts to a C string. `ssirun` has already refused strings with a zero byte.
pub fn c_string(bytes: impl AsRef<[u8]>) -> CString {
    CString::new(bytes.as_ref()).unwrap_or_default()
}

/// Searches PATH and then, like mpirun, the working directory.
fn find(app: &PlanApp) -> CString {
    let name = &app.argv[0];
    let cwd = Path::new(OsStr::from_bytes(&app.cwd));
    if name.contains(&b'/') {
        let build = ProgramBuilds::find(OsStr::from_bytes(name), cwd).and_then(|builds| builds.select(ARCH));
        return build.map_or_else(|| c_string(name), |path| c_string(path.as_os_str().as_bytes()));
    }
    let path = app.env.iter().find_map(|pair| pair.strip_prefix(b"PATH=")).unwrap_or(b"/bin:/usr/bin");
    let files = path
        .split(|byte| *byte == b':')
        .map(|directory| cwd.join(OsStr::from_bytes(directory)).join(OsStr::from_bytes(name)));
    let mut files = files.filter(|file| file.is_file());
    let found = files.clone().find(|file| access(file, Access::EXEC_OK).is_ok()).or_else(|| files.next());
    found.map_or_else(|| c_string(name), |file| c_string(file.as_os_str().as_bytes()))
}

/// The arguments of the vfork child, and the field in which it reports a failure.
struct ChildArguments<'a> {
    program: &'a Program,
    /// `/bin/sh`, then the arguments.
    argv: Vec<*const c_char>,
    env: Vec<*const c_char>,
    streams: [BorrowedFd<'a>; 3],
    pmi: Option<BorrowedFd<'a>>,
    cpus: Option<CpuSet>,
    inherited: InheritedAttributes,
    failure: Option<StartFailure>,
}

impl Program {
    pub fn new(app: &PlanApp, env: Vec<CString>) -> Program {
        let path = find(app);
        let file = Path::new(OsStr::from_bytes(&app.cwd)).join(OsStr::from_bytes(path.as_bytes()));
        Program {
            path,
            is_foreign: arch::is_foreign(&file),
            uses_mpi4py: super::python::uses_mpi4py(app, &file),
            argv: app.argv.iter().map(c_string).collect(),
            env,
            cwd: c_string(&app.cwd),
        }
    }

    /// Starts the program in a process group of its own. `streams` become its descriptors 0 to 2, and must all be above
    /// those. `more_env` replaces the program's variables of the same names.
    pub fn spawn(
        &self,
        more_env: &[CString],
        streams: [BorrowedFd<'_>; 3],
        pmi: Option<BorrowedFd<'_>>,
        cpus: Option<CpuSet>,
        inherited: InheritedAttributes,
    ) -> Result<Pid, StartFailure> {
        let end = [std::ptr::null()];
        let argv = [c"/bin/sh".as_ptr()]
            .into_iter()
            .chain(self.argv.iter().map(|word| word.as_ptr()))
            .chain(end)
            .collect();
        let mut env: Vec<&[u8]> = self.env.iter().map(CString::as_bytes_with_nul).collect();
        pm::environment::replace(&mut env, more_env.iter().map(CString::as_bytes_with_nul));
        let env = env.into_iter().map(|pair| pair.as_ptr().cast()).chain(end).collect();
        let mut child =
            ChildArguments { program: self, argv, env, streams, pmi, cpus, inherited, failure: None };
        let mut stack = Vec::<u128>::with_capacity(STACK_BYTES / size_of::<u128>());
        let top = stack.spare_capacity_mut().as_mut_ptr_range().end;
        let flags = libc::CLONE_VM | libc::CLONE_VFORK | libc::SIGCHLD;
        // SAFETY: this thread is suspended until the child has called execve or ended, so `child` and the stack outlive
        // its use of them. The child only makes system calls, and the agent has no handlers for asynchronous signals.
        let pid = unsafe { libc::clone(enter, top.cast(), flags, (&raw mut child).cast()) };
        match child.failure {
            Some(failure) => Err(failure),
            None => Pid::from_raw(pid.max(0)).ok_or_else(|| StartFailure::Fork(errno())),
        }
    }
}

fn errno() -> Errno {
    Errno::from_io_error(&std::io::Error::last_os_error()).unwrap_or(Errno::IO)
}

extern "C" fn enter(child: *mut c_void) -> c_int {
    // SAFETY: `spawn` passes its `ChildArguments` and does not run meanwhile.
    let child = unsafe { &mut *child.cast::<ChildArguments<'_>>() };
    child.failure = child.exec().err();
    127
}

impl ChildArguments<'_> {
    fn exec(&mut self) -> Result<(), StartFailure> {
        process::setpgid(None, None).map_err(StartFailure::Fork)?;
        process::set_parent_process_death_signal(Some(Signal::KILL)).map_err(StartFailure::Fork)?;
        for (number, fd) in (0..).zip(self.streams).chain(self.pmi.map(|fd| (PMI_FD, fd))) {
            // SAFETY: the child has its own descriptor table and never uses what this replaces. dup2 leaves the flags alone
            // if the descriptor has that number already.
            if unsafe { libc::dup2(fd.as_raw_fd(), number) < 0 || libc::fcntl(number, libc::F_SETFD, 0) < 0 }
            {
                let is_beyond_limit = number == PMI_FD && errno() == Errno::BADF;
                return Err(if is_beyond_limit {
                    StartFailure::FewDescriptors
                } else {
                    StartFailure::Fork(errno())
                });
            }
        }
        // SAFETY: as above. libpmix opens descriptors without O_CLOEXEC.
        unsafe {
            libc::syscall(libc::SYS_close_range, 3, PMI_FD - c_int::from(self.pmi.is_some()), 0);
            libc::syscall(libc::SYS_close_range, PMI_FD + 1, u32::MAX, 0);
        }
        process::setrlimit(Resource::Nofile, self.inherited.open_files).map_err(StartFailure::Fork)?;
        if let Some(cpus) = &self.cpus {
            sched_setaffinity(None, cpus).map_err(StartFailure::Bind)?;
        }
        if !self.program.cwd.is_empty() {
            let directory = self.program.cwd.as_c_str();
            let entered = process::chdir(directory);
            if pm::cover::is_at(if entered.is_ok() { c"." } else { directory }) {
                return Err(StartFailure::Chdir(pm::cover::ERRNO));
            }
            entered.map_err(StartFailure::Chdir)?;
        }
        signal::ignore_only(self.inherited.ignored_signals);
        signal::block_only(self.inherited.blocked_signals);
        let path = self.program.path.as_ptr();
        // SAFETY: both vectors end with a null pointer and point to live strings.
        unsafe {
            libc::execve(path, self.argv[1..].as_ptr(), self.env.as_ptr());
            if errno() == Errno::NOEXEC && !self.program.is_foreign {
                self.argv[1] = path;
                libc::execve(self.argv[0], self.argv.as_ptr(), self.env.as_ptr());
            }
        }
        Err(StartFailure::Exec(errno()))
    }
}

/// A copy of the channel to `ssirun`.
pub fn channel() -> std::io::Result<std::os::fd::OwnedFd> {
    // SAFETY: `ssi-init` passes the channel as descriptor 3, which nothing here closes. Without it, this fails with EBADF.
    let channel = unsafe { BorrowedFd::borrow_raw(3) };
    rustix::io::fcntl_setfd(channel, rustix::io::FdFlags::CLOEXEC)?;
    channel.try_clone_to_owned()
}
