//! Reads pcap files and the packet blocks of pcapng incrementally, so that a live capture can be piped in.
//!
//! pcap-parser decodes the records. This module reads exactly one at a time, and limits its size.

use pcap_parser::traits::PcapNGPacketBlock;
use pcap_parser::{Block, EPB_MAGIC, IDB_MAGIC, PcapError, SHB_MAGIC, SPB_MAGIC, nom};
use std::io::{self, Read};

#[doc(hidden)]
pub use crate::compat::capture_file::*;

/// A longer packet length means that the file is corrupt.
const PACKET_BYTES_MAX: usize = 16 << 20;
const PCAP_HEADER_BYTES: usize = 24;
const PCAP_RECORD_HEADER_BYTES: usize = 16;
/// A pcapng block has at least its type and, twice, its length.
const BLOCK_BYTES_MIN: usize = 12;

/// A packet as it was captured.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Packet {
    /// Capture time in nanoseconds since 1970; 0 if the file has none.
    pub time_ns: u64,
    /// The link-layer header type: a LINKTYPE number of tcpdump.org.
    pub link_type: u32,
    /// The bytes, as far as they were captured.
    pub bytes: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
struct Interface {
    link_type: u32,
    /// Nanoseconds are `ticks * 10^9 / per_second`.
    per_second: u64,
}

impl Interface {
    /// `resolution` is pcapng's `if_tsresol`: a power of 10, or of 2 if the top bit is set.
    fn new(link_type: u32, resolution: u8) -> Interface {
        let base: u64 = if resolution & 0x80 == 0 { 10 } else { 2 };
        Interface {
            link_type,
            per_second: base.checked_pow(u32::from(resolution & 0x7f)).unwrap_or(1_000_000),
        }
    }

    fn packet(self, ticks: u64, bytes: &[u8]) -> Packet {
        let ns = u128::from(ticks) * 1_000_000_000 / u128::from(self.per_second);
        Packet {
            time_ns: u64::try_from(ns).unwrap_or(u64::MAX),
            link_type: self.link_type,
            bytes: bytes.to_vec(),
        }
    }
}

#[derive(Debug)]
enum Format {
    Pcap(Interface),
    Pcapng(Vec<Interface>),
}

/// A capture that is being read.
pub struct CaptureReader<R> {
    source: R,
    big_endian: bool,
    format: Format,
}

fn broken(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("not a valid pcap or pcapng capture: {what}"))
}

impl<R: Read> CaptureReader<R> {
    /// Reads the file header.
    ///
    /// # Errors
    /// It cannot be read, or is neither pcap nor pcapng.
    pub fn open(source: R) -> io::Result<CaptureReader<R>> {
        let mut capture = CaptureReader { source, big_endian: false, format: Format::Pcapng(Vec::new()) };
        let mut head = Vec::new();
        capture.read_more(&mut head, 4)?;
        if head == SHB_MAGIC.to_le_bytes() {
            capture.block(head)?;
            return Ok(capture);
        }
        if !matches!(pcap_parser::parse_pcap_header(&head), Err(nom::Err::Error(_))) {
            capture.read_more(&mut head, PCAP_HEADER_BYTES - 4)?;
        }
        let header = match pcap_parser::parse_pcap_header(&head) {
            Ok((_, header)) if !header.is_modified_format() => header,
            _ => return Err(broken("wrong magic number")),
        };
        capture.big_endian = header.is_bigendian();
        // The upper bits describe per-packet checksums, which are not used in practice.
        let link_type = header.network.0 as u32 & 0x0fff_ffff;
        capture.format =
            Format::Pcap(Interface::new(link_type, if header.is_nanosecond_precision() { 9 } else { 6 }));
        Ok(capture)
    }

    /// The next packet; `None` at the end of the file, even in the middle of a packet.
    ///
    /// # Errors
    /// The file cannot be read, or is corrupt.
    pub fn next_packet(&mut self) -> io::Result<Option<Packet>> {
        let packet = match &self.format {
            Format::Pcap(interface) => {
                let interface = *interface;
                self.pcap(interface)
            }
            Format::Pcapng(_) => self.pcapng(),
        };
        match packet {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            packet => packet.map(Some),
        }
    }

    /// Appends the next `length` bytes of the file to `record`.
    fn read_more(&mut self, record: &mut Vec<u8>, length: usize) -> io::Result<()> {
        if length > PACKET_BYTES_MAX {
            return Err(broken("invalid packet length"));
        }
        let start = record.len();
        record.resize(start + length, 0);
        self.source.read_exact(&mut record[start..])
    }

    fn pcap(&mut self, interface: Interface) -> io::Result<Packet> {
        let parse =
            if self.big_endian { pcap_parser::parse_pcap_frame_be } else { pcap_parser::parse_pcap_frame };
        let (mut record, mut missing) = (Vec::new(), PCAP_RECORD_HEADER_BYTES);
        loop {
            self.read_more(&mut record, missing)?;
            missing = match parse(&record) {
                Ok((_, frame)) => {
                    let ticks = u64::from(frame.ts_sec) * interface.per_second + u64::from(frame.ts_usec);
                    return Ok(interface.packet(ticks, frame.data));
                }
                Err(nom::Err::Incomplete(nom::Needed::Size(bytes))) => bytes.get(),
                Err(_) => return Err(broken("invalid packet length")),
            };
        }
    }

