//! Extracts the TCP segment from a captured packet: Ethernet (with VLAN tags), Linux "any" captures and raw IP; IPv4 and IPv6.
//!
//! Invariant: a packet that is not TCP, or is truncated within its TCP header, yields `None`.

use super::file::Packet;
use etherparse::{LaxNetSlice, LaxSlicedPacket, TransportSlice};
use std::net::{IpAddr, SocketAddr};

/// A TCP segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Segment {
    /// The source address.
    pub from: SocketAddr,
    /// The destination address.
    pub to: SocketAddr,
    /// The sequence number.
    pub sequence: u32,
    /// SYN is set, so the payload starts at the next sequence number.
    pub begins: bool,
    /// ACK is set.
    pub answers: bool,
    /// FIN or RST is set.
    pub ends: bool,
    /// The captured part of the payload.
    pub payload: Vec<u8>,
}

impl Segment {
    /// The segment in a packet.
    pub fn of(packet: &Packet) -> Option<Segment> {
        let bytes = &packet.bytes[..];
        // The lax parser accepts a truncated payload, and the IP length of 0 that segmentation offload leaves.
        let after = |header: usize| LaxSlicedPacket::from_ip(bytes.get(header..)?).ok();
        let layers = match packet.link_type {
            0 | 108 => after(4)?,
            1 => LaxSlicedPacket::from_ethernet(bytes).ok()?,
            12 | 14 | 101 | 228 | 229 => after(0)?,
            113 => after(16)?,
            276 => after(20)?,
            _ => return None,
        };
        let (from, to): (IpAddr, IpAddr) = match layers.net? {
            LaxNetSlice::Ipv4(ip) => {
                (ip.header().source_addr().into(), ip.header().destination_addr().into())
            }
            LaxNetSlice::Ipv6(ip) => {
                (ip.header().source_addr().into(), ip.header().destination_addr().into())
            }
            LaxNetSlice::Arp(_) => return None,
        };
        let TransportSlice::Tcp(tcp) = layers.transport? else { return None };
        Some(Segment {
            from: SocketAddr::new(from, tcp.source_port()),
            to: SocketAddr::new(to, tcp.destination_port()),
            sequence: tcp.sequence_number(),
            begins: tcp.syn(),
            answers: tcp.ack(),
            ends: tcp.fin() || tcp.rst(),
            payload: tcp.payload().to_vec(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const SYN: u8 = 2;
    const ACK: u8 = 16;

    /// A TCP header, from port 1 to port 2, with these flags, and a payload.
    fn tcp(flags: u8) -> Vec<u8> {
        let mut bytes = vec![0, 1, 0, 2, 0, 0, 0, 9, 0, 0, 0, 0, 0x50, flags, 0, 0, 0, 0, 0, 0];
        bytes.extend(b"hi");
        bytes
    }

    fn over(link_type: u32, header: &[u8]) -> Option<Segment> {
        let mut bytes = header.to_vec();
        bytes.extend(tcp(SYN | ACK));
        // The padding of a short Ethernet frame is not part of the segment.
        bytes.extend([0; 4]);
        Segment::of(&Packet { time_ns: 0, link_type, bytes })
    }

    #[test]
    fn a_segment_is_found_in_ethernet_with_a_vlan_and_ipv4() {
        let mut header = vec![0; 12];
        header.extend([0x81, 0, 0, 5, 8, 0]);
        header.extend([0x45, 0, 0, 42, 0, 0, 0x40, 0, 64, 6, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2]);
        let segment = over(1, &header).unwrap();
        assert_eq!(
            (segment.from.to_string(), segment.to.to_string()),
            ("10.0.0.1:1".into(), "10.0.0.2:2".into())
        );
        assert_eq!((segment.sequence, &segment.payload[..]), (9, &b"hi"[..]));
        assert!(segment.begins && segment.answers && !segment.ends);
        header[12..16].copy_from_slice(&[0x08, 0x06, 0, 0]);
        assert_eq!(over(1, &header), None);
    }

    #[test]
    fn a_segment_is_found_behind_the_extensions_of_ipv6() {
        let mut header = vec![0x60, 0, 0, 0, 0, 30, 0, 64];
        header.extend([0; 15]);
        header.push(1);
        header.extend([0; 15]);
        header.push(2);
        header.extend([6, 0, 0, 0, 0, 0, 0, 0]);
        let segment = over(101, &header).unwrap();
        assert_eq!((segment.from.to_string(), &segment.payload[..]), ("[::1]:1".into(), &b"hi"[..]));
    }

    proptest! {
        #[test]
        fn any_bytes_are_a_segment_or_none(link_type in prop::sample::select(vec![0u32, 1, 101, 113, 276]), bytes in prop::collection::vec(any::<u8>(), 0..100), first in 0x40u8..0x6f) {
            let mut bytes = bytes;
            if link_type == 101 && !bytes.is_empty() {
                bytes[0] = first;
            }
            let _ = Segment::of(&Packet { time_ns: 0, link_type, bytes });
        }
    }
}
