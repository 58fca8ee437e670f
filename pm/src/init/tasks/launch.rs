//! Prepares a task's launch from its specification: its descriptors and the child's plan.

use crate::init::poller::Poller;
use crate::init::streams::endpoint::{EndpointKind, StreamEndpoint};
use crate::init::streams::stream::{InputStream, OutputStream};
use crate::init::streams::terminal::set_modes;
use crate::pid_space::launch::{ExecParams, InteriorNul, LaunchPlan, LaunchStep, SessionRole, join};
use crate::sys::null;
use crate::wire::stream::has;
use crate::wire::{CHANNEL, ResourceLimit, STDERR, STDIN, STDOUT, StdioMode, TERMINAL, TaskSpec};
use bytes::Bytes;
use rustix::fs::{Gid, Mode, OFlags, Uid};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use rustix::pipe::PipeFlags;
use rustix::pty::OpenptFlags;
use rustix::termios::Winsize;
use std::os::fd::OwnedFd;

/// Groups that a task may be in; the kernel's own maximum.
const GROUPS_MAX: usize = 65_536;

/// A failure before the process existed.
#[derive(Debug)]
pub struct LaunchError {
    pub errno: i32,
    /// The error message for the user.
    pub what: String,
}

impl LaunchError {
    fn new(errno: i32, what: impl Into<String>) -> LaunchError {
        LaunchError { errno, what: what.into() }
    }
}

fn making<T>(what: &str, result: Result<T, Errno>) -> Result<T, LaunchError> {
    result.map_err(|errno| LaunchError::new(errno.raw_os_error(), what))
}

/// A task about to be started.
#[derive(Debug)]
pub struct PreparedLaunch {
    /// The setup that the child performs before its exec.
    pub plan: LaunchPlan,
    /// Our ends of the task's streams, not yet registered with the poller.
    ends: Vec<UnregisteredEndpoint>,
    /// The read end of the pipe on which the child reports a failure.
    pub error_pipe: OwnedFd,
    /// The write end of the error pipe.
    pub child_error_pipe: OwnedFd,
}

/// Our end of one of the task's descriptors, and the streams that it carries.
#[derive(Debug)]
struct UnregisteredEndpoint {
    kind: EndpointKind,
    fd: OwnedFd,
    input: Option<u32>,
    output: Option<u32>,
}

impl PreparedLaunch {
    /// Prepares everything that can precede the fork. `limits` are defaults for those that `spec` lacks, and `cgroup_files` the
    /// `cgroup.procs` files. `terminal` is the pty master of the session that the task joins, if it has one.
    ///
    /// # Errors
    /// No descriptors or ptys are left, or the specification is invalid.
    pub fn prepare(
        spec: &TaskSpec,
        limits: &[ResourceLimit],
        cgroup_files: Vec<OwnedFd>,
        role: SessionRole,
        terminal: Option<&OwnedFd>,
    ) -> Result<PreparedLaunch, LaunchError> {
        let (mut streams, mut ends) = standard_streams(spec, terminal)?;
        if !spec.channel_env.is_empty() {
            let (ours, theirs) = channel()?;
            streams.push(theirs);
            ends.push(UnregisteredEndpoint {
                kind: EndpointKind::Channel,
                fd: ours,
                input: Some(CHANNEL),
                output: Some(CHANNEL),
            });
        }
        give_to_user(&streams, spec)?;
        let (error_pipe, child_error_pipe) = pipe()?;
        making("make a pipe", rustix::io::ioctl_fionbio(&error_pipe, true))?;
        let plan = LaunchPlan {
            recipe: exec_params(spec, limits, streams.len())?,
            streams,
            seat: role,
            doors: cgroup_files,
        };
        Ok(PreparedLaunch { plan, ends, error_pipe, child_error_pipe })
    }

    /// True if the task has the terminal of its session, though not for all of its streams.
    pub fn is_on_terminal(&self) -> bool {
        self.ends.iter().any(|end| end.input == Some(TERMINAL))
    }

