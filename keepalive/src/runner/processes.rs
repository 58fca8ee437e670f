//! Starts, finds and signals a service's processes. The runner is their subreaper, so all remain its descendants.

use super::Assignment;
use super::sys::{Account, mark_as_check};
use crate::model::RecordId;
use base::status::StatusFile;
use rustix::fs::{Mode, OFlags};
use rustix::process::{Pid, Signal, WaitStatus, getpid, kill_process};
use std::fs;
use std::io::{self, PipeWriter};
use std::os::unix::fs::chown;
use std::process::{Command, Stdio};

/// The node's own procfs, which needs no daemon.
pub const PROCFS: &str = "/run/ssi/localproc";
/// Holds a directory for each user's agents. It goes with the node's incarnation, as agents expect of a reboot.
const AGENT_STATE: &str = "/run/ssi/agents";

/// What to start.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The command, or the agent's `start`.
    Start,
    /// The health check, or the agent's `monitor`.
    Check,
    /// The agent's `stop`.
    Stop,
}

/// Starts a step as the service's user. The error is a message for that user.
pub fn spawn(assignment: &Assignment, step: Step, output: &PipeWriter) -> Result<Pid, String> {
    let program = &assignment.program;
    let user = program.user.clone().unwrap_or_else(|| assignment.uid.to_string());
    let account = Account::find(&user, program.user.is_none().then_some(assignment.gid));
    let account = account.ok_or_else(|| format!("there is no user {user} on this node"))?;
    let started = command(assignment, step, &account, output).and_then(|mut command| command.spawn());
    let child = started.map_err(|error| {
        format!("cannot run {} in {} as {}: {error}", program.executable(), program.directory, account.name)
    })?;
    Ok(Pid::from_child(&child))
}

fn command(
    assignment: &Assignment,
    step: Step,
    account: &Account,
    output: &PipeWriter,
) -> io::Result<Command> {
    let program = &assignment.program;
    let check = program.check.as_ref().filter(|_| step == Step::Check);
    let mut command = match program.checkpoint_ms {
        _ if check.is_some() => Command::new("/bin/sh"),
        Some(interval) => checkpointed(assignment, interval),
        None => Command::new(program.executable()),
    };
    command.env_clear().env("PATH", program.search_path()).env("HOME", &account.home);
    command.env("USER", &account.name).env("LOGNAME", &account.name).env("SSI_SERVICE", &assignment.name);
    match check {
        Some(check) => mark_as_check(command.args(["-c", check])),
        None if program.agent.is_some() => prepare_agent(&mut command, assignment, step, account)?,
        None => _ = command.args(&program.command[1..]),
    }
    // So that the service can open /dev/stdout.
    std::os::unix::fs::fchown(output, Some(account.uid), None)?;
    let stdout = if step == Step::Check { Stdio::null() } else { output.try_clone()?.into() };
    command.envs(&program.environment).stdin(Stdio::null()).stdout(stdout).stderr(output.try_clone()?);
    account.apply(&mut command, &program.directory)?;
    Ok(command)
}

/// Starts the program, or continues it from its checkpoint. A service that was changed, or added anew, has another file.
fn checkpointed(Assignment { name, program, log, .. }: &Assignment, interval_ms: u64) -> Command {
    let words = [log].into_iter().chain(&program.command).chain(&program.user);
    let words = words.chain(program.environment.iter().flat_map(|(name, value)| [name, value]));
    let identity = words.fold(0, |seed, word| xxhash_rust::xxh3::xxh3_64_with_seed(word.as_bytes(), seed));
    let mut command = Command::new("/run/ssi/bin/ssi");
    command.args(["checkpoint", "--for=service", &format!("--every={interval_ms}ms")]);
    command.args([&format!("--file={name}.{identity:016x}.checkpoint"), "--", &program.executable()]);
    command
}

