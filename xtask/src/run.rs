//! Runs commands with a timeout, captures their output, and leaves none running.
//!
//! Invariant: a command whose output is captured leads its own process group. On a timeout, on ^C, or when its `RunningCmd` is
//! dropped, the whole group is killed. If the command exits by itself, its children are left alone (`ssi cluster up` leaves a
//! cluster).

use std::ffi::{OsStr, OsString};
use std::io::{self, PipeReader, Read as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use crate::error::Error;
use crate::sys::{self, Signal, SignalTarget};

/// The default timeout of a command.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The time between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(3);
/// How often `until` checks its condition.
const POLL_INTERVAL: Duration = Duration::from_millis(40);
/// The variables that an isolated command inherits: who the user is, how to build, and the tests' own settings. A star
/// stands for any text.
const INHERITED: &str = "HOME USER LOGNAME SHELL TERM PATH TMPDIR LD_LIBRARY_PATH CC CFLAGS PKG_CONFIG* CARGO* RUST* \
                         SSL_CERT_* SSI_TEST_* SSI_VERBS_* PROPTEST_* *_SEED *_SEEDS";

fn is_inherited(name: &OsStr) -> bool {
    let name = name.to_string_lossy();
    INHERITED.split(' ').any(|pattern| match pattern.split_once('*') {
        Some((start, end)) => name.starts_with(start) && name.ends_with(end),
        None => name == pattern,
    })
}

/// The exit status and output of a finished command.
#[derive(Debug)]
pub struct Output {
    pub status: ExitStatus,
    pub stdout: Vec<u8>,
    pub stderr: Vec<u8>,
}

impl Output {
    /// The standard output as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.stdout).into_owned()
    }

    /// The standard output, followed by the standard error.
    pub fn all(&self) -> String {
        let mut text = self.text();
        if !text.is_empty() && !text.ends_with('\n') {
            text.push('\n');
        }
        text.push_str(&String::from_utf8_lossy(&self.stderr));
        text
    }
}

/// A builder for a command line, its environment and its timeout.
#[derive(Debug, Clone)]
pub struct Cmd {
    argv: Vec<OsString>,
    env: Vec<(OsString, OsString)>,
    directory: Option<PathBuf>,
    timeout: Duration,
    interruptible: bool,
    is_isolated: bool,
}

impl Cmd {
    /// A command and its arguments.
    pub fn new<W: AsRef<OsStr>>(argv: impl IntoIterator<Item = W>) -> Self {
        let argv: Vec<OsString> = argv.into_iter().map(|word| word.as_ref().to_owned()).collect();
        assert!(!argv.is_empty(), "a command has a name");
        Self {
            argv,
            env: Vec::new(),
            directory: None,
            timeout: TIMEOUT,
            interruptible: true,
            is_isolated: false,
        }
    }

    /// A command and its arguments, from one line that needs no quoting.
    pub fn line(line: &str) -> Self {
        Self::new(line.split_whitespace())
    }

    /// Appends arguments.
    pub fn args<W: AsRef<OsStr>>(mut self, argv: impl IntoIterator<Item = W>) -> Self {
        self.argv.extend(argv.into_iter().map(|word| word.as_ref().to_owned()));
        self
    }

    /// Sets an environment variable.
    pub fn env(mut self, name: impl Into<OsString>, value: impl Into<OsString>) -> Self {
        self.env.push((name.into(), value.into()));
        self
    }

    /// Sets the working directory.
    pub fn directory(mut self, directory: impl Into<PathBuf>) -> Self {
        self.directory = Some(directory.into());
        self
    }

    /// Sets the timeout.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Lets the command finish even after ^C. For clean-up commands.
    pub fn uninterruptible(mut self) -> Self {
        self.interruptible = false;
        self
    }

    /// Hides the user's settings for other programs, such as those of a batch job, of MPI, Python, git or nohup.
    pub fn isolated(mut self) -> Self {
        self.is_isolated = true;
        self
    }

    /// The command line, quoted for a shell.
    pub fn command_line(&self) -> String {
        let env = self.env.iter().map(|(name, value)| format!("{}={}", name.display(), quoted(value)));
        env.chain(self.argv.iter().map(|word| quoted(word))).collect::<Vec<_>>().join(" ")
    }

