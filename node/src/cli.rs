//! The command line: one definition of every subcommand and flag, used for parsing, help, man pages and completion.

pub mod commands;
mod examples;
mod groups;
mod man;
pub mod manual;
mod names;
pub mod output;
pub mod quick;
mod restarts;
mod table;

pub use names::{called_as, normalize};

#[doc(hidden)]
pub use crate::compat::cli::*;

use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use commands::fs::LaterFs;
use commands::{CommandResult, addresses, cluster, jobs, openssi, process, services};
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

table::commands! {
    |dir|
    /// List the nodes of the cluster: number, name, state, address, resources, pid range.
    Nodes(cluster::nodes::Nodes) => run(dir) only_prints,
    /// Show the load of every node.
    Loads(process::loads::Loads) => run(dir) only_prints,
    /// Print the least loaded node.
    Fastnode(process::loads::Fastnode) => run(dir) only_prints,
    /// Run a command on the least loaded node.
    Fast(process::onnode::Fast) => run(dir),
    /// Run a command on one node.
    Onnode(process::onnode::Onnode) => run(dir),
    /// Run a command on every node that is UP.
    Onall(process::onall::Onall) => run(dir),
    /// Run a command on every node of a class.
    Onclass(process::onall::Onclass) => run(dir),
    /// Start a bash that runs each command on the least loaded node.
    #[command(name = "bash-ll")]
    BashLl(process::bash_ll::BashLl) => run(dir),
    /// List the processes of all nodes as a tree.
    Ps(process::ps::Ps) => run(dir) only_prints,
    /// Watch the nodes and their processes, full-screen.
    Top(process::top::Top) => run(dir),
    /// Print the node on which a process runs.
    #[command(name = "where_pid", alias = "where-pid")]
    WherePid(process::where_pid::WherePid) => run("where_pid", dir) only_prints,
    /// The same as where_pid, under the name of OpenSSI's library.
    #[command(name = "node_pid", hide = true)]
    NodePid(process::where_pid::WherePid) => run("node_pid", dir) only_prints,
    /// Move a running process to another node.
    Migrate(process::migrate::Migrate) => run(dir),
    /// Save a process to a file, or run a command that is saved regularly and survives its node.
    Checkpoint(process::checkpoint::Checkpoint) => run(dir),
    /// Continue a process from its checkpoint.
    Restart(process::restart::Restart) => run(dir),
    /// Let the cluster move processes from busy nodes to idle ones.
    Loadlevel(process::loadlevel::Loadlevel) => run(dir),
    /// Run a command that sees this node's own /proc only.
    Localview(process::onnode::Localview) => run(dir),
    /// Run a command that sees the total CPUs, memory and load of the cluster.
    View(process::view::View) => run(dir),
    /// Run an MPI program (or any command) as a job of N ranks.
    Ssirun(Box<jobs::ssirun::Ssirun>) => run(dir),
    /// List your jobs on all nodes; root sees everyone's.
    Jobs(jobs::Jobs) => run(dir) only_prints,
    /// Submit, show, end or signal a job.
    #[command(subcommand)]
    Job(jobs::Job) => run(dir),
    /// Serve Maui's WIKI protocol, so that Maui schedules the batch queue.
    Wikid(jobs::wikid::Wikid) => run(dir),
    /// Use the queue through qsub, qstat and the like, or set up a real PBS.
    #[command(subcommand)]
    Pbs(jobs::pbs::Pbs) => run(dir) only_prints,
    /// Run a shell command line on a node, as rsh does; mpirun uses it.
    Rsh(jobs::rsh::Rsh) => run(dir),
    /// Keep programs running, whatever happens to them or their nodes.
    #[command(subcommand)]
    Service(services::Service) => run(dir) only_prints,
    /// Give the cluster IP addresses that outlive their node and level connections.
    #[command(subcommand)]
    Address(addresses::Address) => run(dir) only_prints,
    /// Make a node's directory usable on every node.
    #[command(subcommand)]
    Export(commands::exports::Export) => run(dir) only_prints,
    /// List, add or remove what every node mounts.
    Mounts(commands::exports::Mounts) => run(dir) only_prints,
    /// Show or switch the cluster's run level, a named set of services.
    Runlevel(services::Runlevel) => run(dir) only_prints,
    /// Register, list or remove services as OpenSSI's spawndaemon does.
    Spawndaemon(services::Spawndaemon) => run(dir) only_prints,
    /// List the services, under the name of OpenSSI's daemon.
    #[command(hide = true)]
    Keepalive(services::List) => run(dir) only_prints,
    /// Open a shell, or run a command, inside the cluster on one node.
    Shell(process::shell::Shell) => run(dir),
    /// Show, create, start or stop a cluster.
    Cluster(cluster::Cluster) => run(dir),
    /// Show a process's cluster rights, or run a command with fewer.
    Cap(process::cap::Cap) => run(),
    /// Show or set how many processes a user may have in the whole cluster.
    Limit(process::limit::Limit) => run(dir) only_prints,
    /// Show the time, CPU and memory used by finished commands.
    Usage(process::usage::Usage) => run(dir) only_prints,
    /// List or follow membership changes.
    Transitions(cluster::transitions::Transitions) => run(dir) only_prints,
    /// Create a join token and print the join command, or admit a diskless machine.
    Addnode(cluster::addnode::Addnode) => run(dir),
    /// Remove a node permanently.
    Rmnode(cluster::members::Rmnode) => run(dir),
    /// Join a machine to a cluster; start, stop, drain, name its node.
    #[command(subcommand)]
    Node(cluster::node::Node) => run(dir),
    /// One system tree for all nodes: install packages and add users once.
    #[command(subcommand)]
    Root(commands::root::Root) => run(dir) only_prints,
    /// One set of users and groups for all nodes, without a shared root.
    #[command(subcommand)]
    Accounts(commands::accounts::Accounts) => run(dir) only_prints,
    /// Compare the nodes' clocks, or configure chrony to synchronise them.
    #[command(subcommand)]
    Time(commands::time::Time) => run(dir) only_prints,
    /// Boot diskless nodes from the network.
    #[command(subcommand)]
    Netboot(commands::netboot::Netboot) => run(dir),
    /// The parallel filesystem: layouts and space.
    #[command(subcommand)]
    Fs(commands::fs::Fs) => run(dir) only_prints,
    /// Mirrored block devices with a local filesystem, in use on one node at a time.
    #[command(subcommand)]
    Volume(commands::volumes::Volume) => run(dir) only_prints,
    /// Mount the parallel filesystem on this host, for programs outside the cluster.
    Mount(commands::fs::mount::Mount) => run(dir),
    /// The helper that mount(8) runs for the type ssi.
    #[command(name = commands::fs::mount::HELPER, hide = true)]
    MountHelper(commands::fs::mount::MountHelperArgs) => run(dir),
    /// Share LVM volume groups between the nodes that see their disks.
    #[command(subcommand)]
    Lvm(commands::shared_disks::SharedDisk) => run(shared_disk::wire::Feature::Lvm, dir) only_prints,
    /// Let the nodes mount GFS2 from a shared disk.
    #[command(subcommand)]
    Gfs2(commands::shared_disks::SharedDisk) => run(shared_disk::wire::Feature::Gfs2, dir) only_prints,
    /// The fabric: links, rates, refused connections.
    #[command(subcommand)]
    Fabric(commands::fabric::Fabric) => run(dir) only_prints,
    /// Run a command under a cluster-wide lock, like flock(1).
    Lock(commands::locks::lock::Lock) => run(dir),
    /// List lock holders, waiters and deadlocks.
    Locks(commands::locks::Locks) => run(dir) only_prints,
    /// Check this machine and its connections to the other nodes, and suggest remedies.
    Doctor(commands::doctor::Doctor) => run(dir),
    /// Serve Prometheus metrics and a status page.
    Monitor(commands::monitor::Monitor) => run(dir),
    /// Check a configuration file.
    #[command(subcommand)]
    Config(commands::config::Config) => run() only_prints,
    /// Print the cluster's name.
    #[command(name = "cluster_name", hide = true)]
    ClusterName(openssi::ClusterName) => run(dir) only_prints,
    /// Print the numbers of the nodes that are UP.
    #[command(name = "cluster_membership", hide = true)]
    ClusterMembership(openssi::ClusterMembership) => run(dir) only_prints,
    /// Print the next transition of a node to or from UP.
    #[command(name = "cluster_transition", hide = true)]
    ClusterTransition(openssi::ClusterTransition) => run(dir) only_prints,
    /// Print any transition, in relation to another.
    #[command(name = "cluster_detailedtransition", hide = true)]
    ClusterDetailedtransition(openssi::ClusterDetailedtransition) => run(dir) only_prints,
    /// Print the number of this node.
    #[command(name = "clusternode_num", hide = true)]
    ClusternodeNum(openssi::ClusternodeNum) => run(dir) only_prints,
    /// Print whether a node is UP.
    #[command(name = "clusternode_avail", hide = true)]
    ClusternodeAvail(openssi::ClusternodeAvail) => run(dir) only_prints,
    /// Print information about a node.
    #[command(name = "clusternode_info", hide = true)]
    ClusternodeInfo(openssi::ClusternodeInfo) => run(dir) only_prints,
    /// Change the state of a node.
    #[command(name = "clusternode_setinfo", hide = true)]
    ClusternodeSetinfo(openssi::ClusternodeSetinfo) => run(dir),
    /// Write the man pages of every command and of libssi into a directory.
    Man(ManArgs) => run(),
    /// Print the completion script for a shell.
    Completion(CompletionArgs) => run() only_prints,
    /// (internal) Run a daemon of a node.
    #[command(hide = true)]
    Daemon(commands::daemon::Daemon) => run(dir),
    /// (internal) Run one node of a local cluster.
    #[command(hide = true)]
    LocalNode(commands::daemon::LocalNode) => run(),
}

