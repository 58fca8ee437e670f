//! `ssi-forward`, and the parts of `ssid` that use it.

use super::keys::{forwarder_keys, keyed_endpoint::KeyedEndpoint};
use crate::config::{NodeConfig, StateDir};
use crate::error::Error;
use ::forwarder::{Forwarder, NodeView, process};
use fabric::{Endpoint, IoThreads, Keys, Role};
use service::Context;
use std::ffi::OsString;
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;

const NAME: &str = "ssi-forward";

/// Starts forwarding, exports and mounts in `ssid`.
pub(super) async fn start(
    context: &Context,
    config: &NodeConfig,
    table: records::Table,
    membership: membership::Handle,
) -> Result<exports::Mounts, Error> {
    let state = StateDir(context.state_dir.clone());
    let view = NodeView(super::init_pid(&state).map_err(Error::step("find ssi-init"))?);
    let forwarder =
        Forwarder::start(context, ::forwarder::Config { view, log: state.log_file(NAME) }).await?;
    let (socket, shared) = (state.admin_socket(), config.mount.clone());
    Ok(exports::start(context, exports::Config { table, membership, forwarder, view, socket, shared })?)
}

/// The part of `ssid` that serves System V calls.
pub(super) fn system_v(
    state: &StateDir,
    config: &NodeConfig,
    is_new_view: bool,
) -> Result<std::sync::Arc<ipc::SystemV>, Error> {
    let view = NodeView(super::init_pid(state).map_err(Error::step("find ssi-init"))?);
    if is_new_view {
        ipc::install_preload(view, &config.mount).map_err(Error::step("prepare the node view"))?;
    }
    let relays = ipc::RelayClient::new(config.node_id(), &state.0, state.admin_socket());
    let places = ipc::RelayConfig { view, state_dir: state.0.clone(), shared: config.mount.clone() };
    ipc::SystemV::new(config.node_id(), places, relays, state.run_dir())
        .map_err(Error::step("serve System V calls"))
}

/// Hands the exports of a stopping node over. Those that stay behind fail over later.
pub(super) async fn hand_over(state: &StateDir) {
    let socket = state.admin_socket();
    let leave = move || exports::client::call(&socket, exports::wire::Operation::Leave(()));
    let _ = service::task::spawn_blocking(leave).await;
}

/// Acts as the forwarder, given the arguments after [`process::ARGUMENT`].
pub fn main(arguments: &[OsString]) -> u8 {
    let run = || {
        let state = StateDir(arguments.first().cloned().unwrap_or_default().into());
        let ((config, added), _lock) = (state.load_all()?, super::lock_state_dir(&state, NAME)?);
        crate::sys::set_name(c"ssi-forward");
        let runtime = process::runtime().map_err(Error::step("start a runtime"))?;
        super::log::start().map_err(Error::step("start the log's thread"))?;
        let threads = super::io_threads::choose(&config, &added);
        runtime.block_on(serve(&state, config, &threads))
    };
    run().inspect_err(|error: &Error| crate::note!("{NAME}: {error}")).is_err().into()
}

async fn serve(state: &StateDir, config: NodeConfig, threads: &IoThreads) -> Result<(), Error> {
    // This closes as soon as ssi-init dies. Its pid lasts as long as any process waits for one of our mounts.
    let mut init = UnixStream::connect(state.init_socket()).await.map_err(Error::step("find ssi-init"))?;
    let view = NodeView(super::init_pid(state).map_err(Error::step("find ssi-init"))?);
    let relays = ipc::RelayConfig { view, state_dir: state.0.clone(), shared: config.mount.clone() };
    let extend = |transport| ipc::start_relays(transport, relays);
    let (key_changes, ring) = (forwarder_keys::listen(state)?, state.key_ring()?);
    let endpoint = bind(state, config, &ring.keys(), threads)?;
    service::task::spawn(forwarder_keys::serve(
        key_changes,
        KeyedEndpoint::new(state, endpoint.clone(), ring),
    ));
    tokio::select! {
        ended = process::run(endpoint, &state.0, state.admin_socket(), extend) => ended.map_err(Error::step("serve")),
        _ = init.read_u8() => super::log::exit(0),
    }
}

/// The forwarders are a fabric of their own, with the data daemon's settings. Peers ask `ssid` for the port.
fn bind(
    state: &StateDir,
    mut config: NodeConfig,
    keys: &Keys,
    threads: &IoThreads,
) -> Result<Endpoint, Error> {
    config.cluster.push_str("/forward");
    config.shm_dir = Some(config.shm_dir.map_or_else(|| state.0.join("fwd"), |dir| dir.join("f")));
    let (links, rdma) = (config.daemon_endpoint(state, Role::Data, keys), config.rdma_settings());
    let bind = |port| {
        let mut links = links.clone();
        links.rails.iter_mut().chain([&mut links.listen]).for_each(|address| address.set_port(port));
        Endpoint::bind_with_threads(links, &rdma, threads)
    };
    match bind(config.port.checked_add(process::PORT_OFFSET).unwrap_or(0)) {
        Ok(endpoint) => Ok(endpoint),
        Err(error) => {
            tracing::warn!("{error}; using any free port");
            Ok(bind(0)?)
        }
    }
}
