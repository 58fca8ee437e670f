//! `ssi lock`: holds a cluster-wide lock around a command, with the interface of flock(1).
//!
//! Invariant: the command runs only while the lock is held, and `ssi lock` exits with its exit code.

mod failure;
mod persistent;
mod session;

use crate::cli::commands::CommandResult;
use admin::SocketPaths;
use clap::{Args, ValueEnum};
use dlm::client::status;
use dlm::client::wire::{self, Completion, Operation, Unlock};
use dlm::server::{GUARDING_SPACE, OPEN_SPACE};
use dlm::{Flags, Mode, NAME_BYTES_MAX};
pub use failure::USAGE;
use failure::{ExitError, LOST, SYSTEM, UNAVAILABLE};
use session::LockSession;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, ExitStatus};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Passes the transaction to nested `ssi lock` commands, so that deadlocks between commands with several locks are detected.
const TRANSACTION_VARIABLE: &str = "SSI_LOCK_TRANSACTION";

/// Passes the lock's fencing token to the command.
const TOKEN_VARIABLE: &str = "SSI_LOCK_TOKEN";

/// Takes an exclusive lock for another command, which has it until it drops the result. `None` if it stays taken for `wait`.
pub(in crate::cli) fn hold(
    sockets: &SocketPaths,
    name: &str,
    wait: Duration,
) -> Result<Option<dlm::client::Connection>, String> {
    let (mode, timeout_ms) = (Mode::EX as u32, wait.as_millis() as u64);
    let lock = wire::Lock {
        name: name.into(),
        mode,
        timeout_ms,
        transaction: transaction(),
        ..wire::Lock::default()
    };
    let session = LockSession::open(sockets, OPEN_SPACE.as_ref(), name.as_ref(), false);
    let mut session = session.map_err(|error| error.message)?;
    match session.complete(Operation::Lock(lock)).map_err(|error| error.message)?.status {
        status::OK => Ok(Some(session.connection)),
        status::TIMED_OUT => Ok(None),
        other => Err(ExitError::of_status(name, other).message),
    }
}

/// Hold a lock of the cluster around a command, as flock(1) does.
#[derive(Debug, Args)]
#[command(
    override_usage = "ssi lock [OPTIONS] NAME COMMAND [ARGUMENT]...\n       ssi lock [OPTIONS] NAME -c COMMAND\n       \
ssi lock [OPTIONS] NAME\n       ssi lock -u NAME",
    after_help = "With a command, the lock is held until the command exits. Without one, it is held until `ssi lock -u \
        NAME` on any node, or until this node fails. Locks survive a restart of ssid. $SSI_LOCK_TOKEN gives \
        the command its fencing token, which is larger than that of any earlier exclusive holder.\n\nExit code: the \
        command's, or 128 + n for signal n; 1 (or -E) on a conflict (-n), timeout (-w) or deadlock; 64 usage \
        error; 66 no such lock; 69 cannot run the command or reach the lock manager; 70 other error; 71 \
        limit reached or disk full; 74 lock lost while the command ran; 77 not permitted."
)]
pub struct Lock {
    /// Get a shared lock (PR).
    #[arg(short, long, conflicts_with_all = ["exclusive", "mode", "unlock"])]
    shared: bool,
    /// Get an exclusive lock (EX). This is the default.
    #[arg(short = 'x', visible_short_alias = 'e', long, conflicts_with_all = ["mode", "unlock"])]
    exclusive: bool,
    /// Release a lock that was taken without a command. From another node this requires root, the lock's owner or
    /// the user who runs the node.
    #[arg(short, long)]
    unlock: bool,
    /// Fail rather than wait.
    #[arg(short, long = "nonblock", visible_alias = "nb", conflicts_with = "wait")]
    nonblock: bool,
    /// Timeout in seconds; fractions are allowed.
    #[arg(short, long, visible_alias = "timeout", value_name = "SECONDS", value_parser = seconds)]
    wait: Option<Duration>,
    /// Exempt this request from deadlock resolution.
    #[arg(long)]
    ignore_deadlock: bool,
    /// Do not pass the lock to the command: it is released if this process is killed.
    #[arg(short = 'o', long)]
    close: bool,
    /// The exit code if the lock is not acquired.
    #[arg(short = 'E', long, value_name = "CODE", default_value_t = 1)]
    conflict_exit_code: u8,
    /// Run this with the shell.
    #[arg(short, long = "command", value_name = "COMMAND")]
    command_line: Option<OsString>,
    /// Get a lock in this mode.
    #[arg(long, value_enum, ignore_case = true, value_name = "MODE", conflicts_with = "unlock")]
    mode: Option<LockModeArg>,
    /// The lockspace, a separate namespace of locks. Created if missing, with permissions from your umask.
    #[arg(long, value_name = "SPACE", default_value = OPEN_SPACE)]
    space: OsString,
    /// Protect shared storage: if this node fails, the lock is not granted again until the node is fenced or its
    /// lease has expired. All writers must use this flag, which selects the lockspace `guard`, and should check
    /// $SSI_LOCK_TOKEN.
    #[arg(long, conflicts_with = "space")]
    guard: bool,
    /// The lock's name: 1 to 64 bytes.
    name: OsString,
    /// The command and its arguments.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// The modes, as users write them.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum LockModeArg {
    /// Null: conflicts with nothing, and preserves the value block.
    Nl,
    /// Concurrent read: others may write.
    Cr,
    /// Concurrent write: others may write.
    Cw,
    /// Protected read: no writers.
    Pr,
    /// Protected write: no other writers.
    Pw,
    /// Exclusive.
    Ex,
}

