//! A device's ports and their GID tables. Nothing is cached: every call queries the kernel.
//!
//! Invariant: a queue pair is given only a RoCEv2 address or a native InfiniBand port.
#![allow(unsafe_code)]

use super::ffi::{self, GidEntry, PortAttr};
use super::{Device, Error};
use std::net::{IpAddr, Ipv6Addr};

/// The most GID table entries that are read per device.
const GIDS_MAX: usize = 1024;

/// A port's current state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortStatus {
    /// Packets can go out and come in.
    pub active: bool,
    /// RoCE: the link below is Ethernet, and addresses are IP addresses.
    pub ethernet: bool,
    /// The port's local identifier (LID) on InfiniBand; 0 on Ethernet.
    pub lid: u16,
    /// The active MTU.
    pub mtu: Mtu,
    /// Bytes of the longest message.
    pub message_length_max: u32,
}

/// The payload size of one packet, as `enum ibv_mtu`: 1 is 256 bytes, 5 is 4096.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mtu(u8);

impl Mtu {
    /// The smallest MTU, which every device supports.
    pub const LEAST: Self = Self(1);

    /// The MTU with this `enum ibv_mtu` value.
    ///
    /// # Errors
    /// None if no such code is defined.
    pub fn from_code(code: u8) -> Option<Self> {
        (1..=5).contains(&code).then_some(Self(code))
    }

    /// The `enum ibv_mtu` value, 1 to 5.
    pub fn code(self) -> u8 {
        self.0
    }

    /// The MTU in bytes.
    pub fn bytes(self) -> usize {
        128 << self.0
    }
}

/// The type of a GID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressKind {
    /// InfiniBand.
    InfiniBand,
    /// RoCE version 1: Ethernet frames, not routable.
    RoceV1,
    /// RoCE version 2: the GID is an IP address, and packets are UDP.
    RoceV2,
}

/// One entry of a port's GID table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortAddress {
    /// The port, from 1.
    pub port: u8,
    /// The index in the port's GID table.
    pub index: u8,
    /// The GID in network order; an IPv4 address is mapped as `::ffff:a.b.c.d`.
    pub gid: [u8; 16],
    /// The GID's type.
    pub kind: AddressKind,
    /// Index of the GID's network interface; 0 if there is none.
    pub interface: u32,
}

impl PortAddress {
    /// The IP address of a RoCEv2 GID.
    pub fn ip(&self) -> Option<IpAddr> {
        (self.kind == AddressKind::RoceV2).then(|| Ipv6Addr::from(self.gid).to_canonical())
    }

    fn of(entry: &GidEntry) -> Option<Self> {
        let kind = match entry.gid_type {
            ffi::GID_TYPE_IB => AddressKind::InfiniBand,
            ffi::GID_TYPE_ROCE_V1 => AddressKind::RoceV1,
            ffi::GID_TYPE_ROCE_V2 => AddressKind::RoceV2,
            _ => return None,
        };
        Some(Self {
            port: u8::try_from(entry.port_num).ok()?,
            index: u8::try_from(entry.gid_index).ok()?,
            gid: entry.gid.0,
            kind,
            interface: entry.ndev_ifindex,
        })
    }
}

impl Device {
    /// Queries a port's state. Ports are numbered from 1.
    ///
    /// # Errors
    /// `Device` if there is no such port, or the device is gone.
    pub fn port(&self, port: u8) -> Result<PortStatus, Error> {
        // SAFETY: only integers, for which zero is valid.
        let mut attr: PortAttr = unsafe { std::mem::zeroed() };
        // SAFETY: an open context and a structure of the header's size (the function fills at most that much).
        let status = unsafe { (self.library().query_port)(self.context(), port, &mut attr) };
        self.outcome(status, "read the state of a port")?;
        Ok(PortStatus {
            active: attr.state == ffi::PORT_ACTIVE,
            ethernet: attr.link_layer == ffi::LINK_LAYER_ETHERNET,
            lid: attr.lid,
            mtu: u8::try_from(attr.active_mtu).ok().and_then(Mtu::from_code).unwrap_or(Mtu::LEAST),
            message_length_max: attr.max_msg_sz,
        })
    }

    /// A port's partition keys, read as they are needed.
    pub(super) fn pkeys(&self, port: u8) -> impl Iterator<Item = u16> {
        (0..=u16::MAX).map_while(move |index| {
            let mut pkey = 0;
            // SAFETY: an open context and room for one key; an index beyond the table is an error.
            let status =
                unsafe { (self.library().query_pkey)(self.context(), port, index.into(), &mut pkey) };
            (status == 0).then_some(u16::from_be(pkey))
        })
    }

    /// All addresses of all ports.
    ///
    /// # Errors
    /// `Device` if the device is gone.
    pub fn addresses(&self) -> Result<Vec<PortAddress>, Error> {
        let empty =
            GidEntry { gid: ffi::Gid([0; 16]), gid_index: 0, port_num: 0, gid_type: 0, ndev_ifindex: 0 };
        let mut table = vec![empty; GIDS_MAX];
        // SAFETY: an open context, and room for the stated number of entries of the stated size.
        let count = unsafe {
            (self.library().query_gid_table)(
                self.context(),
                table.as_mut_ptr(),
                table.len(),
                0,
                size_of::<GidEntry>(),
            )
        };
        let Ok(count) = usize::try_from(count) else {
            // The function returns a negated error number.
            let number = i32::try_from(count).unwrap_or(-1);
            return self.outcome(number, "read its addresses").map(|()| Vec::new());
        };
        Ok(table.iter().take(count).filter_map(PortAddress::of).collect())
    }

    /// The device's RoCEv2 GID for this IP address; the first port's if there are several.
    ///
    /// # Errors
    /// `NoAddress` if no port has it; `Device` if the device is gone.
    pub fn address_of(&self, ip: IpAddr) -> Result<PortAddress, Error> {
        let wanted = ip.to_canonical();
        let found = self.addresses()?.into_iter().find(|address| address.ip() == Some(wanted));
        found.ok_or_else(|| Error::NoAddress { device: self.name().to_owned(), address: ip })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    fn entry(gid: Ipv6Addr, kind: u32) -> GidEntry {
        GidEntry { gid: ffi::Gid(gid.octets()), gid_index: 3, port_num: 1, gid_type: kind, ndev_ifindex: 7 }
    }

    #[test]
    fn an_ipv4_address_is_found_in_its_mapped_form() {
        let mapped = Ipv4Addr::new(10, 77, 0, 1).to_ipv6_mapped();
        let address = PortAddress::of(&entry(mapped, ffi::GID_TYPE_ROCE_V2)).expect("a known kind");
        assert_eq!(address.ip(), Some(IpAddr::from([10, 77, 0, 1])));
        assert_eq!((address.port, address.index, address.interface), (1, 3, 7));
    }

    #[test]
    fn only_roce_v2_addresses_are_ip_addresses() {
        let address = PortAddress::of(&entry(Ipv6Addr::LOCALHOST, ffi::GID_TYPE_ROCE_V1));
        assert_eq!(address.and_then(|address| address.ip()), None);
        assert_eq!(PortAddress::of(&entry(Ipv6Addr::LOCALHOST, 9)), None);
    }

    #[test]
    fn an_mtu_knows_its_bytes() {
        let bytes: Vec<_> = (0..=6).map(|code| Mtu::from_code(code).map(Mtu::bytes)).collect();
        assert_eq!(bytes, [None, Some(256), Some(512), Some(1024), Some(2048), Some(4096), None]);
    }
}