    fn command(&self) -> Command {
        let mut command = Command::new(&self.argv[0]);
        if self.is_isolated {
            command.env_clear().envs(std::env::vars_os().filter(|(name, _)| is_inherited(name)));
            sys::heed_hangups(&mut command);
        }
        // Cargo set these variables for xtask. Build scripts watch them, so passing them on would cause rebuilds whenever a task
        // alternates with a plain `cargo build`.
        for (name, _) in std::env::vars_os() {
            if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|ours| name.to_string_lossy().starts_with(ours)) {
                command.env_remove(name);
            }
        }
        // Tasks and tests read what programs print, so that must not depend on the user's locale.
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"LC_")) {
            command.env_remove(name);
        }
        command.env_remove("LANGUAGE").env_remove("LOCPATH").env("LANG", "C.UTF-8");
        // A relative path would mean another directory to a command that starts elsewhere.
        let target = std::env::var_os("CARGO_TARGET_DIR").and_then(|path| std::path::absolute(path).ok());
        command.envs(target.map(|path| ("CARGO_TARGET_DIR", path)));
        command.args(&self.argv[1..]).envs(self.env.iter().cloned()).stdin(Stdio::null());
        if let Some(directory) = &self.directory {
            command.current_dir(directory);
        }
        command
    }

    fn failed(&self, why: impl Into<String>, output: impl Into<String>) -> Error {
        Error::Command { why: why.into(), command: self.command_line(), output: output.into() }
    }

    /// Runs the command and captures its output, whatever its exit status.
    pub fn output(&self) -> Result<Output, Error> {
        let (stdout, stdout_end) = pipe()?;
        let (stderr, stderr_end) = pipe()?;
        let mut running = self.start_into(stdout_end, stderr_end, vec![stdout, stderr])?;
        let status = running.finish(self.timeout, self.interruptible)?;
        let mut taken = running.sources.iter_mut().map(|source| std::mem::take(&mut source.taken));
        let (stdout, stderr) = (taken.next().unwrap_or_default(), taken.next().unwrap_or_default());
        Ok(Output { status, stdout, stderr })
    }

    /// Runs the command. A non-zero exit status is an error.
    pub fn checked(&self) -> Result<Output, Error> {
        let output = self.output()?;
        if output.status.success() {
            return Ok(output);
        }
        Err(self.failed(ended(output.status), output.all()))
    }

    /// Starts the command, capturing its standard output and error in one stream.
    pub fn start(&self) -> Result<RunningCmd, Error> {
        let (reader, end) = pipe()?;
        let twin = end.try_clone().map_err(Error::io("duplicate a pipe"))?;
        self.start_into(end, twin, vec![reader])
    }

    fn start_into(
        &self,
        out: impl Into<Stdio>,
        err: impl Into<Stdio>,
        pipes: Vec<PipeReader>,
    ) -> Result<RunningCmd, Error> {
        let mut command = self.command();
        command.stdout(out).stderr(err).process_group(0);
        let child = command.spawn().map_err(|error| self.failed(format!("cannot start it: {error}"), ""))?;
        // `command` holds our copies of the pipes' write ends. Without closing them, we would never read end-of-file.
        drop(command);
        let sources =
            pipes.into_iter().map(|pipe| OutputPipe { pipe: Some(pipe), taken: Vec::new() }).collect();
        let mut running =
            RunningCmd { run: self.clone(), child, pidfd: None, sources, ended: None, reported: 0 };
        running.pidfd = Some(sys::open_pidfd(running.child.id()).map_err(Error::io("pidfd_open"))?);
        for source in running.sources.iter().filter_map(|source| source.pipe.as_ref()) {
            sys::set_nonblocking(source.as_fd()).map_err(Error::io("fcntl"))?;
        }
        Ok(running)
    }

    /// Runs the command on our terminal and in our process group, so that it can prompt. A non-zero exit status is an error.
    pub fn on_terminal(&self) -> Result<(), Error> {
        let mut child = self
            .command()
            .stdin(Stdio::inherit())
            .spawn()
            .map_err(|error| self.failed(format!("cannot start it: {error}"), ""))?;
        let pidfd = sys::open_pidfd(child.id()).map_err(Error::io("pidfd_open"))?;
        let mut fds = vec![pidfd.as_fd()];
        fds.extend(sys::interruption());
        loop {
            let ready = sys::poll(&fds, TIMEOUT).map_err(Error::io("poll"))?;
            let interrupted = ready.get(1) == Some(&true);
            if interrupted {
                sys::send(SignalTarget::Process(child.id()), Signal::Terminate);
            }
            if !interrupted && !ready[0] {
                continue;
            }
            let status = child.wait().map_err(Error::io("wait"))?;
            return match (interrupted, status.success()) {
                (true, _) => Err(Error::Interrupted),
                (_, true) => Ok(()),
                _ => Err(self.failed(ended(status), "(see above)")),
            };
        }
    }
}

fn pipe() -> Result<(PipeReader, io::PipeWriter), Error> {
    io::pipe().map_err(Error::io("make a pipe"))
}

struct OutputPipe {
    pipe: Option<PipeReader>,
    taken: Vec<u8>,
}

