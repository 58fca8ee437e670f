//! What a daemon reports about RDMA beside its fabric status, whose message has been released.

use admin::SocketPaths;
use admin::wire::FabricStatus;
use fabric::Endpoint;
use service::Duplicate;
use service::local::{Access, Registry};
use std::time::Duration;

const SERVICE: &str = "rdma-details";
const TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Clone, PartialEq, prost::Message)]
pub struct RdmaDetails {
    /// The SENDs, READs and WRITEs that the daemon has posted.
    #[prost(uint64, tag = "1")]
    pub work_requests: u64,
    /// The RoCE ports on which its packets have the priority of ordinary traffic.
    #[prost(string, repeated, tag = "2")]
    pub best_effort_ports: Vec<String>,
}

pub fn serve(registry: &Registry, endpoint: &Endpoint) -> Result<(), Duplicate> {
    let endpoint = endpoint.clone();
    registry.register(SERVICE, Access::Anyone, move |connection| {
        let endpoint = endpoint.clone();
        connection.reply_to_each(move |()| {
            let details = endpoint.rdma_details();
            let best_effort_ports = details.best_effort_ports.iter().map(ToString::to_string).collect();
            std::future::ready(RdmaDetails { work_requests: details.work_requests, best_effort_ports })
        })
    })
}

/// Asks the daemon that has sent `status`. `None` if it does not answer, or is of an older release.
pub fn fetch(sockets: &SocketPaths, status: &FabricStatus) -> Option<RdmaDetails> {
    let socket = if status.daemon == "ssid" { sockets.admin_socket() } else { sockets.data_socket() };
    let mut client = base::Client::open(&socket, SERVICE).ok()?;
    client.set_timeout(Some(TIMEOUT)).ok()?;
    client.call(&()).ok()
}
