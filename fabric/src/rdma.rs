//! RDMA settings and status of an endpoint.

use crate::Peer;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

/// Which RDMA ports an endpoint uses and how it marks its packets. Start from `default()`, which finds the ports itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RdmaSettings {
    /// The port for each listening address, in order. Addresses beyond the list get a port automatically.
    pub devices: Vec<DevicePort>,
    /// InfiniBand partition key. Default: that of the IPoIB interface, or else the port's first full membership.
    pub pkey: Option<u16>,
    /// Service level, 0 to 15.
    pub service_level: u8,
    /// Traffic class; on RoCEv2 the IP header's DSCP and ECN byte, where 0 takes the class that the port was given.
    pub traffic_class: u8,
    /// Whether links that must be encrypted use RDMA too. Both ends must allow it; otherwise such links use TCP.
    pub encrypted: bool,
}

/// A device and optionally one of its ports, written `mlx5_0` or `mlx5_0:1`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DevicePort {
    /// The kernel's name for the device.
    pub device: String,
    /// The port, from 1; `None` takes the first suitable one.
    pub port: Option<u8>,
}

/// The error for text that is not a [`DevicePort`].
#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not DEVICE or DEVICE:PORT, such as mlx5_0:1 (`rdma link` lists them)")]
pub struct ParseDevicePortError(String);

impl FromStr for DevicePort {
    type Err = ParseDevicePortError;

    /// Also accepts `mlx5_0/1`, as `rdma link` prints it.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let invalid = || ParseDevicePortError(text.to_owned());
        let (device, port) = match text.split_once([':', '/']) {
            Some((device, port)) => (device, Some(port.parse().map_err(|_| invalid())?)),
            None => (text, None),
        };
        let is_name = device.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte));
        if !is_name || !(1..64).contains(&device.len()) || port == Some(0) {
            return Err(invalid());
        }
        Ok(DevicePort { device: device.to_owned(), port })
    }
}

impl fmt::Display for DevicePort {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.device)?;
        self.port.map_or(Ok(()), |port| write!(out, ":{port}"))
    }
}

/// Where an endpoint uses RDMA, and why not elsewhere.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RdmaStatus {
    /// The port in use for each listening address that has one.
    pub ports: Vec<(IpAddr, DevicePort)>,
    /// Local reasons why RDMA is off, or limited.
    pub problems: Vec<String>,
    /// Peers to which RDMA does not work although this end has a port, with the reason.
    pub fallbacks: Vec<(Peer, String)>,
    /// Bytes of the RDMA READs that this end posted and its devices completed.
    pub read_bytes: u64,
    /// Bytes of the RDMA WRITEs that this end posted and its devices completed.
    pub write_bytes: u64,
    /// How often this end has registered the memory of a region with a device.
    pub registrations: u64,
    /// True if this end encrypts all its links.
    pub encrypted: bool,
}

/// What the daemons report beside [`RdmaStatus`]. This is plumbing, and no part of the crate's API.
pub struct RdmaDetails {
    /// The SENDs, READs and WRITEs that this end has posted.
    pub work_requests: u64,
    /// The RoCE ports whose packets have the priority of ordinary traffic, which switches drop under load.
    pub best_effort_ports: Vec<DevicePort>,
}

/// The names of this machine's RDMA devices, whether or not libibverbs is installed.
pub fn rdma_devices() -> Vec<String> {
    let entries = std::fs::read_dir("/sys/class/infiniband").into_iter().flatten().flatten();
    let mut names: Vec<String> = entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.sort_unstable();
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_ports_are_parsed() {
        let parsed = |text: &str| text.parse::<DevicePort>().ok().map(|port| port.to_string());
        assert_eq!(parsed("mlx5_0").as_deref(), Some("mlx5_0"));
        assert_eq!(parsed("mlx5_0/2").as_deref(), Some("mlx5_0:2"));
        for text in ["", ":1", "a:", "a:0", "a:256", "a:1:1", "a b", "a,b"] {
            assert_eq!(parsed(text), None, "{text}");
        }
    }

    #[test]
    fn whatever_parses_survives_printing() {
        let mut prng = base::Prng::new(1);
        let letters: Vec<char> = "m_012:/+ é".chars().collect();
        for _ in 0..5_000 {
            let text: String = (0..prng.below(6)).map(|_| letters[prng.below(10) as usize]).collect();
            if let Ok(port) = text.parse::<DevicePort>() {
                assert_eq!(port.to_string().parse::<DevicePort>().unwrap(), port);
            }
        }
    }
}
