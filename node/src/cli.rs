//! The command line: one definition of every subcommand and flag, used for parsing, help, man pages and completion.

pub mod commands;
mod examples;
mod man;
pub mod manual;
mod names;
pub mod output;
pub mod quick;

pub use names::{called_as, normalize};

#[doc(hidden)]
pub use crate::compat::cli::*;

use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use commands::CommandResult;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

/// One Linux system out of many machines: the cluster's command line.
#[derive(Debug, Parser)]
#[command(name = "ssi", version, max_term_width = 100)]
#[command(
    after_help = "The commands onnode, onall, onclass, fast, fastnode, bash-ll, loads, where_pid, node_pid, migrate, loadlevel, localview and ssirun also work by \
their own names inside the cluster (`ssi shell` enters it), and so do cluster_name, cluster_membership, cluster_transition, \
cluster_detailedtransition, clusternode_num, clusternode_avail, clusternode_info and clusternode_setinfo, the commands of OpenSSI."
)]
pub struct Cli {
    /// Directory of a local cluster, or state directory of a node [default: the current node view, /tmp/ssi-<uid>, /var/lib/ssi].
    #[arg(long, global = true, env = DIR_VARIABLE, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// What to do.
    #[command(subcommand)]
    pub verb: CliCommand,
}

/// The subcommands of `ssi`.
#[derive(Debug, Subcommand)]
pub enum CliCommand {
    /// List the nodes of the cluster: number, name, state, address, resources, pid range.
    Nodes(commands::cluster::nodes::Nodes),
    /// Show the load of every node.
    Loads(commands::process::loads::Loads),
    /// Print the least loaded node.
    Fastnode(commands::process::loads::Fastnode),
    /// Run a command on the least loaded node.
    Fast(commands::process::onnode::Fast),
    /// Run a command on one node.
    Onnode(commands::process::onnode::Onnode),
    /// Run a command on every node that is UP.
    Onall(commands::process::onall::Onall),
    /// Run a command on every node of a class.
    Onclass(commands::process::onall::Onclass),
    /// Start a bash that runs each command on the least loaded node.
    #[command(name = "bash-ll")]
    BashLl(commands::process::bash_ll::BashLl),
    /// List the processes of all nodes as a tree.
    Ps(commands::process::ps::Ps),
    /// Watch the nodes and their processes, full-screen.
    Top(commands::process::top::Top),
    /// Print the node on which a process runs.
    #[command(name = "where_pid", alias = "where-pid")]
    WherePid(commands::process::where_pid::WherePid),
    /// The same as where_pid, under the name of OpenSSI's library.
    #[command(name = "node_pid", hide = true)]
    NodePid(commands::process::where_pid::WherePid),
    /// Move a running process to another node.
    Migrate(commands::process::migrate::Migrate),
    /// Let the cluster move processes from busy nodes to idle ones.
    Loadlevel(commands::process::loadlevel::Loadlevel),
    /// Run a command that sees this node's own /proc only.
    Localview(commands::process::onnode::Localview),
    /// Run a command that sees the total CPUs, memory and load of the cluster.
    View(commands::process::view::View),
    /// Run an MPI program (or any command) as a job of N ranks.
    Ssirun(Box<commands::jobs::ssirun::Ssirun>),
    /// List your jobs on all nodes; root sees everyone's.
    Jobs(commands::jobs::Jobs),
    /// Submit, show, end or signal a job.
    #[command(subcommand)]
    Job(commands::jobs::Job),
    /// Serve Maui's WIKI protocol, so that Maui schedules the batch queue.
    Wikid(commands::jobs::wikid::Wikid),
    /// Use the queue through qsub, qstat and the like, or set up a real PBS.
    #[command(subcommand)]
    Pbs(commands::jobs::pbs::Pbs),
    /// Run a shell command line on a node, as rsh does; mpirun uses it.
    Rsh(commands::jobs::rsh::Rsh),
    /// Open a shell, or run a command, inside the cluster on one node.
    Shell(commands::process::shell::Shell),
    /// Show, create, start or stop a cluster.
    Cluster(commands::cluster::Cluster),
    /// Show a process's cluster rights, or run a command with fewer.
    Cap(commands::process::cap::Cap),
    /// Show or set how many processes a user may have in the whole cluster.
    Limit(commands::process::limit::Limit),
    /// Show the time, CPU and memory used by finished commands.
    Usage(commands::process::usage::Usage),
    /// List or follow membership changes.
    Transitions(commands::cluster::transitions::Transitions),
    /// Create a join token and print the join command.
    Addnode(commands::cluster::addnode::Addnode),
    /// Remove a node permanently.
    Rmnode(commands::cluster::members::Rmnode),
    /// Join a machine to a cluster; start, stop, drain, name its node.
    #[command(subcommand)]
    Node(commands::cluster::node::Node),
    /// The parallel filesystem: layouts and space.
    #[command(subcommand)]
    Fs(commands::fs::Fs),
    /// Mount the parallel filesystem on this host, for programs outside the cluster.
    Mount(commands::fs::mount::Mount),
    /// The helper that mount(8) runs for the type ssi.
    #[command(name = commands::fs::mount::HELPER, hide = true)]
    MountHelper(commands::fs::mount::Helper),
    /// The fabric: links, rates, refused connections.
    #[command(subcommand)]
    Fabric(commands::fabric::Fabric),
    /// Run a command under a cluster-wide lock, like flock(1).
    Lock(commands::locks::lock::Lock),
    /// List lock holders, waiters and deadlocks.
    Locks(commands::locks::Locks),
    /// Check this machine and its connections to the other nodes, and suggest remedies.
    Doctor(commands::doctor::Doctor),
    /// Serve Prometheus metrics and a status page.
    Monitor(commands::monitor::Monitor),
    /// Check a configuration file.
    #[command(subcommand)]
    Config(commands::config::Config),
    /// Print the cluster's name.
    #[command(name = "cluster_name", hide = true)]
    ClusterName(commands::openssi::ClusterName),
    /// Print the numbers of the nodes that are UP.
    #[command(name = "cluster_membership", hide = true)]
    ClusterMembership(commands::openssi::ClusterMembership),
    /// Print the next transition of a node to or from UP.
    #[command(name = "cluster_transition", hide = true)]
    ClusterTransition(commands::openssi::ClusterTransition),
    /// Print any transition, in relation to another.
    #[command(name = "cluster_detailedtransition", hide = true)]
    ClusterDetailedtransition(commands::openssi::ClusterDetailedtransition),
    /// Print the number of this node.
    #[command(name = "clusternode_num", hide = true)]
    ClusternodeNum(commands::openssi::ClusternodeNum),
    /// Print whether a node is UP.
    #[command(name = "clusternode_avail", hide = true)]
    ClusternodeAvail(commands::openssi::ClusternodeAvail),
    /// Print information about a node.
    #[command(name = "clusternode_info", hide = true)]
    ClusternodeInfo(commands::openssi::ClusternodeInfo),
    /// Change the state of a node.
    #[command(name = "clusternode_setinfo", hide = true)]
    ClusternodeSetinfo(commands::openssi::ClusternodeSetinfo),
    /// Write the man pages of every command and of libssi into a directory.
    Man(Man),
    /// Print the completion script for a shell.
    Completion(Completion),
    /// (internal) Run a daemon of a node.
    #[command(hide = true)]
    Daemon(commands::daemon::Daemon),
    /// (internal) Run one node of a local cluster.
    #[command(hide = true)]
    LocalNode(commands::daemon::LocalNode),
}

