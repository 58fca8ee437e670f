//! Describes this machine's network interfaces and RDMA ports. Every function here blocks.

use super::wire::{NodeReport, Port};
use crate::adapters::{self, parse_rate, read};
use fabric::{DevicePort, Provider, RdmaStatus};
use rustix::process::{Resource, getrlimit};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

/// The node that listens at these addresses.
pub fn describe(listens: &[SocketAddr], rdma: RdmaStatus) -> NodeReport {
    let interfaces = listens.iter().map(|address| address.ip().to_canonical()).map(|ip| Port {
        provider: Provider::Tcp.to_string(),
        address: ip.to_string(),
        ..interface(ip).unwrap_or_default()
    });
    NodeReport {
        version: env!("CARGO_PKG_VERSION").into(),
        kernel: rustix::system::uname().release().to_string_lossy().into_owned(),
        encrypted: rdma.encrypted,
        memlock_bytes: getrlimit(Resource::Memlock).current,
        ports: rdma.ports.iter().map(|(ip, port)| rdma_port(*ip, port)).chain(interfaces).collect(),
        rdma_devices: fabric::rdma_devices(),
        rdma_problems: rdma.problems,
    }
}

fn interface(ip: IpAddr) -> Option<Port> {
    let (name, directory) = adapters::interface(ip)?;
    let attribute = |name: &str| read(&directory.as_ref()?.join(name));
    let details = ["mtu", "operstate", "duplex"].map(|name| Some((name.to_owned(), attribute(name)?)));
    Some(Port {
        name: Some(name),
        // In Mb/s; an unknown speed is -1.
        bytes_per_s: attribute("speed")
            .and_then(|speed| speed.parse::<u64>().ok())
            .map(|speed| speed * 125_000),
        details: details.into_iter().flatten().collect(),
        ..Port::default()
    })
}

fn rdma_port(ip: IpAddr, port: &DevicePort) -> Port {
    let device = Path::new("/sys/class/infiniband").join(&port.device);
    let directory = device.join(format!("ports/{}", port.port.unwrap_or(1)));
    let of_port = ["state", "phys_state", "link_layer", "rate"].map(|name| (name, &directory));
    let of_device = ["hca_type", "board_id", "fw_ver"].map(|name| (name, &device));
    let details = of_port.into_iter().chain(of_device);
    Port {
        provider: Provider::Verbs.to_string(),
        address: ip.to_string(),
        name: Some(port.to_string()),
        bytes_per_s: read(&directory.join("rate")).as_deref().and_then(parse_rate),
        details: details.filter_map(|(name, of)| Some((name.to_owned(), read(&of.join(name))?))).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_of_an_rdma_port_is_read_in_bytes() {
        let rates = ["100 Gb/sec (4X EDR)", "2.5 Gb/sec (1X SDR)", ""].map(parse_rate);
        assert_eq!(rates, [Some(12_500_000_000), Some(312_500_000), None]);
    }
}
