//! What sysfs says about the network adapters that a node may use. Every function here blocks.

use crate::config::{NodeConfig, Provider};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// A network interface, or a port of an RDMA device.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct Adapter {
    pub name: String,
    pub is_rdma: bool,
    directory: PathBuf,
}

pub fn read(path: &Path) -> Option<String> {
    std::fs::read_to_string(path).ok().map(|text| text.trim().to_owned()).filter(|text| !text.is_empty())
}

/// Bytes a second, from a text such as `100 Gb/sec (4X EDR)`.
pub fn parse_rate(text: &str) -> Option<u64> {
    let gigabits: f64 = text.split_once(" Gb/sec")?.0.parse().ok()?;
    Some((gigabits * 125e6) as u64)
}

/// The name of the interface that has an address, and its directory if sysfs shows it.
pub fn interface(ip: IpAddr) -> Option<(String, Option<PathBuf>)> {
    let found = if_addrs::get_if_addrs().ok()?.into_iter().find(|interface| interface.ip() == ip)?;
    // What follows a colon is the label of an address.
    let name = found.name.split(':').next()?.to_owned();
    let directory = Path::new("/sys/class/net").join(&name);
    // In a local cluster, sysfs shows the host's interfaces instead of the node's.
    let is_ours = read(&directory.join("ifindex")) == found.index.map(|index| index.to_string());
    Some((name, is_ours.then_some(directory)))
}

/// The interfaces of the node's addresses, and the RDMA ports that its settings allow.
pub fn of_node(config: &NodeConfig) -> Vec<Adapter> {
    let interfaces =
        config.rails.iter().chain([&config.address]).filter_map(|ip| interface(ip.to_canonical()));
    let mut all = Vec::from_iter(
        interfaces
            .filter_map(|(name, directory)| Some(Adapter { name, is_rdma: false, directory: directory? })),
    );
    let named = config.rdma.settings().devices;
    let is_allowed = |device: &String| {
        config.providers.contains(&Provider::Verbs)
            && (named.len() <= config.rails.len() || named.iter().any(|port| port.device == *device))
    };
    for device in fabric::rdma_devices().into_iter().filter(is_allowed) {
        let ports = std::fs::read_dir(format!("/sys/class/infiniband/{device}/ports"));
        all.extend(ports.into_iter().flatten().flatten().map(|port| Adapter {
            name: format!("{device}:{}", port.file_name().display()),
            is_rdma: true,
            directory: port.path(),
        }));
    }
    all.sort();
    all.dedup();
    all
}

impl Adapter {
    fn number(&self, file: &str) -> Option<u64> {
        read(&self.directory.join(file))?.parse().ok()
    }

    /// The nominal rate, if the link is up and its driver reports one.
    pub fn bytes_per_s(&self) -> Option<u64> {
        if !self.is_rdma {
            return self.number("speed").filter(|megabits| *megabits > 0).map(|megabits| megabits * 125_000);
        }
        read(&self.directory.join("phys_state")).filter(|state| state.ends_with("LinkUp"))?;
        parse_rate(&read(&self.directory.join("rate"))?)
    }

    /// The bytes that all programs have sent and received.
    pub fn traffic(&self) -> [Option<u64>; 2] {
        if self.is_rdma {
            // These count words of four bytes.
            ["counters/port_xmit_data", "counters/port_rcv_data"]
                .map(|file| self.number(file)?.checked_mul(4))
        } else {
            ["statistics/tx_bytes", "statistics/rx_bytes"].map(|file| self.number(file))
        }
    }

    /// The processors of the adapter's NUMA node.
    pub fn local_cpus(&self) -> Option<Vec<usize>> {
        let device = if self.is_rdma { self.directory.ancestors().nth(2)? } else { &self.directory };
        let mut cpus = Vec::new();
        for range in read(&device.join("device/local_cpulist"))?.split(',') {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            cpus.extend(first.parse::<usize>().ok()?..=last.parse().ok()?);
        }
        Some(cpus)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_rdma_port_has_a_rate_only_while_it_is_up() {
        let device = tempfile::tempdir().unwrap();
        let put = |file: &str, text: &str| {
            let path = device.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, format!("{text}\n")).unwrap();
        };
        put("device/local_cpulist", "0-2,64");
        put("ports/1/rate", "200 Gb/sec (4X HDR)");
        put("ports/1/phys_state", "2: Polling");
        put("ports/1/counters/port_xmit_data", "10");
        let port =
            Adapter { name: "mlx5_0:1".into(), is_rdma: true, directory: device.path().join("ports/1") };
        assert_eq!((port.bytes_per_s(), port.traffic()), (None, [Some(40), None]));
        put("ports/1/phys_state", "5: LinkUp");
        assert_eq!((port.bytes_per_s(), port.local_cpus()), (Some(25_000_000_000), Some(vec![0, 1, 2, 64])));
    }
}
