//! How a task ended, and how the command that ran it ends the same way.

use crate::sys::signal::die_of;
use crate::wire::{FailureKind, StatusChange, TaskFailure};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The outcome of a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TaskOutcome {
    /// The task exited with this code.
    Exited(u8),
    /// A signal killed the task.
    Killed {
        /// The signal's number.
        signal: u8,
        /// The task dumped core.
        core: bool,
    },
    /// The task could not be started.
    NotStarted {
        /// 127: there is no such program; 126: it may not be run; 255: the node could not start it.
        code: u8,
        /// The error message: the step, the node and the cause.
        message: String,
    },
    /// The task's node is DOWN, so its status is unknown. As with ssh, the exit code is 255.
    Lost {
        /// A message for the user that names the node.
        message: String,
    },
}

impl TaskOutcome {
    /// The outcome for an exit status; `None` for a stop or a continue.
    pub fn of(change: &StatusChange) -> Option<TaskOutcome> {
        let status = change.wait_status;
        let signal = (status & 0x7f) as u8;
        match (change.ended, signal) {
            (false, _) => None,
            (true, 0) => Some(TaskOutcome::Exited((status >> 8 & 0xff) as u8)),
            (true, signal) => Some(TaskOutcome::Killed { signal, core: status & 0x80 != 0 }),
        }
    }

    /// The outcome of a task that could not be started on `node`.
    pub fn not_started(failed: &TaskFailure, node: &str) -> TaskOutcome {
        let exec = failed.failure_kind() == FailureKind::Exec;
        let code = match failed.errno as i32 {
            libc::ENOENT if exec => 127,
            _ if exec => 126,
            _ => 255,
        };
        TaskOutcome::NotStarted { code, message: failure_text(failed, node) }
    }

    /// The outcome of a task whose node went DOWN.
    pub fn lost(failed: &TaskFailure, node: &str) -> TaskOutcome {
        let message = if node.is_empty() { failed.what.clone() } else { format!("{node} is DOWN") };
        TaskOutcome::Lost { message }
    }

    /// The exit code as a shell shows it; for a killed task, 128 plus the signal number.
    pub fn code(&self) -> u8 {
        match self {
            TaskOutcome::Exited(code) | TaskOutcome::NotStarted { code, .. } => *code,
            TaskOutcome::Killed { signal, .. } => 128 + signal,
            TaskOutcome::Lost { .. } => 255,
        }
    }

    /// The message for the user, if any.
    pub fn message(&self) -> Option<&str> {
        match self {
            TaskOutcome::NotStarted { message, .. } | TaskOutcome::Lost { message } => Some(message),
            _ => None,
        }
    }

    /// Ends this process the way the task ended: the same code, or death by the same signal. Writes no message.
    pub fn imitate(&self) -> ! {
        if let TaskOutcome::Killed { signal, core } = *self {
            die_by(signal, core);
        }
        // If the signal failed to kill us, exit with the code that a shell would have shown.
        std::process::exit(i32::from(self.code()))
    }
}

/// The directory in which a shadow dumps a dummy core, to mirror its task's core-dump bit.
const CORES: &str = "/run/ssi/cores";

/// Raises the signal with its default action.
fn die_by(signal: u8, core: bool) {
    let limit = getrlimit(Resource::Core);
    let current = if core { limit.maximum } else { Some(0) };
    // If setrlimit fails, only the core-dump bit of our status differs from the task's.
    let _ = setrlimit(Resource::Core, Rlimit { current, maximum: limit.maximum });
    if core {
        // This core only sets the status bit; the task dumped the real one on its runner. `ssi-init` empties this directory.
        let _ = rustix::process::chdir(CORES);
    }
    die_of(i32::from(signal));
}

