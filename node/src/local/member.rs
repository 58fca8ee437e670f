//! One node of a local cluster: configures its network, joins the cluster and becomes its supervisor.

use super::{LocalConfig, network, node_name};
use crate::config::{GpuConfig, NodeConfig, Provider, all_providers};
use crate::error::Error;
use crate::supervisor::Supervisor;
use rustix::event::{Timespec, poll};
use rustix::fs::{CWD, FileType, Mode};
use std::io::Read;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Up to this many nodes join one by one, as machines do. Each join is a transition that all earlier nodes apply.
const JOINED_NODES_MAX: u32 = 8;
/// In a cluster larger than this, the first nodes get more of the processor.
pub(super) const CROWDED_NODES: u32 = 32;
pub(super) const FAVOURED_NODES: u32 = 5;
const FAVOURED_NICE: i32 = -10;
/// Timeout for becoming a member, plus an allowance for each earlier node.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
const JOIN_TIMEOUT_PER_NODE: Duration = Duration::from_secs(2);
/// A join takes at least this long.
const JOIN_TIME_MIN: Duration = Duration::from_millis(5);
/// The major number of made-up GPUs. It is reserved for local use, so no driver has it and an open fails with ENXIO.
const GPU_MAJOR: u32 = 60;

/// Implements `ssi local-node`: waits for the network interface, joins, and runs the supervisor.
///
/// # Errors
/// A step failed; ssi-local shows the log.
pub fn run(plan: &LocalConfig, k: u32) -> Result<(), Error> {
    let mut go = [0; 2];
    std::io::stdin().read_exact(&mut go).map_err(Error::step("wait for the network"))?;
    network::set_address(k)?;
    network::add_neighbours(k, plan.nodes)?;
    if plan.nodes > CROWDED_NODES && k <= FAVOURED_NODES {
        // The first nodes lead the Raft groups and serve all others. With only an equal share of the cores they would lose one
        // election after another. A session has a share of its own where the kernel groups by session; nice needs privilege.
        crate::sys::new_session();
        let _ = rustix::process::nice(FAVOURED_NICE);
        let _ = std::fs::write("/proc/self/autogroup", FAVOURED_NICE.to_string());
    }
    let state = plan.state(k);
    if state.config_file().exists() {
        return Supervisor::new(state)?.run();
    }
    make_gpus(plan, k).map_err(Error::step("make the device files of the GPUs"))?;
    let config = node_config(plan, k);
    if plan.nodes > JOINED_NODES_MAX {
        let first = plan.state(1);
        crate::setup::become_founder(&state, &config, &membership::saved_view(&first.0)?, &first.key()?)?;
    } else if k == 1 {
        crate::setup::create(&state, &config, plan.timeouts.over(membership::Timeouts::FAST)?)?;
    } else {
        let seed = std::net::SocketAddr::new(network::address(1), crate::config::PORT);
        let key = wait_for_turn(plan, k)?;
        crate::setup::become_member(&state, config, seed, &key, JOIN_TIMEOUT)?;
    }
    Supervisor::new(state)?.run()
}

/// For a new cluster too large to grow by joins, creates node 1 with all nodes in its table.
pub(super) fn found(plan: &LocalConfig) -> Result<(), Error> {
    let first = plan.state(1);
    if plan.nodes <= JOINED_NODES_MAX || first.config_file().exists() {
        return Ok(());
    }
    (1..=plan.nodes)
        .try_for_each(|k| make_gpus(plan, k))
        .map_err(Error::step("make the device files of the GPUs"))?;
    crate::setup::create(&first, &node_config(plan, 1), plan.timeouts.over(membership::Timeouts::FAST)?)?;
    let row = |k| crate::setup::bootstrap::row(&node_config(plan, k), base::Incarnation(0));
    membership::add_founders(&first.0, &(2..=plan.nodes).map(row).collect::<Vec<_>>())?;
    Ok(())
}

fn gpu_paths(plan: &LocalConfig, k: u32) -> Vec<PathBuf> {
    (0..plan.gpus).map(|index| plan.state(k).0.join(format!("gpu{index}"))).collect()
}

fn make_gpus(plan: &LocalConfig, k: u32) -> std::io::Result<()> {
    for (minor, path) in (0..).zip(gpu_paths(plan, k)).filter(|(_, path)| !path.exists()) {
        std::fs::create_dir_all(plan.state(k).0)?;
        rustix::fs::mknodat(
            CWD,
            &path,
            FileType::CharacterDevice,
            Mode::empty(),
            rustix::fs::makedev(GPU_MAJOR, minor),
        )?;
        rustix::fs::chmod(&path, Mode::from_raw_mode(0o666))?;
    }
    Ok(())
}

fn node_config(plan: &LocalConfig, k: u32) -> NodeConfig {
    NodeConfig {
        cluster: "local".into(),
        id: k,
        name: node_name(k),
        address: network::address(k),
        port: crate::config::PORT,
        pid_region: plan.pid_region,
        cpus: plan.cpus,
        memory_mib: crate::config::default_memory() / u64::from(plan.nodes),
        gpus: (plan.gpus > 0).then(|| GpuConfig::Devices(gpu_paths(plan, k))),
        speed: 100,
        mount: "/ssi".into(),
        ost_dir: None,
        ost_dirs: if plan.disks > 1 { plan.store_dirs(&plan.state(k)) } else { Vec::new() },
        metadata_cache_mib: None,
        reserved_cpus: Vec::new(),
        mdt_dir: None,
        storage: None,
        buffer_mib: None,
        cache_mib: None,
        drop_behind: None,
        rails: Vec::new(),
        security: plan.security,
        encrypted_rdma: false,
        providers: all_providers()
            .into_iter()
            .filter(|provider| plan.shm || *provider != Provider::Shm)
            .collect(),
        shm_dir: None,
        rdma: crate::config::RdmaConfig::default(),
        watchdog: None,
        fence: Vec::new(),
        startup_s: crate::config::default_startup(),
        setuid_stub: None,
    }
}

/// Waits until node `k - 1` is a member, so that node numbers match names. Returns the cluster key.
fn wait_for_turn(plan: &LocalConfig, k: u32) -> Result<fabric::ClusterKey, Error> {
    let until = Instant::now() + JOIN_TIMEOUT + JOIN_TIMEOUT_PER_NODE * k;
    let mut joining = 1;
    loop {
        match plan.state(k - 1).load().and_then(|_| plan.state(1).key()) {
            Ok(key) => return Ok(key),
            Err(error) if Instant::now() > until => return Err(error),
            Err(_) => {
                joining =
                    (joining..k).find(|other| !plan.state(*other).config_file().exists()).unwrap_or(k - 1);
                let pause = Timespec::try_from(JOIN_TIME_MIN * (k - joining)).unwrap_or_default();
                let _ = poll(&mut [], Some(&pause));
            }
        }
    }
}