fn seconds(text: &str) -> Result<Duration, String> {
    let seconds: f64 = text.parse().map_err(|_| "not a number of seconds".to_owned())?;
    Duration::try_from_secs_f64(seconds).map_err(|error| error.to_string())
}

impl Lock {
    /// Takes the lock, runs the command, and releases the lock.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        self.attempt(dir).or_else(|ExitError { code, message }| {
            eprintln!("ssi lock: {message}");
            Ok(code)
        })
    }

    fn attempt(&self, dir: Option<&Path>) -> Result<u8, ExitError> {
        let length = self.name.len();
        if !(1..=NAME_BYTES_MAX).contains(&length) {
            let words = format!("a lock's name has 1 to {NAME_BYTES_MAX} bytes, and this one has {length}");
            return Err(ExitError::new(USAGE, words));
        }
        let command = self.what_to_run()?;
        let sockets = SocketPaths::find(dir).map_err(|error| ExitError::new(UNAVAILABLE, error))?;
        // Unlocking needs no recoverable connection, and so no space on the node's disk.
        let mut session = LockSession::open(&sockets, self.space(), &self.name, !self.unlock)?;
        if self.unlock {
            return self.release_persistent(session);
        }
        let transaction = transaction();
        let lasting = if command.is_some() { Flags::NONE } else { Flags::PERSISTENT };
        let patient = if self.ignore_deadlock { Flags::NODLCKWT } else { Flags::NONE };
        let end = self.take(&mut session, self.wanted_mode(), lasting | patient, transaction)?;
        match end.status {
            status::OK => {}
            status::DEADLOCK => {
                eprintln!("ssi lock: {}: {}", self.name.to_string_lossy(), status::describe(end.status));
                return Ok(self.conflict_exit_code);
            }
            status::AGAIN | status::TIMED_OUT => {
                session.warn_if_blocked("was not acquired");
                return Ok(self.conflict_exit_code);
            }
            other => return Err(self.refused(other)),
        }
        let Some(command) = command else {
            session.connection.close();
            return Ok(0);
        };
        let code = self.run_command(
            &mut session,
            command,
            [(TRANSACTION_VARIABLE, transaction), (TOKEN_VARIABLE, end.token)],
        );
        // Unlock explicitly: closing the connection would count as the holder's death and invalidate the value block.
        let end = session.complete(Operation::Unlock(Unlock { lkid: end.lkid, ..Unlock::default() }));
        session.connection.close();
        let is_had = end.is_ok_and(|end| end.status == status::UNLOCKED);
        code.and_then(|code| if is_had { Ok(code) } else { Err(self.lost(code)) })
    }

    /// The failure for a lock that was lost while the command ran.
    fn lost(&self, code: u8) -> ExitError {
        let name = self.name.to_string_lossy();
        let words = format!(
            "{name}: the lock was lost while the command ran: others may have acquired it (the command's own exit \
                code is {code})"
        );
        ExitError::new(LOST, words)
    }

    fn space(&self) -> &OsStr {
        if self.guard { GUARDING_SPACE.as_ref() } else { &self.space }
    }

    fn refused(&self, code: u32) -> ExitError {
        ExitError::of_status(&self.name.to_string_lossy(), code)
    }

    fn wanted_mode(&self) -> Mode {
        match self.mode {
            Some(LockModeArg::Nl) => Mode::NL,
            Some(LockModeArg::Cr) => Mode::CR,
            Some(LockModeArg::Cw) => Mode::CW,
            Some(LockModeArg::Pr) => Mode::PR,
            Some(LockModeArg::Pw) => Mode::PW,
            Some(LockModeArg::Ex) => Mode::EX,
            None if self.shared => Mode::PR,
            None => Mode::EX,
        }
    }

    /// The command as an argument list. flock(1) also accepts `-c LINE` after the lock's name.
    fn what_to_run(&self) -> Result<Option<Vec<OsString>>, ExitError> {
        let line = match (&self.command_line, self.command.split_first()) {
            (Some(line), None) => line,
            (Some(_), Some(_)) => return Err(ExitError::new(USAGE, "a command or -c COMMAND, not both")),
            (None, Some((flag, rest))) if flag == "-c" || flag == "--command" => match rest {
                [line] => line,
                _ => return Err(ExitError::new(USAGE, "-c takes one COMMAND, in quotes")),
            },
            (None, Some(_)) => return Ok(Some(self.command.clone())),
            (None, None) => return Ok(None),
        };
        let shell = std::env::var_os("SHELL").filter(|shell| !shell.is_empty());
        Ok(Some(vec![shell.unwrap_or_else(|| "/bin/sh".into()), "-c".into(), line.clone()]))
    }

    pub(crate) fn has_time_limit(&self) -> bool {
        self.nonblock || self.wait.is_some()
    }

    /// Requests the lock and waits for the completion.
    fn take(
        &self,
        session: &mut LockSession,
        mode: Mode,
        flags: Flags,
        transaction: u64,
    ) -> Result<Completion, ExitError> {
        let at_once = self.nonblock || self.wait.is_some_and(|wait| wait.is_zero());
        let timeout = self.wait.map_or(0, |wait| u64::try_from(wait.as_millis()).unwrap_or(u64::MAX).max(1));
        let lock = wire::Lock {
            name: self.name.as_bytes().to_vec(),
            mode: mode as u32,
            flags: if at_once { flags | Flags::NOQUEUE } else { flags }.0,
            timeout_ms: if at_once { 0 } else { timeout },
            transaction,
            ..wire::Lock::default()
        };
        session.complete(Operation::Lock(lock))
    }

    /// Runs the command. Without `-o` it inherits the connection, so it keeps the lock if we are killed, and listings show its
    /// pid.
    fn run_command(
        &self,
        session: &mut LockSession,
        command: Vec<OsString>,
        told: [(&str, u64); 2],
    ) -> Result<u8, ExitError> {
        let failed =
            |what: &str, error: &dyn std::fmt::Display| ExitError::new(SYSTEM, format!("{what}: {error}"));
        if !self.close {
            let shared = session.connection.let_inherit();
            shared.map_err(|error| failed("share the lock", &error))?;
        }
        let mut child = Command::new(&command[0]);
        child.args(&command[1..]).envs(told.map(|(name, number)| (name, number.to_string())));
        let mut child = match child.spawn() {
            Ok(child) => child,
            Err(error) => {
                let words = format!("failed to execute {}: {error}", command[0].to_string_lossy());
                return Err(ExitError::new(UNAVAILABLE, words));
            }
        };
        if !self.close {
            // The pid is only for listings; the lock does not depend on it.
            let _ = session.call(Operation::Process(child.id()));
        }
        child.wait().map(exit_code).map_err(|error| failed("wait for the command", &error))
    }
}

fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
}

/// The inherited transaction id, or a new one. Later ids are larger, and the largest is the victim in a deadlock.
fn transaction() -> u64 {
    let named = std::env::var(TRANSACTION_VARIABLE).ok().and_then(|text| text.parse().ok());
    named.filter(|transaction| *transaction != 0).unwrap_or_else(|| {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |age| age.as_millis() as u64);
        // 47 bits of milliseconds last for 4,000 years; the top bit belongs to locks without a transaction.
        (now & ((1 << 47) - 1)) << 16 | u64::from(std::process::id() & 0xffff)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct TestCli {
        #[command(flatten)]
        lock: Lock,
    }

    fn read(line: &str) -> Lock {
        TestCli::try_parse_from(format!("lock {line}").split(' ')).unwrap().lock
    }

    #[test]
    fn lines_for_flock_mean_the_same() {
        let lock = read("-s -w 2.5 -E 7 name ls -l");
        assert_eq!((lock.wanted_mode(), lock.wait), (Mode::PR, Some(Duration::from_millis(2500))));
        assert_eq!(lock.what_to_run().unwrap().unwrap(), ["ls", "-l"]);
        assert_eq!(lock.conflict_exit_code, 7);
        for line in ["-xn name -c true", "-e -n -c true name", "--nb name --command true"] {
            let lock = read(line);
            assert!(lock.nonblock && lock.wanted_mode() == Mode::EX, "{line}");
            assert_eq!(lock.what_to_run().unwrap().unwrap()[1..], ["-c", "true"], "{line}");
        }
        assert!(read("name").what_to_run().unwrap().is_none());
        assert!(read("name -c true too much").what_to_run().is_err());
    }

    #[test]
    fn modes_are_known_by_their_names() {
        assert_eq!(read("--mode PW name true").wanted_mode(), Mode::PW);
        assert!(TestCli::try_parse_from(["lock", "--mode", "PW", "-s", "name"]).is_err());
        assert!(TestCli::try_parse_from(["lock", "-w", "-1", "name"]).is_err());
    }
}
