//! `onnode`, `fast` and `localview`: run a command on a chosen node as if it were local.

use super::{batch_job, loads};
use crate::cli::commands::{CommandResult, find_node};
use crate::client::view;
use crate::error::{ProcessError, UsageError};
use crate::{Error, note};
use admin::SocketPaths;
use admin::wire::{RequestKind, View};
use clap::Args;
use launcher::arch::{self, ProgramBuilds};
use pm::client::{ForegroundOptions, TaskClient, TaskOutcome, foreground};
use pm::wire::TaskSpec;
use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;

/// Set by `onnode --pin` and inherited by children. `fast` then runs commands locally.
const PINNED: &str = "SSI_PINNED";

/// Run a command on one node. It keeps this command's pid: `onnode 2 sleep 9 &` is `$!` on node 2.
#[derive(Debug, Args)]
#[command(
    override_usage = "onnode [-np] <NODE> <COMMAND>...\n       onnode [-np] -P <PID> <COMMAND>...",
    after_help = "Exit code: the command's; if a signal kills it, onnode dies of the same signal; 126 not executable; \
        127 command not found; 255 the node failed or is unreachable."
)]
pub struct Onnode {
    /// Pin the command: `fast` and bash-ll keep its children on that node.
    #[arg(long, short = 'p')]
    pub pin: bool,
    /// Do not forward standard input, as with ssh -n. Not needed in `while read` loops.
    #[arg(short = 'n')]
    pub no_input: bool,
    /// Run it on the node where this process runs: `onnode -P 40000 gdb -p 40000`.
    #[arg(long, short = 'P', value_name = "PID")]
    pub pid: Option<u32>,
    /// Name or number of the node (not with -P), then the command and its arguments.
    #[arg(
        value_name = "NODE> <COMMAND",
        trailing_var_arg = true,
        allow_hyphen_values = true,
        required = true
    )]
    pub line: Vec<OsString>,
}

/// Run a command on the least loaded node.
#[derive(Debug, Args)]
pub struct Fast {
    /// Use only nodes of this architecture, such as x86_64 or aarch64 [default: those that can run the command].
    #[arg(long, value_parser = arch::parse)]
    arch: Option<String>,
    /// The command and its arguments.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
    command: Vec<OsString>,
}

/// Run a command that sees this node's own /proc only.
#[derive(Debug, Args)]
pub struct Localview {
    /// The command and its arguments.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
    command: Vec<OsString>,
}

impl Onnode {
    /// Parses a command line without options, bypassing clap; `None` for any other.
    pub fn plain(arguments: &[OsString]) -> Option<Onnode> {
        let line = arguments.to_vec();
        (line.len() > 1 && is_plain(&line)).then_some(Onnode { pin: false, no_input: false, pid: None, line })
    }

    /// Runs the command on the chosen node.
    pub fn run(mut self, dir: Option<&Path>) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        if self.no_input {
            let nothing = std::fs::File::open("/dev/null").map_err(Error::step("open /dev/null"))?;
            rustix::stdio::dup2_stdin(nothing).map_err(|errno| Error::Io(errno.into()))?;
        }
        let there = match self.pid {
            Some(pid) => TargetNode::of_number(&sockets, runs_on(&sockets, pid)?)?,
            None => TargetNode::named(&sockets, &self.line.remove(0).to_string_lossy())?,
        };
        if self.line.is_empty() {
            return Err(UsageError::NoCommand.into());
        }
        there.run("onnode", &sockets, self.line, self.pin)
    }
}

/// The node where a process runs.
///
/// # Errors
/// There is no such process.
pub(super) fn runs_on(sockets: &SocketPaths, pid: u32) -> Result<u32, Error> {
    let node = sockets.ask(RequestKind::WherePid(pid))?.nodes.first().copied();
    node.ok_or_else(|| Error::from(ProcessError::NotFound { pid }))
}

