//! What a task inherits from the command that starts it.

use super::Error;
use super::terminal::window_size;
use crate::sys::kernel_file::read_text;
use crate::sys::session;
use crate::sys::signal::inherited;
use crate::wire::{STDERR, STDIN, STDOUT, StdioMode, TaskSpec};
use base::status::StatusFile;
use bytes::Bytes;
use rustix::fd::BorrowedFd;
use rustix::fs::{Access, AtFlags, CWD, Stat, accessat, fstat};
use rustix::io::Errno;
use rustix::process::parent_process_death_signal;
use rustix::stdio::{stderr, stdin, stdout};
use rustix::termios::isatty;
use std::os::unix::ffi::{OsStrExt, OsStringExt};

/// The view's real procfs first: reading our own status there costs no round trip through the cluster's /proc.
const OWN_STATUS: [&str; 2] = ["/run/ssi/localproc/self/status", "/proc/self/status"];
/// The umask to assume when /proc cannot be read.
const USUAL_UMASK: u32 = 0o022;

impl TaskSpec {
    /// A task for `argv` with the inherited state that `ssid` cannot read itself: environment, working directory, umask, ignored
    /// signals, and the kind of standard streams (see `stdio_here`).
    ///
    /// # Errors
    /// The working directory is gone.
    pub fn from_here(argv: Vec<Vec<u8>>) -> Result<TaskSpec, Error> {
        let argv = argv.into_iter().map(Bytes::from).collect();
        TaskSpec::with_environment(argv, environment()).map(TaskSpec::begun_in_rust)
    }

    /// Drops SIGPIPE from the ignored signals if only Rust's runtime ignores it.
    pub fn begun_in_rust(self) -> TaskSpec {
        TaskSpec { ignored_signals: inherited(self.ignored_signals), ..self }
    }

    /// As `from_here` with the given environment; usable in any program and thread.
    ///
    /// # Errors
    /// The working directory is gone.
    pub fn with_environment(argv: Vec<Bytes>, env: Vec<Bytes>) -> Result<TaskSpec, Error> {
        let cwd = std::env::current_dir().map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => Error::NoDirectory,
            _ => Error::system("find the working directory")(error),
        })?;
        // After su(1) the working directory may be inaccessible, and the task could not enter it on its runner.
        let is_closed = accessat(CWD, ".", Access::EXEC_OK, AtFlags::EACCESS) == Err(Errno::ACCESS);
        let cwd = if is_closed { Vec::new() } else { cwd.into_os_string().into_vec() };
        let (stdio, status) = (stdio_here(), own_status());
        let size = window_size(stdout()).unwrap_or_default();
        Ok(TaskSpec {
            argv,
            env,
            cwd,
            umask: umask_in(&status),
            limits: Vec::new(),
            credentials: None,
            stdio: stdio.into(),
            rows: size.rows,
            columns: size.columns,
            channel_env: String::new(),
            local_view: false,
            keep_pid: 0,
            restored_ids: Vec::new(),
            id_conflict: None,
            avoids_early_pids: false,
            keeps_container: false,
            ignored_signals: signals(&status, "SigIgn"),
            program: Vec::new(),
            allowance: None,
            blocked_signals: signals(&status, "SigBlk"),
            cluster_resources: false,
            family: None,
            detached: is_detached(),
            on_terminal: None,
            sips: false,
            on_null: 0,
            may_widen: false,
            agent: None,
            may_return: false,
            shares_input: false,
            clocks: None,
            accounted_as: Vec::new(),
            from_directory: false,
            modes: None,
            personality: session::personality(),
            needs: Vec::new(),
            standing: None,
            death_signal: parent_process_death_signal()
                .ok()
                .flatten()
                .map_or(0, |signal| signal.as_raw() as u32),
        })
    }
}

