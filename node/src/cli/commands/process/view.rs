//! `ssi view`: runs a command that sees the CPUs and memory of the whole cluster, or of one node.

use super::onnode::{run_spec, spec, tasks};
use crate::cli::commands::{CommandResult, command_or_shell, node_or};
use crate::client::view;
use admin::SocketPaths;
use admin::wire::NodeState;
use clap::{Args, ValueEnum};
use std::ffi::OsString;
use std::path::Path;

/// Open a shell, or run a command, that sees the cluster as one machine.
#[derive(Debug, Args)]
#[command(
    after_help = "With `cluster`, programs that read /proc/stat, meminfo, loadavg, cpuinfo or uptime (free, top, \
        vmstat, lscpu) show totals over all nodes. So does nproc, through OMP_NUM_THREADS unless you set it. \
        Children see the same. Each process still runs on one node: beware of programs that start a thread \
        per CPU."
)]
pub struct View {
    /// Which CPUs, memory and load the command sees.
    #[arg(long, value_enum, default_value_t)]
    resources: ResourceScope,
    /// Make System V keys and new shared memory cluster-wide; ipcs and `ipcrm -a` then cover all nodes.
    #[arg(long)]
    ipc: bool,
    /// Name or number of the node to run on [default: the local node].
    #[arg(long, short)]
    node: Option<String>,
    /// The command and its arguments [default: $SHELL].
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<OsString>,
}

/// The values of `--resources`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum ResourceScope {
    /// Totals over all nodes.
    #[default]
    Cluster,
    /// This node only.
    Node,
}

const THREADS: &[u8] = b"OMP_NUM_THREADS=";

impl View {
    /// Runs the command with our terminal or pipes.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        let (table, local) = view(&sockets)?;
        let node = node_or(local, &table, self.node.as_deref())?;
        if self.ipc {
            let step = "use cluster-wide keys, for which `ulimit -Hm` must be unlimited";
            pm::system_v::use_cluster_keys().map_err(crate::Error::step(step))?;
        }
        let mut spec = spec(&sockets, command_or_shell(self.command))?;
        spec.limits.extend(self.ipc.then(pm::system_v::opt_in));
        let up = table.nodes.iter().filter(|node| node.state() == NodeState::Up);
        let cpus: u32 = up.map(|node| node.cpus).sum();
        let threads = [THREADS, cpus.to_string().as_bytes()].concat();
        if self.resources == ResourceScope::Node {
            // Drop the value that an enclosing `ssi view` has set.
            spec.env.retain(|variable| *variable != threads);
        } else {
            spec.cluster_resources = true;
            if !spec.env.iter().any(|variable| variable.starts_with(THREADS)) {
                spec.env.push(threads.into());
            }
        }
        super::batch_job::include(&sockets, &[base::NodeId(node)], &mut spec)?;
        run_spec("ssi view", tasks(&sockets)?, (node, &table.name_of(node)), spec, false)
    }
}