// The subcommands that came after `CliCommand` was released, which therefore cannot have them.
#[derive(Debug, Subcommand)]
enum LaterCommand {
    /// Serve directories of the filesystem by NFS, to machines outside the cluster.
    #[command(subcommand)]
    Share(commands::shares::Share),
    /// Use the queue through sbatch, srun, squeue and the like.
    #[command(subcommand)]
    Slurm(Box<jobs::slurm::Slurm>),
}

/// Arguments of `ssi man`.
#[derive(Debug, Args)]
pub struct ManArgs {
    /// The output directory.
    directory: PathBuf,
}

/// Arguments of `ssi completion`.
#[derive(Debug, Args)]
pub struct CompletionArgs {
    /// The shell.
    shell: clap_complete::Shell,
}

/// The environment variable that stands in for `--dir`.
const DIR_VARIABLE: &str = "SSI_DIR";

fn all_commands() -> clap::Command {
    LaterCommand::augment_subcommands(Cli::command()).mut_subcommand("fs", LaterFs::augment_subcommands)
}

/// The clap definition, given the value of `SSI_DIR`. An empty value counts as unset.
fn definition(variable: Option<&OsStr>) -> clap::Command {
    let unset = variable.is_some_and(OsStr::is_empty);
    let command = examples::add(all_commands());
    if unset { command.mut_arg("dir", |dir| dir.env(None)) } else { command }
}