/// How the standard streams of a task must be made to look like ours: a pty if all three are terminals, one pipe for
/// output if stdout and stderr are the same file, three pipes otherwise.
pub fn stdio_here() -> StdioMode {
    if isatty(stdin()) && isatty(stdout()) && isatty(stderr()) {
        return StdioMode::Pty;
    }
    match (fstat(stdout()), fstat(stderr())) {
        (Ok(out), Ok(err)) if same_file(&out, &err) => StdioMode::Merged,
        _ => StdioMode::Pipes,
    }
}

/// The standard streams that satisfy the predicate, bit n for stream n.
pub(super) fn streams_that_are(so: impl Fn(BorrowedFd<'static>) -> bool) -> u32 {
    let ours = [(stdin(), STDIN), (stdout(), STDOUT), (stderr(), STDERR)];
    ours.into_iter().map(|(fd, stream)| u32::from(so(fd)) << stream).sum()
}

fn same_file(a: &Stat, b: &Stat) -> bool {
    (a.st_dev, a.st_ino) == (b.st_dev, b.st_ino)
}

/// True if this process is in a session created by setsid(2) that has no controlling terminal.
fn is_detached() -> bool {
    // Session 1 is that of `ssi-init`, which tasks without a terminal share; it does not count as detached.
    let in_own_session = session::session() > 1;
    in_own_session && std::fs::File::open("/dev/tty").is_err()
}

/// This process's environment, as `NAME=value` strings.
pub fn environment() -> Vec<Bytes> {
    std::env::vars_os()
        .map(|(name, value)| [name.as_bytes(), b"=", value.as_bytes()].concat().into())
        .collect()
}

/// Reads the umask from `status`. umask(2) would change it briefly, racing with other threads.
fn umask_in(status: &StatusFile) -> u32 {
    u32::from_str_radix(status.field("Umask"), 8).unwrap_or(USUAL_UMASK)
}

fn own_status() -> StatusFile {
    StatusFile(OWN_STATUS.iter().find_map(|path| read_text(path).ok()).unwrap_or_default())
}

/// A signal mask from `status`.
fn signals(status: &StatusFile, name: &str) -> u64 {
    status.mask(name).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_child_would_inherit_the_same() {
        let spec = TaskSpec::from_here(vec![b"true".to_vec()]).unwrap();
        assert_eq!(spec.cwd, std::env::current_dir().unwrap().into_os_string().into_vec());
        assert!(spec.env.iter().any(|pair| pair.starts_with(b"PATH=")));
        let mask = rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o27));
        assert_eq!(mask.bits(), spec.umask);
        assert_eq!(umask_in(&own_status()), 0o27);
        rustix::process::umask(mask);
    }

    #[test]
    fn ignored_signals_are_read_from_status() {
        let status = &StatusFile("Name:\tx\nSigBlk:\t0000000000000006\nSigIgn:\t0000000000000001\n".into());
        assert_eq!((signals(status, "SigIgn"), signals(status, "SigBlk")), (1, 6));
        assert_eq!(signals(&StatusFile("nonsense".into()), "SigIgn"), 0);
    }

    #[test]
    fn a_session_may_have_its_leader_outside_the_pid_namespace() {
        const INSIDE: &str = "SSI_TEST_IN_A_PID_NAMESPACE";
        if std::env::var_os(INSIDE).is_some() {
            assert_eq!((session::session(), session::group()), (0, 0));
            assert!(!TaskSpec::from_here(vec![b"true".to_vec()]).unwrap().detached);
            return;
        }
        if !rustix::process::geteuid().is_root() {
            println!("skipped: a pid namespace is root's to make");
            return;
        }
        let mut again = std::process::Command::new("unshare");
        again.args(["--pid", "--fork"]).arg(std::env::current_exe().unwrap()).env(INSIDE, "1");
        again.args([
            "--exact",
            "pid_space::client::inherit::tests::a_session_may_have_its_leader_outside_the_pid_namespace",
        ]);
        let run = again.output().unwrap();
        assert!(run.status.success() && String::from_utf8_lossy(&run.stdout).contains("1 passed"), "{run:?}");
    }
}
