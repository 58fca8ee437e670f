//! The first program of a checkpointed or restarted task. It forks the *helper*, and then executes the command or waits as the stub.
//!
//! The helper is no child of the process, which must not see it. It restores the process, and under a supervisor stays to relay
//! its streams and to save it.

use super::manifest::Positions;
use super::protocol::{Frame, Notice, Setup, StreamFile};
use super::relay::{CheckpointRelay, StreamPipe};
use super::save::{Observer, Saver};
use super::store::Checkpoint;
use super::streams::ReplacedStreams;
use super::{FilePolicy, restart};
use crate::image::files::as_path;
use crate::image::process::{Process, shown};
use crate::image::{Error, ErrorContext};
use crate::rights::MovePolicy;
use crate::sys::clone::{exit_at_once, fork_whole};
use crate::sys::restorer::inherited_descriptor;
use crate::sys::{native, null, signal};
use crate::wire::{CHANNEL, STDERR, TaskSpec};
use base::FrameReader;
use bytes::Bytes;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Mode, OFlags, SeekFrom};
use rustix::process::{PTracer, Pid, Resource, Rlimit, Signal, WaitOptions, set_ptracer};
use rustix::stdio::{dup2_stderr, dup2_stdin, dup2_stdout, stderr, stdin, stdout};
use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

/// The first argument with which the `ssi` binary acts as this program.
pub const ARGUMENT: &str = "checkpoint-helper";
/// Set if the task has a supervisor. The command must not inherit it.
pub const CHANNEL_VARIABLE: &str = "SSI_CHECKPOINT_CHANNEL";
/// The exit code of a process that could not be started or restarted.
pub const FAILED: u8 = 125;
pub(super) const PROGRAM: &str = "/run/ssi/bin/ssi";
/// The longest wait after a save has failed.
const RETRY_AFTER: Duration = Duration::from_secs(30);

/// The arguments of a task that runs a new command.
pub(super) fn start_arguments(command: &[Bytes]) -> Vec<Bytes> {
    [&[PROGRAM, ARGUMENT, "start"].map(Bytes::from), command].concat()
}

/// The arguments of a task with [`TaskSpec::restored_ids`].
pub(super) fn restart_arguments(path: &Path, policy: FilePolicy) -> Vec<Bytes> {
    let flags = [policy.roll_back.then_some("--roll-back"), policy.force.then_some("--force")];
    let first = ["restart".into(), Bytes::copy_from_slice(path.as_os_str().as_bytes())];
    first.into_iter().chain(flags.into_iter().flatten().map(Bytes::from)).collect()
}

fn id_list(ids: &[u32]) -> String {
    ids.iter().map(u32::to_string).collect::<Vec<_>>().join(",")
}

/// What `ssi-init` starts for a task with [`TaskSpec::restored_ids`]. That task gets a capability, so its client chooses neither
/// the program nor anything that affects the dynamic linker.
pub(crate) fn stub_task(spec: TaskSpec) -> TaskSpec {
    let first = [PROGRAM.into(), ARGUMENT.into(), "stub".into(), id_list(&spec.restored_ids).into()];
    TaskSpec {
        argv: [&first, &spec.argv[..]].concat(),
        program: Vec::new(),
        env: Vec::new(),
        channel_env: if spec.channel_env.is_empty() { "" } else { CHANNEL_VARIABLE }.into(),
        cwd: "/".into(),
        keep_pid: spec.restored_ids[0],
        family: None,
        agent: None,
        ignored_signals: 0,
        blocked_signals: 0,
        ..spec
    }
}

/// Takes the arguments after [`ARGUMENT`]. Returns the command to execute, if it returns.
pub fn main(arguments: &[OsString]) -> &[OsString] {
    let socket = std::env::var_os(CHANNEL_VARIABLE).and_then(|_| inherited_descriptor(CHANNEL as i32));
    let mut channel = Channel { socket: socket.map(UnixStream::from), ..Channel::default() };
    launch(arguments, &mut channel).unwrap_or_else(|error| {
        channel.refuse(&error);
        exit_at_once(FAILED.into())
    })
}

