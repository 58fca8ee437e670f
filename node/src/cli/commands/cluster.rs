//! `ssi cluster`: creates a cluster, starts and stops a local one, and shows or changes its key, voters and timeouts.
//! The submodules also hold the commands that list, add, drain and remove nodes.

pub mod addnode;
pub mod drain;
mod ipc_keys;
pub mod members;
pub mod node;
pub mod nodes;
mod recover;
mod rekey;
mod status;
mod stop;
mod timeouts;
pub mod transitions;

#[doc(hidden)]
pub use crate::compat::commands_cluster::*;

use super::CommandResult;
use crate::config::{self, NodeConfig, StateDir};
use crate::error::SetupError;
use crate::local::{self, LocalConfig, local_init};
use crate::setup::create;
use crate::setup::doctor::{self, CheckStatus, host};
use crate::{Error, say};
use clap::{Args, Subcommand};
use membership::Timeouts;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// Show, create, start or stop a cluster.
#[derive(Debug, Args)]
pub struct Cluster {
    /// What to do [default: status].
    #[command(subcommand)]
    command: Option<ClusterCommand>,
}

/// The subcommands of `ssi cluster`.
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Show the cluster's name, epoch, master, voters and quorum.
    Status(status::Status),
    /// Show the Raft voters, set their number, or replace one.
    Voters(status::Voters),
    /// Show or set the cluster size above which nodes monitor one another instead of the master.
    Watching(status::WatchingCommand),
    /// Show or change the failure timeout, the lease and the I/O timeout.
    Timeouts(timeouts::TimeoutsCommand),
    /// Show or set whether System V keys are per node or cluster-wide.
    IpcKeys(ipc_keys::IpcKeysCommand),
    /// Make a new cluster with this machine as node 1 (start it with `ssi node start`).
    Init(Init),
    /// Start a local cluster: N nodes on this machine, each in its own network namespace. Returns when all are UP.
    Up(Up),
    /// Stop the local cluster and keep its files. Its services stop first, and then its volumes are written.
    Stop,
    /// Start a stopped local cluster again, with its files and settings.
    Start,
    /// End the local cluster and delete it, including all files in /ssi.
    Down,
    /// Change the cluster's key on every node while it runs; also completes a change that was interrupted.
    Rekey(rekey::Rekey),
    /// Restart a cluster that has lost its majority for good, or whose addresses have all changed.
    Recover(recover::Recover),
}

/// The options that configure this machine's node, for `cluster init` and `node join`.
#[derive(Clone, Debug, Args)]
pub struct NodeOptions {
    /// The address at which other nodes reach this machine.
    #[arg(long)]
    pub address: IpAddr,
    /// Port of ssid; ssid --data takes the next one.
    #[arg(long, default_value_t = config::PORT)]
    pub port: u16,
    /// The node's name [default: the host name].
    #[arg(long)]
    pub name: Option<String>,
    /// Cores to give to the cluster [default: all].
    #[arg(long)]
    pub cpus: Option<u32>,
    /// Memory to give to the cluster, MiB [default: all].
    #[arg(long)]
    pub memory_mib: Option<u64>,
    /// Relative speed of a core; 100 is the reference.
    #[arg(long, default_value_t = 100)]
    pub speed: u32,
    /// Store no file data on this machine, as on a login or diskless node.
    #[arg(long)]
    pub no_storage: bool,
    /// An additional address of this machine on another network; may be repeated.
    #[arg(long = "rail", value_name = "ADDRESS")]
    pub rails: Vec<IpAddr>,
    /// RDMA port for --address; repeat it for each --rail [default: found from the addresses].
    #[arg(long = "rdma-device", value_name = "DEVICE[:PORT]")]
    pub rdma_devices: Vec<String>,
    /// How links to other nodes are protected.
    #[arg(long, value_enum, default_value_t)]
    pub security: config::Security,
    /// Send encrypted traffic over TCP, even where both nodes have an RDMA port.
    #[arg(long)]
    pub no_encrypted_rdma: bool,
    /// Self-fence with this watchdog device, which resets the machine if it hangs after losing its lease. No other
    /// program may use the device.
    #[arg(long, value_name = "DEVICE", value_hint = clap::ValueHint::FilePath)]
    pub watchdog: Option<PathBuf>,
}

