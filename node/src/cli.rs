//! The command line: one definition of every subcommand and flag, used for parsing, help, man pages and completion.

mod examples;
mod man;
mod names;

pub use names::{COMMANDS, called_as, normalize};

use crate::verb::{self, Outcome};
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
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
    pub verb: Verb,
}

/// The subcommands of `ssi`.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// List the nodes of the cluster: number, name, state, address, resources, pid range.
    Nodes(verb::nodes::Nodes),
    /// Show the load of every node.
    Loads(verb::loads::Loads),
    /// Print the least loaded node.
    Fastnode(verb::loads::Fastnode),
    /// Run a command on the least loaded node.
    Fast(verb::onnode::Fast),
    /// Run a command on one node.
    Onnode(verb::onnode::Onnode),
    /// Run a command on every node that is UP.
    Onall(verb::onall::Onall),
    /// Run a command on every node of a class.
    Onclass(verb::onall::Onclass),
    /// Start a bash that runs each command on the least loaded node.
    #[command(name = "bash-ll")]
    BashLl(verb::bash_ll::BashLl),
    /// List the processes of all nodes as a tree.
    Ps(verb::ps::Ps),
    /// Watch the nodes and their processes, full-screen.
    Top(verb::top::Top),
    /// Print the node on which a process runs.
    #[command(name = "where_pid", alias = "where-pid")]
    WherePid(verb::where_pid::WherePid),
    /// The same as where_pid, under the name of OpenSSI's library.
    #[command(name = "node_pid", hide = true)]
    NodePid(verb::where_pid::WherePid),
    /// Move a running process to another node.
    Migrate(verb::migrate::Migrate),
    /// Let the cluster move processes from busy nodes to idle ones.
    Loadlevel(verb::loadlevel::Loadlevel),
    /// Run a command that sees this node's own /proc only.
    Localview(verb::onnode::Localview),
    /// Run a command that sees the total CPUs, memory and load of the cluster.
    View(verb::view::View),
    /// Run an MPI program (or any command) as a job of N ranks.
    Ssirun(Box<verb::ssirun::Ssirun>),
    /// List your jobs on all nodes; root sees everyone's.
    Jobs(verb::job::Jobs),
    /// Submit, show, end or signal a job.
    #[command(subcommand)]
    Job(verb::job::Job),
    /// Serve Maui's WIKI protocol, so that Maui schedules the batch queue.
    Wikid(verb::wikid::Wikid),
    /// Use the queue through qsub, qstat and the like, or set up a real PBS.
    #[command(subcommand)]
    Pbs(verb::pbs::Pbs),
    /// Run a shell command line on a node, as rsh does; mpirun uses it.
    Rsh(verb::rsh::Rsh),
    /// Open a shell, or run a command, inside the cluster on one node.
    Shell(verb::shell::Shell),
    /// Show, create, start or stop a cluster.
    Cluster(verb::cluster::Cluster),
    /// Show a process's cluster rights, or run a command with fewer.
    Cap(verb::cap::Cap),
    /// Show or set how many processes a user may have in the whole cluster.
    Limit(verb::limit::Limit),
    /// Show the time, CPU and memory used by finished commands.
    Usage(verb::usage::Usage),
    /// List or follow membership changes.
    Transitions(verb::transitions::Transitions),
    /// Create a join token and print the join command.
    Addnode(verb::addnode::Addnode),
    /// Remove a node permanently.
    Rmnode(verb::membership::Rmnode),
    /// Join a machine to a cluster; start, stop, drain, name its node.
    #[command(subcommand)]
    Node(verb::node::Node),
    /// The parallel filesystem: layouts and space.
    #[command(subcommand)]
    Fs(verb::fs::Fs),
    /// Mount the parallel filesystem on this host, for programs outside the cluster.
    Mount(verb::mount::Mount),
    /// The helper that mount(8) runs for the type ssi.
    #[command(name = verb::mount::HELPER, hide = true)]
    MountHelper(verb::mount::Helper),
    /// The fabric: links, rates, refused connections.
    #[command(subcommand)]
    Fabric(verb::fabric::Fabric),
    /// Run a command under a cluster-wide lock, like flock(1).
    Lock(verb::lock::Lock),
    /// List lock holders, waiters and deadlocks.
    Locks(verb::locks::Locks),
    /// Check this machine and its connections to the other nodes, and suggest remedies.
    Doctor(verb::doctor::Doctor),
    /// Serve Prometheus metrics and a status page.
    Monitor(verb::monitor::Monitor),
    /// Check a configuration file.
    #[command(subcommand)]
    Config(verb::config::Config),
    /// Print the cluster's name.
    #[command(name = "cluster_name", hide = true)]
    ClusterName(verb::api::ClusterName),
    /// Print the numbers of the nodes that are UP.
    #[command(name = "cluster_membership", hide = true)]
    ClusterMembership(verb::api::ClusterMembership),
    /// Print the next transition of a node to or from UP.
    #[command(name = "cluster_transition", hide = true)]
    ClusterTransition(verb::api::ClusterTransition),
    /// Print any transition, in relation to another.
    #[command(name = "cluster_detailedtransition", hide = true)]
    ClusterDetailedtransition(verb::api::ClusterDetailedtransition),
    /// Print the number of this node.
    #[command(name = "clusternode_num", hide = true)]
    ClusternodeNum(verb::api::ClusternodeNum),
    /// Print whether a node is UP.
    #[command(name = "clusternode_avail", hide = true)]
    ClusternodeAvail(verb::api::ClusternodeAvail),
    /// Print information about a node.
    #[command(name = "clusternode_info", hide = true)]
    ClusternodeInfo(verb::api::ClusternodeInfo),
    /// Change the state of a node.
    #[command(name = "clusternode_setinfo", hide = true)]
    ClusternodeSetinfo(verb::api::ClusternodeSetinfo),
    /// Write the man pages of every command and of libssi into a directory.
    Man(Man),
    /// Print the completion script for a shell.
    Completion(Completion),
    /// (internal) Run a daemon of a node.
    #[command(hide = true)]
    Daemon(verb::daemon::Daemon),
    /// (internal) Run one node of a local cluster.
    #[command(hide = true)]
    LocalNode(verb::daemon::LocalNode),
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
            let verb = definition.ignore_errors(true).try_get_matches_from(arguments);
            let is_lock = verb.is_ok_and(|matches| matches.subcommand_name() == Some("lock"));
            if error.use_stderr() && is_lock {
                // Exit as flock(1) does, because 2 could be the wrapped command's exit code.
                let _ = error.print();
                std::process::exit(verb::lock::USAGE.into());
            }
            error.exit()
        })
    }

    /// Runs the subcommand.
    pub fn run(self) -> Outcome {
        if self.verb.only_prints() {
            crate::sys::end_on_closed_pipe();
        }
        let dir = self.dir.as_deref();
        match self.verb {
            Verb::Nodes(verb) => verb.run(dir),
            Verb::Loads(verb) => verb.run(dir),
            Verb::Fastnode(verb) => verb.run(dir),
            Verb::Fast(verb) => verb.run(dir),
            Verb::Onnode(verb) => verb.run(dir),
            Verb::Onall(verb) => verb.run(dir),
            Verb::Onclass(verb) => verb.run(dir),
            Verb::BashLl(verb) => verb.run(dir),
            Verb::Ps(verb) => verb.run(dir),
            Verb::Top(verb) => verb.run(dir),
            Verb::WherePid(verb) => verb.run("where_pid", dir),
            Verb::NodePid(verb) => verb.run("node_pid", dir),
            Verb::Migrate(verb) => verb.run(dir),
            Verb::Loadlevel(verb) => verb.run(dir),
            Verb::Localview(verb) => verb.run(dir),
            Verb::View(verb) => verb.run(dir),
            Verb::Ssirun(verb) => verb.run(dir),
            Verb::Jobs(verb) => verb.run(dir),
            Verb::Job(verb) => verb.run(dir),
            Verb::Pbs(verb) => verb.run(dir),
            Verb::Wikid(verb) => verb.run(dir),
            Verb::Rsh(verb) => verb.run(dir),
            Verb::Shell(verb) => verb.run(dir),
            Verb::Cluster(verb) => verb.run(dir),
            Verb::Transitions(verb) => verb.run(dir),
            Verb::Cap(verb) => verb.run(),
            Verb::Limit(verb) => verb.run(dir),
            Verb::Usage(verb) => verb.run(dir),
            Verb::Addnode(verb) => verb.run(dir),
            Verb::Rmnode(verb) => verb.run(dir),
            Verb::ClusterName(verb) => verb.run(dir),
            Verb::ClusterMembership(verb) => verb.run(dir),
            Verb::ClusterTransition(verb) => verb.run(dir),
            Verb::ClusterDetailedtransition(verb) => verb.run(dir),
            Verb::ClusternodeNum(verb) => verb.run(dir),
            Verb::ClusternodeAvail(verb) => verb.run(dir),
            Verb::ClusternodeInfo(verb) => verb.run(dir),
            Verb::ClusternodeSetinfo(verb) => verb.run(dir),
            Verb::Node(verb) => verb.run(dir),
            Verb::Fs(verb) => verb.run(dir),
            Verb::Mount(verb) => verb.run(dir),
            Verb::MountHelper(verb) => verb.run(dir),
            Verb::Fabric(verb) => verb.run(dir),
            Verb::Lock(verb) => verb.run(dir),
            Verb::Locks(verb) => verb.run(dir),
            Verb::Doctor(verb) => verb.run(dir),
            Verb::Monitor(verb) => verb.run(dir),
            Verb::Config(verb) => verb.run(),
            Verb::Man(man) => man.run(),
            Verb::Completion(completion) => completion.run(),
            Verb::Daemon(verb) => verb.run(dir),
            Verb::LocalNode(verb) => verb.run(),
        }
    }
}