/// Exits the process on `--help` or a usage error.
fn parse(arguments: Vec<OsString>) -> clap::ArgMatches {
    let variable = std::env::var_os(DIR_VARIABLE);
    let definition = || definition(variable.as_deref());
    definition().try_get_matches_from(&arguments).unwrap_or_else(|error| {
        // Grouping the help takes time, so a command line that runs something does not wait for it.
        let error = groups::add(definition()).try_get_matches_from(&arguments).err().unwrap_or(error);
        let command = definition().ignore_errors(true).try_get_matches_from(arguments);
        let is_lock = command.is_ok_and(|matches| matches.subcommand_name() == Some("lock"));
        if error.use_stderr() && is_lock {
            // Exit as flock(1) does, because 2 could be the wrapped command's exit code.
            let _ = error.print();
            std::process::exit(commands::locks::lock::USAGE.into());
        }
        error.exit()
    })
}

/// Runs any command line, also one that [`Cli`] cannot hold.
#[doc(hidden)]
pub fn run(arguments: Vec<OsString>) -> CommandResult {
    if let Some(outcome) = jobs::slurm::print_version(&arguments) {
        return outcome;
    }
    let matches = parse(arguments);
    let later_fs = matches.subcommand().filter(|(name, inner)| {
        *name == "fs" && inner.subcommand_name().is_some_and(LaterFs::has_subcommand)
    });
    if later_fs.is_none() && !matches.subcommand_name().is_some_and(LaterCommand::has_subcommand) {
        return Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit()).run();
    }
    let dir = matches.get_one::<PathBuf>("dir").map(PathBuf::as_path);
    // `srun` must outlive a closed pipe to end its tasks.
    if matches.subcommand_name() != Some("slurm") {
        crate::sys::end_on_closed_pipe();
    }
    if let Some((_, inner)) = later_fs {
        return LaterFs::from_arg_matches(inner).unwrap_or_else(|error| error.exit()).run(dir);
    }
    match LaterCommand::from_arg_matches(&matches).unwrap_or_else(|error| error.exit()) {
        LaterCommand::Share(share) => share.run(dir),
        LaterCommand::Slurm(slurm) => slurm.run(dir),
    }
}