/// Arguments of `ssi cluster init`.
#[derive(Debug, Args)]
pub struct Init {
    /// The cluster's name.
    #[arg(long, default_value = "ssi")]
    cluster: String,
    /// Pids per node: a power of two.
    #[arg(long, default_value_t = config::PID_REGION)]
    pid_region: u32,
    #[command(flatten)]
    machine: NodeOptions,
    #[command(flatten)]
    timeouts: crate::setup::TimeoutFlags,
}

/// Arguments of `ssi cluster up`.
#[derive(Debug, Args)]
pub struct Up {
    /// Number of nodes.
    #[arg(long, short, default_value_t = 3)]
    nodes: u32,
    /// Pids per node: a power of two.
    #[arg(long, default_value_t = config::PID_REGION)]
    pid_region: u32,
    /// Cores that each node advertises [default: all of this machine's].
    #[arg(long)]
    cpus: Option<u32>,
    /// Make up this many GPUs on each node, for trying the batch queue. They are device files without a driver.
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u32).range(..=64))]
    gpus: u32,
    /// Give each node this many object stores, as if it had so many disks.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    disks: u32,
    /// Keep each object store in memory, limited to this many MiB [default: on disk].
    #[arg(long)]
    ost_mib: Option<u64>,
    /// Use the network between nodes instead of shared memory.
    #[arg(long)]
    no_shm: bool,
    /// How TCP connections between the nodes are protected.
    #[arg(long, value_enum, default_value_t)]
    security: config::Security,
    /// Stay in the foreground; stop the cluster at the end of standard input, on ^C, or when killed.
    #[arg(long)]
    foreground: bool,
    #[command(flatten)]
    timeouts: crate::setup::TimeoutFlags,
}

impl NodeOptions {
    /// Refuses addresses that no machine can have, and warns of what would keep a node from starting here.
    /// `needs_address`: the addresses must be configured already.
    pub(super) fn check(&self, needs_address: bool) -> Result<(), Error> {
        for &address in [self.address].iter().chain(&self.rails) {
            let finding = host::address(address);
            if finding.status == CheckStatus::Failed && (needs_address || !host::is_unicast(address)) {
                return Err(SetupError::Address(finding.line()).into());
            }
            doctor::warn(&[finding]);
        }
        doctor::warn(&host::essentials());
        Ok(())
    }

    /// The configuration of this machine as node `id` of `cluster`.
    pub fn config(&self, cluster: &str, id: u32, pid_region: u32) -> NodeConfig {
        let host = || rustix::system::uname().nodename().to_string_lossy().into_owned();
        NodeConfig {
            cluster: cluster.into(),
            id,
            name: self.name.clone().unwrap_or_else(host),
            address: self.address,
            port: self.port,
            pid_region,
            cpus: self.cpus.unwrap_or_else(config::default_cpus),
            memory_mib: self.memory_mib.unwrap_or_else(config::default_memory),
            gpus: None,
            speed: self.speed,
            mount: "/ssi".into(),
            ost_dir: None,
            ost_dirs: Vec::new(),
            metadata_cache_mib: None,
            reserved_cpus: Vec::new(),
            mdt_dir: None,
            storage: self.no_storage.then_some(false),
            buffer_mib: None,
            cache_mib: None,
            drop_behind: None,
            rails: self.rails.clone(),
            security: self.security,
            encrypted_rdma: !self.no_encrypted_rdma,
            providers: config::all_providers(),
            shm_dir: None,
            rdma: config::RdmaConfig { devices: self.rdma_devices.clone(), ..Default::default() },
            watchdog: self.watchdog.clone().map(config::WatchdogConfig::new),
            fence: Vec::new(),
            startup_s: crate::config::default_startup(),
            setuid_stub: None,
        }
    }
}

/// Points out an unused watchdog device. It is never enabled by default, because it resets the machine.
///
/// # Errors
/// Standard output cannot be written.
pub fn note_unused_watchdog(machine: &NodeOptions) -> Result<(), Error> {
    const DEVICE: &str = "/dev/watchdog";
    if machine.watchdog.is_none() && Path::new(DEVICE).exists() {
        say!(
            "this machine has a watchdog device: use `--watchdog {DEVICE}`, or [watchdog] in node.toml, to enable self-fencing"
        )?;
    }
    Ok(())
}

