//! Reads this machine's device and interface tables and opens an adapter for each listening address that has a port.

use super::port::{AddressKind, PortStatus};
use super::selection::{GidCandidate, ListenAddress, select};
use super::{Adapter, Device, Error};
use crate::RdmaSettings;
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::os::unix::fs::DirEntryExt;
use std::path::Path;
use std::sync::Arc;

/// For each address its adapter, or the reason why it has none. An unusable device does not hide the others.
///
/// # Errors
/// `Unavailable` without libibverbs or kernel support.
pub fn discover(ips: &[IpAddr], settings: &RdmaSettings) -> Result<Vec<Result<Arc<Adapter>, Error>>, Error> {
    let (mut devices, mut table, mut skipped) = (HashMap::new(), Vec::new(), String::new());
    let mut names = Device::names()?;
    if names.is_empty() {
        let why =
            "libibverbs finds no device; install the provider (Debian: ibverbs-providers) and load ib_uverbs";
        return Err(Error::Unavailable { why: why.into() });
    }
    names.sort_unstable();
    for name in names {
        match Device::open(&name).and_then(|device| Ok((candidates(&device)?, device))) {
            Ok((gids, device)) => {
                table.extend(gids);
                devices.insert(name, device);
            }
            Err(error) => skipped += &format!("; {error}"),
        }
    }
    let interfaces: Vec<Option<IpoibInterface>> =
        ips.iter().map(|ip| IpoibInterface::with_address(*ip)).collect();
    let listeners: Vec<ListenAddress> = (0..ips.len())
        .map(|rail| ListenAddress {
            ip: ips[rail],
            guid: interfaces[rail].map(|interface| interface.guid),
            configured: settings.devices.get(rail).cloned(),
        })
        .collect();
    let open = |(rail, gid): (usize, Option<&GidCandidate>)| {
        let Some(gid) = gid else {
            let why = match &listeners[rail].configured {
                Some(port) => format!("{port} is no InfiniBand or RoCEv2 port (see `rdma link`)"),
                None => {
                    "it belongs to no IPoIB or RoCEv2 interface; name a port in `devices` under [rdma]".into()
                }
            };
            return Err(Error::NoPort { address: ips[rail], why: why + &skipped });
        };
        let pkey = settings.pkey.or(interfaces[rail].and_then(|interface| interface.pkey));
        Adapter::new(
            devices[&gid.device].clone(),
            gid.address,
            ips[rail],
            RdmaSettings { pkey, ..settings.clone() },
        )
    };
    Ok(select(&listeners, &table).into_iter().enumerate().map(open).collect())
}

/// A hash that changes when a device comes or goes, a port changes its state or an interface its addresses. Opens no device.
pub fn fingerprint() -> u64 {
    let entries = |directory: &Path| directory.read_dir().into_iter().flatten().flatten();
    let mut hash = DefaultHasher::new();
    let devices: Vec<_> = entries("/sys/class/infiniband".as_ref()).collect();
    for device in &devices {
        // A device that was reset has its old name and a new inode.
        (device.file_name(), device.ino()).hash(&mut hash);
        for port in entries(&device.path().join("ports")) {
            std::fs::read(port.path().join("state")).ok().hash(&mut hash);
        }
    }
    if !devices.is_empty() {
        entries("/dev/infiniband".as_ref()).for_each(|node| node.file_name().hash(&mut hash));
        for interface in if_addrs::get_if_addrs().unwrap_or_default() {
            (interface.ip(), interface.name).hash(&mut hash);
        }
    }
    hash.finish()
}

fn candidates(device: &Device) -> Result<Vec<GidCandidate>, Error> {
    let unsupported = |what| Error::Unsupported { device: device.name().to_owned(), what };
    if device.limits().shared_queues == 0 {
        return Err(unsupported("shared receive queues"));
    }
    let mut found = Vec::new();
    for address in device.addresses()? {
        let port = device.port(address.port)?;
        if is_supported(address.kind, &port) {
            found.push(GidCandidate { device: device.name().to_owned(), address, active: port.active });
        }
    }
    if found.is_empty() { Err(unsupported("InfiniBand or RoCEv2 address")) } else { Ok(found) }
}

/// iWARP ports report GIDs of the InfiniBand kind on Ethernet; they can only be connected through rdma_cm.
fn is_supported(kind: AddressKind, port: &PortStatus) -> bool {
    kind == if port.ethernet { AddressKind::RoceV2 } else { AddressKind::InfiniBand }
}

/// An IP-over-InfiniBand interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct IpoibInterface {
    guid: [u8; 8],
    /// The partition key; a bonding interface has none.
    pkey: Option<u16>,
}

impl IpoibInterface {
    fn with_address(ip: IpAddr) -> Option<IpoibInterface> {
        let interface = if_addrs::get_if_addrs().ok()?.into_iter().find(|interface| interface.ip() == ip)?;
        // Strip the suffix of an interface alias such as `ib0:1`.
        let dir = Path::new("/sys/class/net").join(interface.name.split(':').next()?);
        let read = |name| std::fs::read_to_string(dir.join(name)).unwrap_or_default();
        IpoibInterface::parse(&read("address"), &read("pkey"))
    }

    /// The 20-byte hardware address ends with the port's GID (RFC 4391).
    fn parse(address: &str, pkey: &str) -> Option<IpoibInterface> {
        let bytes = address.trim().split(':').map(|byte| u8::from_str_radix(byte, 16).ok());
        let guid = bytes.collect::<Option<Vec<u8>>>()?.get(12..)?.try_into().ok()?;
        Some(IpoibInterface {
            guid,
            pkey: u16::from_str_radix(pkey.trim().trim_start_matches("0x"), 16).ok(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verbs::Mtu;

    #[test]
    fn only_an_ipoib_hardware_address_yields_a_guid() {
        let address = "80:00:02:08:fe:80:00:00:00:00:00:00:00:02:c9:03:00:0a:0b:0c\n";
        let guid = [0, 2, 0xc9, 3, 0, 0xa, 0xb, 0xc];
        assert_eq!(
            IpoibInterface::parse(address, "0x8001\n"),
            Some(IpoibInterface { guid, pkey: Some(0x8001) })
        );
        assert_eq!(IpoibInterface::parse(address, ""), Some(IpoibInterface { guid, pkey: None }));
        assert_eq!(IpoibInterface::parse("02:42:ac:11:00:02\n", ""), None);
        assert_eq!(IpoibInterface::with_address([127, 0, 0, 1].into()), None);
    }

    #[test]
    fn iwarp_is_not_taken_for_infiniband() {
        let port =
            |ethernet| PortStatus { active: true, ethernet, lid: 0, mtu: Mtu::LEAST, message_length_max: 1 };
        assert!(is_supported(AddressKind::InfiniBand, &port(false)));
        assert!(is_supported(AddressKind::RoceV2, &port(true)));
        assert!(!is_supported(AddressKind::InfiniBand, &port(true)));
    }
}
