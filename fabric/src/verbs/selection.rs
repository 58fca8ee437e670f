//! Chooses the RDMA port and partition for each listening address. Pure functions over the device tables.

use super::port::{AddressKind, PortAddress};
use crate::DevicePort;
use std::net::IpAddr;

/// The bit of a partition key that marks full membership.
const FULL_MEMBER: u16 = 0x8000;

/// One entry of a device's GID table.
#[derive(Clone, Debug)]
pub struct GidCandidate {
    pub device: String,
    pub address: PortAddress,
    /// Whether the GID's port is up.
    pub active: bool,
}

/// What is known about one listening address.
pub struct ListenAddress {
    pub ip: IpAddr,
    /// The port GUID, if the address belongs to an IPoIB interface.
    pub guid: Option<[u8; 8]>,
    pub configured: Option<DevicePort>,
}

/// The GID for each listener. If no address leads to a port, as where nodes are addressed by a management network,
/// the first listener takes an InfiniBand port: InfiniBand needs no IP address.
pub fn select<'a>(listeners: &[ListenAddress], table: &'a [GidCandidate]) -> Vec<Option<&'a GidCandidate>> {
    let mut chosen: Vec<_> = listeners.iter().map(|listener| listener.select(table)).collect();
    let automatic = listeners.iter().all(|listener| listener.configured.is_none() && listener.guid.is_none());
    if automatic
        && chosen.iter().all(Option::is_none)
        && let Some(first) = chosen.first_mut()
    {
        *first = table.iter().filter(|gid| gid.is_infiniband()).min_by_key(|gid| !gid.active);
    }
    chosen
}

impl GidCandidate {
    fn is_infiniband(&self) -> bool {
        self.address.kind == AddressKind::InfiniBand
    }
}

impl ListenAddress {
    fn select<'a>(&self, table: &'a [GidCandidate]) -> Option<&'a GidCandidate> {
        let Some(DevicePort { device, port }) = &self.configured else {
            return table.iter().find(|gid| self.owns(gid));
        };
        let is_link_local = |ip| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        table
            .iter()
            .filter(|gid| gid.device == *device && port.is_none_or(|port| port == gid.address.port))
            .filter(|gid| gid.address.kind != AddressKind::RoceV1)
            .min_by_key(|gid| {
                let ip = gid.address.ip();
                let other_family = ip.is_some_and(|ip| ip.is_ipv4() != self.ip.is_ipv4());
                (!self.owns(gid), !gid.active, ip.is_some_and(is_link_local), other_family)
            })
    }

    /// True if this GID belongs to the listening address. On InfiniBand only the GUID is compared: the subnet manager may change
    /// the prefix.
    fn owns(&self, gid: &GidCandidate) -> bool {
        gid.address.ip() == Some(self.ip)
            || gid.is_infiniband() && self.guid.is_some_and(|guid| gid.address.gid[8..] == guid)
    }
}

/// The index of the wanted partition (or of any) in a port's pkey table. Full membership is preferred, because two
/// limited members cannot talk to each other.
pub fn pkey_index(table: impl IntoIterator<Item = u16>, wanted: Option<u16>) -> Option<u16> {
    let mut limited = None;
    for (index, pkey) in (0..=u16::MAX).zip(table) {
        let partition = pkey & !FULL_MEMBER;
        if partition == 0 || wanted.is_some_and(|wanted| wanted & !FULL_MEMBER != partition) {
            continue;
        }
        if pkey & FULL_MEMBER != 0 {
            return Some(index);
        }
        limited.get_or_insert(index);
    }
    limited
}

#[cfg(test)]
mod tests {
    use super::AddressKind::{InfiniBand, RoceV1, RoceV2};
    use super::*;
    use std::net::Ipv6Addr;

    fn gid(device: &str, port: u8, index: u8, kind: AddressKind, gid: &str, active: bool) -> GidCandidate {
        let gid = gid.parse::<Ipv6Addr>().unwrap().octets();
        GidCandidate {
            device: device.into(),
            address: PortAddress { port, index, gid, kind, interface: 0 },
            active,
        }
    }