impl OutputPipe {
    /// Reads the available output, up to a bound, without blocking.
    fn take(&mut self) {
        const ONE_TURN_BYTES: u64 = 4 << 20;
        let Some(pipe) = &mut self.pipe else { return };
        match pipe.take(ONE_TURN_BYTES).read_to_end(&mut self.taken) {
            Ok(count) if count as u64 == ONE_TURN_BYTES => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            _ => self.pipe = None,
        }
    }
}

/// A command that runs in the background. Dropping it stops the command.
pub struct RunningCmd {
    run: Cmd,
    child: Child,
    pidfd: Option<OwnedFd>,
    sources: Vec<OutputPipe>,
    ended: Option<ExitStatus>,
    /// The bytes of output that `writes_within` has already reported.
    reported: usize,
}

impl RunningCmd {
    /// The output that `pump` has read so far.
    pub fn text(&self) -> String {
        self.sources.iter().map(|source| String::from_utf8_lossy(&source.taken)).collect()
    }

    /// The command line, quoted for a shell.
    pub fn command_line(&self) -> String {
        self.run.command_line()
    }

    /// Waits for more output, the command's exit or the timeout, and reads what is available.
    pub fn pump(&mut self, timeout: Duration, interruptible: bool) -> Result<(), Error> {
        let mut fds: Vec<_> = self.pidfd.iter().map(|fd| fd.as_fd()).collect();
        fds.extend(self.sources.iter().filter_map(|source| source.pipe.as_ref()).map(|pipe| pipe.as_fd()));
        let own = fds.len();
        if interruptible {
            fds.extend(sys::interruption());
        }
        let ready = sys::poll(&fds, timeout).map_err(Error::io("poll"))?;
        if ready[own..].contains(&true) {
            return Err(Error::Interrupted);
        }
        if ready[0] && self.ended.is_none() {
            self.ended = Some(self.child.wait().map_err(Error::io("wait"))?);
        }
        self.sources.iter_mut().for_each(OutputPipe::take);
        Ok(())
    }

    /// True once the command has exited.
    pub fn has_ended(&mut self) -> Result<bool, Error> {
        self.pump(Duration::ZERO, true)?;
        Ok(self.ended.is_some())
    }

    /// True if the command has written output since the last call, or does so within the timeout.
    pub fn writes_within(&mut self, timeout: Duration) -> Result<bool, Error> {
        let before = self.reported;
        self.pump(Duration::ZERO, true)?;
        let until = Instant::now() + timeout;
        while self.ended.is_none() && self.written() == before {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(false);
            }
            self.pump(left, true)?;
        }
        self.reported = self.written();
        Ok(self.reported > before)
    }

    fn written(&self) -> usize {
        self.sources.iter().map(|source| source.taken.len()).sum()
    }

    /// Waits for the command to exit, with any status.
    pub fn wait(&mut self, timeout: Duration) -> Result<ExitStatus, Error> {
        self.finish(timeout, true)
    }

    fn finish(&mut self, timeout: Duration, interruptible: bool) -> Result<ExitStatus, Error> {
        let until = Instant::now() + timeout;
        loop {
            self.pump(until.saturating_duration_since(Instant::now()), interruptible)?;
            if let Some(status) = self.ended {
                return Ok(status);
            }
            if Instant::now() >= until {
                let why = format!("not finished after {} s", timeout.as_secs_f32());
                return Err(self.run.failed(why, self.text()));
            }
        }
    }

    /// Sends SIGTERM to the process group, and SIGKILL after a grace period.
    pub fn stop(&mut self) {
        let group = SignalTarget::Group(self.child.id());
        if self.ended.is_none() {
            sys::send(group, Signal::Terminate);
            let _ = self.finish(GRACE, false);
        }
        if self.ended.is_none() {
            sys::send(group, Signal::Kill);
            self.ended = self.child.wait().ok();
        }
    }
}

impl Drop for RunningCmd {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Polls `check` until it returns a value. `None` after the timeout.
pub fn until<T>(
    timeout: Duration,
    mut check: impl FnMut() -> Result<Option<T>, Error>,
) -> Result<Option<T>, Error> {
    let until = Instant::now() + timeout;
    loop {
        if let Some(found) = check()? {
            return Ok(Some(found));
        }
        if Instant::now() >= until {
            return Ok(None);
        }
        let fds: Vec<_> = sys::interruption().into_iter().collect();
        if sys::poll(&fds, POLL_INTERVAL).map_err(Error::io("poll"))?.contains(&true) {
            return Err(Error::Interrupted);
        }
    }
}

/// Fails with `Error::Interrupted` if a termination signal has arrived.
pub fn stop_if_interrupted() -> Result<(), Error> {
    let fds: Vec<_> = sys::interruption().into_iter().collect();
    match sys::poll(&fds, Duration::ZERO).map_err(Error::io("poll"))?.contains(&true) {
        true => Err(Error::Interrupted),
        false => Ok(()),
    }
}

/// Describes an exit status.
pub fn ended(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("ended with exit code {code}"),
        (_, Some(signal)) => format!("was killed by signal {signal}"),
        _ => "ended".to_owned(),
    }
}

