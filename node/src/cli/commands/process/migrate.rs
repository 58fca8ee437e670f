//! `migrate`: moves a running process to another node.

use crate::cli::commands::{CommandResult, find_node, print_json, print_table};
use crate::client::view;
use crate::error::{ProcessError, UsageError};
use crate::units::format_bytes;
use crate::{Error, note, say};
use admin::SocketPaths;
use clap::Args;
use pm::migrate::{Client, ClientError, MoveRequest, MoveState, MoveStatus};
use pm::rights::MovePolicy;
use std::io::IsTerminal;
use std::path::Path;
use std::time::{Duration, Instant, UNIX_EPOCH};

#[doc(hidden)]
pub use crate::compat::commands_migrate::*;

/// How long to keep reconnecting to a restarting daemon during a move.
const RESTART_TIMEOUT: Duration = Duration::from_secs(20);
/// A move shows progress after this time, and without a terminal repeats it this often.
const PROGRESS_AFTER: Duration = Duration::from_secs(1);

/// Move a running process to another node.
#[derive(Debug, Args)]
#[command(
    after_help = "The process keeps its pid, parent, terminal, open files and locks on /ssi. Its children, pipes, \
    connections and node-local files stay on its home node, and it uses them there. One with a listening socket, a device or \
    memory shared with another process is refused, and runs on."
)]
pub struct Migrate {
    /// The process.
    #[arg(required_unless_present = "history", value_parser = clap::value_parser!(u32).range(1..=i64::from(i32::MAX)))]
    pid: Option<u32>,
    /// Name or number of the node, or `fast` for the least loaded one.
    #[arg(required_unless_present = "mode")]
    node: Option<String>,
    /// Move nothing; list everything that would prevent a move.
    #[arg(long, group = "mode")]
    check: bool,
    /// Forbid all moves of the process and of its future children.
    #[arg(long, group = "mode", conflicts_with = "node")]
    pin: bool,
    /// Allow moves on request again.
    #[arg(long, group = "mode", conflicts_with = "node")]
    unpin: bool,
    /// List the latest moves and their reasons.
    #[arg(long, group = "mode", conflicts_with = "pid")]
    history: bool,
    /// Keep the process stopped for the whole transfer, instead of copying its memory while it runs.
    #[arg(long, conflicts_with = "mode")]
    stop_and_copy: bool,
    /// Print each phase, and wait up to 20 s for a line of input before it.
    #[arg(long, conflicts_with = "mode")]
    step: bool,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
}

impl Migrate {
    /// Moves, checks or pins the process, or prints the history.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        let Some(pid) = self.pid else { return history(&sockets, self.json) };
        if self.pin || self.unpin {
            return set_placement(
                &sockets,
                pid,
                if self.pin { MovePolicy::Pinned } else { MovePolicy::Manual },
            );
        }
        let (table, _) = view(&sockets)?;
        let target = match self.node.as_deref() {
            None => 0,
            Some("fast") if table.find("fast").is_none() => super::loads::fastest(&sockets)?,
            Some(name) => find_node(&table, name)?.id,
        };
        let (check, stop_and_copy, stepwise) = (self.check, self.stop_and_copy, self.step);
        let request = MoveRequest {
            pid,
            target,
            check,
            stop_and_copy,
            stepwise,
            cause: "on request".into(),
            ..MoveRequest::default()
        };
        let done = run_move(&sockets, request)?;
        let warnings = if check { done.warnings.clone() } else { done.changes() };
        warn(&MoveStatus { warnings, ..done.clone() });
        match done.state() {
            _ if self.json => drop(print_json(&as_json(&done))?),
            MoveState::Movable => say!("process {pid} can move")?,
            MoveState::Refused if check => done.reasons.iter().try_for_each(|reason| say!("{reason}"))?,
            MoveState::Refused => {
                note!("migrate: process {pid} stays on node {}: {}", done.source, done.reasons.join("; "))
            }
            MoveState::Lost => note!("migrate: process {pid} was lost: {}", done.reasons.join("; ")),
            MoveState::Moved | MoveState::Moving => {}
        }
        Ok(u8::from(done.errno().is_some()))
    }
}

/// Prints the warnings about a process that has moved, or could.
pub fn warn(done: &MoveStatus) {
    for warning in done.warnings.iter().filter(|_| done.errno().is_none()) {
        note!("warning: process {}: {warning}", done.pid);
    }
}

/// Sets a process's placement policy; pid 0 means this process.
pub fn set_placement(sockets: &SocketPaths, pid: u32, placement: MovePolicy) -> CommandResult {
    if !sockets.in_view {
        return Err(UsageError::OutsideView.into());
    }
    let whom = if pid == 0 { "this process".into() } else { format!("process {pid}") };
    placement.set(pid).map(|()| 0).map_err(|error| match error.raw_os_error() {
        Some(libc::EINVAL) => ProcessError::Restricted { whom }.into(),
        _ => ProcessError::Placement { whom, error }.into(),
    })
}