impl Verb {
    /// True for subcommands that only query and print, and so need no cleanup on SIGPIPE.
    fn only_prints(&self) -> bool {
        use Verb::{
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
                | Verb::Jobs(_)
                | Verb::Pbs(_)
                | WherePid(_)
                | Fs(_)
                | Fabric(_)
                | Config(_)
                | Completion(_)
        )
    }
}

impl Man {
    fn run(self) -> Outcome {
        std::fs::create_dir_all(&self.directory).map_err(crate::Error::step("make the directory"))?;
        let failed = || crate::Error::step("write man pages");
        man::write(definition(None), &self.directory).map_err(failed())?;
        for command in own_names() {
            man::write(command, &self.directory).map_err(failed())?;
        }
        verb::manual::write(&self.directory).map_err(failed())?;
        Ok(0)
    }
}

impl Completion {
    fn run(self) -> Outcome {
        // Buffered, because clap_complete panics on a write error.
        let mut out = Vec::new();
        clap_complete::generate(self.shell, &mut Cli::command(), "ssi", &mut out);
        for mut command in own_names() {
            let name = command.get_name().to_owned();
            clap_complete::generate(self.shell, &mut command, name, &mut out);
        }
        crate::say!("{}", String::from_utf8_lossy(&out).trim_end())?;
        Ok(0)
    }
}

/// The definitions of the commands that are called by their own names.
fn own_names() -> Vec<clap::Command> {
    let all = definition(None);
    let own = all.get_subcommands().filter(|command| COMMANDS.contains(&command.get_name()));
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
        let Verb::Onnode(onnode) = cli.verb else { panic!("{cli:?}") };
        assert_eq!(onnode.line, words("2 ls -l --all"));
        let cli = Cli::try_parse_from(words("ssi onnode -P 70000 gdb -p 70000")).unwrap();
        let Verb::Onnode(onnode) = cli.verb else { panic!("{cli:?}") };
        assert_eq!((onnode.pid, onnode.line), (Some(70_000), words("gdb -p 70000")));
    }
}