    fn pcapng(&mut self) -> io::Result<Packet> {
        loop {
            if let Some(packet) = self.block(Vec::new())? {
                return Ok(packet);
            }
        }
    }

    /// Reads the pcapng block that starts with `record`, and returns its packet if it has one.
    fn block(&mut self, mut record: Vec<u8>) -> io::Result<Option<Packet>> {
        let missing = BLOCK_BYTES_MIN - record.len();
        self.read_more(&mut record, missing)?;
        let is_section = record.starts_with(&SHB_MAGIC.to_le_bytes());
        if is_section {
            if let Err(nom::Err::Error(PcapError::HeaderNotRecognized)) =
                pcap_parser::parse_sectionheaderblock(&record)
            {
                return Err(broken("invalid byte order mark"));
            }
            self.big_endian = record.ends_with(&pcap_parser::BOM_MAGIC.to_be_bytes());
        }
        let number = if self.big_endian { u32::from_be_bytes } else { u32::from_le_bytes };
        let [kind, length] = [0, 4].map(|at| number(std::array::from_fn(|byte| record[at + byte])));
        let too_short = || broken(if is_section { "section too short" } else { "block too short" });
        self.read_more(&mut record, (length as usize).checked_sub(BLOCK_BYTES_MIN).ok_or_else(too_short)?)?;
        if ![SHB_MAGIC, IDB_MAGIC, SPB_MAGIC, EPB_MAGIC].contains(&kind) {
            return Ok(None);
        }
        let parse = if self.big_endian { pcap_parser::parse_block_be } else { pcap_parser::parse_block_le };
        let (_, block) = parse(&record).map_err(|error| match (error, kind) {
            (nom::Err::Incomplete(_), SPB_MAGIC | EPB_MAGIC) => broken("a packet shorter than its header"),
            (nom::Err::Incomplete(_), _) => too_short(),
            _ => broken("malformed block"),
        })?;
        let Format::Pcapng(interfaces) = &mut self.format else { return Err(broken("a block in a pcap")) };
        let (interface, ticks, bytes) = match &block {
            Block::SimplePacket(packet) => (0, 0, packet.packet_data()),
            Block::EnhancedPacket(packet) => (
                packet.if_id,
                u64::from(packet.ts_high) << 32 | u64::from(packet.ts_low),
                packet.packet_data(),
            ),
            Block::InterfaceDescription(described) => {
                interfaces.push(Interface::new(described.linktype.0 as u32, described.if_tsresol));
                return Ok(None);
            }
            // A pcapng section header block.
            _ => {
                interfaces.clear();
                return Ok(None);
            }
        };
        let interface =
            interfaces.get(interface as usize).ok_or_else(|| broken("packet of an unknown interface"))?;
        Ok(Some(interface.packet(ticks, bytes)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn all(bytes: &[u8]) -> io::Result<Vec<Packet>> {
        let mut capture = CaptureReader::open(bytes)?;
        let mut packets = Vec::new();
        while let Some(packet) = capture.next_packet()? {
            packets.push(packet);
        }
        Ok(packets)
    }

    fn be(numbers: &[u32]) -> Vec<u8> {
        numbers.iter().flat_map(|number| number.to_be_bytes()).collect()
    }

    #[test]
    fn pcap_of_either_order_is_read_and_may_end_anywhere() {
        let mut bytes = be(&[0xa1b2_c3d4, 0x0002_0004, 0, 0, 65_535, 101, 3, 5, 2, 2]);
        bytes.extend(b"hi");
        let packet = Packet { time_ns: 3_000_005_000, link_type: 101, bytes: b"hi".to_vec() };
        assert_eq!(all(&bytes).unwrap(), std::slice::from_ref(&packet));
        bytes.extend([0; 7]);
        assert_eq!(all(&bytes).unwrap(), [packet]);
    }

    #[test]
    fn pcapng_is_read_with_the_clock_of_its_interface() {
        let mut bytes = be(&[0x0a0d_0d0a, 28, 0x1a2b_3c4d, 0x0001_0000, u32::MAX, u32::MAX, 28]);
        // An interface of link type 1 with nanosecond resolution, an unknown block, and a packet.
        bytes.extend(be(&[1, 32, 0x0001_0000, 65_535, 0x0009_0001, 0x0900_0000, 0, 32]));
        bytes.extend(be(&[99, 12, 12]));
        bytes.extend(be(&[6, 36, 0, 0, 77, 2, 2]));
        bytes.extend(b"hi\0\0");
        bytes.extend(be(&[36]));
        assert_eq!(all(&bytes).unwrap(), [Packet { time_ns: 77, link_type: 1, bytes: b"hi".to_vec() }]);
    }

    proptest! {
        #[test]
        fn any_bytes_are_a_capture_or_none(head in prop::sample::select(vec![0xa1b2_c3d4u32, 0x0a0d_0d0a]), bytes in prop::collection::vec(0u8..40, 0..300)) {
            let mut file = be(&[head]);
            if head == 0x0a0d_0d0a {
                file.extend(be(&[28, 0x1a2b_3c4d, 0x0001_0000, 0, 0, 28, 1, 20, 0x0001_0000, 0, 20]));
            }
            file.extend(&bytes);
            let _ = all(&file);
            let _ = all(&bytes);
        }
    }
}
