//! `ssid`: membership, processes, load and the admin socket of one node.

use super::FuseFds;
use super::admin::handlers::{ControlHandler, sees_cluster};
use super::keys::key_rotation::KeyRotation;
use super::keys::keyed_endpoint::KeyedEndpoint;
use super::services::data_watch::DataDaemonMonitor;
use crate::config::{NodeConfig, StateDir};
use crate::daemon::admin::server;
use crate::error::{DaemonError, Error};
use crate::setup::bootstrap::row;
use base::{Incarnation, NodeId};
use fabric::Role;
use loadlevel::LoadLevel;
use membership::observers::{HeartbeatTargets, ObserverTimings};
use membership::{ExitReason, Membership, Timings};
use pm::procfs::ProcFs;
use service::Context;
use service::local::{Access, Registry, listen};
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Exit code that tells the supervisor to start a new incarnation, because this one was declared DOWN.
pub const EVICTED: i32 = 86;
/// Exit code that tells the supervisor that the node was removed from the cluster.
pub const REMOVED: i32 = 87;
/// Threads that read FUSE requests for /proc. A single one spins briefly after each reply; with more, the kernel would wake
/// another one anyway.
const PROC_THREADS: usize = 1;

/// The descriptors that ssi-init passes to the control daemon, in the order of `pm::wire::init`.
struct InitFds {
    listener: OwnedFd,
    fuse: FuseFds,
    procfs: OwnedFd,
    ledger: OwnedFd,
}

/// Runtime worker threads. The work is many short messages, and a second worker would be woken for each in vain. Disk I/O uses
/// the blocking pool; heartbeats, membership and locks have their own threads.
const WORKERS: usize = 1;

/// The nice value of `ssid`, added to a negative one of its supervisor. All cluster agreement passes through it, also while users keep every core busy.
const NICE: i32 = -10;

/// Runs until killed. `harmless_ms`: see [`membership::Node`].
///
/// # Errors
/// Start-up failed.
pub fn run(state: StateDir, harmless_ms: u64) -> Result<(), Error> {
    pm::sys::memory::share_heaps();
    crate::protection::daemon(NICE);
    super::run(
        state,
        c"ssid",
        |_| WORKERS,
        move |state, config, threads| serve(state, config, threads, harmless_ms),
    )
}