/// Sets the action and the environment of the OCF resource agent API.
fn prepare_agent(
    command: &mut Command,
    assignment: &Assignment,
    step: Step,
    account: &Account,
) -> io::Result<()> {
    let program = &assignment.program;
    let (action, timeout, interval) = match step {
        Step::Start => ("start", program.start_timeout_ms, 0),
        Step::Check => ("monitor", program.check_interval_ms, program.check_interval_ms),
        Step::Stop => ("stop", program.stop_timeout_ms, 0),
    };
    let state = format!("{AGENT_STATE}/{}", account.uid);
    fs::create_dir_all(&state)?;
    chown(&state, Some(account.uid), Some(account.gid))?;
    command
        .arg(action)
        .env("HA_RSCTMP", state)
        .env("HA_LOGFILE", "/dev/stderr")
        .env("OCF_ROOT", program.ocf_root());
    command.env("OCF_RA_VERSION_MAJOR", "1").env("OCF_RA_VERSION_MINOR", "0");
    command.env("OCF_RESOURCE_INSTANCE", &assignment.name);
    command.env("OCF_RESKEY_CRM_meta_timeout", timeout.to_string());
    command.env("OCF_RESKEY_CRM_meta_interval", interval.to_string());
    if let Some((provider, kind)) = program.agent_name() {
        command.env("OCF_RESOURCE_PROVIDER", provider).env("OCF_RESOURCE_TYPE", kind);
    }
    command.envs(program.parameters.iter().map(|(name, value)| (format!("OCF_RESKEY_{name}"), value)));
    Ok(())
}

/// The children of a process's first thread, in the order in which it got them.
pub fn children(parent: Pid) -> Vec<Pid> {
    let listed = fs::read_to_string(format!("{PROCFS}/{parent}/task/{parent}/children")).unwrap_or_default();
    listed.split_whitespace().filter_map(|pid| Pid::from_raw(pid.parse().ok()?)).collect()
}

/// A process's `status` file; empty if the process is gone.
pub fn status(pid: Pid) -> StatusFile {
    StatusFile::new(fs::read(format!("{PROCFS}/{pid}/status")).unwrap_or_default())
}

/// True if a process descends from the runner.
pub fn is_descendant(pid: Pid) -> bool {
    let parent = |pid: &Pid| Pid::from_raw(status(*pid).field("PPid").parse().ok()?);
    std::iter::successors(parent(&pid), parent).any(|ancestor| ancestor == getpid())
}

/// True if a process is a check command, or descends from one.
pub fn is_of_check(pid: Pid) -> bool {
    fs::read_to_string(format!("{PROCFS}/{pid}/limits")).is_ok_and(|limits| crate::mark::is_check(&limits))
}

/// Kills what earlier check commands have left, which would pile up.
pub fn kill_checks() {
    children(getpid()).into_iter().filter(|pid| is_of_check(*pid)).for_each(kill_tree);
}

/// Sends a signal, unless the process has gone.
pub fn signal(pid: Pid, signal: Signal) {
    let _ = kill_process(pid, signal);
}

/// Kills a process and its descendants.
pub fn kill_tree(root: Pid) {
    let mut left = vec![root];
    while let Some(pid) = left.pop() {
        left.extend(children(pid));
        signal(pid, Signal::KILL);
    }
}

/// Kills what an earlier runner of this instance has left, and what `ssi-init` has started for it, as for `ssirun`. True once nothing is found.
pub fn kill_leftovers(instance: RecordId) -> bool {
    let Ok(procfs) = rustix::fs::open(PROCFS, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()) else {
        return false;
    };
    let is_leftover = |pid, mark| mark == instance && pid != getpid();
    crate::mark::scan(&procfs, is_leftover, |pid, _| signal(pid, Signal::KILL))
}

/// How a process ended, for people.
pub fn describe(status: WaitStatus) -> String {
    match status.terminating_signal() {
        Some(signal) => format!("was killed by signal {signal}"),
        None => format!("exited with code {}", status.exit_status().unwrap_or_default()),
    }
}