/// Arguments of `ssi man`.
#[derive(Debug, Args)]
pub struct Man {
    /// The output directory.
    directory: PathBuf,
}

/// Arguments of `ssi completion`.
#[derive(Debug, Args)]
pub struct Completion {
    /// The shell.
    shell: clap_complete::Shell,
}

/// The environment variable that stands in for `--dir`.
const DIR_VARIABLE: &str = "SSI_DIR";

/// The clap definition, given the value of `SSI_DIR`. An empty value counts as unset.
fn definition(variable: Option<&OsStr>) -> clap::Command {
    let unset = variable.is_some_and(OsStr::is_empty);
    let command = examples::add(Cli::command());
    if unset { command.mut_arg("dir", |dir| dir.env(None)) } else { command }
}

impl Cli {
    /// Parses the arguments. Exits the process on `--help` or a usage error.
    pub fn read(arguments: Vec<OsString>) -> Cli {
        let variable = std::env::var_os(DIR_VARIABLE);
        let definition = definition(variable.as_deref());
        let matches = definition.clone().try_get_matches_from(&arguments);
        let read = matches.and_then(|matches| Cli::from_arg_matches(&matches));
        read.unwrap_or_else(|error| {
            let command = definition.ignore_errors(true).try_get_matches_from(arguments);
            let is_lock = command.is_ok_and(|matches| matches.subcommand_name() == Some("lock"));
            if error.use_stderr() && is_lock {
                // Exit as flock(1) does, because 2 could be the wrapped command's exit code.
                let _ = error.print();
                std::process::exit(commands::locks::lock::USAGE.into());
            }
            error.exit()
        })
    }