async fn serve(
    state: StateDir,
    config: NodeConfig,
    threads: fabric::IoThreads,
    harmless_ms: u64,
) -> Result<(), Error> {
    let started = Instant::now();
    super::reserve::adjust(&state);
    let (link, welcome, fds) = super::connect_init(&state, false).await?;
    let held = unpack_fds(fds)?;
    let gate = super::startup::Gate::new(&state, welcome.fuse_state.is_empty())?;
    let keyed_endpoint = KeyedEndpoint::start(&state, &config, Role::Control, &threads)?;
    let endpoint = keyed_endpoint.endpoint().clone();
    let heartbeats =
        UdpSocket::bind(config.control_address()).map_err(Error::step("listen for heartbeats"))?;
    let membership = Membership::start(
        membership::Config {
            local: membership::Node { harmless_ms, ..row(&config, Incarnation(welcome.incarnation)) },
            state_dir: state.0.clone(),
            key: *keyed_endpoint.ring().current.as_bytes(),
            cluster: config.cluster.clone(),
            timings: Timings { startup: Duration::from_secs(config.startup_s), ..Timings::default() },
            fencing: crate::config::fence_plan(&config.fence),
            on_thread_start: pm::sys::signal::set_realtime_priority,
        },
        endpoint.clone(),
        heartbeats,
    );
    let membership = membership?;
    service::task::spawn(exit_when_evicted(membership.clone(), config.node_id()));
    let (incarnation, lease, guarded) = (welcome.incarnation, membership.lease(), harmless_ms > 0);
    service::task::spawn(crate::supervisor::tell_lease(state.clone(), incarnation, lease, guarded));
    let copy = |fd: &OwnedFd| fd.try_clone().map_err(Error::step("duplicate a descriptor"));
    let (for_load, for_proc, for_queue) = (copy(&held.procfs)?, copy(&held.procfs)?, copy(&held.procfs)?);
    let (for_services, for_syncs) = (copy(&held.procfs)?, copy(&held.procfs)?);
    let load = LoadLevel::start(load_config(&config), endpoint.clone(), for_load, membership.watch());
    let processes = pm::Config {
        node: config.node_id(),
        regions: config.regions(),
        procfs: Some(held.procfs),
        listener: Some(held.listener),
        ledger: Some(held.ledger),
        accounts: Some(state.usage_file()),
    };
    let system_v = super::forwarder::system_v(&state, &config, welcome.fuse_state.is_empty())?;
    let traps = Some(super::sync_calls::handler(state.data_socket(), for_syncs, system_v.clone().handler()));
    let pm = pm::Pm::start_with(processes, endpoint.clone(), link, membership.watch(), traps)?;
    serve_proc(held.fuse, for_proc, &welcome.fuse_state, &pm)?;
    let incarnation = Incarnation(welcome.incarnation);
    service::task::spawn(update_heartbeat_targets(
        pm.clone(),
        membership.clone(),
        config.node_id(),
        incarnation,
    ));
    if welcome.version >= pm::wire::init::LEASE_VERSION {
        service::task::spawn(send_lease_to_init(pm.clone(), membership.clone()));
    }
    let migration = super::services::migration::start(&pm, &load, &membership, config.node_id());
    load.level(migration.clone());
    pm.follow_admission(membership.clone());
    pm.supply_pids(membership.clone());
    pm.share_limits(membership.clone(), &state.0);
    let locks = super::services::locks::start(&state, &endpoint, &membership)?;
    super::view::host_sync::start(&state, config.node_id(), membership.watch());
    let listener = listen(&state.admin_socket()).map_err(Error::step("open the admin socket"))?;
    let rekeying = KeyRotation::start(keyed_endpoint, &state, membership.clone(), pm.clone());
    let (views, local) = (membership.watch(), Registry::new(sees_cluster));
    let context = Context::new(
        endpoint.clone(),
        incarnation,
        views,
        membership.lease(),
        state.0.clone(),
        local.clone(),
    );
    crate::rails::publish(&config, membership.clone());
    let registry = launcher::registry::Registry::start(&context, load.clone())?;
    let cgroups = pm::cgroup::CgroupTree::of(&state.0);
    let queue = batch::Config {
        run_dir: state.run_dir(),
        registry,
        procfs: for_queue.into(),
        cgroups,
        has_job_cgroups: welcome.version >= pm::wire::init::JOB_CGROUP_VERSION,
        job_rules: pm.job_rules(),
        gpus: Vec::new(),
        reserved_cpus: config.reserved_cpus.clone(),
        membership: membership.clone(),
    };
    batch::Server::start_with_gpus(&context, queue, config.gpus.as_ref().map(|gpus| gpus.selection()))?;
    service::group::health::serve(&context)?;
    super::memlock::serve(&local)?;
    crate::rdma_details::serve(&local, &endpoint)?;
    let table = records::Table::start(&context)?;
    system_v.join(&context, locks, table.clone())?;
    let root = super::services::provision::start(&context, &config, table.clone(), membership.clone())?;
    super::services::shared_disks::start(&context, &state, &config, table.clone())?;
    address::start(&context, table.clone(), state.run_dir())?;
    let mounts = super::forwarder::start(&context, &config, table.clone(), membership.clone()).await?;
    service::task::spawn(gate.open(context.clone(), root, mounts));
    super::services::supervised::start(&context, &state, table, pm.clone(), for_services, welcome.version)?;
    local.register(pm::migrate::SERVICE, Access::Cluster, move |connection| {
        migration.clone().serve(connection)
    })?;
    let tasks = pm.clone();
    local.register("tasks", Access::Anyone, move |connection| {
        tasks.attach_client(connection.stream, connection.reader);
        std::future::ready(())
    })?;
    super::services::views::start(&context)?;
    super::services::lease::start(&context)?;
    super::services::timeouts::start(&context, membership.clone())?;
    super::services::pids::start(&context, pm.clone())?;
    DataDaemonMonitor::start(&context, membership.clone())?;
    service::task::spawn(crate::daemon::view::environment::maintain(state.run_dir(), membership.watch()));
    let node = config.node_id();
    let handler = ControlHandler {
        membership,
        pm: pm.clone(),
        load,
        endpoint,
        node,
        started,
        rekeying,
        state: state.clone(),
    };
    server::register(&local, Arc::new(handler))?;
    // Spawned, so that the worker thread that accepts a connection also serves it.
    let serving = service::task::spawn(local.run(listener));
    tokio::select! {
        ended = serving => ended.map_err(Error::from),
        // The node view has ended. Exit, so that the node no longer appears alive.
        () = pm.closed() => Err(DaemonError::InitEnded.into()),
    }
}