/// True if the first argument is not an option and `SSI_DIR` is unset.
fn is_plain(arguments: &[OsString]) -> bool {
    let elsewhere = std::env::var_os("SSI_DIR").is_some_and(|dir| !dir.is_empty());
    !elsewhere && arguments.first().is_some_and(|first| !first.as_bytes().starts_with(b"-"))
}

impl Fast {
    /// Parses a command line without options, bypassing clap; `None` for any other.
    pub fn plain(arguments: &[OsString]) -> Option<Fast> {
        is_plain(arguments).then(|| Fast { arch: None, command: arguments.to_vec() })
    }

    /// Runs the command on the least loaded node.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        let pinned = sockets.in_view && std::env::var_os(PINNED).is_some();
        let there = if pinned {
            TargetNode::here(&sockets)?
        } else {
            TargetNode::of_number(&sockets, self.choose(&sockets)?)?
        };
        there.run("fast", &sockets, self.command, false)
    }

    /// The least loaded node that can run the command.
    fn choose(&self, sockets: &SocketPaths) -> Result<u32, Error> {
        let builds = ProgramBuilds::find(&self.command[0], Path::new(""));
        if builds.is_none() && self.arch.is_none() {
            return loads::fastest(sockets);
        }
        let nodes = arch::suitable(&view(sockets)?.0, builds.as_ref(), self.arch.as_deref())?;
        loads::fastest_of(sockets, nodes.as_ref())
    }
}

impl Localview {
    /// Runs the command with this node's real /proc.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        let there = TargetNode::here(&sockets)?;
        let mut spec = TaskSpec { local_view: true, ..spec(&sockets, self.command)? };
        batch_job::include(&sockets, &[base::NodeId(there.node)], &mut spec)?;
        run_spec("localview", tasks(&sockets)?, (there.node, &there.name), spec, false)
    }
}

/// The node on which a command is to run.
struct TargetNode {
    node: u32,
    /// The node's name, for messages.
    name: String,
    is_here: bool,
}

impl TargetNode {
    /// Resolves a node name or number.
    fn named(sockets: &SocketPaths, word: &str) -> Result<TargetNode, Error> {
        match word.parse() {
            Ok(node) => TargetNode::of_number(sockets, node),
            Err(_) => TargetNode::in_table(sockets, |table, _| Ok(find_node(table, word)?.id)),
        }
    }

    /// Inside a node view a number needs no lookup: the daemon reports an unknown node when the task starts.
    fn of_number(sockets: &SocketPaths, node: u32) -> Result<TargetNode, Error> {
        match sockets.node() {
            Some(local) => Ok(TargetNode { node, name: format!("node {node}"), is_here: node == local }),
            None => TargetNode::in_table(sockets, |table, _| Ok(find_node(table, &node.to_string())?.id)),
        }
    }

    /// The local node.
    fn here(sockets: &SocketPaths) -> Result<TargetNode, Error> {
        match sockets.node() {
            Some(local) => TargetNode::of_number(sockets, local),
            None => TargetNode::in_table(sockets, |_, local| Ok(local)),
        }
    }

    fn in_table(
        sockets: &SocketPaths,
        choose: impl FnOnce(&View, u32) -> Result<u32, Error>,
    ) -> Result<TargetNode, Error> {
        let (table, local) = view(sockets)?;
        let node = choose(&table, local)?;
        Ok(TargetNode { node, name: table.name_of(node), is_here: sockets.in_view && node == local })
    }

    /// The node's architecture, if it can be determined.
    fn arch(&self, sockets: &SocketPaths) -> Option<String> {
        if self.is_here {
            return Some(std::env::consts::ARCH.into());
        }
        Some(view(sockets).ok()?.0.node(base::NodeId(self.node))?.arch.clone())
    }