    /// Runs the subcommand.
    pub fn run(self) -> CommandResult {
        if self.verb.only_prints() {
            crate::sys::end_on_closed_pipe();
        }
        let dir = self.dir.as_deref();
        match self.verb {
            CliCommand::Nodes(command) => command.run(dir),
            CliCommand::Loads(command) => command.run(dir),
            CliCommand::Fastnode(command) => command.run(dir),
            CliCommand::Fast(command) => command.run(dir),
            CliCommand::Onnode(command) => command.run(dir),
            CliCommand::Onall(command) => command.run(dir),
            CliCommand::Onclass(command) => command.run(dir),
            CliCommand::BashLl(command) => command.run(dir),
            CliCommand::Ps(command) => command.run(dir),
            CliCommand::Top(command) => command.run(dir),
            CliCommand::WherePid(command) => command.run("where_pid", dir),
            CliCommand::NodePid(command) => command.run("node_pid", dir),
            CliCommand::Migrate(command) => command.run(dir),
            CliCommand::Loadlevel(command) => command.run(dir),
            CliCommand::Localview(command) => command.run(dir),
            CliCommand::View(command) => command.run(dir),
            CliCommand::Ssirun(command) => command.run(dir),
            CliCommand::Jobs(command) => command.run(dir),
            CliCommand::Job(command) => command.run(dir),
            CliCommand::Pbs(command) => command.run(dir),
            CliCommand::Wikid(command) => command.run(dir),
            CliCommand::Rsh(command) => command.run(dir),
            CliCommand::Shell(command) => command.run(dir),
            CliCommand::Cluster(command) => command.run(dir),
            CliCommand::Transitions(command) => command.run(dir),
            CliCommand::Cap(command) => command.run(),
            CliCommand::Limit(command) => command.run(dir),
            CliCommand::Usage(command) => command.run(dir),
            CliCommand::Addnode(command) => command.run(dir),
            CliCommand::Rmnode(command) => command.run(dir),
            CliCommand::ClusterName(command) => command.run(dir),
            CliCommand::ClusterMembership(command) => command.run(dir),
            CliCommand::ClusterTransition(command) => command.run(dir),
            CliCommand::ClusterDetailedtransition(command) => command.run(dir),
            CliCommand::ClusternodeNum(command) => command.run(dir),
            CliCommand::ClusternodeAvail(command) => command.run(dir),
            CliCommand::ClusternodeInfo(command) => command.run(dir),
            CliCommand::ClusternodeSetinfo(command) => command.run(dir),
            CliCommand::Node(command) => command.run(dir),
            CliCommand::Fs(command) => command.run(dir),
            CliCommand::Mount(command) => command.run(dir),
            CliCommand::MountHelper(command) => command.run(dir),
            CliCommand::Fabric(command) => command.run(dir),
            CliCommand::Lock(command) => command.run(dir),
            CliCommand::Locks(command) => command.run(dir),
            CliCommand::Doctor(command) => command.run(dir),
            CliCommand::Monitor(command) => command.run(dir),
            CliCommand::Config(command) => command.run(),
            CliCommand::Man(man) => man.run(),
            CliCommand::Completion(completion) => completion.run(),
            CliCommand::Daemon(command) => command.run(dir),
            CliCommand::LocalNode(command) => command.run(),
        }
    }
}

