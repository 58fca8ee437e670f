//! Starts the parts for what is installed once for all nodes in `ssid`.

use crate::Error;
use crate::config::{NodeConfig, StateDir};
use forwarder::NodeView;
use pm::init::view::root::NAME;
use service::Context;

fn view(state: &StateDir) -> Result<NodeView, Error> {
    crate::daemon::init_pid(state).map(NodeView).map_err(Error::step("find ssi-init"))
}

/// True if the node view is known to keep the host's files.
pub fn has_host_root(state: &StateDir) -> bool {
    view(state).is_ok_and(|view| view.stage().has_root() && !view.path(NAME).exists())
}

pub fn start(
    context: &Context,
    config: &NodeConfig,
    table: records::Table,
    membership: membership::Handle,
) -> Result<provision::root::Agent, Error> {
    let state = StateDir(context.state_dir.clone());
    let config = provision::Config {
        table,
        membership,
        view: view(&state)?,
        mount: config.mount.clone(),
        is_local_cluster: state.0.with_file_name("cluster.json").exists(),
    };
    Ok(provision::start(context, config)?)
}