fn quoted(word: &OsStr) -> String {
    let word = word.to_string_lossy();
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_./=:,+@%".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        word.into_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_isolated_command_has_only_the_listed_variables_and_no_ignored_hangups() {
        if std::env::var_os("SSI_TEST_INNER").is_some() {
            sys::catch_interrupts().unwrap();
            Cmd::new(["sh", "-c", "kill -HUP $PPID"]).checked().unwrap();
            let script = "echo $GIT_DIR,$SLURM_JOB_ID,$FS_SEED,$OWN; kill -HUP $$; echo ignored";
            let ran = Cmd::new(["sh", "-c", script]).isolated().env("OWN", "d").output().unwrap();
            return assert_eq!(ran.text(), ",,c,d\n");
        }
        let outer = Cmd::line("env SSI_TEST_INNER=1 GIT_DIR=a SLURM_JOB_ID=b FS_SEED=c nohup");
        let ran =
            outer.args([std::env::current_exe().unwrap()]).args(["an_isolated_command"]).checked().unwrap();
        assert!(ran.text().contains("1 passed"), "{}", ran.all());
    }

    #[test]
    fn both_outputs_and_the_status_come_back() {
        let output = Cmd::new(["sh", "-c", "echo out; echo err >&2; exit 3"]).output().unwrap();
        assert_eq!((output.text().as_str(), output.status.code()), ("out\n", Some(3)));
        assert_eq!(output.all(), "out\nerr\n");
    }

    #[test]
    fn much_output_does_not_block_the_command() {
        let output = Cmd::new(["sh", "-c", "head -c 9000000 /dev/zero; head -c 300000 /dev/zero >&2"])
            .checked()
            .unwrap();
        assert_eq!((output.stdout.len(), output.stderr.len()), (9_000_000, 300_000));
    }

    #[test]
    fn a_command_that_takes_too_long_is_ended_with_all_its_children() {
        let begin = Instant::now();
        let run = Cmd::new(["sh", "-c", "sleep 100 & echo started; wait"]).timeout(Duration::from_secs(2));
        let error = run.output().unwrap_err().to_string();
        assert!(error.contains("not finished after") && error.contains("started"), "{error}");
        assert!(begin.elapsed() < Duration::from_secs(50));
    }

    #[test]
    fn a_daemon_that_keeps_the_pipe_does_not_keep_us() {
        let mut running = Cmd::new(["sh", "-c", "sleep 100 & echo done"]).start().unwrap();
        let status = running.wait(Duration::from_secs(10));
        sys::send(SignalTarget::Group(running.child.id()), Signal::Kill);
        assert!(status.unwrap().success());
        assert_eq!(running.text(), "done\n");
    }

    #[test]
    fn a_failure_shows_the_command_line() {
        let error =
            Cmd::new(["sh", "-c", "echo no; exit 7"]).env("A", "b c").checked().unwrap_err().to_string();
        assert!(
            error.contains("exit code 7") && error.contains("$ A='b c' sh -c 'echo no; exit 7'"),
            "{error}"
        );
        assert!(Cmd::line("/does/not/exist").output().unwrap_err().to_string().contains("cannot start"));
    }

    #[test]
    fn output_that_came_before_we_looked_counts_once() {
        let mut running = Cmd::new(["sh", "-c", "echo one; exec sleep 100"]).start().unwrap();
        while running.text().is_empty() {
            running.pump(Duration::from_secs(10), true).unwrap();
        }
        assert!(running.writes_within(Duration::from_secs(10)).unwrap());
        assert!(!running.writes_within(Duration::ZERO).unwrap());
    }

    #[test]
    fn a_background_command_is_watched_and_stopped() {
        let mut cat = Cmd::new(["sh", "-c", "echo one; exec sleep 100"]).start().unwrap();
        assert!(cat.writes_within(Duration::from_secs(10)).unwrap());
        assert!(!cat.writes_within(Duration::from_millis(20)).unwrap());
        assert!(!cat.has_ended().unwrap());
        sys::send(SignalTarget::Group(cat.child.id()), Signal::Terminate);
        assert!(!cat.writes_within(Duration::from_secs(10)).unwrap());
        cat.stop();
        assert!(cat.has_ended().unwrap());
        assert_eq!(cat.text(), "one\n");
    }
}