/// Unpacks the descriptors from ssi-init.
fn unpack_fds(mut fds: Vec<OwnedFd>) -> Result<InitFds, Error> {
    let journal = if fds.len() > 4 { fds.pop() } else { None };
    match <[OwnedFd; 4]>::try_from(fds) {
        Ok([listener, device, procfs, ledger]) => {
            Ok(InitFds { listener, fuse: FuseFds { device, journal }, procfs, ledger })
        }
        Err(fds) => Err(DaemonError::DescriptorCount { count: fds.len() }.into()),
    }
}

/// Serves the node view's /proc, from a new mount or where the previous daemon left off.
fn serve_proc(mount: FuseFds, procfs: OwnedFd, agreed: &[u8], pm: &pm::Handle) -> Result<(), Error> {
    let filesystem = ProcFs::new(procfs, pm.process_table(), tokio::runtime::Handle::current());
    let keep = pm.clone();
    let store = move |state| keep.keep_fuse_state(state);
    super::serve_fuse(mount, agreed, filesystem, (pm::procfs::session_config(), PROC_THREADS), store)
}

/// Keeps init's heartbeat targets in step with the membership view.
async fn update_heartbeat_targets(
    pm: pm::Handle,
    membership: membership::Handle,
    node: NodeId,
    incarnation: Incarnation,
) {
    let mut views = membership.watch();
    let mut told = None;
    loop {
        let view = views.borrow_and_update().clone();
        let aim =
            HeartbeatTargets::of(&view, node, incarnation, &Timings::default(), &ObserverTimings::default());
        let rows = aim.listeners.iter().filter_map(|listener| view.node(*listener));
        let addresses: Vec<SocketAddr> = rows.filter_map(membership::Node::control_addr).collect();
        let wanted = Some((addresses, aim.interval, aim.by_turns));
        if wanted != told {
            told = wanted;
            told.iter().for_each(|(to, interval, by_turns)| pm.watch_heartbeats(to, *interval, *by_turns));
        }
        if views.changed().await.is_err() {
            return;
        }
    }
}

/// Forwards the lease to init until membership ends.
async fn send_lease_to_init(pm: pm::Handle, membership: membership::Handle) {
    let is_sole_voter = || membership.view().voters.len() <= 1;
    super::services::lease::pass_to_init(membership.lease(), is_sole_voter, |until| pm.tell_lease(until))
        .await;
}

/// Exits as soon as the cluster evicts this incarnation. The supervisor starts a new one, unless the node was removed.
async fn exit_when_evicted(membership: membership::Handle, node: NodeId) {
    let code = match membership.ended().await {
        ExitReason::Evicted(view) if view.node(node).is_none() => {
            tracing::warn!(epoch = view.epoch, "this node was removed from cluster {}", view.cluster);
            REMOVED
        }
        ExitReason::Evicted(view) => {
            tracing::warn!(
                epoch = view.epoch,
                "this node was declared DOWN; restarting as a new incarnation"
            );
            EVICTED
        }
        ExitReason::Left => return,
        ExitReason::Failed(why) => {
            tracing::error!(%why, "membership failed");
            1
        }
    };
    super::log::exit(code);
}

/// The resources that this node offers to the cluster.
fn load_config(config: &NodeConfig) -> loadlevel::Config {
    let NodeConfig { cpus, memory_mib, speed, .. } = *config;
    loadlevel::Config { node: config.node_id(), cpus, memory_bytes: memory_mib << 20, speed }
}
