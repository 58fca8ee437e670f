//! Starts the parts for LVM and GFS2 in `ssid`.

use crate::Error;
use crate::config::{NodeConfig, StateDir};
use membership::fencing::device::ANY;
use service::Context;
use shared_disk::Fencing;

fn fencing(config: &NodeConfig, name: &str) -> Fencing {
    let name = if config.fence.iter().any(|device| device.node == name) { name } else { ANY };
    match config.fence.iter().filter(|device| device.node == name).map(|device| device.unfence).max() {
        None => Fencing::None,
        Some(true) => Fencing::Storage,
        Some(false) => Fencing::Power,
    }
}

pub fn start(
    context: &Context,
    state: &StateDir,
    config: &NodeConfig,
    table: records::Table,
) -> Result<(), Error> {
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
    let config = shared_disk::Config {
        table,
        address: config.address,
        boot_id: boot_id.map_err(Error::step("read the boot id"))?.trim().into(),
        fencing: fencing(config, context.view().node(context.node).map_or(&config.name, |node| &node.name)),
        is_local_cluster: state.0.with_file_name("cluster.json").exists(),
        admin_socket: state.admin_socket(),
        lock_socket: state.lock_socket(),
    };
    Ok(shared_disk::start(context, config)?)
}
