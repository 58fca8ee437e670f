//! Starts the parts for LVM and GFS2 in `ssid`.

use crate::Error;
use crate::config::{NodeConfig, StateDir};
use service::Context;
use shared_disk::Fencing;

pub fn start(
    context: &Context,
    state: &StateDir,
    config: &NodeConfig,
    table: records::Table,
) -> Result<(), Error> {
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
    let kind = |unfence| if unfence { Fencing::Storage } else { Fencing::Power };
    let config = shared_disk::Config {
        table,
        address: config.address,
        boot_id: boot_id.map_err(Error::step("read the boot id"))?.trim().into(),
        fence_devices: config
            .fence
            .iter()
            .map(|device| (device.node.clone(), kind(device.unfence)))
            .collect(),
        is_local_cluster: state.0.with_file_name("cluster.json").exists(),
        admin_socket: state.admin_socket(),
        lock_socket: state.lock_socket(),
    };
    Ok(shared_disk::start(context, config)?)
}
