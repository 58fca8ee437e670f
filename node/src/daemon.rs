//! The daemons of a node: `ssid` ([`control`]) and `ssid --data` ([`data`]), and how ssi-init is set up for them.

pub mod admin;
pub mod control;
pub mod data;
mod forwarded_syncs;
#[doc(hidden)]
pub mod forwarder;
mod io_threads;
mod keys;
mod log;
pub(crate) mod memlock;
pub(crate) mod reserve;
pub(crate) mod services;
mod startup;
mod sync_calls;
pub(crate) mod view;

use crate::config::{NodeConfig, StateDir};
use crate::error::{DaemonError, Error};
use base::codec::ServiceHello;
use base::{Incarnation, encode_frame};
use fabric::IoThreads;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::ffi::CStr;
use std::fs::File;
use std::future::Future;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;

#[doc(hidden)]
pub use crate::compat::daemon::*;

/// How long a daemon waits for ssi-init to open its socket.
const INIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a daemon until it is killed: sets its name, starts its log, loads its configuration and builds a runtime with `workers`
/// threads.
///
/// # Errors
/// Start-up failed.
fn run<F>(
    state: StateDir,
    name: &CStr,
    workers: impl FnOnce(&IoThreads) -> usize,
    serve: impl FnOnce(StateDir, NodeConfig, IoThreads) -> F,
) -> Result<(), Error>
where
    F: Future<Output = Result<(), Error>>,
{
    crate::sys::set_name(name);
    raise_limit();
    log::start().map_err(Error::step("start the log's thread"))?;
    let (config, added) = state.load_all()?;
    let threads = io_threads::choose(&config, &added);
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(workers(&threads)).enable_all().build();
    let result = runtime.map_err(Error::step("start a runtime"))?.block_on(serve(state, config, threads));
    log::flush();
    result
}

/// Raises the soft limits on open files and on locked memory (for RDMA buffers) to their hard limits.
fn raise_limit() {
    for resource in [Resource::Nofile, Resource::Memlock] {
        let most = getrlimit(resource).maximum;
        // Raising a soft limit needs no privilege.
        let _ = setrlimit(resource, Rlimit { current: most, maximum: most });
    }
}

/// Logs to standard error; `RUST_LOG` chooses how much.
pub fn start_logging() {
    log_to(std::io::stderr);
}

fn log_to<W: std::io::Write>(writer: impl Fn() -> W + Send + Sync + 'static) {
    let filter = tracing_subscriber::EnvFilter::try_from_default_env()
        .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new("info"));
    let _ = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(writer)
        .with_ansi(false)
        // The log's disk may be full. Reporting that would fail too, and panic the logging thread.
        .log_internal_errors(false)
        .try_init();
}

/// Locks the state directory for the daemon called `name` while the returned file is open. Otherwise a second instance would take
/// over the first one's sockets and mounts before it failed.
///
/// # Errors
/// Another instance runs.
pub fn lock_state_dir(state: &StateDir, name: &str) -> Result<File, Error> {
    let path = state.0.join(format!("{name}.lock"));
    let lock = File::create(&path).map_err(|source| Error::File { path: path.clone(), source })?;
    match rustix::fs::flock(&lock, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(lock),
        Err(rustix::io::Errno::WOULDBLOCK) => {
            Err(DaemonError::AlreadyRunning { dir: state.0.clone(), name: name.to_string() }.into())
        }
        Err(errno) => Err(Error::File { path, source: errno.into() }),
    }
}

/// The configuration with which ssi-init creates the node view.
pub fn init_config(
    state: &StateDir,
    config: &NodeConfig,
    binary: &Path,
    key: &fabric::ClusterKey,
    incarnation: u64,
) -> pm::init::InitConfig {
    pm::init::InitConfig {
        node: config.node_id(),
        hostname: config.name.clone(),
        state_dir: state.0.clone(),
        init_socket: state.init_socket(),
        admin_socket: state.admin_socket(),
        binary: binary.into(),
        quick: crate::programs::beside(binary),
        commands: crate::programs::links(),
        regions: config.regions(),
        fs_mount: Some(config.mount.clone()),
        cluster_proc: true,
        setuid_stub: config.setuid_stub.unwrap_or(true),
        cluster: config.cluster.clone(),
        key: *key.as_bytes(),
        incarnation: Incarnation(incarnation),
    }
}