impl Cluster {
    /// Runs the subcommand.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        match self.command.unwrap_or_else(|| ClusterCommand::Status(status::Status::default())) {
            ClusterCommand::Status(status) => status.run(dir),
            ClusterCommand::Voters(voters) => voters.run(dir),
            ClusterCommand::Watching(watching) => watching.run(dir),
            ClusterCommand::Timeouts(timeouts) => timeouts.run(dir),
            ClusterCommand::IpcKeys(keys) => keys.run(dir),
            ClusterCommand::Init(init) => {
                let state = StateDir::chosen(dir)?;
                init.machine.check(false)?;
                let timeouts = init.timeouts.over(Timeouts::TOLERANT)?;
                create(&state, &init.machine.config(&init.cluster, 1, init.pid_region), timeouts)?;
                say!("cluster {} is made; its key is {}", init.cluster, state.key_file().display())?;
                note_unused_watchdog(&init.machine)?;
                say!("start node 1:      ssi node start --dir {}", state.0.display())?;
                say!(
                    "join a machine:    ssi addnode --dir {}   prints the command for it, once node 1 runs",
                    state.0.display()
                )?;
                Ok(0)
            }
            ClusterCommand::Rekey(rekey) => rekey.run(dir),
            ClusterCommand::Recover(recover) => recover.run(dir),
            ClusterCommand::Up(up) => up.run(local_dir(dir)?),
            ClusterCommand::Stop => {
                let dir = local_dir(dir)?;
                local_init::stop(&dir)?;
                say!(
                    "the cluster is stopped and keeps its files; start it: ssi cluster start --dir {}",
                    dir.display()
                )?;
                Ok(0)
            }
            ClusterCommand::Start => {
                let dir = local_dir(dir)?;
                let nodes = local_init::start(&dir)?;
                say!("{nodes} nodes are UP in {}", dir.display())?;
                Ok(0)
            }
            ClusterCommand::Down => {
                let dir = local_dir(dir)?;
                let size = crate::units::format_bytes(local::stored_bytes(&dir));
                local_init::down(&dir)?;
                say!("the cluster in {} has ended; removed {size} of files and state", dir.display())?;
                Ok(0)
            }
        }
    }
}

fn local_dir(dir: Option<&Path>) -> Result<PathBuf, Error> {
    let dir = dir.map_or_else(local::default_dir, Path::to_path_buf);
    std::path::absolute(dir).map_err(Error::step("find the working directory"))
}

impl Up {
    fn run(self, dir: PathBuf) -> CommandResult {
        let plan = LocalConfig {
            dir: dir.clone(),
            nodes: self.nodes,
            pid_region: self.pid_region,
            cpus: self.cpus.unwrap_or_else(config::default_cpus),
            gpus: self.gpus,
            disks: self.disks,
            ost_bytes: self.ost_mib.unwrap_or(0) << 20,
            shm: !self.no_shm,
            timeouts: self.timeouts,
            security: self.security,
        };
        let guard = local_init::up(&plan, self.foreground)?;
        if plan.ost_bytes == 0
            && rustix::fs::statfs(&dir).is_ok_and(|found| found.f_type == libc::TMPFS_MAGIC)
        {
            crate::note!(
                "ssi: warning: {} is on a tmpfs, so the cluster's files take memory and end with a reboot; \
                 to keep them, give a --dir on a disk",
                dir.display()
            );
        }
        say!("{} nodes are UP in {}", self.nodes, dir.display())?;
        if !self.foreground {
            say!(
                "enter it:  ssi shell --node 1 --dir {0}\nend it:    ssi cluster down --dir {0}",
                dir.display()
            )?;
            return Ok(0);
        }
        wait_for_the_end()?;
        drop(guard);
        // Dropping the guard makes ssi-local shut down by itself. Wait until it has.
        if !local::is_kept(&dir) {
            let _ = local_init::down(&dir);
        }
        Ok(0)
    }
}

/// Returns at the end of standard input, or on SIGINT, SIGTERM or SIGHUP.
fn wait_for_the_end() -> Result<(), Error> {
    use rustix::event::{PollFd, PollFlags, poll};
    let signals = crate::sys::SignalFd::block(&[libc::SIGINT, libc::SIGTERM, libc::SIGHUP])
        .map_err(Error::step("block signals"))?;
    let stdin = std::io::stdin();
    let mut buffer = [0; 256];
    loop {
        let mut fds = [PollFd::new(&signals, PollFlags::IN), PollFd::new(&stdin, PollFlags::IN)];
        let _ = poll(&mut fds, None);
        let readable = !fds[1].revents().is_empty();
        if signals.take().is_some() || (readable && rustix::io::read(&stdin, &mut buffer).unwrap_or(0) == 0) {
            return Ok(());
        }
    }
}