fn launch<'a>(arguments: &'a [OsString], channel: &mut Channel) -> Result<&'a [OsString], Error> {
    let (command, saved) = match arguments {
        [mode, command @ ..] if mode == "start" && !command.is_empty() => (command, None),
        [mode, ids, _, path, flags @ ..] if mode == "stub" => {
            let checkpoint = Checkpoint::open(path.as_ref()).map_err(|error| error.0)?;
            if *ids != *id_list(&checkpoint.manifest.ids()) {
                return Err(Error::refused("the file has changed meanwhile"));
            }
            restart::check_node(&checkpoint)?;
            let has = |flag| flags.iter().any(|own| own == flag);
            (&[][..], Some((checkpoint, FilePolicy { roll_back: has("--roll-back"), force: has("--force") })))
        }
        _ => return Err(Error::refused("only `ssi checkpoint` and `ssi restart` start this program")),
    };
    let setup =
        if let Ok(Some(Notice::Setup(setup))) = channel.wait(None, None) { Some(setup) } else { None };
    let files = setup.iter().flat_map(|setup| &setup.files).filter(|_| saved.is_none());
    let (mut pipes, mut opened) = ([None, None, None], [None, None, None]);
    for file in files {
        opened[file.stream as usize] =
            Some(open_stream(file).context(format!("open {}", shown(&file.path)))?);
    }
    let is_merged = setup.as_ref().is_some_and(|setup| setup.is_merged);
    if setup.is_some() {
        for (stream, outer) in (0..if is_merged { 2 } else { 3 }).zip(standard_streams()) {
            if opened[stream].is_none() && !null::is_null(outer) {
                pipes[stream] = Some(StreamPipe::new(stream as u32).context("make a pipe")?);
            }
        }
        // The helper cannot follow a move. This fails only for a process that may not move anyway.
        let _ = MovePolicy::Pinned.set(0);
    }
    let process = Process::own();
    let Some(gate) = fork_helper().context("start a helper")? else {
        assist(process, saved, setup.map(|setup| (setup, pipes)), opened, channel)
    };
    let ends = pipes.into_iter().zip(opened).map(|(pipe, file)| file.or(pipe.map(|pipe| pipe.theirs)));
    for (end, place) in ends.zip([dup2_stdin::<OwnedFd>, dup2_stdout, dup2_stderr]) {
        end.map_or(Ok(()), place).context("set up the streams")?;
    }
    if is_merged {
        dup2_stderr(stdout()).context("set up the streams")?;
    }
    if saved.is_none() {
        // The exec closes it.
        std::mem::forget(gate);
        return Ok(command);
    }
    let _ = gate.shutdown(std::net::Shutdown::Write);
    // This returns only if the helper ends before it has taken over.
    let _ = (&gate).read_to_end(&mut Vec::new());
    exit_at_once(FAILED.into())
}

fn standard_streams() -> [BorrowedFd<'static>; 3] {
    [stdin(), stdout(), stderr()]
}

fn open_stream(file: &StreamFile) -> io::Result<OwnedFd> {
    let flags = OFlags::from_bits_retain(file.flags) | OFlags::CLOEXEC;
    let opened = rustix::fs::open(as_path(&file.path), flags, Mode::empty())?;
    if rustix::fs::fstat(&opened)?.st_ino != file.inode {
        return Err(io::Error::other("it was replaced"));
    }
    rustix::fs::seek(&opened, SeekFrom::Start(file.offset))?;
    Ok(opened)
}

/// Forks twice. The caller gets a socket; the helper gets `None`, once that is shut down.
fn fork_helper() -> io::Result<Option<UnixStream>> {
    let ((mut ours, mut theirs), process) = (UnixStream::pair()?, rustix::process::getpid());
    if let Some(child) = fork_whole()? {
        drop(theirs);
        let _ = rustix::process::waitpid(Some(child), WaitOptions::empty());
        let mut pid = [0; 4];
        ours.read_exact(&mut pid)?;
        // Only kernels with Yama need and know this.
        let _ = set_ptracer(Pid::from_raw(i32::from_ne_bytes(pid)).map_or(PTracer::None, PTracer::ProcessID));
        return Ok(Some(ours));
    }
    drop(ours);
    signal::block_all();
    rustix::process::setsid()?;
    if fork_whole()?.is_some() {
        exit_at_once(0);
    }
    // The stub takes descriptors from the helper.
    let _ = set_ptracer(PTracer::ProcessID(process));
    theirs.write_all(&std::process::id().to_ne_bytes())?;
    theirs.read_to_end(&mut Vec::new())?;
    // The stub watches it for the helper's end.
    std::mem::forget(theirs);
    Ok(None)
}

