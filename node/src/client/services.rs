//! The supervised services, as the commands and the monitor list them.

pub mod leaving;
pub mod progress;

use super::jobs::{printable, user};
use admin::SocketPaths;
use keepalive::client::{Client, Error};
use keepalive::wire::{List, Operation, ServiceStatus};

pub const HEAD: [&str; 6] = ["NAME", "STATE", "READY", "NODES", "OWNER", "REASON"];

/// All services in the node's own copy of the table, which needs no quorum.
pub fn cached(sockets: &SocketPaths) -> Result<Vec<ServiceStatus>, Error> {
    list(sockets, true)
}

/// All services, as the table's leader confirms them.
pub fn current(sockets: &SocketPaths) -> Result<Vec<ServiceStatus>, Error> {
    list(sockets, false)
}

fn list(sockets: &SocketPaths, is_cached: bool) -> Result<Vec<ServiceStatus>, Error> {
    let request = Operation::List(List { names: Vec::new(), is_cached });
    Ok(Client::open(&sockets.admin_socket())?.call(request)?.services)
}

/// The names of the nodes on which a service has processes.
pub fn nodes(service: &ServiceStatus) -> Vec<&str> {
    let mut live: Vec<_> = service.instances.iter().filter(|instance| instance.is_live).collect();
    live.sort_by_key(|instance| instance.node);
    live.into_iter().map(|instance| instance.node_name.as_str()).collect()
}

/// The cells under [`HEAD`].
pub fn cells(service: &ServiceStatus) -> Vec<String> {
    vec![
        service.name.clone(),
        service.state().name(),
        format!("{}/{}", service.running, service.desired),
        nodes(service).join(","),
        user(service.uid),
        printable(&service.reason),
    ]
}