/// Starts a move and follows it to its end, also over a restart of a daemon.
pub fn run_move(sockets: &SocketPaths, request: MoveRequest) -> Result<MoveStatus, Error> {
    let pid = request.pid;
    let failed = |error: ClientError| Error::from(ProcessError::Move { pid, error });
    let mut client = Client::connect(&sockets.admin_socket()).map_err(failed)?;
    let mut known = client.start(request).map_err(failed)?;
    let (mut progress, mut silent_since) =
        (Progress { due: Instant::now() + PROGRESS_AFTER, is_shown: false }, None);
    while known.state() == MoveState::Moving {
        let update = if known.waiting {
            say!("{}", phase(&known))?;
            std::io::stdin().read_line(&mut String::new()).map_err(Error::step("read a line"))?;
            known.waiting = false;
            client.proceed(&known)
        } else {
            progress.show(&known);
            client.follow(&known)
        };
        match update {
            Ok(update) => (known, silent_since) = (update, None),
            // The move ended while the daemon restarted, so neither instance can report it.
            Err(ClientError::Declined { errno: libc::ESTALE, .. })
                if runs_on(sockets, pid) == Some(known.target) =>
            {
                known.set_state(MoveState::Moved)
            }
            Err(error) if silent_since.get_or_insert_with(Instant::now).elapsed() > RESTART_TIMEOUT => {
                return Err(ProcessError::MoveUnknown { error: Box::new(failed(error)), pid }.into());
            }
            Err(_) => {
                let _ = rustix::event::poll(
                    &mut [],
                    Some(&rustix::time::Timespec { tv_sec: 0, tv_nsec: 50_000_000 }),
                );
                client = Client::connect(&sockets.admin_socket()).unwrap_or(client);
            }
        }
    }
    Ok(known)
}

fn runs_on(sockets: &SocketPaths, pid: u32) -> Option<u32> {
    sockets.ask(admin::wire::RequestKind::WherePid(pid)).ok()?.nodes.first().copied()
}

/// The progress line on standard error.
struct Progress {
    due: Instant,
    is_shown: bool,
}

impl Progress {
    fn show(&mut self, known: &MoveStatus) {
        if Instant::now() < self.due || known.sent_bytes == 0 {
            return;
        }
        let line = format!(
            "process {}: {}, {} of {} sent",
            known.pid,
            phase(known),
            format_bytes(known.sent_bytes),
            format_bytes(known.memory_bytes.max(known.sent_bytes))
        );
        self.is_shown = std::io::stderr().is_terminal();
        if self.is_shown {
            eprint!("\r{line}\x1b[K");
        } else {
            note!("{line}");
            self.due = Instant::now() + 5 * PROGRESS_AFTER;
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_shown {
            eprint!("\r\x1b[K");
        }
    }
}

fn phase(known: &MoveStatus) -> String {
    format!("{:?}", known.phase()).to_lowercase()
}

fn state(known: &MoveStatus) -> String {
    format!("{:?}", known.state()).to_lowercase()
}

/// The move's cause, with any refusal reasons and warnings.
fn reason(known: &MoveStatus) -> String {
    [&known.cause]
        .into_iter()
        .chain(&known.reasons)
        .chain(&known.changes())
        .cloned()
        .collect::<Vec<_>>()
        .join("; ")
}

fn began(known: &MoveStatus) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(known.began_ms)).to_string()
}

/// One line about a move.
pub fn summary(known: &MoveStatus) -> String {
    let MoveStatus { pid, name, source, target, .. } = known;
    format!(
        "{} {} {pid} ({name}) from node {source} to {target}: {}",
        &began(known)[11..19],
        state(known),
        reason(known)
    )
}

fn as_json(known: &MoveStatus) -> serde_json::Value {
    serde_json::json!({
        "pid": known.pid, "command": known.name, "from": known.source, "to": known.target, "state": state(known),
        "cause": known.cause, "reasons": known.reasons, "began_ms": known.began_ms, "memory_bytes": known.memory_bytes,
        "sent_bytes": known.sent_bytes, "frozen_us": known.frozen_us, "elapsed_us": known.elapsed_us,
        "warnings": known.warnings,
    })
}

fn history(sockets: &SocketPaths, json: bool) -> CommandResult {
    let moves = Client::connect(&sockets.admin_socket()).and_then(|mut client| client.history())?;
    if json {
        return print_json(&moves.iter().map(as_json).collect());
    }
    let row = |known: &MoveStatus| {
        let [pid, source, target] = [known.pid, known.source, known.target].map(|number| number.to_string());
        let frozen = format!("{}ms", known.frozen_us / 1_000);
        vec![
            began(known),
            pid,
            known.name.clone(),
            source,
            target,
            state(known),
            format_bytes(known.sent_bytes),
            frozen,
            reason(known),
        ]
    };
    let head = ["TIME", "PID", "COMMAND", "FROM", "TO", "STATE", "SENT", "FROZEN", "REASON"];
    print_table(&head, &moves.iter().map(row).collect::<Vec<_>>()).map(|()| 0)
}