    /// The input and output stream of each of our ends.
    pub fn streams(&self) -> impl Iterator<Item = (Option<u32>, Option<u32>)> + '_ {
        self.ends.iter().map(|end| (end.input, end.output))
    }

    /// After the fork: closes the child's descriptors, and returns our registered ends and the error pipe.
    ///
    /// # Errors
    /// A descriptor cannot be registered.
    pub fn attach(self, poller: &mut Poller) -> std::io::Result<(Vec<StreamEndpoint>, OwnedFd)> {
        let attach = |end: UnregisteredEndpoint| {
            let (input, output) = (end.input.map(InputStream::new), end.output.map(OutputStream::new));
            StreamEndpoint::new(poller, end.kind, end.fd, input, output)
        };
        let endpoints = self.ends.into_iter().map(attach).collect::<Result<_, _>>()?;
        Ok((endpoints, self.error_pipe))
    }
}

/// The program to execute, which may differ from `argv[0]`.
fn program(spec: &TaskSpec) -> Option<&[u8]> {
    let named = [Some(&spec.program[..]), spec.argv.first().map(|first| &first[..])];
    named.into_iter().flatten().find(|program| !program.is_empty())
}

/// The environment of a task with so many descriptors; the last one is its channel, if it has one.
fn environment(spec: &TaskSpec, descriptors: usize) -> Vec<Bytes> {
    let mut env = spec.env.clone();
    if !spec.channel_env.is_empty() {
        let name = spec.channel_env.as_bytes();
        env.retain(|entry| entry.split(|b| *b == b'=').next() != Some(name));
        env.push(format!("{}={}", spec.channel_env, descriptors - 1).into());
    }
    env
}

/// The child's exec parameters, without its descriptors.
fn exec_params(
    spec: &TaskSpec,
    limits: &[ResourceLimit],
    descriptors: usize,
) -> Result<ExecParams, LaunchError> {
    let Some(program) = program(spec) else {
        return Err(LaunchError::new(libc::ENOENT, "exec: no program is named"));
    };
    let Some(credentials) = spec.credentials.clone().filter(|who| who.groups.len() <= GROUPS_MAX) else {
        return Err(LaunchError::new(libc::EINVAL, "start a process without credentials"));
    };
    let env = environment(spec, descriptors);
    let others =
        limits.iter().filter(|other| spec.limits.iter().all(|limit| limit.resource != other.resource));
    let is_stub = !spec.restored_ids.is_empty() || program == crate::pid_space::STUB.as_bytes();
    let adapt = |limit| if is_stub { crate::image::rings::placement::limit_of_stub(limit) } else { limit };
    Ok(ExecParams {
        candidates: candidates(program, &env)?,
        argv: strings(&spec.argv, "an argument")?,
        env: strings(&env, "the environment")?,
        cwd: strings(std::slice::from_ref(&spec.cwd), "the working directory")?,
        umask: spec.umask & 0o777,
        may_restore: !spec.restored_ids.is_empty() || spec.keeps_container,
        may_contain: spec.keeps_container,
        limits: spec.limits.iter().chain(others).cloned().map(adapt).collect(),
        uid: credentials.uid,
        gid: credentials.gid,
        groups: credentials.groups,
        local_view: spec.local_view,
        cluster_resources: spec.cluster_resources,
        ignored_signals: spec.ignored_signals,
        blocked_signals: spec.blocked_signals,
        standing: spec.standing,
        death_signal: spec.death_signal,
        personality: spec.personality,
        clocks: spec.clocks.clone(),
        needs: strings(std::slice::from_ref(&spec.needs), "the program")?,
    })
}

fn strings(list: &[impl AsRef<[u8]>], what: &str) -> Result<Bytes, LaunchError> {
    join(list.iter().map(|bytes| [bytes.as_ref()])).map_err(holds_zero(what))
}

fn holds_zero(what: &str) -> impl Fn(InteriorNul) -> LaunchError {
    move |InteriorNul| LaunchError::new(libc::EINVAL, format!("exec: {what} contains a NUL byte"))
}

/// The paths that execvp(3) would try.
fn candidates(program: &[u8], env: &[Bytes]) -> Result<Bytes, LaunchError> {
    let path: &[u8] = if program.contains(&b'/') {
        b""
    } else {
        env.iter().find_map(|entry| entry.strip_prefix(b"PATH=")).unwrap_or(b"/bin:/usr/bin")
    };
    let paths = path.split(|byte| *byte == b':').map(|directory| {
        let separator: &[u8] = if directory.is_empty() { b"" } else { b"/" };
        [directory, separator, program]
    });
    join(paths).map_err(holds_zero("the program"))
}