impl CliCommand {
    /// True for subcommands that only query and print, and so need no cleanup on SIGPIPE.
    fn only_prints(&self) -> bool {
        use CliCommand::{
            ClusterDetailedtransition, ClusterMembership, ClusterName, ClusterTransition, ClusternodeAvail,
            ClusternodeInfo, ClusternodeNum, Completion, Config, Fabric, Fastnode, Fs, Limit, Loads, Locks,
            NodePid, Nodes, Ps, Transitions, Usage, WherePid,
        };
        matches!(
            self,
            Nodes(_)
                | ClusterDetailedtransition(_)
                | ClusterMembership(_)
                | ClusterName(_)
                | ClusterTransition(_)
                | ClusternodeAvail(_)
                | ClusternodeInfo(_)
                | ClusternodeNum(_)
                | Transitions(_)
                | Usage(_)
                | Limit(_)
                | Loads(_)
                | Locks(_)
                | Fastnode(_)
                | NodePid(_)
                | Ps(_)
                | CliCommand::Jobs(_)
                | CliCommand::Pbs(_)
                | WherePid(_)
                | Fs(_)
                | Fabric(_)
                | Config(_)
                | Completion(_)
        )
    }
}

impl Man {
    fn run(self) -> CommandResult {
        std::fs::create_dir_all(&self.directory).map_err(crate::Error::step("make the directory"))?;
        let failed = || crate::Error::step("write man pages");
        man::write(definition(None), &self.directory).map_err(failed())?;
        for command in standalone_commands() {
            man::write(command, &self.directory).map_err(failed())?;
        }
        crate::cli::manual::write(&self.directory).map_err(failed())?;
        Ok(0)
    }
}

impl Completion {
    fn run(self) -> CommandResult {
        // Buffered, because clap_complete panics on a write error.
        let mut out = Vec::new();
        clap_complete::generate(self.shell, &mut Cli::command(), "ssi", &mut out);
        for mut command in standalone_commands() {
            let name = command.get_name().to_owned();
            clap_complete::generate(self.shell, &mut command, name, &mut out);
        }
        crate::say!("{}", String::from_utf8_lossy(&out).trim_end())?;
        Ok(0)
    }
}

/// The definitions of the commands that are called by their own names.
fn standalone_commands() -> Vec<clap::Command> {
    let all = definition(None);
    let own = all.get_subcommands().filter(|command| crate::programs::COMMANDS.contains(&command.get_name()));
    let alone = |command: &clap::Command| {
        let name = command.get_name().to_owned();
        command.clone().display_name(name.clone()).bin_name(name).version(env!("CARGO_PKG_VERSION"))
    };
    own.map(alone).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<OsString> {
        line.split(' ').map(OsString::from).collect()
    }

    #[test]
    fn the_definition_is_sound() {
        Cli::command().debug_assert();
    }

    #[test]
    fn what_follows_the_command_belongs_to_it() {
        let cli = Cli::try_parse_from(words("ssi onnode 2 ls -l --all")).unwrap();
        let CliCommand::Onnode(onnode) = cli.verb else { panic!("{cli:?}") };
        assert_eq!(onnode.line, words("2 ls -l --all"));
        let cli = Cli::try_parse_from(words("ssi onnode -P 70000 gdb -p 70000")).unwrap();
        let CliCommand::Onnode(onnode) = cli.verb else { panic!("{cli:?}") };
        assert_eq!((onnode.pid, onnode.line), (Some(70_000), words("gdb -p 70000")));
    }
}
