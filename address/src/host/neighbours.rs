//! ARP and IPv6 neighbour discovery: announces an address, and looks for the hosts that have one.

use super::sys::PacketSocket;
use crate::network::{from_octets, octets};
use crate::rules::Link;
use etherparse::{ArpHardwareId, ArpOperation, ArpPacket, EtherType, PacketBuilder};
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

const PROBES: usize = 3;
const PROBE_INTERVAL: Duration = Duration::from_millis(70);
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const SOLICITED_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0);
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
const OVERRIDE: u8 = 0x20;

fn arp_request(link: &Link, sender: IpAddr, target: IpAddr) -> Vec<u8> {
    let (hardware, operation, mut frame) = (ArpHardwareId::ETHERNET, ArpOperation::REQUEST, Vec::new());
    let packet = ArpPacket::new(
        hardware,
        EtherType::IPV4,
        operation,
        &link.mac.0,
        &octets(sender),
        &[0; 6],
        &octets(target),
    );
    let builder =
        PacketBuilder::ethernet2(link.mac.0, [0xff; 6]).arp(packet.expect("both addresses are IPv4"));
    builder.write(&mut frame).expect("a vector has room");
    frame
}

/// A solicitation or an advertisement, with the option that carries the link's address.
fn discovery(link: &Link, kind: u8, source: Ipv6Addr, group: Ipv6Addr, target: Ipv6Addr) -> Vec<u8> {
    let (flags, option) = if kind == ADVERTISEMENT { (OVERRIDE, 2) } else { (0, 1) };
    let ([.., a, b, c, d], mut frame) = (group.octets(), Vec::new());
    PacketBuilder::ethernet2(link.mac.0, [0x33, 0x33, a, b, c, d])
        .ipv6(source.octets(), group.octets(), u8::MAX)
        .icmpv6_raw(kind, 0, [flags, 0, 0, 0])
        .write(&mut frame, &[&target.octets()[..], &[option, 1], &link.mac.0].concat())
        .expect("a vector has room");
    frame
}

/// The frame that tells all neighbours that `ip` is now at this link.
pub fn announcement(link: &Link, ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(_) => arp_request(link, ip, ip),
        IpAddr::V6(ip) => discovery(link, ADVERTISEMENT, ip, ALL_NODES, ip),
    }
}

fn question(link: &Link, target: IpAddr) -> Option<Vec<u8>> {
    match (link.own_ip, target) {
        (IpAddr::V4(_), IpAddr::V4(_)) => Some(arp_request(link, link.own_ip, target)),
        (IpAddr::V6(own), IpAddr::V6(target)) => {
            let group = Ipv6Addr::from_bits(SOLICITED_NODES.to_bits() | target.to_bits() & 0xff_ffff);
            Some(discovery(link, SOLICITATION, own, group, target))
        }
        _ => None,
    }
}

/// The address that an ARP packet or an advertisement claims for its sender.
fn claimed(frame: &[u8]) -> Option<IpAddr> {
    let is_arp = frame.get(12..14)? == EtherType::ARP.0.to_be_bytes();
    let is_advertisement =
        || frame.get(20) == Some(&(libc::IPPROTO_ICMPV6 as u8)) && frame.get(54) == Some(&ADVERTISEMENT);
    from_octets(if is_arp { frame.get(28..32)? } else { frame.get(62..78).filter(|_| is_advertisement())? })
}

/// Those of the addresses for which a host on the link answers.
pub fn probe(link: &Link, mut missing: BTreeSet<IpAddr>) -> io::Result<Vec<IpAddr>> {
    let ether_type = if link.own_ip.is_ipv4() { EtherType::ARP } else { EtherType::IPV6 };
    let (socket, mut buffer, mut found) =
        (PacketSocket::open(link.index, ether_type.0)?, [0; 128], Vec::new());
    for _ in 0..PROBES {
        missing.iter().filter_map(|ip| question(link, *ip)).try_for_each(|frame| socket.send(&frame))?;
        let end = Instant::now() + PROBE_INTERVAL;
        while let Some(left) = end.checked_duration_since(Instant::now()).filter(|_| !missing.is_empty()) {
            found.extend(socket.receive(&mut buffer, left).and_then(claimed).filter(|ip| missing.remove(ip)));
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_announcement_claims_its_address_and_a_part_of_it_no_other() {
        for ip in ["10.0.0.100", "fd00::100"].map(|text| text.parse().unwrap()) {
            let link = Link { name: "eth0".into(), index: 2, mac: crate::network::Mac([2; 6]), own_ip: ip };
            let frame = announcement(&link, ip);
            assert_eq!(claimed(&frame), Some(ip));
            assert!((0..frame.len()).all(|length| claimed(&frame[..length]).is_none_or(|found| found == ip)));
        }
    }
}