fn pipe() -> Result<(OwnedFd, OwnedFd), LaunchError> {
    making("make a pipe", rustix::pipe::pipe_with(PipeFlags::CLOEXEC))
}

fn channel() -> Result<(OwnedFd, OwnedFd), LaunchError> {
    let flags = SocketFlags::CLOEXEC;
    let pair = rustix::net::socketpair(AddressFamily::UNIX, SocketType::STREAM, flags, None);
    making("make a channel", pair)
}

/// The child's descriptors 0, 1, 2 and our ends of them.
fn standard_streams(
    spec: &TaskSpec,
    session: Option<&OwnedFd>,
) -> Result<(Vec<OwnedFd>, Vec<UnregisteredEndpoint>), LaunchError> {
    if spec.stdio() == StdioMode::Pty {
        return terminal(spec, session);
    }
    let mut ends = Vec::new();
    let session = session.filter(|_| spec.on_terminal.is_some());
    if let Some(master) = session {
        let stream = Some(TERMINAL);
        ends.push(UnregisteredEndpoint {
            kind: EndpointKind::Shared,
            fd: copy(master)?,
            input: stream,
            output: stream,
        });
    }
    let mut streams = Vec::<OwnedFd>::new();
    for stream in [STDIN, STDOUT, STDERR] {
        let terminal = session.filter(|_| has(spec.on_terminal(), stream));
        streams.push(match terminal {
            Some(master) => open_slave(master)?,
            None if spec.has_null(stream) && stream == STDIN && spec.from_directory => {
                making("open /", rustix::fs::open("/", OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()))?
            }
            None if spec.has_null(stream) => making("open /dev/null", null::open(stream))?,
            None if stream == STDERR && spec.stdio() == StdioMode::Merged => copy(&streams[STDOUT as usize])?,
            None => {
                let (read, write) = pipe()?;
                let reads = stream == STDIN;
                let (theirs, fd) = if reads { (read, write) } else { (write, read) };
                let (input, output) = (reads.then_some(stream), (!reads).then_some(stream));
                ends.push(UnregisteredEndpoint { kind: EndpointKind::Pipe, fd, input, output });
                theirs
            }
        });
    }
    Ok((streams, ends))
}

fn copy(fd: &OwnedFd) -> Result<OwnedFd, LaunchError> {
    making("copy a descriptor", rustix::io::fcntl_dupfd_cloexec(fd, 0))
}

const MAKING: &str = "make a terminal";
const TERMINAL_FLAGS: OpenptFlags = OpenptFlags::RDWR.union(OpenptFlags::NOCTTY).union(OpenptFlags::CLOEXEC);

/// Opens a new pty and returns its master.
///
/// # Errors
/// No pty is available.
pub fn new_terminal(rows: u32, columns: u32) -> Result<OwnedFd, LaunchError> {
    let master = making(MAKING, rustix::pty::openpt(TERMINAL_FLAGS))?;
    making(MAKING, rustix::pty::unlockpt(&master))?;
    making(MAKING, rustix::termios::tcsetwinsize(&master, window_size(rows, columns)))?;
    let mode = Mode::from_raw_mode(0o620);
    // Errors are ignored: in a single-id user namespace the terminal already belongs to the only user.
    let _ = rustix::fs::fchmod(open_slave(&master)?, mode);
    Ok(master)
}

/// Opens the slave side of a pty.
///
/// # Errors
/// No descriptors are left.
pub fn open_slave(master: &OwnedFd) -> Result<OwnedFd, LaunchError> {
    making(MAKING, rustix::pty::ioctl_tiocgptpeer(master, TERMINAL_FLAGS))
}