/// The descriptors of a FUSE mount, as passed by ssi-init.
struct FuseFds {
    device: OwnedFd,
    /// The mount's journal; an older ssi-init passes none.
    journal: Option<OwnedFd>,
}

impl FuseFds {
    /// Takes over the mount, new or from the previous daemon. The parameters negotiated with the kernel are passed to `store`,
    /// for the next daemon.
    fn adopt(
        self,
        agreed: &[u8],
        filesystem: Arc<dyn fuse::Filesystem>,
        config: fuse::Config,
        store: impl Fn(Vec<u8>) + Send + Sync + 'static,
    ) -> Result<fuse::Session, Error> {
        let agreed = match agreed {
            [] => None,
            bytes => Some(fuse::NegotiatedParams::from_bytes(bytes)?),
        };
        let on_agreed: Arc<dyn Fn(&fuse::NegotiatedParams) + Send + Sync> =
            Arc::new(move |agreed: &fuse::NegotiatedParams| store(agreed.to_bytes()));
        let config =
            fuse::Config { on_agreed: Some(on_agreed), journal: self.journal.map(Arc::new), ..config };
        fuse::Session::adopt(self.device, agreed, filesystem, config).map_err(Error::from)
    }
}

/// Serves a mount on threads of its own until it is gone.
///
/// # Errors
/// The descriptor cannot be served.
fn serve_fuse(
    mount: FuseFds,
    agreed: &[u8],
    filesystem: Arc<dyn fuse::Filesystem>,
    (config, threads): (fuse::Config, usize),
    store: impl Fn(Vec<u8>) + Send + Sync + 'static,
) -> Result<(), Error> {
    let session = mount.adopt(agreed, filesystem, config, store)?;
    std::thread::Builder::new()
        .name("fuse".into())
        .spawn(move || exit_with_mount(session.run(threads)))
        .map(drop)
        .map_err(Error::step("start a thread"))
}

/// A daemon is useless without its mount. The supervisor decides how to go on.
fn exit_with_mount(served: Result<(), impl std::fmt::Display>) {
    match served {
        Ok(()) => tracing::info!("the mount is gone"),
        Err(error) => tracing::error!(%error, "cannot serve the mount any longer"),
    }
    log::exit(1)
}

/// The pid of this node's supervisor; `None` if it has died and this daemon was reparented.
fn supervisor_pid() -> Option<rustix::process::Pid> {
    let parent = rustix::process::getppid()?;
    let name = std::fs::read_to_string(format!("/proc/{}/comm", parent.as_raw_nonzero())).ok()?;
    (name.trim_end() == "ssi-keeper").then_some(parent)
}

/// The pid of the node's ssi-init in the caller's pid namespace.
pub(crate) fn init_pid(state: &StateDir) -> std::io::Result<rustix::process::Pid> {
    let socket = std::os::unix::net::UnixStream::connect(state.init_socket())?;
    Ok(rustix::net::sockopt::socket_peercred(socket)?.pid)
}

/// A connection to ssi-init, its welcome message, and the descriptors that it holds for this daemon.
type InitConnection = (pm::link::Link, pm::wire::init::HelloReply, Vec<OwnedFd>);

/// Connects to ssi-init, which may be starting just now.
///
/// # Errors
/// It does not answer in time.
async fn connect_init(state: &StateDir, data: bool) -> Result<InitConnection, Error> {
    let path = state.init_socket();
    let until = Instant::now() + INIT_TIMEOUT;
    loop {
        match pm::link::Link::connect(&path, data) {
            Ok(connected) => return Ok(connected),
            Err(error) if Instant::now() > until => {
                return Err(DaemonError::NoInit { path, error }.into());
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
        }
    }
}

/// Connects to a service on the admin socket of `ssid`.
///
/// # Errors
/// No daemon is listening.
async fn connect_service(socket: &Path, service: &str) -> std::io::Result<UnixStream> {
    let mut stream = UnixStream::connect(socket).await?;
    let hello = ServiceHello { service: service.into(), version: ::admin::wire::VERSION };
    stream.write_all(&encode_frame(&hello)).await?;
    Ok(stream)
}