/// The life of the helper.
fn assist(
    process: Process,
    saved: Option<(Checkpoint, FilePolicy)>,
    supervised: Option<(Setup, [Option<StreamPipe>; 3])>,
    inherited: [Option<OwnedFd>; 3],
    channel: &mut Channel,
) -> ! {
    drop(inherited);
    let _ = rustix::thread::set_name(c"ssi-checkpoint");
    let _ = rustix::process::chdir("/");
    let maximum = rustix::process::getrlimit(Resource::Nofile).maximum;
    let _ = rustix::process::setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    // If SIGCHLD were ignored, the kernel would not announce the tracee's stops.
    signal::reset_for_init();
    let mut exclusive = Vec::new();
    let outcome = saved.map_or(Ok(()), |(checkpoint, policy)| {
        let own = checkpoint.manifest.written.iter().filter(|written| !written.is_appended);
        exclusive.extend(own.map(|written| written.file.inode));
        restore(process, checkpoint, policy, channel)
    });
    let outcome = outcome.and_then(|()| {
        let Some((setup, pipes)) = supervised else { return Ok(()) };
        exclusive.extend(setup.files.iter().map(|file| file.inode));
        serve(process, &setup, pipes, exclusive, channel)
    });
    outcome.unwrap_or_else(|error| channel.refuse(&error));
    exit_at_once(0)
}

fn restore(
    process: Process,
    mut checkpoint: Checkpoint,
    policy: FilePolicy,
    channel: &mut Channel,
) -> Result<(), Error> {
    let saved = &mut checkpoint.manifest;
    let mut stub = restart::take_stub(
        process,
        &mut saved.image,
        &saved.machine.vdso,
        saved.scratch,
        Default::default(),
    )?;
    match restart::rebuild(&mut stub, checkpoint, policy) {
        Ok(warnings) => warnings.into_iter().for_each(|warning| channel.send(Notice::Warning(warning))),
        Err(error) => {
            channel.refuse(&error);
            let _ = stub.tracee.call("exit", libc::SYS_exit_group, [FAILED.into(), 0, 0, 0, 0, 0]);
            exit_at_once(0)
        }
    }
    stub.tracee.release();
    Ok(())
}

/// Relays the streams and saves the process, until the supervisor hangs up.
fn serve(
    process: Process,
    setup: &Setup,
    pipes: [Option<StreamPipe>; 3],
    exclusive: Vec<u64>,
    channel: &mut Channel,
) -> Result<(), Error> {
    if setup.shares_input {
        channel.shares_input.store(true, Relaxed);
        channel.send(Notice::ReportsInput(()));
    }
    channel.send(Notice::Running(()));
    let mut identities = pipes.each_ref().map(|pipe| pipe.as_ref()?.identity());
    if setup.is_merged {
        identities[STDERR as usize] = identities[1];
    }
    let mut session =
        Session { channel, relays: Vec::new(), frozen_at: setup.positions, must_suspend: false };
    for ((pipe, outer), position) in
        pipes.into_iter().zip(standard_streams()).zip(setup.positions.by_stream())
    {
        let (mut sender, is_shared) = (session.channel.sender()?, session.channel.shares_input.clone());
        let consumed = move |position| sender.send(Notice::Consumed(position));
        let relay =
            pipe.map(|pipe| pipe.start(outer.try_clone_to_owned()?.into(), position, is_shared, consumed));
        session.relays.push(relay.transpose().context("relay a stream")?);
    }
    match Saver::new(process.0, as_path(&setup.path)) {
        Ok(mut saver) => {
            saver.relayed = Some(ReplacedStreams { identities, warnings: Vec::new() });
            saver.exclusive = exclusive;
            session.save_until_end(saver, Duration::from_millis(setup.interval_ms))?;
        }
        Err(error) if native::pidfd_open(process.0).is_ok() => return Err(error),
        Err(_) => {}
    }
    let positions = session.positions().unwrap_or_default();
    session.channel.send(Notice::Ended(positions));
    let ([output, error], mut sender) =
        ([1, 2].map(|stream| session.relays[stream].take()), session.channel.sender()?);
    let drain = move || {
        let output = output.map_or(positions.output, CheckpointRelay::finish);
        let error = error.map_or(positions.error, CheckpointRelay::finish);
        sender.send(Notice::Drained(Positions { output, error, ..positions }));
    };
    std::thread::Builder::new().spawn(drain).context("start a thread")?;
    if let Some(socket) = &session.channel.socket {
        let _ = poll(&mut [PollFd::new(socket, PollFlags::HUP)], None);
    }
    Ok(())
}

/// The helper's state under a supervisor.
struct Session<'a> {
    channel: &'a mut Channel,
    relays: Vec<Option<CheckpointRelay>>,
    frozen_at: Positions,
    must_suspend: bool,
}