    /// Runs the command: by exec on this node, otherwise as a remote task, whose shadow this process becomes if it is in a node
    /// view.
    fn run(
        &self,
        own_name: &str,
        sockets: &SocketPaths,
        mut command: Vec<OsString>,
        pin: bool,
    ) -> CommandResult {
        if let Some(builds) = ProgramBuilds::find(&command[0], Path::new(""))
            && let Some(arch) = self.arch(sockets)
        {
            command[0] = builds.require(&arch)?.into();
        }
        if self.is_here {
            let mut process = std::process::Command::new(&command[0]);
            exec_or_exit(own_name, process.args(&command[1..]).envs(pin.then_some((PINNED, "1"))));
        }
        let (tasks, mut spec) = (tasks(sockets)?, spec(sockets, command)?);
        if pin {
            spec.env.push([PINNED.as_bytes(), b"=1"].concat().into());
        }
        batch_job::include(sockets, &[base::NodeId(self.node)], &mut spec)?;
        run_spec(own_name, tasks, (self.node, &self.name), spec, sockets.in_view)
    }
}

/// Executes the command. On failure, exits with a shell's codes, 126 or 127.
pub(super) fn exec_or_exit(name: &str, process: &mut std::process::Command) -> ! {
    let error = crate::sys::exec(process);
    note!("{name}: exec {}: {error}", process.get_program().to_string_lossy());
    std::process::exit(if error.kind() == std::io::ErrorKind::NotFound { 127 } else { 126 })
}

/// Does what `onnode` does, as the command called `name`.
pub fn run_shadowed(
    name: &str,
    sockets: &SocketPaths,
    table: &View,
    node: u32,
    command: Vec<OsString>,
) -> CommandResult {
    run_spec(name, tasks(sockets)?, (node, &table.name_of(node)), spec(sockets, command)?, sockets.in_view)
}

/// Runs a task on a node (number and name) with our streams, terminal and signals, and exits the same way. With `shadow`, the
/// task shares our pid.
pub fn run_spec(
    name: &str,
    tasks: TaskClient,
    there: (u32, &str),
    spec: TaskSpec,
    shadow: bool,
) -> CommandResult {
    let (node, node_name) = there;
    let ending = foreground(ForegroundOptions {
        tasks,
        node: base::NodeId(node),
        node_name,
        spec,
        shadow,
        parcel: None,
    });
    let ending = ending?;
    if let Some(message) = ending.message() {
        note!("{name}: {message}");
    }
    ending.imitate()
}

/// Runs a command on `node` with our streams, and returns how it ended.
///
/// # Errors
/// It cannot be run there.
pub fn try_on(
    sockets: &SocketPaths,
    table: &View,
    node: u32,
    command: Vec<OsString>,
) -> Result<TaskOutcome, Error> {
    let (tasks, spec, node_name) = (tasks(sockets)?, spec(sockets, command)?, table.name_of(node));
    let options = ForegroundOptions {
        tasks,
        node: base::NodeId(node),
        node_name: &node_name,
        spec,
        shadow: false,
        parcel: None,
    };
    foreground(options).map_err(Error::from)
}

/// Connects to the `tasks` service of `ssid`.
///
/// # Errors
/// The daemon does not respond.
pub fn tasks(sockets: &SocketPaths) -> Result<TaskClient, Error> {
    TaskClient::open(&sockets.admin_socket()).map_err(Error::from)
}

/// The task specification for `command`, inheriting from this process. From the host, the cluster's commands are put first in
/// PATH.
///
/// # Errors
/// The working directory is gone.
pub fn spec(sockets: &SocketPaths, command: Vec<OsString>) -> Result<TaskSpec, Error> {
    let mut spec = TaskSpec::from_here(command.into_iter().map(OsString::into_vec).collect())?;
    if !sockets.in_view {
        let env = crate::daemon::view::environment::inherited(sockets);
        spec.env = env
            .iter()
            .map(|(name, value)| [name.as_bytes(), b"=", value.as_bytes()].concat().into())
            .collect();
    }
    // A node of an older release leaves the request of its own task in the environment.
    spec.env.retain(|pair| !pair.starts_with(pm::batch_job::JOIN_VARIABLE.as_bytes()));
    Ok(spec)
}