impl Cli {
    /// Parses the arguments. Exits the process on `--help` or a usage error.
    pub fn read(arguments: Vec<OsString>) -> Cli {
        Cli::from_arg_matches(&parse(arguments)).unwrap_or_else(|error| error.exit())
    }

    /// Runs the subcommand.
    pub fn run(self) -> CommandResult {
        if self.verb.only_prints() {
            crate::sys::end_on_closed_pipe();
        }
        restarts::prepare(&self.verb, self.dir.as_deref());
        self.verb.run(self.dir.as_deref())
    }
}

impl ManArgs {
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

impl CompletionArgs {
    fn run(self) -> CommandResult {
        // Buffered, because clap_complete panics on a write error.
        let mut out = Vec::new();
        clap_complete::generate(self.shell, &mut all_commands(), "ssi", &mut out);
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
        all_commands().debug_assert();
    }

    /// Each line of the file has a subcommand of release 0.1 (commit ad6680d) and its flags.
    #[test]
    fn the_released_commands_and_flags_exist() {
        let mut root = all_commands();
        root.build();
        for line in include_str!("cli/released.txt").lines() {
            let (flags, path): (Vec<_>, Vec<_>) = line.split(' ').partition(|word| word.starts_with('-'));
            let command = path.iter().try_fold(&root, |command, name| command.find_subcommand(name));
            let mut known = Vec::new();
            for argument in command.unwrap_or_else(|| panic!("{path:?} is gone")).get_arguments() {
                let long =
                    argument.get_long().into_iter().chain(argument.get_all_aliases().unwrap_or_default());
                let short = argument
                    .get_short()
                    .into_iter()
                    .chain(argument.get_all_short_aliases().unwrap_or_default());
                known.extend(
                    long.map(|name| format!("--{name}")).chain(short.map(|letter| format!("-{letter}"))),
                );
            }
            let gone: Vec<_> = flags.iter().filter(|flag| !known.iter().any(|own| own == *flag)).collect();
            assert!(gone.is_empty(), "{path:?} has lost {gone:?}");
        }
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