impl Session<'_> {
    fn save_until_end(&mut self, mut saver: Saver, interval: Duration) -> Result<(), Error> {
        let (mut failures, mut warned) = (0, Vec::new());
        loop {
            if !self.must_suspend {
                let pause = if failures == 0 { interval } else { interval.min(RETRY_AFTER) };
                let notice = self.channel.wait(Some(saver.pidfd.as_fd()), Some(pause));
                if saver.has_ended() {
                    return Ok(());
                }
                let notice = notice.inspect_err(|_| signal::kill(saver.pidfd.as_fd()));
                self.must_suspend = notice.context("reach the supervisor")? == Some(Notice::Suspend(()));
            }
            let kill = std::mem::take(&mut self.must_suspend);
            match saver.save(kill, self) {
                Ok(report) => {
                    if std::mem::take(&mut failures) > 0 {
                        self.channel.send(Notice::Warning("checkpoints work again".into()));
                    }
                    for warning in report.warnings.iter().filter(|warning| !warned.contains(*warning)) {
                        self.channel.send(Notice::Warning(warning.clone()));
                    }
                    warned = report.warnings;
                }
                Err(_) if saver.has_ended() => return Ok(()),
                Err(error) => {
                    failures += 1;
                    if failures == 1 || kill {
                        self.channel.send(Notice::Warning(format!("no checkpoint was taken: {error}")));
                    }
                    if kill {
                        let _ = rustix::process::pidfd_send_signal(&saver.pidfd, Signal::TERM);
                    }
                    continue;
                }
            }
            self.channel.send(Notice::Saved(self.frozen_at));
        }
    }
}

impl Observer for Session<'_> {
    fn positions(&mut self) -> Option<Positions> {
        let position = |stream: usize| {
            self.relays[stream].as_ref().map_or(self.frozen_at.by_stream()[stream], CheckpointRelay::position)
        };
        self.frozen_at = Positions { input: position(0), output: position(1), error: position(2) };
        Some(self.frozen_at)
    }

    fn secure_output(&mut self, positions: Positions, pidfd: &OwnedFd) -> Result<(), Error> {
        self.channel.send(Notice::Frozen(positions));
        loop {
            // A task that has ended gets no more input.
            let notice = self.channel.wait(Some(pidfd.as_fd()), None).context("reach the supervisor")?;
            match notice.ok_or(Error::Ended)? {
                Notice::Received(()) => return Ok(()),
                notice => self.must_suspend |= notice == Notice::Suspend(()),
            }
        }
    }
}

/// The way to the supervisor. Without one, messages for the user go to standard error.
#[derive(Default)]
struct Channel {
    socket: Option<UnixStream>,
    frames: FrameReader,
    /// The supervisor only peeks at the input, and so needs to hear of all that the process reads.
    shares_input: Arc<AtomicBool>,
}

impl Channel {
    /// A copy for another thread to send on. Notices are small enough to be written in one piece.
    fn sender(&self) -> Result<Channel, Error> {
        let socket =
            self.socket.as_ref().map(UnixStream::try_clone).transpose().context("copy a descriptor")?;
        Ok(Channel { socket, ..Channel::default() })
    }

    fn send(&mut self, notice: Notice) {
        // A supervisor that is gone is noticed by reading.
        let _ = match (&mut self.socket, notice) {
            (Some(socket), notice) => socket.write_all(&notice.encoded()),
            (None, Notice::Warning(text)) => writeln!(io::stderr(), "ssi: warning: {text}"),
            (None, Notice::Refused(text) | Notice::Busy(text)) => {
                writeln!(io::stderr(), "ssi: cannot restart the checkpoint: {text}")
            }
            (None, _) => Ok(()),
        };
    }

    fn refuse(&mut self, error: &Error) {
        self.send(match error {
            Error::System { source, .. } if source.kind() == io::ErrorKind::AlreadyExists => {
                Notice::Busy("one of its thread ids is in use; try again".into())
            }
            _ => Notice::Refused(error.to_string()),
        });
    }

    /// The next notice; `None` if `other` is readable first, or `limit` has passed.
    fn wait(&mut self, other: Option<BorrowedFd<'_>>, limit: Option<Duration>) -> io::Result<Option<Notice>> {
        let mut socket = self.socket.as_ref().ok_or(io::ErrorKind::NotConnected)?;
        loop {
            while let Some(Frame { notice }) = self.frames.next().map_err(io::Error::other)? {
                match notice {
                    Some(Notice::ReadsAhead(())) => self.shares_input.store(false, Relaxed),
                    notice => return Ok(notice),
                }
            }
            if let Some(other) = other {
                let mut ready = [socket.as_fd(), other].map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN));
                let left = limit.and_then(|limit| Timespec::try_from(limit).ok());
                if poll(&mut ready, left.as_ref()).is_err() || ready[0].revents().is_empty() {
                    return Ok(None);
                }
            }
            let mut buffer = [0; 4 << 10];
            match socket.read(&mut buffer)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                length => self.frames.push(&buffer[..length]),
            }
        }
    }
}