/// "Killed", "Segmentation fault", ...: the signal as the shell names it.
pub fn signal_text(signal: u8) -> &'static str {
    const TEXTS: [&str; 32] = [
        "no signal",
        "Hangup",
        "Interrupt",
        "Quit",
        "Illegal instruction",
        "Trace/breakpoint trap",
        "Aborted",
        "Bus error",
        "Floating point exception",
        "Killed",
        "User defined signal 1",
        "Segmentation fault",
        "User defined signal 2",
        "Broken pipe",
        "Alarm clock",
        "Terminated",
        "Stack fault",
        "Child exited",
        "Continued",
        "Stopped (signal)",
        "Stopped",
        "Stopped (tty input)",
        "Stopped (tty output)",
        "Urgent I/O condition",
        "CPU time limit exceeded",
        "File size limit exceeded",
        "Virtual timer expired",
        "Profiling timer expired",
        "Window changed",
        "I/O possible",
        "Power failure",
        "Bad system call",
    ];
    TEXTS.get(usize::from(signal)).copied().unwrap_or("Real-time signal")
}

/// Formats a failure for the user, such as `node2: exec foo: No such file or directory`.
fn failure_text(failed: &TaskFailure, node: &str) -> String {
    // Messages such as "node3 is DOWN" or "node 9: no such node" need no prefix or errno text.
    if failed.errno == 0 || failed.failure_kind() == FailureKind::Node {
        return failed.what.clone();
    }
    let error = std::io::Error::from_raw_os_error(failed.errno as i32).to_string();
    let reason = error.split(" (os error").next().unwrap_or(&error);
    if failed.what.is_empty() {
        format!("{node}: {reason}")
    } else {
        format!("{node}: {}: {reason}", failed.what)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::process::ExitStatusExt;

    fn ended(wait_status: u32) -> Option<TaskOutcome> {
        TaskOutcome::of(&StatusChange { wait_status, ended: true, ..StatusChange::default() })
    }

    #[test]
    fn the_status_word_is_read_as_wait_does() {
        assert_eq!(ended(3 << 8), Some(TaskOutcome::Exited(3)));
        assert_eq!(ended(9), Some(TaskOutcome::Killed { signal: 9, core: false }));
        assert_eq!(ended(11 | 0x80), Some(TaskOutcome::Killed { signal: 11, core: true }));
        assert_eq!(ended(9).unwrap().code(), 137);
        assert_eq!(TaskOutcome::of(&StatusChange { wait_status: 0x137f, ..StatusChange::default() }), None);
    }

    #[test]
    fn failures_have_the_codes_of_a_shell() {
        let failed = |errno, what: &str| TaskFailure { errno, what: what.to_owned(), node: 2, kind: None };
        let missing = TaskOutcome::not_started(&failed(2, "exec foo"), "node2");
        assert_eq!(missing.message(), Some("node2: exec foo: No such file or directory"));
        assert_eq!(missing.code(), 127);
        assert_eq!(TaskOutcome::not_started(&failed(13, "exec foo"), "node2").code(), 126);
        assert_eq!(TaskOutcome::not_started(&failed(0, "node 9: no such node"), "node9").code(), 255);
        assert_eq!(
            TaskOutcome::lost(&failed(0, "node 2 (node2) is DOWN"), "node2").message(),
            Some("node2 is DOWN")
        );
    }

    #[test]
    fn the_kind_of_a_failure_counts_and_not_its_words() {
        let outcome = |kind, what| TaskOutcome::not_started(&TaskFailure::new(kind, 2, what, 2), "node2");
        assert_eq!(outcome(FailureKind::Exec, "run foo").code(), 127);
        assert_eq!(outcome(FailureKind::Setup, "exec foo").code(), 255);
        assert_eq!(outcome(FailureKind::Node, "it is DOWN").message(), Some("it is DOWN"));
    }

    #[test]
    fn signals_have_the_names_that_the_kernel_numbers_mean() {
        assert_eq!(signal_text(9), "Killed");
        assert_eq!(signal_text(15), "Terminated");
        assert_eq!(signal_text(31), "Bad system call");
        assert_eq!(signal_text(40), "Real-time signal");
        assert_eq!(std::process::ExitStatus::from_raw(9).signal(), Some(9));
    }
}