fn terminal(
    spec: &TaskSpec,
    session: Option<&OwnedFd>,
) -> Result<(Vec<OwnedFd>, Vec<UnregisteredEndpoint>), LaunchError> {
    let (kind, master) = match session {
        Some(master) => (EndpointKind::Shared, copy(master)?),
        None => {
            let master = new_terminal(spec.rows, spec.columns)?;
            set_modes(&master, making(MAKING, rustix::termios::tcgetattr(&master))?, spec);
            (EndpointKind::Terminal, master)
        }
    };
    let slave = open_slave(&master)?;
    let streams = vec![copy(&slave)?, copy(&slave)?, slave];
    Ok((streams, vec![UnregisteredEndpoint { kind, fd: master, input: Some(STDIN), output: Some(STDOUT) }]))
}

/// A terminal's size as the kernel takes it.
pub fn window_size(rows: u32, columns: u32) -> Winsize {
    let cut = |n: u32| u16::try_from(n).unwrap_or(u16::MAX);
    Winsize { ws_row: cut(rows), ws_col: cut(columns), ws_xpixel: 0, ws_ypixel: 0 }
}

/// Gives the streams to the task's user, so that it can open them by name (/dev/stdout). /dev/null and directories keep their
/// owner.
fn give_to_user(streams: &[OwnedFd], spec: &TaskSpec) -> Result<(), LaunchError> {
    let credentials = spec.credentials.clone().unwrap_or_default();
    if credentials.uid == rustix::process::geteuid().as_raw() {
        return Ok(());
    }
    if credentials.uid == u32::MAX || credentials.gid == u32::MAX {
        return Err(LaunchError::new(libc::EINVAL, "become a user that does not exist"));
    }
    let owner = Some(Uid::from_raw(credentials.uid));
    for fd in streams.iter().filter(|fd| !null::is_null(fd) && !null::is_directory(fd)) {
        making("give the streams to the user", rustix::fs::fchown(fd, owner, None::<Gid>))?;
    }
    Ok(())
}

/// Describes a failed step for the user.
pub fn describe(step: LaunchStep, errno: i32, spec: &TaskSpec) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    match step {
        LaunchStep::Exec if !spec.needs.is_empty() => format!("exec {}", text(&spec.needs)),
        LaunchStep::Exec => format!("exec {}", text(program(spec).map_or(b"", |program| program))),
        LaunchStep::Chdir if errno == crate::cover::ERRNO.raw_os_error() => {
            format!("chdir {}, {}", text(&spec.cwd), crate::cover::EXPLANATION)
        }
        LaunchStep::Chdir => format!("chdir {}", text(&spec.cwd)),
        LaunchStep::User => {
            format!("become user {}", spec.credentials.as_ref().map_or(0, |credentials| credentials.uid))
        }
        LaunchStep::Groups => "set the user's groups".into(),
        LaunchStep::LocalView => "mount the node's own /proc".into(),
        LaunchStep::Group => "enter the command's control group".into(),
        LaunchStep::Resources => "show the resources of the cluster".into(),
        LaunchStep::Terminal => "set up the terminal".into(),
        LaunchStep::Streams => "set up the standard streams".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_looked_for_as_execvp_does() {
        let found = |program: &[u8], path: &[u8]| -> Vec<String> {
            let env = ["A=1".into(), [b"PATH=", path].concat().into()];
            let list = String::from_utf8(candidates(program, &env).unwrap().into()).unwrap();
            list.split_terminator('\0').map(str::to_owned).collect()
        };
        assert_eq!(found(b"ls", b"/bin::/opt/x"), ["/bin/ls", "ls", "/opt/x/ls"]);
        assert_eq!(found(b"./ls", b"/bin"), ["./ls"]);
        assert_eq!(candidates(b"ls", &[]).unwrap(), "/bin/ls\0/usr/bin/ls\0");
    }

    #[test]
    fn nonsense_is_refused_with_a_reason() {
        let own = crate::wire::Credentials { uid: rustix::process::geteuid().as_raw(), ..Default::default() };
        let spec = TaskSpec { credentials: Some(own), ..TaskSpec::default() };
        let refused = |spec: &TaskSpec| {
            let role = SessionRole::Leader { terminal: false };
            PreparedLaunch::prepare(spec, &[], Vec::new(), role, None).unwrap_err().errno
        };
        assert_eq!(refused(&spec), libc::ENOENT);
        let spec = TaskSpec { argv: vec!["a\0b".into()], ..spec };
        assert_eq!(refused(&spec), libc::EINVAL);
    }
}
