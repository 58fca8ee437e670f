//! `ssid --data`: the filesystem's servers and client of one node.

use super::admin::handlers::DataHandler;
use super::keys::keyed_endpoint::KeyedEndpoint;
use super::services::data_watch;
use super::services::pids::ViewProcesses;
use super::{FuseFds, io_threads};
use crate::config::{NodeConfig, StateDir};
use crate::daemon::admin::server;
use crate::error::{DaemonError, Error};
use base::{Incarnation, NodeId};
use fabric::{IoThreads, Peer, Role};
use lustre_like_fs::local::{self, LocalFileService};
use membership::View;
use pm::wire::init::Request;
use service::local::{Access, Registry, listen};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Worker threads at most, unless there are more I/O threads. Half of the cores are used, to leave the rest to the
/// programs that do the I/O.
const WORKERS_MAX: u32 = 16;
/// For this many workers, one more thread reads the mount's requests when they queue up.
const WORKERS_PER_READER: usize = 2;
/// The default of `buffer_mib` grows by this much for each worker, since more cores have more transfers under way.
const BUFFER_MIB_PER_WORKER: usize = 32;
/// Each disk has buffers of its own. With this much, several large writes can be on their way to it.
const BUFFER_MIB_PER_DISK: usize = 96;
/// The metadata's cache takes this part of the node's memory by default, and the leader's lock table another.
const METADATA_CACHE_DIVISOR: usize = 16;
/// Programs on all nodes wait for this daemon. It ranks below `ssid`, whose heartbeats must not wait for a transfer.
const NICE: i32 = -5;
/// The daemon reads further ahead of a stream itself, but this also bounds what the kernel reads around a page fault.
const READ_AHEAD_KIB: &str = "4096";
/// Time to let the reply to `ssi fs replace` go out before exiting.
const REPLY_TIME: Duration = Duration::from_millis(300);

/// Runs the data daemon until it is killed.
///
/// # Errors
/// Start-up failed.
pub fn run(state: StateDir) -> Result<(), Error> {
    // Before any thread starts. `ssi doctor` reports a lack of the capability.
    let _ = volume::become_io_flusher();
    crate::protection::daemon(NICE);
    let workers_min = (crate::config::default_cpus() / 2).clamp(1, WORKERS_MAX) as usize;
    super::run(state, c"ssid-data", |threads| threads.count.max(workers_min), serve)
}

fn workers() -> usize {
    tokio::runtime::Handle::current().metrics().num_workers()
}

async fn serve(state: StateDir, config: NodeConfig, threads: IoThreads) -> Result<(), Error> {
    let started = Instant::now();
    let (link, welcome, fds) = super::connect_init(&state, true).await?;
    if fuse::NegotiatedParams::from_bytes(&welcome.fuse_state)
        .is_ok_and(|agreed| !lustre_like_fs::mount::can_serve(&agreed))
    {
        data_watch::send_one_heartbeat(&state.admin_socket()).await;
        return Err(DaemonError::OldMount.into());
    }
    let keyed_endpoint = KeyedEndpoint::start(&state, &config, Role::Data, &threads)?;
    tracing::info!(io_threads = threads.count, is_bound = threads.cpus.is_some(), "threads for bulk data");
    let endpoint = keyed_endpoint.endpoint().clone();
    service::task::spawn(data_watch::send_heartbeats(state.admin_socket()));
    let table = membership::saved_table(&state.0)?;
    let view = table.view().clone();
    let control = Peer { node: config.node_id(), role: Role::Control };
    endpoint.set_address(control, config.control_address());
    let views = membership::follow_transitions(endpoint.clone(), control, table).watch();
    let servers = server_config(&state, &config, &view);
    let incarnation = Incarnation(welcome.incarnation);
    let mut options = lustre_like_fs::Options::default();
    options.storage = config.storage.unwrap_or(true);
    let needed_mib = (workers() * BUFFER_MIB_PER_WORKER).max(config.ost_dirs.len() * BUFFER_MIB_PER_DISK);
    options.buffer_mib = config.buffer_mib.unwrap_or(options.buffer_mib.max(needed_mib));
    if threads.count > 1 {
        options.buffer_mib -= threads.count * io_threads::LINK_MIB;
    }
    options.io_threads = threads.count;
    if state.load_all()?.1.cipher == crate::config::CipherChoice::AesGcm {
        options.cipher = fabric::payload::Cipher::AesGcm;
    }
    options.cache_mib = config.cache_mib.unwrap_or(options.cache_mib);
    options.metadata_cache_mib = config
        .metadata_cache_mib
        .unwrap_or(options.metadata_cache_mib.max(config.memory_mib as usize / METADATA_CACHE_DIVISOR));
    options.lock_table_mib = options.lock_table_mib.max(config.memory_mib as usize / METADATA_CACHE_DIVISOR);
    (options.ost_dirs, options.shares_machine) = (config.ost_dirs.clone(), state.is_local());
    options.drop_behind = config.drop_behind.unwrap_or(options.drop_behind);
    options.io_timeout = Duration::ZERO;
    options.store_registry = Some(state.stores_file());
    options.incarnation = Some(incarnation);
    let (lessor, lease) = membership::Lease::new();
    service::task::spawn(super::services::lease::follow(state.admin_socket(), lessor));
    options.lease = Some(lease.clone());
    let servers =
        lustre_like_fs::Servers::start_with(servers, options.clone(), endpoint.clone(), views.clone());
    let servers = servers.await?;
    let client = lustre_like_fs::Client::with_options(endpoint, incarnation, views.clone(), &options);
    let client = client.under(lease);
    let mut fds = fds.into_iter();
    let mount = fds.next().map(|device| FuseFds { device, journal: fds.next() });
    let mount = mount
        .map(|mount| serve_mount(&state, &config, mount, &welcome.fuse_state, &client, link))
        .transpose()?;
    if mount.is_none() {
        // A mount does this itself, after it has taken over the journal.
        service::task::spawn(client.clone().close_abandoned_handles());
    }
    let listener = listen(&state.data_socket()).map_err(Error::step("open the data socket"))?;
    let files = Arc::new(LocalFileService { node: config.node_id(), started, client, servers, mount });
    service::task::spawn(restart_when_replaced(files.clone()));
    let registry = Registry::new(super::admin::handlers::sees_cluster);
    crate::path_test::serve(&registry, keyed_endpoint.endpoint(), &config)?;
    crate::rdma_details::serve(&registry, keyed_endpoint.endpoint())?;
    crate::utilisation::serve(&registry, &state, &config)?;
    server::register(&registry, Arc::new(DataHandler { files: files.clone(), keyed_endpoint, started }))?;
    share::daemon::serve(&registry, files.client.clone(), &config.mount)?;
    volume::catalog::serve(&registry, files.client.clone(), views, &config.mount)?;
    registry
        .register(local::SERVICE, Access::Anyone, move |connection| serve_files(files.clone(), connection))?;
    registry.run(listener).await;
    Ok(())
}

