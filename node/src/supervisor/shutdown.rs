//! Prepares nodes for being killed, by `ssi cluster stop` or after a signal to their supervisor.

use super::{flush, volumes};
use crate::client::services::leaving;
use crate::config::StateDir;
use admin::SocketPaths;

/// Stops the services of one node or of a whole cluster, syncs the volumes, and then the files. Each step writes
/// through the next one, so all nodes finish it before any goes on. Returns a sentence for each loss.
pub fn prepare(states: &[StateDir]) -> Vec<String> {
    let sockets =
        Vec::from_iter(states.iter().map(|state| SocketPaths { run_dir: state.run_dir(), in_view: false }));
    // If no daemon can do this, each node still stops its own services, though not in order with those of others.
    let halt = |node: &SocketPaths| keepalive::client::Client::halt_all(&node.admin_socket()).ok();
    let _halt = if sockets.len() > 1 { sockets.iter().find_map(halt) } else { None };
    let departure = leaving::leave(&sockets);
    let of_node = |state: &StateDir, loss: &dyn std::fmt::Display| {
        format!(
            "{}: {loss}",
            state.load().map_or_else(|_| state.0.display().to_string(), |config| config.name)
        )
    };
    let mut losses = departure.losses.clone();
    losses.extend(states.iter().filter_map(|state| Some(of_node(state, &volumes::sync(state).err()?))));
    losses.extend(flush::sync_nodes(states).iter().map(|(index, loss)| of_node(&states[*index], loss)));
    losses
}