    fn roce() -> Vec<GidCandidate> {
        vec![
            gid("mlx5_0", 1, 0, RoceV1, "fe80::9", true),
            gid("mlx5_0", 1, 1, RoceV2, "fe80::9", true),
            gid("mlx5_0", 1, 2, RoceV1, "::ffff:10.1.0.1", true),
            gid("mlx5_0", 1, 3, RoceV2, "::ffff:10.1.0.1", true),
            gid("mlx5_0", 1, 5, RoceV2, "::ffff:10.2.0.1", true),
        ]
    }

    fn infiniband() -> Vec<GidCandidate> {
        vec![
            gid("mlx4_0", 1, 0, InfiniBand, "fe80::1", false),
            gid("mlx4_0", 2, 0, InfiniBand, "fe80::2", true),
            gid("hfi1_0", 1, 0, InfiniBand, "fec0::3", true),
        ]
    }

    fn at(ip: &str) -> ListenAddress {
        ListenAddress { ip: ip.parse().unwrap(), guid: None, configured: None }
    }

    fn ipoib(guid: u64) -> ListenAddress {
        ListenAddress { guid: Some(guid.to_be_bytes()), ..at("10.9.0.1") }
    }

    fn chosen(listeners: &[ListenAddress], table: &[GidCandidate]) -> Vec<String> {
        let name = |gid: &GidCandidate| format!("{}:{}#{}", gid.device, gid.address.port, gid.address.index);
        select(listeners, table).into_iter().map(|gid| gid.map_or("-".into(), name)).collect()
    }

    #[test]
    fn roce_takes_the_v2_gid_of_the_address() {
        let listeners = [at("10.0.0.1"), at("10.1.0.1"), at("10.2.0.1")];
        assert_eq!(chosen(&listeners, &[infiniband(), roce()].concat()), ["-", "mlx5_0:1#3", "mlx5_0:1#5"]);
        assert_eq!(chosen(&[at("10.0.0.1")], &roce()), ["-"]);
        assert_eq!(chosen(&[at("10.1.0.1")], &roce()[..3]), ["-"]);
    }

    #[test]
    fn ipoib_takes_the_port_under_the_interface() {
        let listeners = [at("10.0.0.1"), ipoib(3), ipoib(1)];
        assert_eq!(chosen(&listeners, &infiniband()), ["-", "hfi1_0:1#0", "mlx4_0:1#0"]);
        assert_eq!(chosen(&[ipoib(9)], &[roce(), infiniband()].concat()), ["-"]);
    }

    #[test]
    fn a_management_address_takes_the_first_active_infiniband_port() {
        let table = [roce(), infiniband()].concat();
        assert_eq!(chosen(&[at("10.0.0.1"), at("10.5.0.1")], &table), ["mlx4_0:2#0", "-"]);
    }

    #[test]
    fn a_configured_port_is_taken_and_never_replaced() {
        let table = [roce(), infiniband()].concat();
        for (ip, port, wanted) in [
            ("10.1.0.1", "mlx4_0", "mlx4_0:2#0"),
            ("10.1.0.1", "mlx4_0:1", "mlx4_0:1#0"),
            ("10.0.0.1", "mlx5_0", "mlx5_0:1#3"),
            ("10.2.0.1", "mlx5_0", "mlx5_0:1#5"),
            ("10.1.0.1", "mlx5_0:2", "-"),
            ("10.1.0.1", "mlx5_7", "-"),
        ] {
            assert_eq!(
                chosen(&[ListenAddress { configured: port.parse().ok(), ..at(ip) }], &table),
                [wanted]
            );
        }
    }

    #[test]
    fn a_full_membership_of_the_partition_is_preferred() {
        let table = [0x7fff, 0x8000, 0x0002, 0x8001, 0x8002, 0];
        let found = [None, Some(2), Some(0x8002), Some(0xffff), Some(3)].map(|pkey| pkey_index(table, pkey));
        assert_eq!(found, [Some(3), Some(4), Some(4), Some(0), None]);
    }
}