async fn serve_files(files: Arc<LocalFileService>, connection: service::local::Connection) {
    match pm::sys::socket::peer_groups(&connection.stream) {
        Ok(groups) => files.serve_in_groups(connection, groups).await,
        Err(error) => tracing::warn!(%error, "cannot read the groups of a client"),
    }
}

/// Exits after `ssi fs replace`, so that the supervisor restarts this daemon: stores are created only at start-up. Buffered changes
/// stay in the journal.
async fn restart_when_replaced(files: Arc<LocalFileService>) {
    files.servers.replaced().await;
    tracing::info!("restarting to create empty stores in place of the lost ones");
    tokio::time::sleep(REPLY_TIME).await;
    super::log::exit(0)
}

fn server_config(state: &StateDir, config: &NodeConfig, view: &View) -> lustre_like_fs::Config {
    lustre_like_fs::Config {
        node: config.node_id(),
        mds: NodeId(view.mds),
        mdt_dir: state.mdt_dir(config),
        ost_dir: state.ost_dir(config),
    }
}

/// Takes over the mount at /ssi, new or from the previous daemon.
fn serve_mount(
    state: &StateDir,
    config: &NodeConfig,
    mount: FuseFds,
    agreed: &[u8],
    client: &lustre_like_fs::Client,
    link: pm::link::Link,
) -> Result<Arc<lustre_like_fs::mount::Mount>, Error> {
    let link = Mutex::new(link);
    let store = move |state| {
        let sent = link.lock().expect("nobody panics with it").send(Request::FuseState(state));
        if let Err(error) = sent {
            tracing::error!(%error, "ssi-init did not store the FUSE parameters of /ssi: a restarted daemon will lack them");
        }
    };
    let init = super::init_pid(state).map_err(Error::step("find ssi-init"))?;
    let relays = ipc::RelayClient::new(config.node_id(), &state.0, state.admin_socket());
    let processes = Arc::new(ViewProcesses {
        init,
        admin_socket: state.admin_socket(),
        mount: config.mount.clone(),
        relays,
    });
    let runtime = tokio::runtime::Handle::current();
    let filesystem =
        Arc::new(lustre_like_fs::mount::Mount::with_processes(client.clone(), runtime, processes));
    let device = mount.device.try_clone().map_err(Error::step("duplicate the FUSE device"))?;
    let session = mount.adopt(agreed, filesystem.clone(), lustre_like_fs::fuse_config(), store)?;
    service::task::spawn(raise_read_ahead(filesystem.clone(), init, config.mount.clone()));
    let (served, session) = (filesystem.clone(), Arc::new(session));
    for _ in 0..workers().div_ceil(WORKERS_PER_READER) {
        let (mount, session) = (filesystem.clone(), session.clone());
        let device = device.try_clone().map_err(Error::step("duplicate the FUSE device"))?;
        let assist = move || super::exit_with_mount(mount.assist(&session, device));
        let thread = std::thread::Builder::new().name("fuse-reader".into());
        thread.spawn(assist).map_err(Error::step("start a reader of the FUSE device"))?;
    }
    service::task::spawn(async move { super::exit_with_mount(served.serve(&session, device).await) });
    Ok(filesystem)
}

/// Raises the mount's read-ahead, since the kernel's default of 128 KiB costs a request for each such piece. Needs
/// root.
async fn raise_read_ahead(
    mount: Arc<lustre_like_fs::mount::Mount>,
    init: rustix::process::Pid,
    point: PathBuf,
) {
    mount.in_use().await;
    if let Some(device) =
        crate::supervisor::fuse_connection::device_at(format!("/proc/{init}").as_ref(), &point)
        && let Err(error) = std::fs::write(format!("/sys/class/bdi/{device}/read_ahead_kb"), READ_AHEAD_KIB)
    {
        tracing::debug!(%error, "the filesystem keeps the kernel's default read-ahead");
    }
}
